"""An endpoint that remembers what it heard, and a stranger who speaks QUIC but not our manners."""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable
from functools import partial
from types import SimpleNamespace
from unittest.mock import patch

import pytest
from aioquic.quic.events import StreamReset

from aspen import limits
from aspen.identity import ClusterSecret, ClusterSecrets, Identity
from aspen.net.address_book import AddressBook
from aspen.net.channel import Service
from aspen.net.endpoint import ALPN_RAFT, Endpoint
from aspen.net.handshake import Credentials, DiallerHandshake, Hello

COOKIE = "a cookie for tests only"
CLUSTER_ID = b"C" * 16
FRAMES = 2  # the dialler's first unidirectional stream


async def soon(awaitable):
    async with asyncio.timeout(30):
        return await awaitable


async def until(condition: Callable[[], object], what: str = "") -> None:
    """For counters and flags, which can't be awaited."""
    for _ in range(6_000):
        if condition():
            return
        await asyncio.sleep(0.01)
    raise AssertionError(f"not within a minute: {what}")


@pytest.fixture
def nowhere():
    """An address that takes datagrams and answers none."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as silent:
        silent.bind(("127.0.0.1", 0))
        yield silent.getsockname()


@pytest.fixture
def no_such_host(monkeypatch):
    """A name without addresses, for which no resolver is asked."""
    resolve = socket.getaddrinfo

    def refuse(host, *arguments, **options):
        if host == "absent.invalid":
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return resolve(host, *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", refuse)
    return "absent.invalid"


class Station:
    """An endpoint and everything it has heard."""

    def __init__(self, node_id: int, *, cookie=COOKIE, cluster_id=CLUSTER_ID, version=1, **given) -> None:
        """`given`: `identity`, `relay`, `idle_ms`, `datagram_bytes`, arguments of endpoint and service."""
        self.identity = given.pop("identity", None) or Identity.generate()
        self.id = self.identity.endpoint_id
        self.hello = Hello(version, cluster_id, node_id, os.urandom(8))
        self.heard, self.unreachable, self.opened = asyncio.Queue(), asyncio.Queue(), asyncio.Queue()
        self.refused_by: list[tuple[bytes, str]] = []
        self.book = AddressBook()
        self.address = ("", 0)
        relay, datagram_bytes = given.pop("relay", None), given.pop("datagram_bytes", None)
        shorter = {"NET_IDLE_MS": given.pop("idle_ms", 120_000)}
        shorter["NET_LOOPBACK_DATAGRAM_BYTES"] = datagram_bytes or limits.NET_LOOPBACK_DATAGRAM_BYTES
        own = {name: given.pop(name) for name in ("refusals", "tcp_silence_ms") if name in given}
        usual = {
            "admit": lambda peer: None if peer.cluster_id == cluster_id else "foreign_cluster",
            "may_repeat": lambda frame: frame.startswith(b"again"),
            "on_frame": lambda peer, frame: self.heard.put_nowait((peer, frame)),
            "on_unreachable": self.unreachable.put_nowait,
            "on_stream": self._hold,
            "on_refused": lambda *refusal: self.refused_by.append(refusal),
        }
        with patch.multiple(limits, **shorter):
            self.endpoint = Endpoint(
                identity=self.identity,
                cookies=ClusterSecrets(ClusterSecret(cookie)),
                services=[Service(alpn=ALPN_RAFT, hello=lambda: self.hello, uses_tcp=True, **usual | given)],
                address_book=self.book,
                relays=relay and relay.serve(self),
                **own,
            )
        self.channel = self.endpoint.channel(ALPN_RAFT)
        self.transceiver = self.endpoint._transceiver
        """For what can't be seen from outside: unproven connections, and the wire."""

    async def _hold(self, peer, stream) -> None:
        self.opened.put_nowait((peer, stream))
        await asyncio.Event().wait()

    async def opens(self, other: Station):
        """A stream to `other`: this end and that."""
        ours = await soon(self.channel.open_stream(other.id))
        peer, theirs = await soon(other.opened.get())
        assert (peer.node_id, peer.endpoint_id) == (self.hello.node_id, self.id)
        return ours, theirs

    @property
    def connection(self):
        """The only one."""
        (connection,) = self.transceiver.connections
        return connection

    def streams(self) -> list:
        """What is left of streams, on all connections."""
        return [s for each in self.transceiver.connections for s in each.streams._streams.values()]

    def tap(self, carry) -> None:
        """From now on its datagrams go to `carry(wire, datagram, address)`."""
        self.transceiver._put_on_wire = partial(carry, self.transceiver._put_on_wire)

    def kill(self) -> None:
        """End without a word, as a killed process does: the port is free, nobody was told."""
        asyncio.get_running_loop().remove_reader(self.transceiver._socket.fileno())
        self.transceiver._socket.close()
        self.transceiver._socket = None

    def knows(self, other: Station) -> Station:
        self.book.add(other.id, other.address, "manual")
        return self

    def send(self, other: Station, *frames: bytes) -> bool:
        return self.channel.send(other.id, frames)

    async def hears(self) -> bytes:
        return (await soon(self.heard.get()))[1]

    async def tells(self, other: Station, *frames: bytes) -> None:
        """The frames are taken, and are the next that `other` hears."""
        frames = frames or (b"hello",)
        for frame in frames:
            assert self.send(other, frame)
        assert tuple([await other.hears() for _ in frames]) == frames

    async def gets_through(self, other: Station) -> None:
        """Sends again and again, as Raft would, until there is a way."""
        await until(lambda: self.send(other, b"there?"))
        assert await other.hears() == b"there?"

    async def loses(self, other: Station) -> None:
        """Returns once `other` was reported unreachable."""
        while await soon(self.unreachable.get()) != other.id:
            pass

    async def refuses(self, code: str, times: int = 1) -> None:
        await until(lambda: self.endpoint.refusals[code] >= times, code)

    async def uses_tcp(self, expected: bool = True) -> None:
        await until(lambda: any(each.uses_tcp for each in self.endpoint.connections()) == expected)

    def paths(self) -> set[str]:
        """Of all proven connections: `direct`, or the relay's URL."""
        return {status.relay or "direct" for status in self.endpoint.connections()}


