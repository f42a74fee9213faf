"""A client of the BitTorrent DHT that reads and writes signed packets (BEP 5, BEP 44).

libtorrent's Python binding can't be used for this: it needs the secret key to write an item, and a relay
doesn't have it. `core/dht_lookup.py` is the algorithm and `core/krpc.py` the messages; this module adds the
socket, the clock and random numbers.

An answer counts only if it comes from the address asked, with the transaction id of the query.
"""

from __future__ import annotations

import asyncio
import heapq
import secrets
import socket
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

import structlog

from aspen import limits
from aspen.base.ratelimit import keep_latest
from aspen.errors import ConfigError, InputError, NetworkError, PacketError
from aspen.identity import Address
from aspen.pkarr.core import krpc
from aspen.pkarr.core.dht_lookup import Lookup
from aspen.pkarr.core.packet import SignedPacket

log = structlog.get_logger("aspen.pkarr.dht")

DEFAULT_BOOTSTRAP: Final = (
    "router.bittorrent.com:6881",
    "dht.transmissionbt.com:6881",
    "dht.libtorrent.org:25401",
    "relay.pkarr.org:6881",
)
_TRANSACTION_BYTES: Final = 4

_Reply = krpc.DhtAnswer | krpc.DhtError | None
"""None if the node didn't answer in time."""


def parse_bootstrap(texts: Sequence[str] | None) -> list[Address]:
    """Parse `host:port` of bootstrap nodes; by default the well-known ones. Raises `ConfigError`."""
    found: list[Address] = []
    for text in texts or DEFAULT_BOOTSTRAP:
        host, colon, port = text.strip().rpartition(":")
        if not colon or not host or not port.isascii() or not port.isdigit() or not 0 < int(port) < 65_536:
            raise ConfigError(f"not a node of the DHT: {text!r} (as in {DEFAULT_BOOTSTRAP[0]})")
        found.append((host, int(port)))
    return found


class DhtLookup(NamedTuple):
    packet: SignedPacket | None
    """The most recent one; None if there is none, or if `invalid` supersedes it."""
    nodes_answered: int
    """If 0, the DHT couldn't be reached."""
    timed_out: bool = False
    invalid: krpc.InvalidItem | None = None
    """The key's most recent item, if that isn't a valid packet."""

    def result(self) -> SignedPacket | None:
        """The packet, or None if there is none. Raises `NetworkError` if that isn't known."""
        has_item = self.packet is not None or self.invalid is not None
        if not has_item and (self.timed_out or not self.nodes_answered):
            how = "too few nodes" if self.nodes_answered else "no node"
            raise NetworkError("network_unreachable", f"{how} of the DHT answered in time")
        return self.packet


class Stored(NamedTuple):
    nodes: int
    """How many nodes have acknowledged the packet."""
    newer: SignedPacket | None
    """A more recent packet that the DHT has."""
    refusals: tuple[str, ...]
    """Errors of the other nodes."""
    is_outdated: bool = False
    """Whether the DHT has a more recent item. That needn't be a valid packet, so `newer` may be None."""


