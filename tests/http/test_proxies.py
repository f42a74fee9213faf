"""Real reverse proxies in front of real nodes.

Proxied requests never get admin access, and the configurations in the manual work as documented.
"""

import os
import select
import socket
import socketserver
import threading
import tomllib
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from itertools import count
from pathlib import Path

import dns.message
import pytest

from tests.support.cli.documented import ROOT, blocks, blocks_for
from tests.support.e2e.clients import HOST, Answer, http_request, sign
from tests.support.e2e.cluster import NodeProcess, wait_settled
from tests.support.e2e.ports import free_port
from tests.support.http.proxies import (
    CADDY,
    NAME,
    PROXIES,
    Https,
    proxy,
    send_request,
    serves_https,
    write_certificate,
)
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.root,
    pytest.mark.skipif(os.geteuid() != 0, reason="proxies run as other users"),
]

PAGE = "how-to/proxies.md"
SETTINGS, CADDY_SITE = (
    block.code for block in blocks(ROOT / "docs" / PAGE) if "test_proxies.py" in block.what
)
THREADS = 2
SHIPPED = {
    "nginx": ROOT / "deploy" / "nginx" / "nginx.conf",
    "haproxy": ROOT / "deploy" / "haproxy" / "haproxy.cfg",
}
CLIENT_ADDRESSES = (f"127.1.{number // 250}.{number % 250 + 1}" for number in count())
"""Each of these addresses may publish one packet to the `backend` node."""


@contextmanager
def node(folder: Path, admin_port: int | None = None, **settings: str) -> Iterator[NodeProcess]:
    process = NodeProcess(1, folder)
    process.init = True
    process.admin_port = admin_port
    process.settings = settings
    try:
        process.start()
        wait_settled(process)
        yield process
    finally:
        process.kill_all_processes()


@pytest.fixture(scope="module")
def default(tmp_path_factory):
    with node(tmp_path_factory.mktemp("default") / "node") as process:
        yield process


@pytest.fixture(scope="module")
def backend(tmp_path_factory):
    """Yield a node with the settings from the manual."""
    settings = tomllib.loads(SETTINGS)
    assert settings.keys() == {"http_addr", "admin_addr", "trusted_proxies"}
    limits = {"LIMIT_LOOPBACK": "true", "PUTS_PER_ADDRESS": "0.001", "PUTS_PER_ADDRESS_BURST": "1"}
    environment = {f"ASPEN_PKARR_{name}": value for name, value in limits.items()}
    admin_port = free_port()
    environment["ASPEN_ADMIN_ADDR"] = f"{HOST}:{admin_port}"
    environment["ASPEN_TRUSTED_PROXIES"] = ",".join(settings["trusted_proxies"])
    with node(tmp_path_factory.mktemp("behind") / "node", admin_port, **environment) as process:
        yield process


@pytest.mark.parametrize("name", PROXIES)
@pytest.mark.parametrize("as_root", [False, True])
def test_proxied_requests_never_get_admin_access(request, name, as_root):
    # Proxies that run as root and add no header need the settings from the manual.
    looks_like_root = as_root and name in ("nginx", "haproxy")
    process = request.getfixturevalue("backend" if looks_like_root else "default")
    denied = f"/v1/packets/denied/{process.identity.z32}"
    with proxy(name, "root" if as_root else PROXIES[name][0], process.http_port) as port:
        wait_until(lambda: http_request(port, "GET", "/healthz").status == 200, "public routes are served")
        for path in ("/v1/zones", "/metrics", "/cluster-ticket", denied):
            method = "PUT" if path == denied else "GET"
            body = b"x" if method == "PUT" else b""
            response = http_request(port, method, path, body, {"Host": "localhost"})
            expected = (404, "no_admin_routes") if looks_like_root else (403, "no_operator")
            assert (response.status, response.json["error"]) == expected, (method, path)


def publish(port: int, address: str = "", **headers: str) -> int:
    """Publish a new key over a new connection, as iroh does, and return the status."""
    packet = sign("behind a proxy")
    client = Https(port, address or next(CLIENT_ADDRESSES))
    return send_request(client, "PUT", packet.path, packet.payload, **headers).status


def resolve(port: int, name: str) -> Answer:
    query = dns.message.make_query(name, "TXT").to_wire()
    return send_request(Https(port), "POST", "/dns-query", query, Content_Type="application/dns-message")


class Tap(socketserver.ThreadingTCPServer):
    """Forwards TCP between a proxy and a node, and records which connections carry PUTs."""

    daemon_threads = True

    def __init__(self, node_port: int) -> None:
        super().__init__((HOST, 0), socketserver.BaseRequestHandler)
        self.port = self.server_address[1]
        self.node_port = node_port
        self.put_connections: set[socket.socket] = set()
        self.close_next_reused = False
        """If set, the next connection to be reused is closed instead, as if the node had found it idle."""

    def finish_request(self, request, client_address) -> None:
        is_reused = False
        with suppress(OSError), socket.create_connection((HOST, self.node_port)) as upstream:
            while True:
                source = select.select([request, upstream], [], [])[0][0]
                data = source.recv(65_536)
                if not data:
                    return
                if source is upstream:
                    is_reused = True
                    request.sendall(data)
                    continue
                if is_reused and self.close_next_reused:
                    self.close_next_reused = False
                    return
                if data.startswith(b"PUT "):
                    self.put_connections.add(request)
                upstream.sendall(data)


@pytest.fixture
def tap(backend):
    with Tap(backend.http_port) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture(scope="module")
def certificates(tmp_path_factory):
    """A folder with a certificate in the files that nginx and HAProxy expect."""
    folder = tmp_path_factory.mktemp("certificates")
    write_certificate(folder)
    return folder


