"""A BitTorrent DHT client that reads and writes signed packets (BEP 5, BEP 44).

`core/dht_lookup.py` implements the lookup algorithm, and `core/krpc.py` the message formats. This module adds
the socket, the clock and randomness. It accepts a response only if its source address and transaction ID
match a pending query.

libtorrent's Python binding isn't an option here, because it needs the private key to store an item, and a
pkarr relay doesn't have that key.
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
from aspen.base.addresses import split_peer_address
from aspen.base.ratelimit import keep_latest
from aspen.errors import BindError, ConfigError, InputError, NetworkError, PacketError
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

_Reply = krpc.DhtResponse | krpc.DhtError | None
"""The outcome of a query. None means that the node didn't respond in time."""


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
    """The number of nodes that responded. Zero means that the DHT is unreachable."""
    timed_out: bool = False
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


class DhtClient(asyncio.DatagramProtocol):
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
        self._bootstrap = tuple(bootstrap)
        self._bind_address = (host, port)
        self.own_id = secrets.token_bytes(krpc.ID_BYTES)
        self._transport: asyncio.DatagramTransport | None = None
        self._pending: dict[tuple[bytes, Address], asyncio.Future[_Reply]] = {}
        self._known_nodes: dict[Address, bytes] = {}
        """The IDs of responsive nodes, with the most recent last. Lookups start from these nodes."""
        self._own_host_reports: dict[str, set[str]] = {}
        """Maps each address that was reported as our public address to the hosts that reported it."""
        self._bootstrap_cache: tuple[Address, ...] = ()
        self._bootstrap_expires_s = -float("inf")
        self._bootstrap_lock = asyncio.Lock()

    async def start(self) -> None:
        """Open the UDP socket. Raises `ConfigError` if it can't be bound."""
        loop = asyncio.get_running_loop()
        try:
            self._transport, _ = await loop.create_datagram_endpoint(
                lambda: self, local_addr=self._bind_address, family=socket.AF_INET
            )
        except OSError as error:
            host, port = self._bind_address
            message = f"the DHT client can't bind {host}:{port}"
            raise BindError(message, error, setting="dns_server.dht_port") from None
        # The buffer must absorb the responses to many concurrent lookups while the event loop is busy.
        udp = self._transport.get_extra_info("socket")
        udp.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, limits.DHT_RECEIVE_BUFFER_BYTES)

    async def close(self) -> None:
        if self._transport is not None:
            self._transport.close()
            self._transport = None
        for waiter in self._pending.values():
            waiter.cancel()
        self._pending.clear()

    async def get(self, public_key: bytes, timeout_ms: int = limits.DHT_LOOKUP_MS) -> DhtLookup:
        """Look up a key, and return the newest packet that the closest nodes provide before the timeout."""
        search = _Search(self, public_key)
        await search.run(timeout_ms, can_end_early=search.has_item)
        lookup = search.lookup
        packet = search.packet if search.invalid is None else None
        return DhtLookup(packet, lookup.response_count, timed_out=not lookup.done, invalid=search.invalid)

    async def put(self, packet: SignedPacket, timeout_ms: int = limits.DHT_LOOKUP_MS) -> DhtPutResult:
        """Store a packet on the nodes closest to its key, unless one of them has a newer item."""
        return await DhtPut(self, packet).run(timeout_ms)

    async def query_node(self, address: Address, target: bytes) -> krpc.DhtResponse | None:
        """Send a `get` query to a single node. Return its response, or None if the query fails."""
        return self._record_reply(address, await self._send_get(address, target))

    def _send_get(self, address: Address, target: bytes) -> asyncio.Future[_Reply]:
        return self._send(address, partial(krpc.get_query, self.own_id, target))

    def _record_reply(self, address: Address, reply: _Reply) -> krpc.DhtResponse | None:
        """Remember a node that responded to a `get`, or forget a node that didn't. Return the response."""
        self._known_nodes.pop(address, None)
        if not isinstance(reply, krpc.DhtResponse):
            return None
        if reply.own_host is not None:
            self._record_own_host(reply.own_host, address[0])
        keep_latest(self._known_nodes, address, reply.node_id, limits.DHT_NODES)
        return reply

    def _record_own_host(self, host: str, reporter: str) -> None:
        """Record a report of our public address. Once enough nodes agree, derive our ID from it (BEP 42)."""
        if krpc.is_valid(self.own_id, host):
            return
        reporters = self._own_host_reports.setdefault(host, set())
        reporters.add(reporter)
        is_confirmed = len(reporters) >= limits.DHT_ADDRESS_REPORTERS
        if is_confirmed:
            self.own_id = krpc.make_id(host, secrets.token_bytes(krpc.ID_BYTES))
        # False reports must not grow the table without limit. Any small cap will do, so reuse the threshold.
        has_too_many_addresses = len(self._own_host_reports) > limits.DHT_ADDRESS_REPORTERS
        if is_confirmed or has_too_many_addresses:
            self._own_host_reports.clear()

    def _send(self, address: Address, encode_query: Callable[[bytes], bytes]) -> asyncio.Future[_Reply]:
        """Send a query, and return a future for the reply. Closing the client cancels the future.

        `encode_query` is called with the transaction ID. Publishing one packet takes dozens of queries, so
        this method uses callbacks to avoid the cost of creating a task for every query.
        """
        loop = asyncio.get_running_loop()
        reply: asyncio.Future[_Reply] = loop.create_future()
        if self._transport is None:
            reply.set_result(None)
            return reply
        transaction = secrets.token_bytes(_TRANSACTION_BYTES)
        try:
            self._transport.sendto(encode_query(transaction), address)
        except OSError:
            reply.set_result(None)
            return reply

        def time_out() -> None:
            if not reply.done():
                reply.set_result(None)

        def forget(_: object) -> None:
            timer.cancel()
            self._pending.pop((transaction, address), None)

        timer = loop.call_later(limits.DHT_QUERY_MS / 1_000, time_out)
        self._pending[transaction, address] = reply
        reply.add_done_callback(forget)
        return reply

    def datagram_received(self, data: bytes, addr: tuple[str | int, ...]) -> None:
        if len(data) > limits.DHT_DATAGRAM_BYTES:
            return
        try:
            message = krpc.parse(data)
        except InputError:
            return  # The datagram is malformed, or it is a query, which read-only nodes ignore (BEP 43).
        waiter = self._pending.get((message.transaction, (str(addr[0]), int(addr[1]))))
        if waiter is not None and not waiter.done():
            waiter.set_result(message)

    async def _new_lookup(self, target: bytes) -> Lookup:
        """Create a lookup from the closest known nodes. If too few are known, add the bootstrap nodes."""
        target_int = int.from_bytes(target, "big")
        seed_count = 2 * limits.DHT_CLOSEST
        nodes = self._known_nodes
        closest = heapq.nsmallest(
            seed_count, nodes, key=lambda address: int.from_bytes(nodes[address], "big") ^ target_int
        )
        seeds = [krpc.DhtContact(nodes[address], address) for address in closest]
        bootstrap = await self._bootstrap_addresses() if len(seeds) < seed_count else ()
        return Lookup(target, seeds, bootstrap)

    async def _bootstrap_addresses(self) -> tuple[Address, ...]:
        """Resolve the bootstrap nodes. Concurrent lookups share the cached result, even a failure."""
        loop = asyncio.get_running_loop()
        async with self._bootstrap_lock:
            if loop.time() < self._bootstrap_expires_s:
                return self._bootstrap_cache
            resolve = partial(loop.getaddrinfo, family=socket.AF_INET, type=socket.SOCK_DGRAM)
            resolving = (resolve(host, port) for host, port in self._bootstrap)
            addresses: list[Address] = []
            for result in await asyncio.gather(*resolving, return_exceptions=True):
                if not isinstance(result, BaseException):
                    addresses += [(str(sockaddr[0]), int(sockaddr[1])) for *_, sockaddr in result]
            self._bootstrap_cache = tuple(dict.fromkeys(addresses))
            ttl_ms = limits.DHT_BOOTSTRAP_MS if self._bootstrap_cache else limits.DHT_UNREACHABLE_MS
            self._bootstrap_expires_s = loop.time() + ttl_ms / 1_000
            return self._bootstrap_cache


