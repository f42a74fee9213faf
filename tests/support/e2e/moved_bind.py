"""Moves a BIND on loopback into a node in this process, and finds out what each of them allows."""

import json
import socket
import struct
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from itertools import product
from pathlib import Path
from typing import NamedTuple

import dns.message
import dns.rcode
import dns.tsig
import dns.update
from structlog.testing import capture_logs

from aspen.node import Node
from tests.support.cli.runner import aspen
from tests.support.peers.daemon import Daemon
from tests.support.real_node import HOST, node_in_thread, url_of

SECRET = "c2VjcmV0IG9mIHNpeHRlZW4gYnl0ZXM="
ZONE = "$TTL 300\n@ SOA ns.invalid. admin 1 3600 600 604800 60\n@ NS ns.invalid.\n"
KINDS = ("queries", "transfers", "updates")
_TIMEOUT_S = 30


def key_clause(name: str) -> str:
    return f'key "{name}" {{ algorithm hmac-sha256; secret "{SECRET}"; }};'


def loopback_options(port: int) -> str:
    """Return the options with which BIND neither listens nor sends beyond loopback."""
    return f"""
        listen-on port {port} {{ {HOST}; }}; listen-on-v6 {{ none; }};
        query-source address {HOST}; query-source-v6 address ::1;
        session-keyfile none; dnssec-validation no; notify no;
    """


def write_files(folder: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def start_named(folder: Path, named_conf: Path | str, chroot: Path | None = None) -> Daemon:
    options = ("-t", str(chroot)) if chroot else ()
    command = ["named", "-g", "-n", "1", *options, "-c", str(named_conf)]
    return Daemon(command, folder, ready_text=" running\n").start()


@contextmanager
def empty_node(folder: Path) -> Iterator[Node]:
    with capture_logs(), node_in_thread(folder / "node") as thread:
        yield thread.node


def migrate_bind(node: Node, *arguments, code: int | None = None) -> dict:
    result = aspen("migrate", "bind", *arguments, "--json", "--addr", url_of(node), code=code)
    assert result.stdout, result.stderr
    return json.loads(result.stdout)


class Request(NamedTuple):
    kind: str
    zone: str
    client: str
    key: str | None = None

    def is_allowed(self, port: int) -> bool:
        if self.kind == "updates":
            message = dns.update.UpdateMessage(self.zone)
            message.delete("absent", "TXT")
        else:
            message = dns.message.make_query(self.zone, "SOA" if self.kind == "queries" else "AXFR", flags=0)
        if self.key is not None:
            message.use_tsig(dns.tsig.Key(self.key, SECRET))
        try:
            with socket.create_connection((HOST, port), _TIMEOUT_S, (self.client, 0)) as connection:
                connection.sendall(message.to_wire(prepend_length=True))
                with connection.makefile("rb") as stream:
                    reply = stream.read(int.from_bytes(stream.read(2)))
        except ConnectionResetError, BrokenPipeError:
            reply = b""
        if not reply:  # This is what `blackhole` does.
            return False
        _, flags, _, answers = struct.unpack_from("!4H", reply)
        rcode = dns.rcode.from_flags(flags, 0)
        assert rcode in (dns.rcode.NOERROR, dns.rcode.REFUSED, dns.rcode.NOTAUTH), (self, rcode)
        return rcode == dns.rcode.NOERROR and (self.kind == "updates" or answers > 0)


def allowed_requests(port: int, zones: Iterable[str], clients: Iterable[str], keys=()) -> set[Request]:
    """Send every kind of request from each client, unsigned and with each key."""
    requests = map(Request._make, product(KINDS, zones, clients, (None, *keys)))
    return {request for request in requests if request.is_allowed(port)}
