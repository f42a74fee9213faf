"""The link to one peer, and how it is dialled (shell).

A *link* is the connection that this node dialled to a peer, or what it does to get one. It prefers a direct
connection:

- It dials the peer's addresses one after the other, `DIAL_NEXT_MS` apart, IPv6 and IPv4 in turn, and uses
  the connection that is proven first (RFC 8305 with QUIC). If there is none after `NET_RELAY_AFTER_MS`, it
  dials through a relay too.
- A link that uses a relay goes on trying the peer's addresses: often at first, then rarely, and at once when
  an address is new. A direct connection replaces the one through the relay, which stays open until everything
  sent on it has arrived.
- After a failure it waits before it dials again, each time longer and with full jitter, so that the nodes of
  a cluster that comes back don't dial in step.

If two nodes behind NATs do this at about the same time, each opens the way for the other: a datagram that
leaves lets answers in, and each node sends from the port at which others see it.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Final

import structlog

from aspen import limits
from aspen.base.happy_eyeballs import DIAL_NEXT_S, alternating
from aspen.base.tasks import Tasks
from aspen.base.z32 import encode_key
from aspen.errors import invariant
from aspen.identity import Address, EndpointId
from aspen.net.address_book import AddressBook
from aspen.net.connection import NodeConnection
from aspen.net.driver import Driver, State
from aspen.net.udp import Relays, SocketAddress, numeric, relay_address, resolve

log = structlog.get_logger("aspen.net")

_TICK_S: Final = limits.NET_PROBE_TICK_MS / 1000


class LinkState(Enum):
    """What a link has: `direct` and `relayed` are its two possible connections."""

    IDLE = "idle"
    """Neither. The next frame starts a dial."""
    BACKING_OFF = "backing off"
    """Neither. The last dial failed, and the next waits until `retry_at`."""
    DIALLING = "dialling"
    """A direct dial. If the address has a host name, that is looked up first: `direct` is None until then."""
    DIALLING_RELAY = "dialling through a relay"
    DIALLING_BOTH = "dialling directly and through a relay"
    DIRECT = "direct"
    """`direct` is proven, and there is no other."""
    RELAYED = "relayed"
    """`relayed` is proven, and there is no other."""
    RELAYED_DIALLING = "relayed, dialling directly"


class Step(Enum):
    """What happens to a link."""

    DIAL = "dial"
    DIAL_RELAY = "dial through a relay"
    PROVEN = "the direct connection is proven"
    RELAY_PROVEN = "the connection through the relay is proven"
    LOST = "the direct connection or dial is over"
    RELAY_LOST = "the connection or dial through the relay is over"


_S, _E = LinkState, Step
TRANSITIONS: Final = {
    _S.IDLE: {_E.DIAL: _S.DIALLING, _E.DIAL_RELAY: _S.DIALLING_RELAY},
    _S.BACKING_OFF: {_E.DIAL: _S.DIALLING, _E.DIAL_RELAY: _S.DIALLING_RELAY},
    _S.DIALLING: {_E.DIAL_RELAY: _S.DIALLING_BOTH, _E.PROVEN: _S.DIRECT, _E.LOST: _S.BACKING_OFF},
    _S.DIALLING_RELAY: {_E.RELAY_PROVEN: _S.RELAYED, _E.RELAY_LOST: _S.BACKING_OFF},
    _S.DIALLING_BOTH: {
        _E.PROVEN: _S.DIRECT,
        _E.RELAY_PROVEN: _S.RELAYED_DIALLING,
        _E.LOST: _S.DIALLING_RELAY,
        _E.RELAY_LOST: _S.DIALLING,
    },
    _S.DIRECT: {_E.LOST: _S.BACKING_OFF},
    _S.RELAYED: {_E.DIAL: _S.RELAYED_DIALLING, _E.RELAY_LOST: _S.BACKING_OFF},
    _S.RELAYED_DIALLING: {_E.PROVEN: _S.DIRECT, _E.LOST: _S.RELAYED, _E.RELAY_LOST: _S.DIALLING},
}
"""`Dialler.abandon` leads to IDLE from every state, `Link.reset_backoff` from BACKING_OFF."""


class Probe:
    """Tells when to dial the addresses of a peer behind a relay."""

    def __init__(self) -> None:
        self._addresses: frozenset[Address] = frozenset()
        self._at = 0.0
        self._interval_ms = limits.NET_PROBE_MIN_MS

    def is_due(self, addresses: Sequence[Address], now: float, rng: random.Random) -> bool:
        """Whether to dial now. A wait follows, which a new address ends."""
        known = frozenset(addresses)
        if not known <= self._addresses:
            self._at, self._interval_ms = 0.0, limits.NET_PROBE_MIN_MS
        self._addresses = known
        if not addresses or now < self._at:
            return False
        self._at = now + self._interval_ms * (0.5 + rng.random() / 2) / 1000
        self._interval_ms = min(2 * self._interval_ms, limits.NET_PROBE_MAX_MS)
        return True


class Link:
    """The state of one link, and the frames that wait for it. Time and randomness are arguments."""

    def __init__(self, endpoint_id: EndpointId) -> None:
        self.endpoint_id = endpoint_id
        self.state = LinkState.IDLE
        self.direct: list[NodeConnection] = []
        """The proven connection, or the dials of which the first proven one will be kept."""
        self.untried: list[SocketAddress] = []
        """Addresses to dial next."""
        self.next_dial: asyncio.TimerHandle | None = None
        self.lookups: dict[Address, asyncio.Task[None]] = {}
        """Of host names among the peer's addresses."""
        self.relayed: NodeConnection | None = None
        self.probe = Probe()
        """Used while the link is RELAYED."""
        self.failures = 0
        self.retry_at = 0.0
        """When BACKING_OFF ends."""
        self.relay_attempts = 0
        """Dials through relays since the last success. Selects the next relay."""
        self.waiting: list[bytes] = []
        """Frames that leave with the next flush."""
        self.waiting_bytes = 0
        self.openers: list[asyncio.Future[NodeConnection]] = []
        """Callers that wait for a connection, to open a stream on it."""
        self._reported_at = float("-inf")

    def step(self, step: Step) -> None:
        self.state = TRANSITIONS[self.state][step]

    @property
    def connection(self) -> NodeConnection | None:
        """The proven connection, on which frames leave."""
        match self.state:
            case LinkState.DIRECT:
                return self.direct[0]
            case LinkState.RELAYED | LinkState.RELAYED_DIALLING:
                return self.relayed
        return None

    @property
    def is_idle(self) -> bool:
        return self.state in (LinkState.IDLE, LinkState.BACKING_OFF)

    @property
    def is_answered(self) -> bool:
        """Whether the peer has answered a connection or dial."""
        return any(each is not None and not each.quic.is_unstarted for each in (*self.direct, self.relayed))

    def offer(self, frames: Sequence[bytes]) -> bool:
        """Queue frames in order. False, and nothing queued, if they exceed the limit."""
        size = sum(map(len, frames))
        if size > limits.RAFT_FRAME_BYTES:
            largest = max(map(len, frames))
            invariant(largest <= limits.RAFT_FRAME_BYTES, "a frame is larger than any peer accepts")
        connection = self.connection
        if connection is not None:
            over = self.waiting_bytes + size + connection.backlog_bytes() > limits.NET_SEND_BACKLOG_BYTES
        else:
            # A larger frame may wait alone: otherwise it could never be sent first.
            over = self.waiting_bytes > 0 and self.waiting_bytes + size > limits.NET_DIAL_BACKLOG_BYTES
        if over:
            return False
        self.waiting += frames
        self.waiting_bytes += size
        return True

    @property
    def uses_tcp(self) -> bool:
        connection = self.connection
        return connection is not None and connection.tcp is not None

    def flush(self) -> NodeConnection | None:
        """Hand the waiting frames to the connection. Returns it if QUIC has to send them."""
        connection = self.connection
        if not self.waiting or connection is None or connection.state is not State.OPEN:
            return None
        by_quic = connection.send(self.waiting)
        self.drop_waiting()
        return connection if by_quic else None

    def drop_waiting(self) -> None:
        self.waiting = []
        self.waiting_bytes = 0

    def opened(self, connection: NodeConnection) -> None:
        """A connection is proven and used from now on."""
        self.reset_backoff()
        self._reported_at = float("-inf")  # the peer was reached, so report its loss however soon it comes
        self.relay_attempts = 0
        for opener in self.openers:
            if not opener.done():
                opener.set_result(connection)

    def fail_openers(self, reason: str) -> None:
        """Tell callers that wait for a connection that there will be none."""
        for opener in self.openers:
            if not opener.done():
                opener.set_exception(ConnectionError(reason))

    def back_off(self, now: float, rng: random.Random) -> None:
        """The last connection or dial is over: drop the frames that waited, and delay the next dial."""
        self.drop_waiting()
        self.fail_openers("the peer can't be reached")
        ceiling = min(limits.NET_RECONNECT_MAX_MS, limits.NET_RECONNECT_MIN_MS * 2 ** min(self.failures, 16))
        wait_ms = max(limits.NET_RECONNECT_MIN_MS, ceiling * rng.random())
        self.failures += 1
        self.retry_at = now + wait_ms / 1000

    def reset_backoff(self) -> None:
        """The peer has shown that it is alive: the next dial needn't wait."""
        self.failures = 0
        self.retry_at = 0.0
        if self.state is LinkState.BACKING_OFF:
            self.state = LinkState.IDLE

    def report_due(self, now: float) -> bool:
        """Whether to report the peer as unreachable: at most once in `NET_UNREACHABLE_MS`."""
        if now - self._reported_at < limits.NET_UNREACHABLE_MS / 1000:
            return False
        self._reported_at = now
        return True


