"""Outbound links to peers, and the dialler that establishes them.

A *link* represents this node's outbound connection to one peer, including the attempts to establish it.
Direct connections are preferred:

- The peer's addresses are dialled `DIAL_NEXT_MS` apart, alternating between IPv6 and IPv4, and the first
  connection to authenticate wins (Happy Eyeballs, RFC 8305). If none has succeeded after
  `NET_RELAY_AFTER_MS`, the peer is also dialled through a NAT relay.
- A relayed link keeps dialling the peer's addresses directly, with exponential backoff. A newly discovered
  address is dialled immediately. If a direct dial succeeds, it replaces the relayed connection. The relayed
  connection stays open until all its data has been delivered.
- After a failure the link backs off exponentially with full jitter, so that the nodes of a restarting cluster
  do not dial in lockstep.

When two nodes behind NATs dial each other at about the same time, the effect is UDP hole punching. Each node
sends from the same port that its peer is dialling, and its outgoing datagrams open that port in its own NAT.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Final

import structlog

from aspen.base import limits
from aspen.base.dial_outcomes import Outcome
from aspen.base.happy_eyeballs import DIAL_NEXT_S, interleave_families
from aspen.base.tasks import Tasks
from aspen.base.z32 import encode_key
from aspen.errors import invariant
from aspen.identity import Address, EndpointId
from aspen.peers.address_book import AddressBook
from aspen.peers.connection import NodeConnection
from aspen.transport.quic.driver import Driver, State
from aspen.transport.quic.udp import (
    Relays,
    SocketAddress,
    dialable_address,
    host_and_port,
    relay_address,
    resolve,
)

log = structlog.get_logger("aspen.net")

# The timer that starts those retries fires at this interval.
_NET_PROBE_TICK_MS: Final = 500
# A connection that has been replaced stays open for at most this long, so that its streams can finish.
_NET_RETIRE_MS: Final = 30_000
# At most this much may be queued for a peer during a dial. A larger frame is accepted if the queue is empty.
NET_DIAL_BACKLOG_BYTES: Final = 1_048_576
# A peer is reported as unreachable at most once in this interval.
NET_UNREACHABLE_REPORT_INTERVAL_MS: Final = 100

_TICK_S: Final = _NET_PROBE_TICK_MS / 1000
_MAX_BACKOFF_EXPONENT: Final = 16

# The backoff after a failed dial grows up to this delay.
NET_RECONNECT_MAX_MS: Final = 2_000

# If there is no direct connection after this long, the peer is also dialled through a NAT relay.
NET_RELAY_AFTER_MS: Final = 300

# While a peer is reached through a NAT relay, direct dials are retried at an interval that doubles from the
# minimum to the maximum. The maximum is below 30 s because many NATs forget a mapping after that time, even
# though RFC 4787 §4.3 requires them to keep it longer.
NET_PROBE_MIN_MS: Final = 1_000
_NET_PROBE_MAX_MS: Final = 25_000

# When this much is queued for one peer, further messages are dropped.
NET_SEND_BACKLOG_BYTES: Final = 32 * 1_048_576


class LinkState(Enum):
    """The state of a link's two possible connections, `Link.direct` and `Link.relayed`."""

    IDLE = "idle"
    """There is no connection. The next frame starts a dial."""
    BACKING_OFF = "backing off"
    """There is no connection. The last dial failed, and the next must wait until `retry_at`."""
    DIALLING = "dialling"
    """A direct dial is in progress. `direct` may still be empty while host names are being resolved."""
    DIALLING_RELAY = "dialling through a relay"
    DIALLING_BOTH = "dialling directly and through a relay"
    DIRECT = "direct"
    """The only connection is direct and authenticated."""
    RELAYED = "relayed"
    """The only connection is relayed and authenticated."""
    RELAYED_DIALLING = "relayed, dialling directly"


class LinkEvent(Enum):
    """An event that changes the state of a link."""

    DIAL = "dial"
    DIAL_RELAY = "dial through a relay"
    AUTHENTICATED = "the direct connection is authenticated"
    RELAY_AUTHENTICATED = "the relayed connection is authenticated"
    LOST = "the direct connection or dial has ended"
    RELAY_LOST = "the relayed connection or dial has ended"


