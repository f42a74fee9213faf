"""What tests of relays are made with: a relay, a well-behaved client, and one that says what it likes."""

import asyncio
from contextlib import asynccontextmanager
from unittest.mock import Mock

import aiohttp

from aspen.base.ratelimit import Rate
from aspen.identity import ClusterSecrets, Identity
from aspen.nat_relay import core
from aspen.nat_relay.client import RelayClient, RelayPool
from aspen.nat_relay.server import StandaloneRelay
from aspen.node.relay import NodeRelays
from aspen.tls.certificates import Certificates, SelfSigned
from tests.support.net.peers import soon, until

COOKIE = "a cookie for tests of relays"


def macs(*cookies: str):
    """Of cookies, the one in use first."""
    return ClusterSecrets.of(cookies).authenticators(core.COOKIE_CONTEXT)


def limited(**limits) -> core.RelayLimits:
    """A rate is a pair: so many a second, and so many at once."""
    return core.RelayLimits(**{name: Rate(*to) if type(to) is tuple else to for name, to in limits.items()})


@asynccontextmanager
async def running(at=("127.0.0.1", 0), admin=None, *, limits=None, tokens=(), certificate=(), **access):
    """Without `access`, for those who know the cookie. `certificate` is a folder and names."""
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
    """Those that a node would dial; and where it would look for who announced these, and for another."""
    known = {bytes([n]): Mock(announcement=Mock(relay_url=url)) for n, url in enumerate(announced)}
    node = Mock(config=config, cookies=ClusterSecrets.of([COOKIE]))
    network = Mock(relays=RelayPool(Identity.generate(), macs(COOKIE)))
    relays = NodeRelays(node, network, Mock(known=known), Mock(server=Mock(is_open=False)))
    relays.pool.use = use = Mock()
    await relays.start()
    await relays.close()
    return [url.name for url in use.call_args_list[0].args[0]], [*map(relays.pool.announced, [*known, b"?"])]


class Line:
    """A node's client of a relay, and what came by it."""

    def __init__(self, url: str, identity: Identity, cookie: str | None) -> None:
        self.id, self.heard, self.gone = identity.endpoint_id, asyncio.Queue(), asyncio.Queue()
        told = (lambda *came: self.heard.put_nowait(came), self.gone.put_nowait, lambda: None)
        relay = core.parse_relay_url("url", url)
        self.client = RelayClient(relay, identity, macs(cookie) if cookie else (), *told)
        self.client.start()

    async def fails(self, because: str) -> None:
        await until(lambda: because in self.client.last_error, because)

    async def tells(self, other, datagram: bytes = b"hello") -> None:
        self.client.send(other.id, datagram)
        assert await soon(other.heard.get()) == (self.id, datagram)


class Caller:
    """A WebSocket with a relay at the other end."""

    def __init__(self, socket: aiohttp.ClientWebSocketResponse, name: str) -> None:
        self.socket, self.name, self.transport = socket, name, socket._response.connection.transport

    async def says(self, frame: core.Frame | bytes) -> None:
        await self.socket.send_bytes(frame if isinstance(frame, bytes) else core.encode_frame(frame))

    async def hears(self) -> core.Frame:
        return core.decode_frame(await soon(self.socket.receive_bytes()))

    async def proof(self, identity: Identity, name: str = "") -> core.Proof:
        """The proof that the relay asks for; it isn't sent yet."""
        return core.prove(identity, await self.hears(), name or self.name, macs(COOKIE))

    async def enters(self, identity: Identity, name: str = ""):
        self.shown = await self.proof(identity, name)
        await self.says(self.shown)
        assert isinstance(await self.hears(), core.Welcome)
        return self

    async def refused(self, said: core.Frame | bytes | None = None) -> str:
        """The code; the relay has closed the connection then."""
        if said is not None:
            await self.says(said)
        frame = await self.hears()
        assert (await soon(self.socket.receive())).type is aiohttp.WSMsgType.CLOSE
        return frame.code
