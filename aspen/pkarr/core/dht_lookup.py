"""The Kademlia node lookup (Maymounkov and Mazières 2002, §2.3; BEP 5).

A lookup searches the DHT for the nodes whose IDs are closest to a target ID. It queries the closest known
nodes, a few at a time, for nodes that are even closer, and ends when the `DHT_CLOSEST` closest live nodes
have responded. Each query is a BEP 44 `get`, whose response also contains any item stored under the target.
The same lookup therefore serves both to read an item and to find the nodes that should store it.

Many contacts in the public DHT are silent. A query that is much slower than usual has *stalled*: it gives up
its place to the next node, but its response still counts. Only the `_DHT_AWAITED` closest nodes, which are
the likeliest to have the item, are awaited until their queries time out. A caller in a hurry can stop as soon
as that many responsive nodes are known, and no closer one remains to be asked.

A lookup also ends if the network fails on the way, so its end proves nothing. It is *conclusive* only if
enough of the closest nodes that it has heard of have responded.

These rules limit the influence of malicious nodes:

- A node whose ID doesn't match its address (BEP 42) is treated as farther away than all other nodes.
- Only one node is used per public IP address.
- Only a limited number of contacts is used from each response.
- A node with a public address can't refer the lookup to a private address.
"""

from __future__ import annotations

from bisect import insort
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from enum import Enum
from itertools import islice
from operator import attrgetter
from typing import Final

from aspen.base.limits import DHT_CLOSEST, DHT_ENOUGH_NODES
from aspen.identity import Address
from aspen.pkarr.core.krpc import DhtContact, is_public, is_valid

# A lookup waits for stalled queries only to this many closest nodes. Other clients store items on as few.
_DHT_AWAITED: Final = 8
# A lookup sends at most this many queries, and tracks at most this many candidate nodes.
DHT_LOOKUP_QUERIES: Final = 128
DHT_LOOKUP_CANDIDATES: Final = 256
# At most this many contacts are used from one response.
DHT_CONTACTS_PER_ANSWER: Final = 20

_INVALID_ID_PENALTY = 1 << 160
"""Added to the distance of a node with an invalid ID. It exceeds any XOR distance between 160-bit IDs."""
_UNSPECIFIED = "0.0.0.0"  # noqa: S104  (nothing binds it)
_FIRST_MULTICAST_OCTET = 224
"""All addresses from this one on are multicast or reserved."""
_DISTANCE = attrgetter("distance")


class _State(Enum):
    NEW = 1
    QUERIED = 2
    STALLED = 3
    ANSWERED = 4
    FAILED = 5
    STORES_NOTHING = 6
    """The node has responded without a write token, as bootstrap servers and nodes without BEP 44 do."""


_PENDING = (_State.QUERIED, _State.STALLED)
_PROMISING = (_State.NEW, _State.QUERIED, _State.ANSWERED)


def are_enough(count: int, total: int) -> bool:
    """Return True if `count` of `total` nodes can speak for the DHT. In a tiny one, a majority can."""
    return count >= DHT_ENOUGH_NODES or 2 * count > total


@dataclass(slots=True, eq=False)
class Candidate:
    address: Address
    node_id: bytes | None
    """None for a bootstrap node that hasn't responded yet."""
    distance: int
    state: _State = _State.NEW
    token: bytes | None = None
    """The write token from the node's response, which a `put` to this node must include."""


