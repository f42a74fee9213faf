"""A client of the BitTorrent DHT that reads and writes signed packets (BEP 5, BEP 44).

libtorrent's Python binding can't be used for this: it needs the secret key to write an item, and a relay
doesn't have it. `core/dht_lookup.py` is the algorithm and `core/krpc.py` the messages; this module adds the
socket, the clock and random numbers.

An answer counts only if it comes from the address asked, with the transaction id of the query.
"""

from __future__ import annotations

import asyncio
import secrets
import socket
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, NamedTuple

import structlog

from aspen import limits
from aspen.errors import ConfigError, InputError, NetworkError, PacketError
from aspen.identity import Address
from aspen.pkarr.core import krpc
from aspen.pkarr.core.dht_lookup import Lookup
from aspen.pkarr.core.packet import SignedPacket
from aspen.ratelimit import keep_latest

log = structlog.get_logger("aspen.pkarr.dht")

DEFAULT_BOOTSTRAP: Final = (
    "router.bittorrent.com:6881",
    "dht.transmissionbt.com:6881",
    "dht.libtorrent.org:25401",
    "relay.pkarr.org:6881",
)
_TRANSACTION_BYTES: Final = 4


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
    """The most recent one; None if there is none."""
    nodes_answered: int
    """If 0, the DHT couldn't be reached."""
    timed_out: bool = False

    def result(self) -> SignedPacket | None:
        """The packet, or None if there is none. Raises `NetworkError` if that isn't known."""
        if self.packet is None and (self.timed_out or not self.nodes_answered):
            how = "too few nodes" if self.nodes_answered else "no node"
            raise NetworkError("network_unreachable", f"{how} of the DHT answered in time")
        return self.packet


