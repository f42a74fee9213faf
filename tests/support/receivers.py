"""A mail server and a webhook on loopback, which keep the notifications that they receive."""

import email
import email.policy
import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer

from aiosmtpd.controller import Controller

from tests.support.e2e.ports import free_port

HOST = "127.0.0.1"
SECRET = "kept-from-everybody"


class Webhook(HTTPServer):
    def __init__(self) -> None:
        super().__init__((HOST, 0), _Handler)
        self.address = f"{HOST}:{self.server_port}"
        self.url = f"json://{self.address}/{SECRET}"
        self.status = 200
        self.messages = []

    @property
    def titles(self) -> list[str]:
        return [message["title"] for message in self.messages]


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        message = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        status = self.server.status
        if status == 200:
            self.server.messages.append(message)
        self.send_response(status)
        self.end_headers()
        self.wfile.write(self.path.encode())  # Error pages often quote the secret path.

    def log_message(self, *_: object) -> None:
        """Keep the path out of the output that tests search for it."""


class Mailbox:
    def __init__(self) -> None:
        self.port = free_port()
        self.url = f"mailto://{HOST}:{self.port}?from=aspen@example.com&to={SECRET}@example.com&mode=insecure"
        self.messages = []

    @property
    def titles(self) -> list[str]:
        return [message["Subject"] for message in self.messages]

    async def handle_DATA(self, _server, _session, envelope) -> str:  # noqa: N802
        self.messages.append(email.message_from_bytes(envelope.content, policy=email.policy.default))
        return "250 OK"


@contextmanager
def running_webhook() -> Iterator[Webhook]:
    with Webhook() as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()


@contextmanager
def running_mail_server() -> Iterator[Mailbox]:
    mailbox = Mailbox()
    server = Controller(mailbox, HOST, mailbox.port, server_hostname="mail.test", ready_timeout=30)
    server.start()
    try:
        yield mailbox
    finally:
        server.stop()