class Carrier:
    """A relay without a network: whom it serves is in this process, and it remembers what it carried."""

    URL = "wss://relay.example.com/relay"

    def __init__(self) -> None:
        self.carried: list[bytes] = []
        self.works = True
        self.stations: dict[bytes, Station] = {}

    def serve(self, station: Station, as_id: bytes = b""):
        sender = as_id or station.id
        self.stations[sender] = station

        def send(relay: str, to: bytes, datagram: bytes) -> None:
            assert relay == self.URL
            self.carried.append(datagram)
            if self.works and to in self.stations:
                deliver = self.stations[to].endpoint.relayed
                asyncio.get_running_loop().call_soon(deliver, relay, sender, datagram)

        return SimpleNamespace(send=send, ways_to=lambda _: [self.URL] if self.works else [])


class Stranger:
    """A QUIC client that sends whatever a test wants, on any stream."""

    def __init__(self, protocol, target: Station) -> None:
        self.protocol, self.quic, self.target = protocol, protocol._quic, target
        self.received, self.resets = asyncio.Queue(), asyncio.Queue()
        protocol.quic_event_received = self._note

    def _note(self, event) -> None:
        if isinstance(event, StreamReset):
            self.resets.put_nowait(event.stream_id)
        if getattr(event, "data", None):
            self.received.put_nowait(event.data)

    def handshake(self, cookie: str = COOKIE) -> DiallerHandshake:
        hello, cookies = Hello(1, CLUSTER_ID, 9, os.urandom(8)), ClusterSecrets(ClusterSecret(cookie))
        credentials = Credentials(Identity.generate(), cookies, lambda: hello, lambda peer: None)
        return DiallerHandshake(credentials, ALPN_RAFT, os.urandom(32), self.target.id)

    async def joins(self) -> Stranger:
        """Prove to be a member of the cluster; `said` is what it took."""
        handshake = self.handshake()
        first = handshake.start()
        self.said = first, handshake.receive(await self.asks(first))
        handshake.receive(await self.asks(self.said[1]))
        assert handshake.peer is not None
        return self

    def write(self, stream_id: int, data: bytes, *, ends: bool = False) -> None:
        self.quic.send_stream_data(stream_id, data, ends)
        self.protocol.transmit()

    async def asks(self, data: bytes) -> bytes:
        self.write(0, data)
        return await soon(self.received.get())

    async def closed_by_peer(self) -> str:
        """Why the other side closed the connection."""
        await soon(self.protocol.wait_closed())
        return self.quic._close_event.reason_phrase
