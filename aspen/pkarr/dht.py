"""A BitTorrent DHT client that reads and writes signed packets (BEP 5, BEP 44).

`dht_socket.py` sends the queries, and `dht_connection.py` joins the DHT.

libtorrent's Python binding isn't an option here, because it needs the private key to store an item, and a
pkarr relay doesn't have that key.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from math import inf
from typing import Final, NamedTuple

import structlog

from aspen.base import limits
from aspen.base.addresses import split_peer_address
from aspen.base.tasks import wait_at_most
from aspen.errors import ConfigError, NetworkError, PacketError
from aspen.identity import Address
from aspen.pkarr.core import krpc
from aspen.pkarr.core.dht_lookup import are_enough
from aspen.pkarr.core.packet import SignedPacket
from aspen.pkarr.dht_connection import DhtConnection, DhtState
from aspen.pkarr.dht_socket import DhtSocket, Reply, Search

log = structlog.get_logger("aspen.pkarr.dht")

# After this time, a lookup no longer waits even for those, so that a DNS query gets its answer.
_DHT_HURRY_MS: Final = 2_000

DEFAULT_BOOTSTRAP: Final = (
    "dht.transmissionbt.com:6881",
    "dht.libtorrent.org:25401",
    "relay.pkarr.org:6881",
    "router.bittorrent.com:6881",
)


def parse_bootstrap(texts: Sequence[str] | None) -> list[Address]:
    """Parse the `host:port` of each bootstrap node, or return the defaults. Raises `ConfigError`."""
    addresses: list[Address] = []
    for text in texts or DEFAULT_BOOTSTRAP:
        address = split_peer_address(text.strip())
        if address is None:
            raise ConfigError(
                f"invalid DHT node {text!r}: expected host:port, such as {DEFAULT_BOOTSTRAP[0]}"
            )
        addresses.append(address)
    return addresses


class DhtLookup(NamedTuple):
    """The result of `DhtClient.get`. (The algorithm that produces it is `core.dht_lookup.Lookup`.)"""

    packet: SignedPacket | None
    """The newest packet. It is None if no packet was found, or if the key has a newer, invalid item."""
    nodes_answered: int
    """The number of nodes that responded. It is zero if the client isn't connected."""
    timed_out: bool = False
    """True if too few of the closest nodes responded in time to show that the key has no newer item."""
    invalid: krpc.InvalidItem | None = None
    """The key's newest item if that item is correctly signed but isn't a valid packet, and otherwise None."""

    def result(self) -> SignedPacket | None:
        """Return the packet, or None if there is none. Raises `NetworkError` if the lookup failed."""
        has_item = self.packet is not None or self.invalid is not None
        if not has_item and (self.timed_out or not self.nodes_answered):
            nodes = "too few DHT nodes" if self.nodes_answered else "no DHT node"
            raise NetworkError("network_unreachable", f"{nodes} responded in time")
        return self.packet


class DhtPutResult(NamedTuple):
    """The result of publishing a packet to the DHT."""

    node_count: int
    """The number of nodes that acknowledged the packet."""
    newer: SignedPacket | None
    """A newer packet that was found in the DHT, if any."""
    refusals: tuple[str, ...]
    """The error messages of nodes that rejected the packet."""
    is_outdated: bool = False
    """True if the DHT has a newer item. If that item isn't a valid packet, `newer` is still None."""