TRANSITIONS: Final = {
    LinkState.IDLE: {
        LinkEvent.DIAL: LinkState.DIALLING,
        LinkEvent.DIAL_RELAY: LinkState.DIALLING_RELAY,
    },
    LinkState.BACKING_OFF: {
        LinkEvent.DIAL: LinkState.DIALLING,
        LinkEvent.DIAL_RELAY: LinkState.DIALLING_RELAY,
    },
    LinkState.DIALLING: {
        LinkEvent.DIAL_RELAY: LinkState.DIALLING_BOTH,
        LinkEvent.AUTHENTICATED: LinkState.DIRECT,
        LinkEvent.LOST: LinkState.BACKING_OFF,
    },
    LinkState.DIALLING_RELAY: {
        LinkEvent.RELAY_AUTHENTICATED: LinkState.RELAYED,
        LinkEvent.RELAY_LOST: LinkState.BACKING_OFF,
    },
    LinkState.DIALLING_BOTH: {
        LinkEvent.AUTHENTICATED: LinkState.DIRECT,
        LinkEvent.RELAY_AUTHENTICATED: LinkState.RELAYED_DIALLING,
        LinkEvent.LOST: LinkState.DIALLING_RELAY,
        LinkEvent.RELAY_LOST: LinkState.DIALLING,
    },
    LinkState.DIRECT: {
        LinkEvent.LOST: LinkState.BACKING_OFF,
    },
    LinkState.RELAYED: {
        LinkEvent.DIAL: LinkState.RELAYED_DIALLING,
        LinkEvent.RELAY_LOST: LinkState.BACKING_OFF,
    },
    LinkState.RELAYED_DIALLING: {
        LinkEvent.AUTHENTICATED: LinkState.DIRECT,
        LinkEvent.LOST: LinkState.RELAYED,
        LinkEvent.RELAY_LOST: LinkState.DIALLING,
    },
}
"""The state machine. In addition, `Dialler.abandon` moves any state to IDLE, and `Link.reset_backoff` moves
BACKING_OFF to IDLE."""


class Probe:
    """Schedules direct dials to a peer that is currently reached through a NAT relay."""

    def __init__(self) -> None:
        self._addresses: frozenset[Address] = frozenset()
        self._next_at = 0.0
        self._interval_ms = NET_PROBE_MIN_MS

    def try_start_attempt(self, addresses: Sequence[Address], now: float, rng: random.Random) -> bool:
        """Return True if it is time to dial, and schedule the next dial. A new address resets the backoff."""
        current = frozenset(addresses)
        has_new_address = not current.issubset(self._addresses)
        if has_new_address:
            self._next_at = 0.0
            self._interval_ms = NET_PROBE_MIN_MS
        self._addresses = current
        if not addresses or now < self._next_at:
            return False
        jitter = 0.5 + rng.random() / 2
        self._next_at = now + self._interval_ms * jitter / 1000
        self._interval_ms = min(2 * self._interval_ms, _NET_PROBE_MAX_MS)
        return True


