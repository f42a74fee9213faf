"""A real node and those who have no business there: every way in, tried without what it takes."""

import asyncio
import os
import socket
from contextlib import contextmanager

import pytest

from tests.support.e2e.cluster import HOST, NodeProcess
from tests.support.net.peers import PROTOCOLS, until, visitor

TOKEN = "a-token-for-the-operators-of-this-test"
OPERATOR = {"Authorization": f"Bearer {TOKEN}"}
BY_COOKIE = [f"aspen-{name}/1" for name in ("found", "gossip", "join", "profile", "raft")]
PUBLIC = ("/pkarr/", "/{key}", "/v1/packets/watch", "/dns-query", "/resolve", "/relay", "/.well-known/")
PUBLIC += ("/health", "/readyz", "/openapi.json", "/ui")  # what the page shows it asks for with the token


@contextmanager
def alone(folder, host: str, **settings: str):
    """A node that is a cluster of its own, with HTTP at this address."""
    node = NodeProcess(1, folder / "node", cookie=f"e2e-security-{os.urandom(8).hex()}")
    command = [*node.command(), "--init"]
    command[command.index("--http-addr") + 1] = f"{host}:{node.http_port}"
    node.command, node.settings = lambda: command, settings
    with node:
        node.wait_ready()
        yield node


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with alone(tmp_path_factory.mktemp("guarded"), HOST, ASPEN_ADMIN_TOKEN=TOKEN) as one:
        yield one


def peers(node: NodeProcess) -> dict[str, list]:
    """Endpoint id → its connections."""
    listed = node.request("GET", "/v1/peers", headers=OPERATOR).json["peers"]
    return {peer["endpoint_id"]: peer["connections"] for peer in listed}


def test_every_protocol_is_known_here():
    """A new one must be looked at: does it ask for the cookie? (The last asks for a signed ticket.)"""
    assert {*BY_COOKIE, "aspen-ticket/1"} == PROTOCOLS


@pytest.mark.parametrize("alpn", BY_COOKIE)
async def test_no_protocol_between_nodes_opens_to_another_cookie(node, alpn):
    key = node.identity.endpoint_id
    async with visitor(key, (HOST, node.quic_port), alpn, 7, cookie="not their cookie") as stranger:
        await until(lambda: stranger.channel.send(key, [b"listen"]) and stranger.refused_by)
        assert stranger.endpoint.refusals["wrong_cookie"]
        assert stranger.endpoint.connections() == []
    assert stranger.identity.z32 not in peers(node)


async def test_a_captured_conversation_replayed_opens_nothing(node):
    """All datagrams of a dial that succeeded, sent again from elsewhere."""
    key, target, captured = node.identity.endpoint_id, (HOST, node.quic_port), []

    class Tap(asyncio.DatagramProtocol):
        def datagram_received(self, data: bytes, sender) -> None:
            if sender != target:
                self.dialler = sender
                captured.append(data)
            tap.sendto(data, self.dialler if sender == target else target)

    tap, _ = await asyncio.get_running_loop().create_datagram_endpoint(Tap, local_addr=(HOST, 0))
    async with visitor(key, tap.get_extra_info("sockname"), "aspen-gossip/1", cookie=node.cookie) as friend:
        await until(lambda: friend.channel.dial(key) and friend.paths(), "the friend is let in")
    z32 = friend.identity.z32
    await until(lambda: not peers(node).get(z32), "the friend has gone")
    tap.close()
    with socket.socket(type=socket.SOCK_DGRAM) as elsewhere:
        elsewhere.connect(target)
        elsewhere.settimeout(30)
        for _ in range(3):
            for datagram in (*captured, b"\xc0\x0a\x0a\x0a\x0a" + b"\x08unknown!" * 2 + bytes(1200)):
                elsewhere.send(datagram)
            while b"unknown!" not in elsewhere.recv(2_000):  # the answer to the last, of an unknown version
                pass
            assert not peers(node).get(z32)
    assert node.request("GET", "/v1/cluster/status", headers=OPERATOR).json["role"] == "leader"


def test_no_admin_route_answers_without_the_token_or_to_pages_of_others(node):
    """Whatever route is added is named in `PUBLIC`, or asks for the token."""
    paths = node.request("GET", "/openapi.json").json["paths"]
    guarded = [(method, path) for path in paths if not path.startswith(PUBLIC) for method in paths[path]]
    asked = [(method.upper(), path) for method, path in guarded if method in ("get", "put", "post", "delete")]
    assert len(asked) > 25
    for method, path in asked:
        for headers in ({}, {"Authorization": "Bearer of-bad-news-this-is-none"}, {"Authorization": TOKEN}):
            answer = node.request(method, path.replace("{", "").replace("}", ""), headers=headers)
            assert answer.status == 401, (method, path, headers)
    for page in ({"Origin": "https://evil.example"}, {"Sec-Fetch-Site": "cross-site"}, {"Origin": "null"}):
        assert node.request("GET", "/v1/cluster/status", headers=page | OPERATOR).status == 403


def test_a_node_open_to_the_network_serves_no_admin_route_without_a_token(tmp_path):
    """Nor to one who comes from this machine, or says so by the Host header."""
    with alone(tmp_path, "0.0.0.0") as open_node:
        for path in ("/v1/cluster/status", "/v1/kv", "/metrics", "/v1/peers", "/cluster-ticket"):
            assert open_node.request("GET", path, headers={"Host": "localhost"}).status == 404
        assert "not served: http_addr is open to the network" in open_node.log()
