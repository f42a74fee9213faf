"""A stopping node answers the requests that it has begun, on every listener, and begins no more writes."""

import asyncio
import socket
from contextlib import AsyncExitStack

import dns.message
import dns.rcode
import dns.update
import pytest
from aioquic.asyncio.client import connect
from aioquic.quic.configuration import QuicConfiguration
from structlog.testing import capture_logs

from aspen.config import HttpsConfig
from tests.support.cli.runner import aspen
from tests.support.dns.doq_peers import Client
from tests.support.dns.encrypted import ca_file, client_context
from tests.support.dns.loopback import framed
from tests.support.http.front_end import doq_address, dot_address, workers_ready
from tests.support.http.http2_client import connect_tls, http2
from tests.support.http.node_factory import node_factory
from tests.support.http.pkarr_helpers import put
from tests.support.node_handle import NodeHandle, from_requests, zone_commands
from tests.support.state.signed_packets import packet, somebody
from tests.support.waiting import eventually

pytestmark = pytest.mark.both_loops

TRANSPORTS = "udp", "tcp", "tls", "quic"
"""Each has a zone of its own, so that no update waits for another."""
TOKEN = "the admin token of these tests"
ADMIN = f"Authorization: Bearer {TOKEN}\r\n"


@pytest.fixture
async def stack():
    async with AsyncExitStack() as stack:
        yield stack


@pytest.fixture
async def start(tmp_path, monkeypatch, stack):
    nodes = await stack.enter_async_context(node_factory(tmp_path, monkeypatch))

    async def start(workers: int, grace_ms: int) -> NodeHandle:
        """Start a node with all listeners, whose writes wait for `held`."""
        https = HttpsConfig(port=0, dot_port=0, doq_port=0, domains=["localhost"])
        dns_settings = {"https_config": https, "workers": workers}
        node = await nodes.start(
            dns=dns_settings, http_workers=workers, admin_token=TOKEN, SHUTDOWN_MS=grace_ms
        )
        await workers_ready(node.node)
        options = "--ns", "ns.example.", "--update-acl", "127.0.0.1", "--addr", node.url, "--token", TOKEN
        for zone in TRANSPORTS:
            await asyncio.to_thread(aspen, "zone", "create", f"{zone}.test", *options)
        node = NodeHandle(node.node, lambda command: from_requests(command) or zone_commands(command))
        node.held = asyncio.Event()
        return node

    return start


def update(zone: str, name: str) -> bytes:
    message = dns.update.UpdateMessage(f"{zone}.test", id=0)
    message.add(name, 60, "A", "192.0.2.1")
    return message.to_wire()


class Updaters:
    """A client of dynamic updates on each of the `TRANSPORTS`."""

    async def open(self, node: NodeHandle, stack: AsyncExitStack) -> None:
        folder = node.node.config.data_path
        self.udp = stack.enter_context(socket.socket(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK))
        self.udp.connect(node.dns_address)
        tls = {"ssl": client_context(folder), "server_hostname": "localhost"}
        self.streams = {
            "tcp": await asyncio.open_connection(*node.dns_address),
            "tls": await asyncio.open_connection(*dot_address(node), **tls),
        }
        stack.callback(self._abort_streams)
        settings = QuicConfiguration(alpn_protocols=["doq"], server_name="localhost", cafile=ca_file(folder))
        self.quic = await stack.enter_async_context(
            connect(*doq_address(node), configuration=settings, create_protocol=Client)
        )

    def _abort_streams(self) -> None:
        for _, writer in self.streams.values():
            writer.transport.abort()

    def send(self, name: str) -> None:
        self.udp.send(update("udp", name))
        for zone, (_, writer) in self.streams.items():
            writer.write(framed(update(zone, name)))
        self.quic.send(self.quic.quic.get_next_available_stream_id(), framed(update("quic", name)))

    async def read_streams(self) -> list[bytes]:
        """Return all that arrives over TCP and TLS until the node closes the connections."""
        return [await reader.read() for reader, _ in self.streams.values()]

    async def rcodes(self) -> list[int]:
        wires = [data[2:] for data in await self.read_streams()]
        wires.append(await asyncio.get_running_loop().sock_recv(self.udp, 512))
        return [reply.rcode() for reply in (*map(dns.message.from_wire, wires), await self.quic.reply(0))]


async def begin_updates(node: NodeHandle, stack: AsyncExitStack) -> Updaters:
    updaters = Updaters()
    await updaters.open(node, stack)
    updaters.send("early")
    await eventually(lambda: len(node.commands) == len(TRANSPORTS), "every update is proposed")
    return updaters


@pytest.mark.parametrize("workers", [0, 1])
async def test_updates_in_progress_are_answered_and_later_ones_have_no_effect(start, stack, workers):
    node = await start(workers, grace_ms=60_000)
    idle, writer = await asyncio.open_connection(*node.dns_address)
    stack.callback(writer.close)
    updaters = await begin_updates(node, stack)
    stopping = asyncio.create_task(node.stop())
    assert await idle.read() == b""
    updaters.send("late")
    await eventually(lambda: updaters.quic.resets or stopping.done(), "the late update is refused")
    node.held.set()
    assert await updaters.rcodes() == [dns.rcode.NOERROR] * len(TRANSPORTS)
    await stopping
    assert len(node.commands) == len(node.applied) == len(TRANSPORTS)


@pytest.mark.parametrize("workers", [0, 1])
async def test_http_writes_in_progress_are_answered(start, workers):
    node = await start(workers, grace_ms=60_000)
    packets = [packet(by=somebody(number)) for number in (1, 2)]
    whole, partial = (put(each.payload, f"/pkarr/{each.z32}") for each in packets)
    idle = await connect_tls(node)
    uploading = await connect_tls(node, partial[:-1])
    waiting = [await node.connect(whole), await connect_tls(node, put(b"v", "/v1/kv/k", ADMIN))]
    peer = await http2(node)
    stream = peer.start_request("/v1/kv/other", method="DELETE", authorization=f"Bearer {TOKEN}")
    peer.flush()
    await eventually(lambda: len(node.commands) == 3, "every complete write is proposed")
    stopping = asyncio.create_task(node.stop())
    assert await idle.wait_closed()
    await uploading.send(partial[-1:])
    node.held.set()
    assert [(await conn.response()).status for conn in (uploading, *waiting)] == [204, 204, 200]
    assert (await peer.response(stream)).ended
    await stopping
    assert len(node.applied) == 4


async def test_requests_that_never_finish_share_one_grace_period(start, stack):
    node = await start(0, grace_ms=100)
    updaters = await begin_updates(node, stack)
    conn = await node.connect(put(b"v", "/v1/kv/k", ADMIN))
    await eventually(lambda: len(node.commands) > len(TRANSPORTS), "the key is proposed")
    with capture_logs() as logs:
        await node.stop()
    assert [entry["event"] for entry in logs].count("shutdown_grace_expired") == 1
    assert await conn.wait_closed()
    assert await updaters.read_streams() == [b"", b""]
