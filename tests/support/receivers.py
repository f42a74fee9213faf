"""A mail server and a webhook on loopback, which keep the notifications that they receive."""

import email
import email.policy
import json
import ssl
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

from aiosmtpd.controller import Controller
from aiosmtpd.smtp import AuthResult

from tests.support.e2e.ports import free_port

HOST = "127.0.0.1"
SECRET = "kept-from-everybody"
LOGIN = "aspen@example.com"
GONE = "gone@example.com"
"""The mail server refuses this recipient."""


class PrivateCa:
    """A CA, and the certificate that it has issued for `HOST`."""

    def __init__(self, folder: Path) -> None:
        self.file = folder / "ca.crt"
        self.certificate = folder / "server.crt"
        self.key = folder / "server.key"
        for options in (
            "-subj /CN=CA -keyout ca.key -out ca.crt -addext keyUsage=keyCertSign",
            "-subj /CN=server -keyout server.key -out server.crt -CA ca.crt -CAkey ca.key "
            f"-addext basicConstraints=CA:FALSE -addext subjectAltName=IP:{HOST}",
        ):
            command = f"openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 {options}"
            subprocess.run(command.split(), cwd=folder, check=True, capture_output=True)
        self.server_context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        self.server_context.load_cert_chain(self.certificate, self.key)


class Webhook(HTTPServer):
    def __init__(self) -> None:
        super().__init__((HOST, 0), _Handler)
        self.address = f"{HOST}:{self.server_port}"
        self.url = f"json://{self.address}/{SECRET}"
        self.status = 200
        self.paths = []
        self.messages = []

    @property
    def titles(self) -> list[str]:
        return [message["title"] for message in self.messages]


class _Handler(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        message = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.server.paths.append(self.path)
        status = 200 if self.path == "/moved" else self.server.status
        if status == 200:
            self.server.messages.append(message)
        self.send_response(status)
        self.send_header("Location", "/moved")
        self.end_headers()
        self.wfile.write(self.path.encode())  # Error pages often quote the secret path.

    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()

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

    async def handle_RCPT(self, _server, _session, envelope, address, _options) -> str:  # noqa: N802
        if address == GONE:
            return "550 No such user"
        envelope.rcpt_tos.append(address)
        return "250 OK"

    async def handle_DATA(self, _server, _session, envelope) -> str:  # noqa: N802
        self.messages.append(email.message_from_bytes(envelope.content, policy=email.policy.default))
        return "250 OK"


@contextmanager
def running_webhook(ca: PrivateCa | None = None) -> Iterator[Webhook]:
    with Webhook() as server:
        if ca is not None:
            server.socket = ca.server_context.wrap_socket(server.socket, server_side=True)
            server.url = server.url.replace("json", "jsons", 1)
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()


def _authenticate(_server, _session, _envelope, _mechanism, given) -> AuthResult:
    return AuthResult(
        success=(given.login, given.password) == (LOGIN.encode(), SECRET.encode()), handled=False
    )


@contextmanager
def running_mail_server(ca: PrivateCa | None = None) -> Iterator[Mailbox]:
    """With a CA, the server requires STARTTLS and a login."""
    mailbox = Mailbox()
    options = {"server_hostname": "mail.test", "ready_timeout": 30}
    if ca is not None:
        options |= {"tls_context": ca.server_context, "require_starttls": True}
        options |= {"authenticator": _authenticate, "auth_required": True}
        login = f"{LOGIN.replace('@', '%40')}:{SECRET}"
        mailbox.url = f"mailtos://{login}@{HOST}:{mailbox.port}?from={LOGIN}&to=ops@example.com"
    server = Controller(mailbox, HOST, mailbox.port, **options)
    server.start()
    try:
        yield mailbox
    finally:
        server.stop()
