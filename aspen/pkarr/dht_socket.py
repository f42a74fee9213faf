"""The UDP socket of the DHT client, and the lookups that run over it.

`core/dht_lookup.py` implements the lookup algorithm, and `core/krpc.py` the message formats. This module adds
the socket, the clock and randomness. It accepts a response only if its source address and transaction ID
match a pending query.
"""

from __future__ import annotations

import asyncio
import secrets
import socket
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from math import inf
from typing import Final

from aspen.base import limits
from aspen.errors import BindError, InputError
from aspen.identity import Address
from aspen.pkarr.core import krpc
from aspen.pkarr.core.dht_contacts import Contacts
from aspen.pkarr.core.dht_lookup import Lookup

# A lookup has at most this many queries in flight, not counting those that have stalled.
_DHT_LOOKUP_CONCURRENCY: Final = 16
# The client trusts a report of its public address once this many nodes agree on it. The same number limits
# how many different reported addresses are tracked.
DHT_ADDRESS_REPORTERS: Final = 5
# Larger datagrams are ignored.
_DHT_DATAGRAM_BYTES: Final = 4_096
# The socket requests a receive buffer of this size. The kernel caps it at net.core.rmem_max.
_DHT_RECEIVE_BUFFER_BYTES: Final = 2 * 1_048_576

_TRANSACTION_BYTES: Final = 4

# After finding its first packet, a lookup continues for this long in case another node has a newer one.
DHT_SETTLE_MS: Final = 500


Reply = krpc.DhtResponse | krpc.DhtError | None
"""The outcome of a query. None means that the node didn't respond in time."""


class DhtSocket(asyncio.DatagramProtocol):
    """Sends queries, and remembers the nodes that respond."""

    def __init__(self, bind_address: Address) -> None:
        self._bind_address = bind_address
        self.own_id = secrets.token_bytes(krpc.ID_BYTES)
        self.contacts = Contacts()
        self._transport: asyncio.DatagramTransport | None = None
        self._pending: dict[tuple[bytes, Address], tuple[asyncio.Future[Reply], float]] = {}
        """The future of each query's reply, and the time at which it was sent."""
        self._own_host_reports: dict[str, set[str]] = {}
        """Maps each address that was reported as our public address to the hosts that reported it."""

    async def open(self) -> None:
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
        udp.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _DHT_RECEIVE_BUFFER_BYTES)

    def close(self) -> None:
        if self._transport is not None:
            self._transport.close()
            self._transport = None
        for waiter, _ in self._pending.values():
            waiter.cancel()
        self._pending.clear()

    def send(self, address: Address, encode_query: Callable[[bytes], bytes]) -> asyncio.Future[Reply]:
        """Send a query, and return a future for the reply. Closing the client cancels the future.

        `encode_query` is called with the transaction ID. Publishing one packet takes dozens of queries, so
        this method uses callbacks to avoid the cost of creating a task for every query.
        """
        loop = asyncio.get_running_loop()
        reply: asyncio.Future[Reply] = loop.create_future()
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
        self._pending[transaction, address] = (reply, loop.time())
        reply.add_done_callback(forget)
        return reply

    def datagram_received(self, data: bytes, addr: tuple[str | int, ...]) -> None:
        if len(data) > _DHT_DATAGRAM_BYTES:
            return
        try:
            message = krpc.parse(data)
        except InputError:
            return  # The datagram is malformed, or it is a query, which read-only nodes ignore (BEP 43).
        address = (str(addr[0]), int(addr[1]))
        waiter, sent_s = self._pending.get((message.transaction, address), (None, 0.0))
        if waiter is None or waiter.done():
            return
        if isinstance(message, krpc.DhtResponse):
            self.contacts.add(krpc.DhtContact(message.node_id, address), waiter.get_loop().time() - sent_s)
            if message.own_host is not None:
                self._record_own_host(message.own_host, address[0])
        waiter.set_result(message)

    def _record_own_host(self, host: str, reporter: str) -> None:
        """Record a report of our public address. Once enough nodes agree, derive our ID from it (BEP 42)."""
        if krpc.is_valid(self.own_id, host):
            return
        reporters = self._own_host_reports.setdefault(host, set())
        reporters.add(reporter)
        is_confirmed = len(reporters) >= DHT_ADDRESS_REPORTERS
        if is_confirmed:
            self.own_id = krpc.make_id(host, secrets.token_bytes(krpc.ID_BYTES))
        # False reports must not grow the table without limit. Any small cap will do, so reuse the threshold.
        has_too_many_addresses = len(self._own_host_reports) > DHT_ADDRESS_REPORTERS
        if is_confirmed or has_too_many_addresses:
            self._own_host_reports.clear()