class DhtClient(asyncio.DatagramProtocol):
    """The caller limits how many `get` and `put` run at a time."""

    def __init__(
        self,
        bootstrap: Sequence[Address],
        *,
        host: str = "0.0.0.0",  # noqa: S104  (it answers no queries)
        port: int = 0,
    ) -> None:
        """`bootstrap` are nodes that know others, by host name or IPv4 address, and port."""
        self._bootstrap = tuple(bootstrap)
        self._bind = (host, port)
        self.own_id = secrets.token_bytes(krpc.ID_BYTES)
        self._transport: asyncio.DatagramTransport | None = None
        self._waiting: dict[tuple[bytes, Address], asyncio.Future[_Reply]] = {}
        self._nodes: dict[Address, bytes] = {}
        """Nodes that answered, the most recent last. Lookups begin there."""
        self._own_hosts: dict[str, set[str]] = {}
        """Our public address according to other nodes → the nodes that reported it."""
        self._bootstrap_found: tuple[Address, ...] = ()
        self._bootstrap_good_until_s = -float("inf")
        self._bootstrap_lock = asyncio.Lock()

    async def start(self) -> None:
        """Raises `ConfigError` if the socket can't be bound."""
        loop = asyncio.get_running_loop()
        try:
            self._transport, _ = await loop.create_datagram_endpoint(
                lambda: self, local_addr=self._bind, family=socket.AF_INET
            )
        except OSError as error:
            raise ConfigError(f"the DHT can't bind {self._bind[0]}:{self._bind[1]}: {error}") from None
        # Replies to many simultaneous lookups arrive while the event loop is busy with other work.
        udp = self._transport.get_extra_info("socket")
        udp.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, limits.DHT_RECEIVE_BUFFER_BYTES)

    async def close(self) -> None:
        if self._transport is not None:
            self._transport.close()
            self._transport = None
        for waiter in self._waiting.values():
            waiter.cancel()
        self._waiting.clear()

    async def get(self, public_key: bytes, timeout_ms: int = limits.DHT_LOOKUP_MS) -> DhtLookup:
        """The most recent packet that the nodes closest to a key return in time."""
        search = _Search(self, public_key)
        await search.run(timeout_ms, has_found=search.has_item)
        lookup = search.lookup
        packet = search.packet if search.invalid is None else None
        return DhtLookup(packet, lookup.answers, not lookup.done, search.invalid)

    async def put(self, packet: SignedPacket, timeout_ms: int = limits.DHT_LOOKUP_MS) -> Stored:
        """Store a packet at the nodes closest to its key, unless one of them has a more recent item."""
        return await DhtPut(self, packet).run(timeout_ms)

    async def ask_for(self, address: Address, wanted: bytes) -> krpc.DhtAnswer | None:
        """Send a `get` to one node. Returns None if it doesn't answer."""
        return self._note_reply(address, await self._send_get(address, wanted))

    def _send_get(self, address: Address, wanted: bytes) -> asyncio.Future[_Reply]:
        return self._send(address, partial(krpc.get_query, self.own_id, wanted))

    def _note_reply(self, address: Address, reply: _Reply) -> krpc.DhtAnswer | None:
        """Remember a node that has answered a `get`, and forget one that hasn't. Returns its answer."""
        self._nodes.pop(address, None)
        if not isinstance(reply, krpc.DhtAnswer):
            return None
        if reply.own_host is not None:
            self._hear_own_host(reply.own_host, address[0])
        keep_latest(self._nodes, address, reply.node_id, limits.DHT_NODES)
        return reply

    def _hear_own_host(self, host: str, teller: str) -> None:
        """Choose an id that matches our address once enough nodes have reported the same one (BEP 42)."""
        if krpc.is_valid(self.own_id, host):
            return
        tellers = self._own_hosts.setdefault(host, set())
        tellers.add(teller)
        if len(tellers) >= limits.DHT_ADDRESS_TELLERS:
            self.own_id = krpc.make_id(host, secrets.token_bytes(krpc.ID_BYTES))
        if len(tellers) >= limits.DHT_ADDRESS_TELLERS or len(self._own_hosts) > limits.DHT_ADDRESS_TELLERS:
            self._own_hosts.clear()

    def _send(self, address: Address, query: Callable[[bytes], bytes]) -> asyncio.Future[_Reply]:
        """Send a query. The future is cancelled if the client is closed before the reply or the timeout.

        A publication takes forty queries or more, so they use callbacks rather than a task each.
        """
        loop = asyncio.get_running_loop()
        reply: asyncio.Future[_Reply] = loop.create_future()
        if self._transport is None:
            reply.set_result(None)
            return reply
        transaction = secrets.token_bytes(_TRANSACTION_BYTES)
        try:
            self._transport.sendto(query(transaction), address)
        except OSError:
            reply.set_result(None)
            return reply

        def time_out() -> None:
            if not reply.done():
                reply.set_result(None)

        def forget(_: object) -> None:
            timer.cancel()
            self._waiting.pop((transaction, address), None)

        timer = loop.call_later(limits.DHT_QUERY_MS / 1_000, time_out)
        self._waiting[transaction, address] = reply
        reply.add_done_callback(forget)
        return reply

    def datagram_received(self, data: bytes, addr: tuple[str | int, ...]) -> None:
        if len(data) > limits.DHT_DATAGRAM_BYTES:
            return
        try:
            message = krpc.parse(data)
        except InputError:
            return  # not an answer; queries are ignored (BEP 43)
        waiter = self._waiting.get((message.transaction, (str(addr[0]), int(addr[1]))))
        if waiter is not None and not waiter.done():
            waiter.set_result(message)

    async def _new_lookup(self, target: bytes) -> Lookup:
        """A lookup begins at known nodes, and at bootstrap nodes if there are few."""
        wanted = int.from_bytes(target, "big")
        seeds = 2 * limits.DHT_CLOSEST
        nodes = self._nodes
        closest = heapq.nsmallest(seeds, nodes, key=lambda at: int.from_bytes(nodes[at], "big") ^ wanted)
        known = [krpc.DhtContact(nodes[address], address) for address in closest]
        return Lookup(target, known, await self._bootstrap_addresses() if len(known) < seeds else ())

    async def _bootstrap_addresses(self) -> tuple[Address, ...]:
        """Simultaneous lookups share one name resolution, also if it fails."""
        loop = asyncio.get_running_loop()
        async with self._bootstrap_lock:
            if loop.time() < self._bootstrap_good_until_s:
                return self._bootstrap_found
            resolve = partial(loop.getaddrinfo, family=socket.AF_INET, type=socket.SOCK_DGRAM)
            resolving = (resolve(*each) for each in self._bootstrap)
            answers = await asyncio.gather(*resolving, return_exceptions=True)
            found = (info[4] for each in answers if not isinstance(each, BaseException) for info in each)
            self._bootstrap_found = tuple(dict.fromkeys((str(at[0]), int(at[1])) for at in found))
            good_ms = limits.DHT_BOOTSTRAP_MS if self._bootstrap_found else limits.DHT_UNREACHABLE_MS
            self._bootstrap_good_until_s = loop.time() + good_ms / 1_000
            return self._bootstrap_found


