"""Tests that every interface of a real node rejects clients without the required credentials."""

import asyncio
import os
import socket
from contextlib import contextmanager

import pytest

from tests.support.e2e.cluster import HOST, NodeProcess, wait_settled
from tests.support.net.peers import PROTOCOLS, visitor
from tests.support.waiting import eventually

TOKEN = "a-token-for-the-operators-of-this-test"
OPERATOR = {"Authorization": f"Bearer {TOKEN}"}
SECRET_PROTOCOLS = [f"aspen-{name}/1" for name in ("found", "gossip", "join", "profile", "raft")]
PUBLIC = ("/pkarr/", "/{key}", "/v1/packets/watch", "/dns-query", "/resolve", "/relay", "/.well-known/")
PUBLIC += ("/health", "/readyz", "/openapi.json", "/ui")  # the dashboard fetches its data with the token


@contextmanager
def running_node(folder, host: str, **settings: str):
    """Run a single-node cluster whose HTTP listener is bound to this host."""
    node = NodeProcess(1, folder / "node", cookie=f"e2e-security-{os.urandom(8).hex()}")
    command = [*node.command(), "--init"]
    command[command.index("--http-addr") + 1] = f"{host}:{node.http_port}"
    node.command = lambda: command
    node.settings = settings
    with node:
        if host == HOST:
            wait_settled(node)
        else:
            node.wait_ready()  # A public listener doesn't serve the status.
        yield node


@pytest.fixture(scope="module")
def guarded_node(tmp_path_factory):
    with running_node(tmp_path_factory.mktemp("guarded"), HOST, ASPEN_ADMIN_TOKEN=TOKEN) as one:
        yield one


def peers(node: NodeProcess) -> dict[str, list]:
    """Return the connections of each peer, by endpoint ID."""
    listed = node.request("GET", "/v1/peers", headers=OPERATOR).json["peers"]
    return {peer["endpoint_id"]: peer["connections"] for peer in listed}


def test_every_protocol_is_covered():
    """A new protocol must be reviewed: does it require the cluster secret? `aspen-ticket/1` requires a signed
    ticket instead.
    """
    assert {*SECRET_PROTOCOLS, "aspen-ticket/1"} == PROTOCOLS


@pytest.mark.parametrize("alpn", SECRET_PROTOCOLS)
async def test_peer_protocols_reject_a_wrong_cluster_secret(guarded_node, alpn):
    key = guarded_node.identity.endpoint_id
    async with visitor(key, (HOST, guarded_node.quic_port), alpn, 7, cookie="not their cookie") as stranger:
        await eventually(
            lambda: stranger.channel.send(key, [b"listen"]) and stranger.refused_by,
            "the node refuses the stranger",
        )
        assert stranger.endpoint.refusals["wrong_cookie"]
        assert stranger.endpoint.connections() == []
    assert stranger.identity.z32 not in peers(guarded_node)


async def test_replayed_handshake_is_rejected(guarded_node):
    """All datagrams of a successful connection are replayed from another socket."""
    key = guarded_node.identity.endpoint_id
    target = (HOST, guarded_node.quic_port)
    captured = []

    class Tap(asyncio.DatagramProtocol):
        def datagram_received(self, data: bytes, sender) -> None:
            if sender != target:
                self.dialler = sender
                captured.append(data)
            tap.sendto(data, self.dialler if sender == target else target)

    tap, _ = await asyncio.get_running_loop().create_datagram_endpoint(Tap, local_addr=(HOST, 0))
    async with visitor(
        key, tap.get_extra_info("sockname"), "aspen-gossip/1", cookie=guarded_node.cookie
    ) as friend:
        await eventually(
            lambda: friend.channel.dial(key) and friend.paths(), "the authorized peer is connected"
        )
    z32 = friend.identity.z32
    await eventually(lambda: not peers(guarded_node).get(z32), "the authorized peer has disconnected")
    tap.close()
    with socket.socket(type=socket.SOCK_DGRAM) as elsewhere:
        elsewhere.connect(target)
        elsewhere.settimeout(30)
        for _ in range(3):
            for datagram in (*captured, b"\xc0\x0a\x0a\x0a\x0a" + b"\x08unknown!" * 2 + bytes(1200)):
                elsewhere.send(datagram)
            # The reply to the last datagram, which has an unknown version.
            while b"unknown!" not in elsewhere.recv(2_000):
                pass
            assert not peers(guarded_node).get(z32)
    assert guarded_node.request("GET", "/v1/cluster/status", headers=OPERATOR).json["role"] == "leader"


def test_admin_routes_require_the_token_and_reject_cross_origin_requests(guarded_node):
    """Every route must either be listed in `PUBLIC` or require the token."""
    paths = guarded_node.request("GET", "/openapi.json").json["paths"]
    guarded = [(method, path) for path in paths if not path.startswith(PUBLIC) for method in paths[path]]
    requests = [
        (method.upper(), path) for method, path in guarded if method in ("get", "put", "post", "delete")
    ]
    assert len(requests) > 25
    for method, path in requests:
        for headers in ({}, {"Authorization": "Bearer of-bad-news-this-is-none"}, {"Authorization": TOKEN}):
            answer = guarded_node.request(method, path.replace("{", "").replace("}", ""), headers=headers)
            assert answer.status == 401, (method, path, headers)
    for page in ({"Origin": "https://evil.example"}, {"Sec-Fetch-Site": "cross-site"}, {"Origin": "null"}):
        assert guarded_node.request("GET", "/v1/cluster/status", headers=page | OPERATOR).status == 403


def test_public_listener_without_a_token_has_no_admin_routes(tmp_path):
    """This holds even for local clients and for `Host: localhost`."""
    with running_node(tmp_path, "0.0.0.0") as open_node:
        for path in ("/v1/cluster/status", "/v1/kv", "/metrics", "/v1/peers", "/cluster-ticket"):
            assert open_node.request("GET", path, headers={"Host": "localhost"}).status == 404
        assert "not served: http_addr is open to the network" in open_node.log()