class Link:
    """The state and send queue of one link. Callers pass in the time and the random number generator."""

    def __init__(self, endpoint_id: EndpointId) -> None:
        self.endpoint_id = endpoint_id
        self.state = LinkState.IDLE
        self.direct: list[NodeConnection] = []
        """The authenticated direct connection, or the dials that are racing to become it."""
        self.untried_addresses: list[SocketAddress] = []
        """Addresses to dial next."""
        self.next_dial_timer: asyncio.TimerHandle | None = None
        self.lookups: dict[Address, asyncio.Task[None]] = {}
        """Pending DNS lookups for the host names among the peer's addresses."""
        self.relayed: NodeConnection | None = None
        self.probe = Probe()
        """Schedules attempts to find a direct path while the link is RELAYED."""
        self.failures = 0
        self.retry_at = 0.0
        """When BACKING_OFF ends."""
        self.relay_attempts = 0
        """The number of relayed dials since the last success. It selects the next NAT relay to try."""
        self.queued_frames: list[bytes] = []
        """The frames to send in the next flush."""
        self.queued_bytes = 0
        self.connection_waiters: list[asyncio.Future[NodeConnection]] = []
        """Futures of callers that need a connection in order to open a stream."""
        self._reported_at = float("-inf")

    def transition(self, event: LinkEvent) -> None:
        self.state = TRANSITIONS[self.state][event]

    @property
    def connection(self) -> NodeConnection | None:
        """The authenticated connection on which frames are sent, if there is one."""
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
    def has_peer_responded(self) -> bool:
        """Whether the peer has responded on any connection, including one that is still in the handshake."""
        connections = (*self.direct, self.relayed)
        return any(
            connection is not None and connection.quic.has_received_packet for connection in connections
        )

    def try_enqueue(self, frames: Sequence[bytes]) -> bool:
        """Queue frames in order. Return False, and queue none of them, if they would exceed the limit."""
        size = sum(map(len, frames))
        if size > limits.RAFT_FRAME_BYTES:
            largest = max(map(len, frames))
            invariant(largest <= limits.RAFT_FRAME_BYTES, "a frame is larger than any peer accepts")
        connection = self.connection
        if connection is not None:
            is_full = self.queued_bytes + size + connection.backlog_bytes() > NET_SEND_BACKLOG_BYTES
        else:
            # An empty queue accepts any size. Otherwise a frame above the limit could never be queued.
            is_full = self.queued_bytes > 0 and self.queued_bytes + size > NET_DIAL_BACKLOG_BYTES
        if is_full:
            return False
        self.queued_frames += frames
        self.queued_bytes += size
        return True

    @property
    def uses_tcp(self) -> bool:
        connection = self.connection
        return connection is not None and connection.tcp is not None

    def flush(self, is_urgent: Callable[[bytes], bool]) -> NodeConnection | None:
        """Pass the queued frames to the connection. Return the connection if it needs a QUIC flush."""
        connection = self.connection
        if not self.queued_frames or connection is None or connection.state is not State.OPEN:
            return None
        uses_quic = connection.send(self.queued_frames, is_urgent)
        self.drop_queued_frames()
        return connection if uses_quic else None

    def drop_queued_frames(self) -> None:
        self.queued_frames = []
        self.queued_bytes = 0

    def on_opened(self, connection: NodeConnection) -> None:
        """Start using a newly authenticated connection."""
        self.reset_backoff()
        self._reported_at = float("-inf")  # Report the next loss of this peer, however soon it happens.
        self.relay_attempts = 0
        for waiter in self.connection_waiters:
            if not waiter.done():
                waiter.set_result(connection)

    def fail_waiters(self, reason: str) -> None:
        """Fail all callers that are waiting for a connection."""
        for waiter in self.connection_waiters:
            if not waiter.done():
                waiter.set_exception(ConnectionError(reason))

    def back_off(self, now: float, rng: random.Random) -> None:
        """Drop the queued frames and delay the next dial, after the last connection or dial has failed."""
        self.drop_queued_frames()
        self.fail_waiters("the peer can't be reached")
        exponent = min(self.failures, _MAX_BACKOFF_EXPONENT)
        ceiling_ms = min(NET_RECONNECT_MAX_MS, limits.NET_RECONNECT_MIN_MS * 2**exponent)
        wait_ms = max(limits.NET_RECONNECT_MIN_MS, ceiling_ms * rng.random())
        self.failures += 1
        self.retry_at = now + wait_ms / 1000

    def reset_backoff(self) -> None:
        """Allow the next dial immediately, because the peer is known to be alive."""
        self.failures = 0
        self.retry_at = 0.0
        if self.state is LinkState.BACKING_OFF:
            self.state = LinkState.IDLE

    def try_record_report(self, now: float) -> bool:
        """Record that the peer is being reported as unreachable. Return False if it is too soon to do so."""
        if now - self._reported_at < NET_UNREACHABLE_REPORT_INTERVAL_MS / 1000:
            return False
        self._reported_at = now
        return True