class _Search:
    """Drives one `Lookup`, and keeps the most recent items in its answers."""

    def __init__(self, client: DhtClient, public_key: bytes) -> None:
        self._client = client
        self._public_key = public_key
        self._target = krpc.target(public_key)
        self.lookup = Lookup(self._target, (), ())
        self.packet: SignedPacket | None = None
        self._invalid: krpc.InvalidItem | None = None
        self._verified: list[tuple[object, ...]] = []
        """The items seen so far. Most nodes return the same one, which is verified only once."""
        self._progressed = asyncio.Event()

    @property
    def invalid(self) -> krpc.InvalidItem | None:
        """The most recent item, if it isn't a valid packet."""
        invalid = self._invalid
        if invalid is not None and self.packet is not None and self.packet.timestamp_us >= invalid.sequence:
            return None
        return invalid

    def has_item(self) -> bool:
        return self.packet is not None or self._invalid is not None

    async def run(self, timeout_ms: int, has_found: Callable[[], bool]) -> None:
        """Ask nodes until the lookup is done or times out, or until `DHT_SETTLE_MS` after `has_found`."""
        self.lookup = lookup = await self._client._new_lookup(self._target)
        now = asyncio.get_running_loop().time
        ends_at = now() + timeout_ms / 1_000
        with suppress(TimeoutError):
            async with asyncio.timeout_at(ends_at) as timeout:
                while not lookup.done:
                    for address in lookup.next_to_ask(limits.DHT_ASKED_AT_ONCE):
                        reply = self._client._send_get(address, self._target)
                        reply.add_done_callback(partial(self._replied, address))
                    self._progressed.clear()
                    await self._progressed.wait()
                    settled_at = now() + limits.DHT_SETTLE_MS / 1_000
                    if settled_at < ends_at and has_found():
                        ends_at = settled_at
                        timeout.reschedule(ends_at)

    def _replied(self, address: Address, reply: asyncio.Future[_Reply]) -> None:
        self._progressed.set()
        answer = self._client._note_reply(address, None if reply.cancelled() else reply.result())
        if answer is None:
            self.lookup.failed(address)
            return
        own_id = self._client.own_id
        others = (each for each in answer.contacts if each.node_id != own_id)
        self.lookup.answered(address, answer.node_id, others, answer.token)
        self._read_item(address, answer.fields)

    def _read_item(self, address: Address, fields_untrusted: Mapping[bytes, krpc.Value]) -> None:
        item = tuple(map(fields_untrusted.get, (b"sig", b"seq", b"k", b"v")))
        if item in self._verified:
            return
        self._verified.append(item)
        try:
            packet = krpc.read_item(self._public_key, fields_untrusted)
        except PacketError as error:
            log.debug("a node's item was refused", node=address, check=error.code, reason=str(error))
            invalid = krpc.read_invalid_item(self._public_key, fields_untrusted)
            if invalid is not None and (self._invalid is None or invalid.sequence > self._invalid.sequence):
                self._invalid = invalid
            return
        if packet is not None and (self.packet is None or packet.more_recent_than(self.packet)):
            self.packet = packet