class Stored(NamedTuple):
    nodes: int
    """How many nodes have stored the packet."""
    newer: SignedPacket | None
    """If there is a more recent packet, nothing was stored."""
    refusals: tuple[str, ...]
    """Errors of the other nodes."""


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
        self._waiting: dict[tuple[bytes, Address], asyncio.Future[krpc.DhtAnswer | krpc.DhtError | None]] = {}
        self._nodes: dict[Address, bytes] = {}
        """Nodes that answered, the most recent last. Lookups begin there."""
        self._own_hosts: dict[str, set[str]] = {}
        """Our public address according to other nodes → the nodes that reported it."""
        self._bootstrap_found: tuple[Address, ...] = ()
        self._bootstrap_found_at = -float("inf")

    async def start(self) -> None:
        """Raises `ConfigError` if the socket can't be bound."""
        loop = asyncio.get_running_loop()
        try:
            self._transport, _ = await loop.create_datagram_endpoint(
                lambda: self, local_addr=self._bind, family=socket.AF_INET
            )
        except OSError as error:
            raise ConfigError(f"the DHT can't bind {self._bind[0]}:{self._bind[1]}: {error}") from None

    async def close(self) -> None:
        if self._transport is not None:
            self._transport.close()
            self._transport = None
        for waiter in self._waiting.values():
            waiter.cancel()
        self._waiting.clear()

    async def get(self, public_key: bytes, timeout_ms: int = limits.DHT_LOOKUP_MS) -> DhtLookup:
        """The most recent packet that the nodes closest to a key return in time."""
        lookup, best = await self._walk(public_key, timeout_ms, limits.DHT_SETTLE_MS)
        return DhtLookup(best, lookup.answers, not lookup.done)

    async def put(self, packet: SignedPacket, timeout_ms: int = limits.DHT_LOOKUP_MS) -> Stored:
        """Store a packet at the nodes closest to its key, unless one of them has a more recent one."""
        lookup, best = await self._walk(packet.public_key, timeout_ms)
        if best is not None and best.more_recent_than(packet):
            return Stored(0, best, ())
        fields = krpc.item_fields(packet)
        tokens = {each.address: each.token for each in lookup.closest if each.token is not None}
        puts = {at: partial(krpc.put_query, self.own_id, token, fields) for at, token in tokens.items()}
        said = await asyncio.gather(*(self._ask(address, put) for address, put in puts.items()))
        refusals = tuple(
            "a more recent packet is there" if each.code == krpc.TOO_OLD else f"{each.code} {each.text}"
            for each in said
            if isinstance(each, krpc.DhtError)
        )
        return Stored(sum(isinstance(each, krpc.DhtAnswer) for each in said), None, refusals)

    async def ask_for(self, address: Address, wanted: bytes) -> krpc.DhtAnswer | None:
        """Send a `get` to one node. Returns None if it doesn't answer."""
        said = await self._ask(address, partial(krpc.get_query, self.own_id, wanted))
        self._nodes.pop(address, None)
        if not isinstance(said, krpc.DhtAnswer):
            return None
        if said.own_host is not None:
            self._hear_own_host(said.own_host, address[0])
        keep_latest(self._nodes, address, said.node_id, limits.DHT_NODES)
        return said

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

    async def _ask(
        self, address: Address, query: Callable[[bytes], bytes]
    ) -> krpc.DhtAnswer | krpc.DhtError | None:
        if self._transport is None:
            return None
        transaction = secrets.token_bytes(_TRANSACTION_BYTES)
        self._waiting[transaction, address] = asyncio.get_running_loop().create_future()
        try:
            self._transport.sendto(query(transaction), address)
            async with asyncio.timeout(limits.DHT_QUERY_MS / 1_000):
                return await self._waiting[transaction, address]
        except (TimeoutError, OSError):
            return None
        finally:
            self._waiting.pop((transaction, address), None)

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

    async def _walk(
        self, public_key: bytes, timeout_ms: int, settle_ms: int | None = None
    ) -> tuple[Lookup, SignedPacket | None]:
        """Run one lookup. Returns it and the most recent packet. With `settle_ms`, it ends that long after
        the first packet was found."""
        target = krpc.target(public_key)
        lookup = await self._new_lookup(target)
        best: SignedPacket | None = None

        async def ask(address: Address) -> None:
            nonlocal best
            answer = await self.ask_for(address, target)
            if answer is None:
                lookup.failed(address)
                return
            others = (each for each in answer.contacts if each.node_id != self.own_id)
            lookup.answered(address, answer.node_id, others, answer.token)
            try:
                packet = krpc.read_item(public_key, answer.fields)
            except PacketError as error:
                log.debug("a node's item was refused", node=address, check=error.code, reason=str(error))
                return
            if packet is not None and (best is None or packet.more_recent_than(best)):
                best = packet

        asking: set[asyncio.Task[None]] = set()
        now = asyncio.get_running_loop().time
        ends_at = now() + timeout_ms / 1_000
        try:
            while not lookup.done and now() < ends_at:
                for address in lookup.next_to_ask(limits.DHT_ASKED_AT_ONCE):
                    asking.add(asyncio.create_task(ask(address)))
                if not asking:
                    break
                _, asking = await asyncio.wait(
                    asking, timeout=ends_at - now(), return_when=asyncio.FIRST_COMPLETED
                )
                if settle_ms is not None and best is not None:
                    ends_at = min(ends_at, now() + settle_ms / 1_000)
        finally:
            for task in asking:
                task.cancel()
        return lookup, best

    async def _new_lookup(self, target: bytes) -> Lookup:
        """It begins at known nodes, and at bootstrap nodes if there are few."""
        wanted = int.from_bytes(target, "big")
        known = sorted(
            (krpc.DhtContact(node_id, address) for address, node_id in self._nodes.items()),
            key=lambda contact: int.from_bytes(contact.node_id, "big") ^ wanted,
        )[: 2 * limits.DHT_CLOSEST]
        are_few = len(known) < 2 * limits.DHT_CLOSEST
        return Lookup(target, known, await self._bootstrap_addresses() if are_few else ())

    async def _bootstrap_addresses(self) -> tuple[Address, ...]:
        loop = asyncio.get_running_loop()
        if self._bootstrap_found and loop.time() - self._bootstrap_found_at < limits.DHT_BOOTSTRAP_MS / 1_000:
            return self._bootstrap_found
        resolve = partial(loop.getaddrinfo, family=socket.AF_INET, type=socket.SOCK_DGRAM)
        answers = await asyncio.gather(*(resolve(*each) for each in self._bootstrap), return_exceptions=True)
        found = (info[4] for each in answers if not isinstance(each, BaseException) for info in each)
        self._bootstrap_found = tuple(dict.fromkeys((str(at[0]), int(at[1])) for at in found))
        self._bootstrap_found_at = loop.time()
        return self._bootstrap_found
