"""Helpers for NAT relay tests: a relay, a real client and a raw WebSocket client."""

import asyncio
from contextlib import asynccontextmanager
from unittest.mock import Mock

import aiohttp

from aspen.base.ratelimit import Rate
from aspen.identity import ClusterSecrets, Identity
from aspen.node.nat_relay import NodeRelays
from aspen.peers.nat_relay import core
from aspen.peers.nat_relay.client import RelayClient, RelayPool
from aspen.peers.nat_relay.server import StandaloneRelay
from aspen.transport.tls.certificates import Certificates, SelfSigned
from tests.support.net.peers import soon
from tests.support.waiting import eventually

COOKIE = "a cookie for tests of relays"


def macs(*cookies: str):
    """Return the authenticators for these cluster secrets, of which the first is the current one."""
    return ClusterSecrets.of(cookies).authenticators(core.MAC_CONTEXT)


def limited(**limits) -> core.RelayLimits:
    """Build relay limits. A rate is given as a (per second, burst) pair."""
    return core.RelayLimits(**{name: Rate(*to) if type(to) is tuple else to for name, to in limits.items()})


@asynccontextmanager
async def running(at=("127.0.0.1", 0), admin=None, *, limits=None, tokens=(), certificate=(), **access):
    """Run a NAT relay, by default for holders of the secret. `certificate` is (directory, names)."""
    access = core.RelayAccess(**access or {"authenticators": macs(COOKIE)})
    certificates = Certificates(SelfSigned(*certificate)) if certificate else None
    relay = StandaloneRelay(access, limited(**limits or {}), certificates, tokens)
    await relay.start(at, admin)
    relay.url = f"http{'s' * bool(certificate)}://127.0.0.1:{relay.address[1]}"
    try:
        yield relay
    finally:
        await relay.close()


async def relays_of(config, announced) -> tuple[list[str], list[str | None]]:
    """Return the relays that a node dials, and the relay it uses for each announcer and an unknown peer."""
    known = {bytes([n]): Mock(announcement=Mock(relay_url=url)) for n, url in enumerate(announced)}
    node = Mock(config=config, cookies=ClusterSecrets.of([COOKIE]))
    network = Mock(relays=RelayPool(Identity.generate(), macs(COOKIE)))
    relays = NodeRelays(node, network, Mock(known=known), Mock(server=Mock(is_open=False)))
    relays.pool.use = use = Mock()
    await relays.start()
    await relays.close()
    return [url.name for url in use.call_args_list[0].args[0]], [
        *map(relays.pool.get_announced_relay, [*known, b"?"])
    ]


class RelayPeer:
    """A node's NAT relay client, with queues of the events that it received."""

    def __init__(self, url: str, identity: Identity, cookie: str | None) -> None:
        self.id = identity.endpoint_id
        self.inbox = asyncio.Queue()
        self.gone = asyncio.Queue()
        callbacks = (lambda *event: self.inbox.put_nowait(event), self.gone.put_nowait, lambda: None)
        relay = core.parse_relay_url("url", url)
        self.client = RelayClient(relay, identity, macs(cookie) if cookie else (), *callbacks)
        self.client.start()

    async def fails(self, reason: str) -> None:
        await eventually(lambda: reason in self.client.last_error, reason)

    async def deliver_to(self, other, datagram: bytes = b"hello") -> None:
        self.client.send(other.id, datagram)
        assert await soon(other.inbox.get()) == (self.id, datagram)


class RawClient:
    """A raw WebSocket connection to a NAT relay, which can send arbitrary frames."""

    def __init__(self, socket: aiohttp.ClientWebSocketResponse, name: str) -> None:
        self.socket = socket
        self.name = name
        self.transport = socket._response.connection.transport

    async def send(self, frame: core.Frame | bytes) -> None:
        await self.socket.send_bytes(frame if isinstance(frame, bytes) else core.encode_frame(frame))

    async def receive(self) -> core.Frame:
        return core.decode_frame(await soon(self.socket.receive_bytes()))

    async def proof(self, identity: Identity, name: str = "") -> core.Proof:
        """Receive the challenge and return the matching proof without sending it."""
        return core.prove(identity, await self.receive(), name or self.name, macs(COOKIE))

    async def authenticate(self, identity: Identity, name: str = ""):
        self.sent_proof = await self.proof(identity, name)
        await self.send(self.sent_proof)
        assert isinstance(await self.receive(), core.Welcome)
        return self

    async def expect_refusal(self, sent: core.Frame | bytes | None = None) -> str:
        """Send `sent`, if given. Expect a rejection and a closed connection, and return the error code."""
        if sent is not None:
            await self.send(sent)
        frame = await self.receive()
        assert (await soon(self.socket.receive())).type is aiohttp.WSMsgType.CLOSE
        return frame.code