@pytest.fixture
def start_documented(certificates):
    """Return a function that starts a proxy with the manual's configuration, adapted to loopback."""

    def start(name: str, node_port: int, backup_port: int = 0, ready_text: str = "") -> int:
        if name == "caddy":
            site = CADDY + CADDY_SITE.replace("8080", "NODE")
            port = stack.enter_context(proxy(name, "caddy", node_port, site, ready_text=ready_text))
        else:
            main = SHIPPED[name].read_text("utf-8")
            replacements = {
                "127.0.0.1:8080": "127.0.0.1:NODE",
                "listen 443": "listen 127.0.0.1:PORT",
                "bind :443": "bind 127.0.0.1:PORT",
                "[::]:443": "[::1]:PORT",
                "pid /run/nginx.pid;": "pid FOLDER/pid; daemon off;",
                "/var/log/nginx/error.log warn": "stderr notice",
                "/var/lib/haproxy": "FOLDER",
                "worker_processes auto": f"worker_processes {THREADS}",
                "\nglobal\n": f"\nglobal\n    nbthread {THREADS}\n",
                f"/etc/letsencrypt/live/{NAME}": str(certificates),
                "/etc/haproxy": str(certificates),
            }
            if backup_port:
                replacements |= {"# server ": "server ", "10.0.0.2:8080": f"{HOST}:{backup_port}"}
            for old, new in replacements.items():
                main = main.replace(old, new)
            port = stack.enter_context(proxy(name, "root", node_port, main=main, ready_text=ready_text))
        wait_until(partial(serves_https, port), "the proxy serves HTTPS")
        return port

    with ExitStack() as stack:
        yield start


def test_manual_names_the_shipped_files():
    text = (ROOT / "docs" / PAGE).read_text("utf-8")
    for path in SHIPPED.values():
        assert f"`{path.relative_to(ROOT)}`" in text


@pytest.mark.parametrize("name", [*SHIPPED, "caddy"])
def test_proxy_serves_public_routes_only(request, start_documented, backend, name):
    assert blocks_for(request) == {PAGE: [SETTINGS, CADDY_SITE]}
    port = start_documented(name, backend.http_port)
    packet = sign("behind a proxy")
    assert send_request(Https(port, next(CLIENT_ADDRESSES)), "PUT", packet.path, packet.payload).status == 204
    assert send_request(Https(port), "GET", packet.path).body == packet.payload
    assert "behind a proxy" in dns.message.from_wire(resolve(port, packet.name()).body).to_text()
    assert send_request(Https(port), "GET", "/readyz").status == 200
    assert send_request(Https(port), "GET", "/v1/zones").status == 404


@pytest.mark.parametrize("name", [*SHIPPED, "caddy"])
def test_proxy_streams_events(start_documented, backend, name):
    port = start_documented(name, backend.http_port)
    packet = sign("watched")
    with closing(Https(port)) as watch:
        watch.request("GET", f"/v1/packets/watch?key={packet.z32}")
        events = watch.getresponse()
        assert events.readline().startswith(b"retry: ")
        assert (
            send_request(Https(port, next(CLIENT_ADDRESSES)), "PUT", packet.path, packet.payload).status
            == 204
        )
        assert b"event: stored\n" in iter(events.readline, b"")


@pytest.mark.parametrize("name", [*SHIPPED, "caddy"])
def test_limits_count_the_real_client_address(start_documented, backend, name):
    port = start_documented(name, backend.http_port)
    address = next(CLIENT_ADDRESSES)
    assert publish(port, address) == 204
    assert publish(port, address, Forwarded="for=192.0.2.1") == 429
    assert publish(port, address, X_Forwarded_For="192.0.2.2") == 429
    assert publish(port) == 204


@pytest.mark.parametrize("name", SHIPPED)
def test_clients_share_upstream_connections(start_documented, tap, name):
    port = start_documented(name, tap.port)
    for _ in range(50):
        assert publish(port) == 204
    assert 1 <= len(tap.put_connections) <= 2 * THREADS


@pytest.mark.parametrize("name", SHIPPED)
def test_put_is_retried_when_the_node_closes_an_idle_connection(start_documented, tap, name):
    port = start_documented(name, tap.port)
    tap.close_next_reused = True
    statuses = {publish(port) for _ in range(10)}
    assert not tap.close_next_reused
    assert statuses == {204}


@pytest.mark.parametrize("name", SHIPPED)
def test_dns_query_is_retried_when_the_node_closes_an_idle_connection(start_documented, tap, name):
    port = start_documented(name, tap.port)
    tap.close_next_reused = True
    statuses = {resolve(port, "aspen.local").status for _ in range(10)}
    assert not tap.close_next_reused
    assert statuses == {200}


@pytest.mark.parametrize("name", SHIPPED)
def test_backup_takes_over_from_a_stopped_node(start_documented, backend, name):
    port = start_documented(name, free_port(), backup_port=backend.http_port)
    assert publish(port) == 204


@pytest.fixture(scope="module")
def unready(tmp_path_factory):
    """A node that answers HTTP but belongs to no cluster."""
    process = NodeProcess(2, tmp_path_factory.mktemp("unready") / "node")
    try:
        process.start()
        process.wait_responding()
        yield process
    finally:
        process.kill_all_processes()


def test_haproxy_avoids_an_unready_node(start_documented, unready, backend):
    port = start_documented("haproxy", unready.http_port, backup_port=backend.http_port)
    wait_until(
        lambda: send_request(Https(port), "GET", "/readyz").status == 200, "the health check has failed"
    )
    assert publish(port) == 204


def test_haproxy_falls_back_to_an_unready_node(start_documented, unready):
    port = start_documented("haproxy", unready.http_port, ready_text="aspen/local is DOWN")
    assert send_request(Https(port), "GET", "/healthz").status == 200