class Search:
    """Runs a `Lookup` over the network."""

    def __init__(
        self,
        dht_socket: DhtSocket,
        target: bytes,
        on_response: Callable[[Address, krpc.DhtResponse], None] = lambda address, response: None,
        *,
        bootstrap: Iterable[Address] = (),
        finds_nodes: bool = False,
        is_urgent: bool = True,
    ) -> None:
        """With `finds_nodes`, the queries are `find_node` instead of `get`.

        Clear `is_urgent` for a publication, which leaves some of each node's queries to other lookups.
        """
        self._socket = dht_socket
        self._target = target
        self._on_response = on_response
        self._encode_query = krpc.find_node_query if finds_nodes else krpc.get_query
        self._is_urgent = is_urgent
        self._loop = asyncio.get_running_loop()
        seeds = dht_socket.contacts.seeds(target, self._loop.time())
        self.lookup = Lookup(target, seeds, bootstrap, needs_tokens=not finds_nodes)
        self.is_held = False
        """True while a query is waiting because its node has been asked too often."""
        self._sent: deque[tuple[float, Address]] = deque()
        """When each node was queried, until the query would count as stalled."""
        self._wakeup = asyncio.Event()

    async def run(
        self, deadline_s: float, can_end_early: Callable[[], bool] = lambda: False, hurry_s: float = inf
    ) -> None:
        """Query nodes until the lookup is done, or until the event loop's clock reaches `deadline_s`.

        Once `can_end_early` returns True, the lookup continues for at most `DHT_SETTLE_MS`. From the time
        `hurry_s` on, it ends as soon as it has converged.
        """
        lookup = self.lookup
        while not lookup.done and (now_s := self._loop.time()) < deadline_s:
            if now_s >= hurry_s and lookup.has_converged:
                break
            if can_end_early():
                deadline_s = min(deadline_s, now_s + DHT_SETTLE_MS / 1_000)
            self._send_queries(now_s)
            self._wakeup.clear()
            timer = self._loop.call_later(limits.DHT_TICK_MS / 1_000, self._wakeup.set)
            await self._wakeup.wait()
            timer.cancel()
            stalled_before_s = self._loop.time() - self._socket.contacts.stall_s
            while self._sent and self._sent[0][0] <= stalled_before_s:
                lookup.on_stall(self._sent.popleft()[1])
        self.is_held = False
        # If few nodes have responded, the fault is probably ours, and we need the others to join again.
        if lookup.is_conclusive:
            for address in lookup.silent:
                self._socket.contacts.forget(address)

    def _send_queries(self, now_s: float) -> None:
        def may_query(address: Address) -> bool:
            is_allowed = self._socket.contacts.claim_query(address, now_s, is_urgent=self._is_urgent)
            self.is_held |= not is_allowed
            return is_allowed

        self.is_held = False
        query = partial(self._encode_query, self._socket.own_id, self._target)
        for address in self.lookup.next_to_query(_DHT_LOOKUP_CONCURRENCY, may_query):
            self._socket.send(address, query).add_done_callback(partial(self._on_reply, address))
            self._sent.append((now_s, address))

    def _on_reply(self, address: Address, reply: asyncio.Future[Reply]) -> None:
        self._wakeup.set()
        response = None if reply.cancelled() else reply.result()
        if not isinstance(response, krpc.DhtResponse):
            self.lookup.on_failure(address)
            return
        own_id = self._socket.own_id
        contacts = (contact for contact in response.contacts if contact.node_id != own_id)
        self.lookup.on_response(address, response.node_id, contacts, response.token)
        self._on_response(address, response)