class DhtClient:
    """A DHT client that gets and puts packets, but doesn't answer the queries of other nodes (BEP 43).

    The caller is responsible for limiting concurrent calls to `get` and `put`.
    """

    def __init__(
        self,
        bootstrap: Sequence[Address],
        *,
        host: str = "0.0.0.0",  # noqa: S104  (it answers no queries)
        port: int = 0,
    ) -> None:
        """`bootstrap` lists the entry points into the DHT as (host name or IPv4 address, port)."""
        self.socket = DhtSocket((host, port))
        self.connection = DhtConnection(self.socket, bootstrap)

    async def start(self) -> None:
        """Open the UDP socket, and begin to join. Raises `ConfigError` if the socket can't be bound."""
        await self.socket.open()
        self.connection.start()

    async def close(self) -> None:
        await self.connection.close()
        self.socket.close()

    async def get(self, public_key: bytes, timeout_ms: int = limits.DHT_LOOKUP_MS) -> DhtLookup:
        """Look up a key, and return the newest packet that the closest nodes provide before the timeout."""
        items = _ItemSearch(self, public_key, is_urgent=True)
        await items.run(timeout_ms, can_end_early=items.has_item)
        if items.search is None:
            return DhtLookup(None, nodes_answered=0, timed_out=True)
        lookup = items.search.lookup
        packet = items.packet if items.invalid is None else None
        is_complete = lookup.has_converged or (lookup.done and lookup.is_conclusive)
        return DhtLookup(packet, lookup.response_count, timed_out=not is_complete, invalid=items.invalid)

    async def put(self, packet: SignedPacket, timeout_ms: int = limits.DHT_LOOKUP_MS) -> DhtPutResult:
        """Store a packet on the nodes closest to its key, unless one of them has a newer item."""
        return await DhtPut(self, packet).run(timeout_ms)


class _ItemSearch:
    """Looks up a key once the client is connected, and keeps the newest item from the responses."""

    def __init__(self, client: DhtClient, public_key: bytes, *, is_urgent: bool) -> None:
        self._client = client
        self._public_key = public_key
        self._is_urgent = is_urgent
        self.search: Search | None = None
        """None until the client is connected."""
        self.packet: SignedPacket | None = None
        self._invalid: krpc.InvalidItem | None = None
        self._seen_items: list[tuple[object, ...]] = []
        """The items seen so far. Most nodes return the same item, so this avoids verifying it repeatedly."""

    @property
    def invalid(self) -> krpc.InvalidItem | None:
        """The newest item if that item isn't a valid packet, and otherwise None."""
        item = self._invalid
        if item is not None and self.packet is not None and self.packet.timestamp_us >= item.sequence:
            return None
        return item

    def has_item(self) -> bool:
        return self.packet is not None or self._invalid is not None

    async def run(self, timeout_ms: int, can_end_early: Callable[[], bool]) -> None:
        started_s = asyncio.get_running_loop().time()
        hurry_s = started_s + _DHT_HURRY_MS / 1_000 if self._is_urgent else inf
        connection = self._client.connection
        await wait_at_most(connection.join(), timeout_ms)
        if connection.state is not DhtState.CONNECTED:
            return
        target = krpc.target(self._public_key)
        self.search = Search(self._client.socket, target, self._on_response, is_urgent=self._is_urgent)
        await self.search.run(started_s + timeout_ms / 1_000, can_end_early, hurry_s)
        connection.observe(self.search.lookup)

    def _on_response(self, address: Address, response: krpc.DhtResponse) -> None:
        self._read_item(address, response.fields)

    def _read_item(self, address: Address, fields_untrusted: Mapping[bytes, krpc.Value]) -> None:
        item = tuple(map(fields_untrusted.get, (b"sig", b"seq", b"k", b"v")))
        if item in self._seen_items:
            return
        self._seen_items.append(item)
        try:
            packet = krpc.read_item(self._public_key, fields_untrusted)
        except PacketError as error:
            log.debug("dht_item_rejected", node=address, check=error.code, reason=str(error))
            invalid_item = krpc.read_invalid_item(self._public_key, fields_untrusted)
            if invalid_item is not None and (
                self._invalid is None or invalid_item.sequence > self._invalid.sequence
            ):
                self._invalid = invalid_item
            return
        if packet is not None and (self.packet is None or packet.more_recent_than(self.packet)):
            self.packet = packet