@dataclass(eq=False)
class Dialler:
    """Dials for the links of one channel. Use from one event loop."""

    alpn: str
    driver: Driver[NodeConnection]
    connect: Callable[[EndpointId, SocketAddress], NodeConnection]
    address_book: AddressBook
    relays: Relays
    tasks: Tasks
    """The channel stops them."""
    on_unreachable: Callable[[EndpointId], None]

    def __post_init__(self) -> None:
        self._relayed: dict[Link, None] = {}
        """Links that use a relay, and look for a direct way."""
        self._retiring: dict[NodeConnection, float] = {}
        """Replaced connections → when they are closed at the latest."""
        self._timer: asyncio.TimerHandle | None = None
        self._rng = random.Random()  # noqa: S311  jitter, not secrecy

    def ensure_dialled(self, link: Link) -> bool:
        """Dial unless there is a connection or a dial, or it is too early. Whether there is one now."""
        if not link.is_idle:
            return True
        if self.driver.now() < link.retry_at or not self.driver.has_room:
            return False
        addresses = self.address_book.addresses(link.endpoint_id)
        if not addresses:
            return self._dial_relay(link)
        self._dial(link, addresses)
        asyncio.get_running_loop().call_later(limits.NET_RELAY_AFTER_MS / 1000, self.try_relay, link)
        return True

    def try_relay(self, link: Link) -> None:
        """Dial through a relay too, if the direct dial isn't done."""
        if self.driver.is_running and link.state is LinkState.DIALLING:
            self._dial_relay(link)

    def opened(self, link: Link, connection: NodeConnection) -> bool:
        """A dialled connection is proven. Whether the link uses it."""
        if connection in link.direct:
            self._end_direct(link, kept=[connection])
            self._replace_relayed(link)
            link.step(Step.PROVEN)
            link.probe = Probe()
        elif connection is link.relayed:
            link.step(Step.RELAY_PROVEN)
            self._relayed[link] = None
            self._tick_soon()
        else:
            self.driver.drop(connection)
            return False
        return True

    def _replace_relayed(self, link: Link) -> None:
        relayed, link.relayed = link.relayed, None
        self._relayed.pop(link, None)
        if relayed is None:
            return
        if link.state is LinkState.DIALLING_BOTH:
            self.driver.drop(relayed)
            return
        self._retiring[relayed] = self.driver.now() + limits.NET_RETIRE_MS / 1000
        self._tick_soon()
        log.info("peer has a direct path", endpoint_id=encode_key(link.endpoint_id), protocol=self.alpn)

    def closed(self, link: Link, connection: NodeConnection) -> bool:
        """A dialled connection is over. Whether the link has none left, and must back off."""
        if connection in link.direct:
            link.direct.remove(connection)
            answered = connection.announced or connection.refused_by is not None
            return (answered or not self._goes_on(link)) and self._direct_lost(link, try_relay=not answered)
        if connection is link.relayed:
            link.relayed = None
            link.step(Step.RELAY_LOST)
            self._relayed.pop(link, None)
            return link.state is LinkState.BACKING_OFF
        self._retiring.pop(connection, None)
        return False

    def back_off(self, link: Link) -> None:
        link.back_off(self.driver.now(), self._rng)
        self.report_unreachable(link)

    def report_unreachable(self, link: Link) -> None:
        if link.report_due(self.driver.now()):
            asyncio.get_running_loop().call_soon(self.on_unreachable, link.endpoint_id)

    def _direct_lost(self, link: Link, *, try_relay: bool) -> bool:
        self._end_direct(link)
        link.step(Step.LOST)
        return link.state is LinkState.BACKING_OFF and not (try_relay and self._dial_relay(link))

    def _end_direct(self, link: Link, kept: Sequence[NodeConnection] = ()) -> None:
        link.untried = []
        self._dial_next(link)  # none is left, so this only cancels the timer
        while link.lookups:
            link.lookups.popitem()[1].cancel()
        for connection in link.direct:
            if connection not in kept:
                self.driver.drop(connection)
        link.direct = list(kept)

    def abandon(self, link: Link) -> None:
        """Close all connections and dials of a link."""
        self._end_direct(link)
        if link.relayed is not None:
            self.driver.drop(link.relayed)
            link.relayed = None
        link.state = LinkState.IDLE
        self._relayed.pop(link, None)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    # --- dialling ---------------------------------------------------------------------------------

    def _dial(self, link: Link, addresses: Sequence[Address]) -> None:
        link.step(Step.DIAL)
        for address in addresses:
            if (resolved := numeric(self.driver.family, address)) is not None:
                link.untried.append(resolved)
            else:
                link.lookups[address] = self.tasks.start(self._look_up(link, address))
        link.untried = alternating(link.untried)
        self._dial_next(link)

    async def _look_up(self, link: Link, address: Address) -> None:
        lookup = asyncio.to_thread(resolve, self.driver.family, address)
        try:
            found = await asyncio.wait_for(lookup, limits.NET_DIAL_MS / 1000)
        except TimeoutError:
            found = []
        del link.lookups[address]
        dialled = [connection.address for connection in link.direct]
        link.untried = alternating([*link.untried, *(each for each in found if each not in dialled)])
        if link.next_dial is None and not self._goes_on(link) and self._direct_lost(link, try_relay=True):
            self.back_off(link)

    def _goes_on(self, link: Link) -> bool:
        """Dial the next address at once. Whether anything may still come of this dial."""
        self._dial_next(link)
        return bool(link.direct or link.lookups)

    def _dial_next(self, link: Link) -> None:
        if link.next_dial is not None:
            link.next_dial.cancel()
            link.next_dial = None
        if link.untried and self.driver.has_room:
            link.direct.append(self.connect(link.endpoint_id, link.untried.pop(0)))
            link.next_dial = asyncio.get_running_loop().call_later(DIAL_NEXT_S, self._dial_next, link)

    def _dial_relay(self, link: Link) -> bool:
        """Whether there is a relay to dial through."""
        relays = self.relays.ways_to(link.endpoint_id)
        if not relays or not self.driver.has_room:
            return False
        relay = relays[link.relay_attempts % len(relays)]
        link.relay_attempts += 1
        link.step(Step.DIAL_RELAY)
        link.relayed = self.connect(link.endpoint_id, relay_address(relay, link.endpoint_id))
        return True

    # --- from a relay to a direct connection ------------------------------------------------------

    def _tick_soon(self) -> None:
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(_TICK_S, self._tick)

    def _tick(self) -> None:
        self._timer = None
        if not self.driver.is_running:
            return
        now = self.driver.now()
        for connection, until in list(self._retiring.items()):
            if connection.is_idle or now >= until:
                del self._retiring[connection]
                self.driver.drop(connection)
        for link in list(self._relayed):
            if link.state is LinkState.RELAYED and self.driver.has_room:
                addresses = self.address_book.addresses(link.endpoint_id)
                if link.probe.is_due(addresses, now, self._rng):
                    self._dial(link, addresses)
        if self._relayed or self._retiring:
            self._tick_soon()