class _Search:
    """Runs a `Lookup` over the network, and keeps the newest item from its responses."""

    def __init__(self, client: DhtClient, public_key: bytes) -> None:
        self._client = client
        self._public_key = public_key
        self._target = krpc.target(public_key)
        self.lookup = Lookup(self._target, seeds=(), bootstrap=())  # a placeholder until `run`
        self.packet: SignedPacket | None = None
        self._invalid: krpc.InvalidItem | None = None
        self._seen_items: list[tuple[object, ...]] = []
        """The items seen so far. Most nodes return the same item, so this avoids verifying it repeatedly."""
        self._reply_received = asyncio.Event()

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
        """Query nodes until the lookup completes or times out.

        Once `can_end_early` returns True, the lookup continues for at most `DHT_SETTLE_MS`.
        """
        lookup = await self._client._new_lookup(self._target)
        self.lookup = lookup
        now = asyncio.get_running_loop().time
        deadline = now() + timeout_ms / 1_000
        with suppress(TimeoutError):
            async with asyncio.timeout_at(deadline) as timeout:
                while not lookup.done:
                    for address in lookup.next_to_query(limits.DHT_LOOKUP_CONCURRENCY):
                        reply = self._client._send_get(address, self._target)
                        reply.add_done_callback(partial(self._on_reply, address))
                    self._reply_received.clear()
                    await self._reply_received.wait()
                    settle_deadline = now() + limits.DHT_SETTLE_MS / 1_000
                    if settle_deadline < deadline and can_end_early():
                        deadline = settle_deadline
                        timeout.reschedule(deadline)

    def _on_reply(self, address: Address, reply: asyncio.Future[_Reply]) -> None:
        self._reply_received.set()
        response = self._client._record_reply(address, None if reply.cancelled() else reply.result())
        if response is None:
            self.lookup.on_failure(address)
            return
        own_id = self._client.own_id
        contacts = (contact for contact in response.contacts if contact.node_id != own_id)
        self.lookup.on_response(address, response.node_id, contacts, response.token)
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
        self._search = _Search(client, packet.public_key)
        self._replies: dict[Address, asyncio.Future[_Reply]] = {}

    @property
    def reached_dht(self) -> bool:
        """True if any node has responded to the lookup."""
        return self._search.lookup.response_count > 0

    @property
    def result(self) -> DhtPutResult:
        """The result so far."""
        replies = [
            reply.result() for reply in self._replies.values() if reply.done() and not reply.cancelled()
        ]
        nodes = sum(isinstance(reply, krpc.DhtResponse) for reply in replies)
        errors = [reply for reply in replies if isinstance(reply, krpc.DhtError)]
        refusals = tuple(map(_describe_error, errors))
        # Error responses aren't signed, so we believe "too old" only if a majority of the nodes reports it.
        too_old_count = sum(reply.code == krpc.TOO_OLD for reply in errors)
        is_outdated = self._has_found_newer() or 2 * too_old_count > len(self._replies)
        return DhtPutResult(nodes, self._newer_packet(), refusals, is_outdated)

    async def run(self, timeout_ms: int = limits.DHT_LOOKUP_MS) -> DhtPutResult:
        await self._search.run(timeout_ms, can_end_early=self._has_found_newer)
        self.store_at_closest()
        if self._replies:
            await asyncio.wait(self._replies.values())
        if self.result.is_outdated and not self._has_found_newer():
            # A newer item was stored after our lookup. Look the key up again to fetch it.
            self._search = _Search(self._client, self.packet.public_key)
            await self._search.run(timeout_ms, can_end_early=self._has_found_newer)
        return self.result

    def store_at_closest(self) -> None:
        """Send the packet to the closest nodes that have responded so far, at most once per node.

        A single unreachable node delays the end of a lookup by `DHT_QUERY_MS`, although the closest live
        nodes are usually known earlier. A caller with a deadline can call this before the lookup ends.
        """
        if self._has_found_newer():
            return
        fields = krpc.item_fields(self.packet)
        for node in self._search.lookup.closest:
            if node.token is not None and node.address not in self._replies:
                query = partial(krpc.put_query, self._client.own_id, node.token, fields)
                self._replies[node.address] = self._client._send(node.address, query)

    def _newer_packet(self) -> SignedPacket | None:
        packet = self._search.packet
        return packet if packet is not None and packet.more_recent_than(self.packet) else None

    def _has_found_newer(self) -> bool:
        invalid_item = self._search.invalid
        is_superseded = invalid_item is not None and invalid_item.sequence > self.packet.timestamp_us
        return is_superseded or self._newer_packet() is not None


def _describe_error(error: krpc.DhtError) -> str:
    if error.code == krpc.TOO_OLD:
        return "the node has a more recent packet"
    return f"{error.code} {error.text}"