class DhtPut:
    """Publishes one packet by looking up the closest nodes and sending a `put` to each of them (BEP 44).

    A caller that can't wait for `run` to finish can read the partial result from `result`.
    """

    def __init__(self, client: DhtClient, packet: SignedPacket) -> None:
        self.packet = packet
        self._client = client
        self._items = _ItemSearch(client, packet.public_key, is_urgent=False)
        self._replies: dict[Address, asyncio.Future[Reply]] = {}
        self._has_held_puts = False

    @property
    def is_held(self) -> bool:
        """True while a query is waiting because its node has been asked too often."""
        search = self._items.search
        return self._has_held_puts or (search is not None and search.is_held)

    @property
    def is_final(self) -> bool:
        """True if repeating the operation would gain nothing, because enough nodes have decided on it."""
        result = self.result
        too_big_count = sum(error.code == krpc.TOO_BIG for error in self._errors())
        return result.is_outdated or are_enough(result.node_count + too_big_count, len(self._replies))

    @property
    def result(self) -> DhtPutResult:
        """The result so far."""
        nodes = sum(isinstance(reply, krpc.DhtResponse) for reply in self._received())
        errors = self._errors()
        refusals = tuple(map(_describe_error, errors))
        # Error responses aren't signed, so we believe "too old" only if a majority of the nodes reports it.
        too_old_count = sum(reply.code == krpc.TOO_OLD for reply in errors)
        is_outdated = self._has_found_newer() or 2 * too_old_count > len(self._replies)
        return DhtPutResult(nodes, self._newer_packet(), refusals, is_outdated)

    async def run(self, timeout_ms: int = limits.DHT_LOOKUP_MS) -> DhtPutResult:
        await self._items.run(timeout_ms, can_end_early=self._has_found_newer)
        await wait_at_most(self._store_at_all_closest(), timeout_ms)
        self._has_held_puts = False
        if self._replies:
            await asyncio.wait(self._replies.values())
        if self.result.is_outdated and not self._has_found_newer():
            # A newer item was stored after our lookup. Look the key up again to fetch it.
            self._items = _ItemSearch(self._client, self.packet.public_key, is_urgent=False)
            await self._items.run(timeout_ms, can_end_early=self._has_found_newer)
        return self.result

    async def _store_at_all_closest(self) -> None:
        while not self.store_at_closest():
            self._has_held_puts = True
            await asyncio.sleep(limits.DHT_TICK_MS / 1_000)

    def store_at_closest(self) -> bool:
        """Send the packet to the closest nodes that have responded so far, at most once per node.

        A caller with a deadline can call this before the lookup ends. Nothing is sent until the lookup is
        conclusive, because nobody would find the packet on distant nodes. Return False if a node was left
        out because it has been asked too often.
        """
        search = self._items.search
        if search is None or not search.lookup.is_conclusive or self._has_found_newer():
            return True
        dht_socket = self._client.socket
        now_s = asyncio.get_running_loop().time()
        fields = krpc.item_fields(self.packet)
        has_sent_all = True
        for node in search.lookup.closest:
            if node.token is None or node.address in self._replies:
                continue
            if dht_socket.contacts.claim_query(node.address, now_s, is_urgent=False):
                query = partial(krpc.put_query, dht_socket.own_id, node.token, fields)
                self._replies[node.address] = dht_socket.send(node.address, query)
            else:
                has_sent_all = False
        return has_sent_all

    def _received(self) -> list[Reply]:
        return [reply.result() for reply in self._replies.values() if reply.done() and not reply.cancelled()]

    def _errors(self) -> list[krpc.DhtError]:
        return [reply for reply in self._received() if isinstance(reply, krpc.DhtError)]

    def _newer_packet(self) -> SignedPacket | None:
        packet = self._items.packet
        return packet if packet is not None and packet.more_recent_than(self.packet) else None

    def _has_found_newer(self) -> bool:
        invalid_item = self._items.invalid
        is_superseded = invalid_item is not None and invalid_item.sequence > self.packet.timestamp_us
        return is_superseded or self._newer_packet() is not None


def _describe_error(error: krpc.DhtError) -> str:
    if error.code == krpc.TOO_OLD:
        return "the node has a more recent packet"
    return f"{error.code} {error.text}"