class DhtPut:
    """One publication of a packet: a lookup of the closest nodes, then a `put` to each (BEP 44).

    `stored` can be read while `run` is in progress, for a caller that can't wait until the end.
    """

    def __init__(self, client: DhtClient, packet: SignedPacket) -> None:
        self.packet = packet
        self._client = client
        self._search = _Search(client, packet.public_key)
        self._replies: dict[Address, asyncio.Future[_Reply]] = {}

    @property
    def reached_dht(self) -> bool:
        """Whether any node has answered the lookup."""
        return self._search.lookup.answers > 0

    @property
    def stored(self) -> Stored:
        """The result so far."""
        replies = [each.result() for each in self._replies.values() if each.done() and not each.cancelled()]
        nodes = sum(isinstance(each, krpc.DhtAnswer) for each in replies)
        errors = [each for each in replies if isinstance(each, krpc.DhtError)]
        refusals = tuple(
            "a more recent packet is there" if each.code == krpc.TOO_OLD else f"{each.code} {each.text}"
            for each in errors
        )
        # Unlike an item, an error isn't signed. So it counts only if most nodes send it.
        too_old = sum(each.code == krpc.TOO_OLD for each in errors)
        is_outdated = self._has_found_newer() or 2 * too_old > len(self._replies)
        return Stored(nodes, self._newer_packet(), refusals, is_outdated)

    async def run(self, timeout_ms: int = limits.DHT_LOOKUP_MS) -> Stored:
        await self._search.run(timeout_ms, has_found=self._has_found_newer)
        self.store_at_closest()
        if self._replies:
            await asyncio.wait(self._replies.values())
        if self.stored.is_outdated and not self._has_found_newer():
            # The more recent item arrived after the lookup.
            self._search = _Search(self._client, self.packet.public_key)
            await self._search.run(timeout_ms, has_found=self._has_found_newer)
        return self.stored

    def store_at_closest(self) -> None:
        """Send the packet to the closest nodes that have answered so far, each node once.

        A single unreachable node holds up the end of a lookup for `DHT_QUERY_MS`, although the closest live
        nodes are usually known by then. A caller with a deadline therefore calls this early.
        """
        if self._has_found_newer():
            return
        fields = krpc.item_fields(self.packet)
        for node in self._search.lookup.closest:
            if node.token is not None and node.address not in self._replies:
                query = partial(krpc.put_query, self._client.own_id, node.token, fields)
                self._replies[node.address] = self._client._send(node.address, query)

    def _newer_packet(self) -> SignedPacket | None:
        found = self._search.packet
        return found if found is not None and found.more_recent_than(self.packet) else None

    def _has_found_newer(self) -> bool:
        invalid = self._search.invalid
        is_superseded = invalid is not None and invalid.sequence > self.packet.timestamp_us
        return is_superseded or self._newer_packet() is not None