class Lookup:
    """The state machine of one lookup.

    Until `done` is true, query the nodes that `next_to_query` returns, and report each outcome by calling
    `on_response` or `on_failure`, possibly after `on_stall`.
    """

    def __init__(
        self,
        target: bytes,
        seeds: Iterable[DhtContact],
        bootstrap: Iterable[Address],
        *,
        needs_tokens: bool = True,
    ) -> None:
        """`bootstrap` contains addresses of nodes with unknown IDs. They are queried first.

        Clear `needs_tokens` if the queries are `find_node`, whose responses have no write token.
        """
        self._needs_tokens = needs_tokens
        self._target = int.from_bytes(target, "big")
        self._candidates: dict[Address, Candidate] = {}
        self._by_distance: list[Candidate] = []
        self._in_flight: set[Address] = set()
        """The nodes whose queries have neither ended nor stalled."""
        self._address_by_host: dict[str, Address] = {}
        """Maps each IP address to the node that is used at that address."""
        self.query_count = 0
        self.response_count = 0
        for contact in seeds:
            self._add(contact)
        for address in bootstrap:
            # A bootstrap node sorts first until its response reveals its ID.
            if address not in self._candidates:
                self._insert(Candidate(address, node_id=None, distance=-1))

    def next_to_query(
        self, max_in_flight: int, may_query: Callable[[Address], bool] = lambda _: True
    ) -> list[Address]:
        """Return the nodes to query next, and mark them as queried. `may_query` can postpone a node."""
        budget = max(0, min(max_in_flight - len(self._in_flight), DHT_LOOKUP_QUERIES - self.query_count))
        unqueried = (node for node in self._closest_in(_PROMISING) if node.state is _State.NEW)
        chosen = list(islice((node for node in unqueried if may_query(node.address)), budget))
        for candidate in chosen:
            candidate.state = _State.QUERIED
            self._in_flight.add(candidate.address)
        self.query_count += len(chosen)
        return [candidate.address for candidate in chosen]

    def on_response(
        self, address: Address, node_id: bytes, contacts: Iterable[DhtContact], token: bytes | None
    ) -> None:
        """Record the response of a queried node."""
        candidate = self._finish_query(address, _State.ANSWERED)
        if candidate is None:
            return
        self.response_count += 1
        if candidate.node_id is not None and candidate.node_id != node_id:
            candidate.state = _State.FAILED  # The node's ID differs from the one that was advertised.
            return
        if candidate.node_id is None:
            candidate.node_id = node_id
            candidate.distance = self._distance(node_id, address)
            self._by_distance.sort(key=_DISTANCE)
        candidate.token = token
        if token is None and self._needs_tokens:
            candidate.state = _State.STORES_NOTHING
        for contact in list(contacts)[:DHT_CONTACTS_PER_ANSWER]:
            if contact.address not in self._candidates and _is_valid_referral(address, contact.address):
                self._add(contact)

    def on_failure(self, address: Address) -> None:
        """Record that a query has timed out or returned an error."""
        self._finish_query(address, _State.FAILED)

    def on_stall(self, address: Address) -> None:
        """Record that a query has taken much longer than usual, unless it has ended."""
        self._finish_query(address, _State.STALLED)

    @property
    def done(self) -> bool:
        """True if the closest nodes have all responded, or the query budget is exhausted."""
        states = {node.state for node in self._closest_in(_PROMISING)}
        if _State.QUERIED in states or (_State.NEW in states and self.query_count < DHT_LOOKUP_QUERIES):
            return False
        alive = self._closest_in((*_PROMISING, _State.STALLED))
        awaited = alive[:_DHT_AWAITED] if self.is_conclusive else alive
        return not any(node.state is _State.STALLED for node in awaited)

    @property
    def has_converged(self) -> bool:
        """True if the lookup is conclusive, and only stalled or more distant nodes have yet to respond."""
        nodes = self._closest_in(_PROMISING)[:_DHT_AWAITED]
        return all(node.state is _State.ANSWERED for node in nodes) and self.is_conclusive

    @property
    def is_conclusive(self) -> bool:
        """True if enough of the closest nodes have responded. Silent nodes count among the closest here."""
        nodes = self._closest_in((*_PROMISING, _State.STALLED, _State.FAILED))
        states = [node.state for node in nodes if node.node_id is not None]
        return are_enough(states.count(_State.ANSWERED), len(states))

    @property
    def closest(self) -> list[Candidate]:
        """The closest nodes that have responded, in order of distance."""
        return self._closest_in((_State.ANSWERED,))

    @property
    def silent(self) -> list[Address]:
        """The nodes whose queries have failed or stalled."""
        states = (_State.FAILED, _State.STALLED)
        return [node.address for node in self._candidates.values() if node.state in states]

    def _closest_in(self, states: tuple[_State, ...]) -> list[Candidate]:
        """Among the nodes in these states, return all bootstrap nodes with unknown IDs, and the closest."""
        nodes = []
        count = 0
        for node in self._by_distance:
            if node.state in states:
                nodes.append(node)
                count += node.node_id is not None
                if count == DHT_CLOSEST:
                    break
        return nodes

    def _finish_query(self, address: Address, state: _State) -> Candidate | None:
        candidate = self._candidates.get(address)
        if candidate is None or candidate.state not in _PENDING:
            return None
        candidate.state = state
        self._in_flight.discard(address)
        return candidate

    def _add(self, contact: DhtContact) -> None:
        host = contact.address[0]
        if contact.address in self._candidates or self._is_host_in_use(host):
            return
        distance = self._distance(contact.node_id, contact.address)
        if len(self._candidates) >= DHT_LOOKUP_CANDIDATES:
            # Make room by dropping the farthest unqueried node, provided that the new node is closer.
            farthest = next((node for node in reversed(self._by_distance) if node.state is _State.NEW), None)
            if farthest is None or farthest.distance <= distance:
                return
            del self._candidates[farthest.address]
            self._by_distance.remove(farthest)
        self._insert(Candidate(contact.address, contact.node_id, distance))
        self._address_by_host[host] = contact.address

    def _insert(self, candidate: Candidate) -> None:
        self._candidates[candidate.address] = candidate
        insort(self._by_distance, candidate, key=_DISTANCE)

    def _is_host_in_use(self, host: str) -> bool:
        """Return True if `host` is a public address at which another node is already in use."""
        address = self._address_by_host.get(host)
        existing = None if address is None else self._candidates.get(address)
        return existing is not None and existing.state is not _State.FAILED and is_public(host)

    def _distance(self, node_id: bytes, address: Address) -> int:
        distance = int.from_bytes(node_id, "big") ^ self._target
        return distance if is_valid(node_id, address[0]) else distance + _INVALID_ID_PENALTY


def _is_valid_referral(source: Address, referral: Address) -> bool:
    """Return True if the node at `source` may refer a lookup to the address `referral`."""
    host = referral[0]
    if host == _UNSPECIFIED or int(host.partition(".")[0]) >= _FIRST_MULTICAST_OCTET:
        return False
    return not is_public(source[0]) or is_public(host)