@dataclass(eq=False)
class Dialler:
    """Establishes the connections for one channel's links. Not thread-safe."""

    alpn: str
    driver: Driver[NodeConnection]
    connect: Callable[[EndpointId, SocketAddress], NodeConnection]
    address_book: AddressBook
    relays: Relays
    tasks: Tasks
    """The background tasks, which the channel stops on shutdown."""
    on_unreachable: Callable[[EndpointId], None]

    def __post_init__(self) -> None:
        self._relayed_links: dict[Link, None] = {}
        """Links that use a NAT relay and are still probing for a direct path."""
        self._retiring: dict[NodeConnection, float] = {}
        """Connections that have been replaced, with the deadline for closing each."""
        self._timer: asyncio.TimerHandle | None = None
        self._rng = random.Random()  # noqa: S311  jitter, not secrecy

    def ensure_dialled(self, link: Link) -> bool:
        """Dial an idle link unless it is backing off. Return True if it is now connected or dialling."""
        if not link.is_idle:
            return True
        if self.driver.now() < link.retry_at or not self.driver.has_room:
            return False
        addresses = self.address_book.addresses(link.endpoint_id)
        if not addresses:
            return self._dial_relay(link)
        self._dial(link, addresses)
        asyncio.get_running_loop().call_later(NET_RELAY_AFTER_MS / 1000, self.try_relay, link)
        return True

    def try_relay(self, link: Link) -> None:
        """Also dial through a NAT relay, if the direct dial is still in progress."""
        if self.driver.is_running and link.state is LinkState.DIALLING:
            self._dial_relay(link)

    def on_opened(self, link: Link, connection: NodeConnection) -> bool:
        """Handle a newly authenticated outbound connection. Return True if the link will use it."""
        if connection in link.direct:
            self._drop_direct(link, keep=[connection])
            self._replace_relayed(link)
            link.transition(LinkEvent.AUTHENTICATED)
            link.probe = Probe()
        elif connection is link.relayed:
            link.transition(LinkEvent.RELAY_AUTHENTICATED)
            self._relayed_links[link] = None
            self._tick_soon()
        else:
            self.driver.drop(connection)
            return False
        return True

    def _replace_relayed(self, link: Link) -> None:
        """Stop using the NAT relay, because a direct connection has been established."""
        relayed = link.relayed
        link.relayed = None
        self._relayed_links.pop(link, None)
        if relayed is None:
            return
        if link.state is LinkState.DIALLING_BOTH:
            self.driver.drop(relayed)
            return
        self._retiring[relayed] = self.driver.now() + _NET_RETIRE_MS / 1000
        self._tick_soon()
        log.info("direct_path_established", endpoint_id=encode_key(link.endpoint_id), protocol=self.alpn)

    def on_closed(self, link: Link, connection: NodeConnection) -> bool:
        """Handle a closed outbound connection. Return True if the link has none left and must back off."""
        if connection in link.direct:
            link.direct.remove(connection)
            peer_responded = connection.was_opened or connection.refused_by is not None
            if not peer_responded and self._continue_dialling(link):
                return False
            return self._give_up_direct(link, try_relay=not peer_responded)
        if connection is link.relayed:
            link.relayed = None
            link.transition(LinkEvent.RELAY_LOST)
            self._relayed_links.pop(link, None)
            return link.state is LinkState.BACKING_OFF
        self._retiring.pop(connection, None)
        return False

    def back_off(self, link: Link) -> None:
        link.back_off(self.driver.now(), self._rng)
        self.report_unreachable(link)

    def report_unreachable(self, link: Link) -> None:
        if link.try_record_report(self.driver.now()):
            asyncio.get_running_loop().call_soon(self.on_unreachable, link.endpoint_id)

    def _give_up_direct(self, link: Link, *, try_relay: bool) -> bool:
        """Give up on the direct path. Return True if the link has no alternative and must back off."""
        self._drop_direct(link)
        link.transition(LinkEvent.LOST)
        if link.state is not LinkState.BACKING_OFF:
            return False  # A relayed connection or dial remains.
        is_dialling_relay = try_relay and self._dial_relay(link)
        return not is_dialling_relay

    def _drop_direct(self, link: Link, keep: Sequence[NodeConnection] = ()) -> None:
        """Cancel the direct dials and lookups, and close every direct connection that is not in `keep`."""
        link.untried_addresses = []
        self._dial_next(link)  # With no addresses left, this only cancels the timer.
        while link.lookups:
            _, lookup = link.lookups.popitem()
            lookup.cancel()
        for connection in link.direct:
            if connection not in keep:
                self.driver.drop(connection)
        link.direct = list(keep)

    def abandon(self, link: Link) -> None:
        """Close all connections and dials of a link."""
        self._drop_direct(link)
        if link.relayed is not None:
            self.driver.drop(link.relayed)
            link.relayed = None
        link.state = LinkState.IDLE
        self._relayed_links.pop(link, None)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    # --- dialling ---------------------------------------------------------------------------------

    def _dial(self, link: Link, addresses: Sequence[Address]) -> None:
        link.transition(LinkEvent.DIAL)
        for address in addresses:
            if (resolved := dialable_address(self.driver.bound_address, address)) is not None:
                self.address_book.set_resolved(link.endpoint_id, address, [host_and_port(resolved)])
                link.untried_addresses.append(resolved)
            else:
                link.lookups[address] = self.tasks.start(self._resolve(link, address))
        link.untried_addresses = interleave_families(link.untried_addresses)
        self._dial_next(link)

    async def _resolve(self, link: Link, address: Address) -> None:
        lookup = resolve(self.driver.bound_address, address)
        try:
            resolved = await asyncio.wait_for(lookup, limits.NET_DIAL_MS / 1000)
        except TimeoutError:
            resolved = Outcome.UNRESOLVED
        if isinstance(resolved, Outcome):
            self.address_book.record(link.endpoint_id, address, resolved)
            resolved = []
        self.address_book.set_resolved(link.endpoint_id, address, [*map(host_and_port, resolved)])
        del link.lookups[address]
        dialled = [connection.address for connection in link.direct]
        new_addresses = [candidate for candidate in resolved if candidate not in dialled]
        link.untried_addresses = interleave_families([*link.untried_addresses, *new_addresses])
        if link.next_dial_timer is not None or self._continue_dialling(link):
            return
        must_back_off = self._give_up_direct(link, try_relay=True)
        if must_back_off:
            self.back_off(link)

    def _continue_dialling(self, link: Link) -> bool:
        """Dial the next address immediately. Return True if any dial or lookup is still in progress."""
        self._dial_next(link)
        return bool(link.direct or link.lookups)

    def _dial_next(self, link: Link) -> None:
        if link.next_dial_timer is not None:
            link.next_dial_timer.cancel()
            link.next_dial_timer = None
        if link.untried_addresses and self.driver.has_room:
            link.direct.append(self.connect(link.endpoint_id, link.untried_addresses.pop(0)))
            link.next_dial_timer = asyncio.get_running_loop().call_later(DIAL_NEXT_S, self._dial_next, link)

    def _dial_relay(self, link: Link) -> bool:
        """Dial through the next NAT relay. Return False if there is no relay or no free connection slot."""
        relays = self.relays.candidate_relays(link.endpoint_id)
        if not relays or not self.driver.has_room:
            return False
        relay = relays[link.relay_attempts % len(relays)]
        link.relay_attempts += 1
        link.transition(LinkEvent.DIAL_RELAY)
        link.relayed = self.connect(link.endpoint_id, relay_address(relay, link.endpoint_id))
        return True

    # --- upgrading from a NAT relay to a direct connection ----------------------------------------

    def _tick_soon(self) -> None:
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(_TICK_S, self._tick)

    def _tick(self) -> None:
        self._timer = None
        if not self.driver.is_running:
            return
        now = self.driver.now()
        for connection, deadline in list(self._retiring.items()):
            if connection.is_drained or now >= deadline:
                del self._retiring[connection]
                self.driver.drop(connection)
        for link in list(self._relayed_links):
            if link.state is LinkState.RELAYED and self.driver.has_room:
                addresses = self.address_book.addresses(link.endpoint_id)
                if link.probe.try_start_attempt(addresses, now, self._rng):
                    self._dial(link, addresses)
        if self._relayed_links or self._retiring:
            self._tick_soon()
