"""A node that accepts connections but never answers costs every command one probe, and nothing else."""

import asyncio
import json
import shlex
import socket
import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from pkgutil import resolve_name
from unittest.mock import patch

import pytest
import typer

from aspen.cli.root import app
from aspen.client import Client, NodeZones
from aspen.identity import Identity
from tests.support.cli.runner import aspen

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("empty_folder_and_environment")]

KEY = Identity.from_seed(bytes(32)).z32
PROBE = "GET /healthz HTTP/1.1"
ZONE_FILE = "$TTL 300\n@ SOA ns1 h 1 7200 900 1209600 300\n@ NS ns1\nns1 A 192.0.2.1\n"
VALUES = {
    **dict.fromkeys(("name", "zone", "source", "suffix"), "a.test"),
    **dict.fromkeys(("data", "old", "--address"), "192.0.2.1"),
    **dict.fromkeys(("--primary", "--to", "--with", "server"), "127.0.0.1:1"),
    **dict.fromkeys(("service", "prefix"), "web"),
    "new": "192.0.2.2",
    "rrtype": "A",
    "file": "a.zone",
    "directory": "dns",
    "public_key": KEY,
    "url": "http://127.0.0.1:1",
    "--check": "tcp://:1",
    "--ns": "ns.b.test",
    "--key": "key",
}
"""The values of required parameters. All others get the value 5."""
ARGUMENTS = {
    **dict.fromkeys(("view set", "view show", "view delete"), "office"),
    "apply": ".",
    "cluster add-learner": f"5@{KEY}",
    "config set": "rrl_rate 5",
    "dig": "a.test",
    "kv import": "keys.jsonl",
    "kv txn": "txn.json",
    "migrate iroh-dns-server": "iroh.toml --data-dir .",
    "migrate powerdns": "http://127.0.0.1:1 --api-key-file api-key",
    "record comment": "a.test A text",
    "record reset": "a.test..office",
    "service register": "web --address 192.0.2.1",
    "token set": "t --days 1",
    "zone dnssec-key import": "a.test zone.private",
    "zone import": "a.test a.zone",
    "pkarr publish": "--key key '@ A 192.0.2.1'",
}
"""The commands that need other arguments than their required ones."""
FILES = {
    "a.zone": ZONE_FILE,
    "api-key": "secret",
    "dns.toml": "",
    "iroh.toml": """
        [dns]
        port = 53
        default_soa = "ns1.a.test h.a.test 0 10800 3600 604800 3600"
        default_ttl = 30
        origins = ["a.test."]
    """,
    "keys.jsonl": '{"key": "a", "value": "1"}',
    "txn.json": "{}",
    "zone.private": f"Private-key-format: v1.3\nAlgorithm: 15 (ED25519)\nPrivateKey: {'A' * 43}=\n",
}


class HungNode:
    def __init__(self, listener):
        self._listener = listener
        self.url = "http://{}:{}".format(*listener.getsockname())

    def take_requests(self):
        """Return the first line of each request that has arrived since the last call."""
        requests = []
        with suppress(BlockingIOError):
            while True:
                with self._listener.accept()[0] as connection:
                    requests.append(connection.recv(1_000).decode().partition("\r\n")[0])
        return requests


@pytest.fixture
def hung(monkeypatch):
    responds = resolve_name("aspen.client.plain:_responds")

    def with_less_patience_for_it(target):
        with patch("aspen.base.limits.CLIENT_PROBE_MS", 50 if target.addr == node.url else 60_000):
            return responds(target)

    monkeypatch.setattr("aspen.client.plain._responds", with_less_patience_for_it)
    with socket.create_server(("127.0.0.2", 0)) as listener:
        listener.setblocking(False)
        yield (node := HungNode(listener))


class Refusing(BaseHTTPRequestHandler):
    def refuse(self):
        self.server.paths.add(self.path)
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.send_response_only(403)
        self.end_headers()
        self.wfile.write(b'{"error": "no_right", "reason": "refused"}')

    do_GET = do_PUT = do_POST = do_PATCH = do_DELETE = refuse  # noqa: N815


@pytest.fixture
def refusing():
    """A server that refuses everything, so that watches and locks end too."""
    with ThreadingHTTPServer(("127.0.0.1", 0), Refusing) as server:
        threading.Thread(target=server.serve_forever).start()
        yield server
        server.shutdown()


def client_commands(command, path=()):
    """Yield a command line for each command that has --addr."""
    if hasattr(command, "list_commands"):
        for name in command.list_commands(None):
            yield from client_commands(command.get_command(None, name), (*path, name))
    elif any("--addr" in parameter.opts for parameter in command.params):
        required = [parameter.opts[0] for parameter in command.params if parameter.required]
        words = [f"{name if name.startswith('-') else ''} {VALUES.get(name, 5)}" for name in required]
        yield " ".join([*path, ARGUMENTS.get(" ".join(path), " ".join(words))]).strip()


async def run(line, *urls, **expected):
    return await asyncio.to_thread(aspen, "--addr", ",".join(urls), *shlex.split(line), **expected)


def test_every_command_moves_on_after_one_probe(hung, refusing):
    for name, text in FILES.items():
        Path(name).write_text(text)
    addrs = f"{hung.url},127.0.0.1:{refusing.server_port}"
    failures = {}
    for line in client_commands(typer.main.get_command(app)):
        if line == "cluster accept-damage":
            continue  # It can't be undone, so it refuses to choose among several nodes.
        refusing.paths = set()
        result = aspen("--addr", addrs, *shlex.split(line), code=None)
        requests = hung.take_requests()
        # A connection is empty if the shortened probe ran out of time before it was sent.
        if requests not in ([PROBE], [""]) or refusing.paths <= {"/healthz"}:
            failures[line] = (requests, result.stderr)
    assert not failures, "\n".join(map(str, failures.items()))


async def test_commands_succeed_on_the_next_node(hung, nodes):
    node = await nodes.start()
    await node.send("POST", "/v1/zones/a.test/import", ZONE_FILE.encode())
    port = json.loads((await run("cluster status --json", node.url)).stdout)["dns"]["port"]
    for line in (
        "cluster check",
        "zone dnssec a.test",
        "zone check a.test",
        "kv put k v",
        f"dig ns1.a.test -p {port}",
    ):
        await run(line, hung.url, node.url)
        assert len(hung.take_requests()) == 1, line


async def test_long_job_of_the_python_client_is_not_sent_to_it(hung, nodes):
    node = await nodes.start()
    await node.send("POST", "/v1/zones/a.test/import", ZONE_FILE.encode())
    async with Client([hung.url, node.url], timeout_ms=6_000) as client:
        assert (await NodeZones(client).check("a.test"))["zone"] == "a.test."
    assert hung.take_requests() == [PROBE]
