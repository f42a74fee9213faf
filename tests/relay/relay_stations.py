"""What tests of relays are made with: a well-behaved client, and one that says what it likes."""

import asyncio

import aiohttp
from stations import soon, until

from aspen.identity import ClusterSecrets, Identity
from aspen.relay import core
from aspen.relay.client import RelayClient

COOKIE = "a cookie for tests of relays"


def macs(*cookies: str):
    """Of cookies, the one in use first."""
    return ClusterSecrets.of(cookies).authenticators(core.COOKIE_CONTEXT)


class Line:
    """A node's client of a relay, and what came by it."""

    def __init__(self, url: str, identity: Identity, cookie: str | None) -> None:
        self.id, self.heard, self.gone = identity.endpoint_id, asyncio.Queue(), asyncio.Queue()
        told = (lambda *came: self.heard.put_nowait(came), self.gone.put_nowait, lambda: None)
        self.client = RelayClient(
            core.parse_relay_url("url", url), identity, macs(cookie) if cookie else (), *told
        )
        self.client.start()

    async def fails(self, because: str) -> None:
        await until(lambda: because in self.client.problem, because)

    async def tells(self, other, datagram: bytes = b"hello") -> None:
        self.client.send(other.id, datagram)
        assert await soon(other.heard.get()) == (self.id, datagram)


class Caller:
    """A WebSocket with a relay at the other end."""

    def __init__(self, socket: aiohttp.ClientWebSocketResponse, name: str) -> None:
        self.socket, self.name = socket, name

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
