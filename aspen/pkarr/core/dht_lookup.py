"""The Kademlia node lookup (Maymounkov and Mazières 2002, §2.3; BEP 5).

A lookup searches the DHT for the nodes whose IDs are closest to a target ID. It queries the closest known
nodes, a few at a time, for nodes that are even closer, and ends when the `DHT_CLOSEST` closest live nodes
have responded. Each query is a BEP 44 `get`, whose response also contains any item stored under the target.
The same lookup therefore serves both to read an item and to find the nodes that should store it.

These rules limit the influence of malicious nodes:

- A node whose ID doesn't match its address (BEP 42) is treated as farther away than all other nodes.
- Only one node is used per public IP address.
- Only a limited number of contacts is used from each response.
- A node with a public address can't refer the lookup to a private address.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum
from ipaddress import IPv4Address

from aspen.identity import Address
from aspen.limits import DHT_CLOSEST, DHT_CONTACTS_PER_ANSWER, DHT_LOOKUP_CANDIDATES, DHT_LOOKUP_QUERIES
from aspen.pkarr.core.krpc import DhtContact, is_public, is_valid

_INVALID_ID_PENALTY = 1 << 160
"""Added to the distance of a node with an invalid ID. It exceeds any XOR distance between 160-bit IDs."""


class _State(Enum):
    NEW = 1
    QUERIED = 2
    ANSWERED = 3
    FAILED = 4


@dataclass(slots=True)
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
    `on_response` or `on_failure`.
    """

    def __init__(self, target: bytes, seeds: Iterable[DhtContact], bootstrap: Iterable[Address]) -> None:
        """`bootstrap` contains addresses of nodes with unknown IDs. They are queried first."""
        self._target = int.from_bytes(target, "big")
        self._candidates: dict[Address, Candidate] = {}
        self._address_by_host: dict[str, Address] = {}
        """Maps each IP address to the node that is used at that address."""
        self.query_count = 0
        self.response_count = 0
        for contact in seeds:
            self._add(contact)
        for address in bootstrap:
            # A bootstrap node sorts first until its response reveals its ID.
            self._candidates.setdefault(address, Candidate(address, node_id=None, distance=-1))

    def next_to_query(self, max_in_flight: int) -> list[Address]:
        """Return the nodes to query next, and mark them as queried."""
        in_flight = sum(node.state is _State.QUERIED for node in self._candidates.values())
        budget = max(0, min(max_in_flight - in_flight, DHT_LOOKUP_QUERIES - self.query_count))
        unqueried = [node for node in self._closest_alive() if node.state is _State.NEW]
        chosen = unqueried[:budget]
        for candidate in chosen:
            candidate.state = _State.QUERIED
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
        candidate.node_id = node_id
        candidate.distance = self._distance(node_id, address)
        candidate.token = token
        for contact in list(contacts)[:DHT_CONTACTS_PER_ANSWER]:
            if contact.address not in self._candidates and _is_valid_referral(address, contact.address):
                self._add(contact)

    def on_failure(self, address: Address) -> None:
        """Record that a query has timed out or returned an error."""
        self._finish_query(address, _State.FAILED)

    @property
    def done(self) -> bool:
        """True if the closest nodes have all responded, or the query budget is exhausted."""
        states = {node.state for node in self._closest_alive()}
        if _State.QUERIED in states:
            return False
        return _State.NEW not in states or self.query_count >= DHT_LOOKUP_QUERIES

    @property
    def closest(self) -> list[Candidate]:
        """The closest nodes that have responded, in order of distance."""
        answered = (node for node in self._candidates.values() if node.state is _State.ANSWERED)
        return sorted(answered, key=lambda node: node.distance)[:DHT_CLOSEST]

    def _closest_alive(self) -> list[Candidate]:
        """Return the closest nodes that haven't failed, plus all bootstrap nodes with unknown IDs."""
        alive = [node for node in self._candidates.values() if node.state is not _State.FAILED]
        alive.sort(key=lambda node: node.distance)
        bootstrap_count = sum(node.node_id is None for node in alive)
        return alive[: DHT_CLOSEST + bootstrap_count]

    def _finish_query(self, address: Address, state: _State) -> Candidate | None:
        candidate = self._candidates.get(address)
        if candidate is None or candidate.state is not _State.QUERIED:
            return None
        candidate.state = state
        return candidate

    def _add(self, contact: DhtContact) -> None:
        host = contact.address[0]
        if contact.address in self._candidates or self._is_host_in_use(host):
            return
        distance = self._distance(contact.node_id, contact.address)
        if len(self._candidates) >= DHT_LOOKUP_CANDIDATES:
            # Make room by dropping the farthest unqueried node, provided that the new node is closer.
            unqueried = [node for node in self._candidates.values() if node.state is _State.NEW]
            farthest = max(unqueried, key=lambda node: node.distance, default=None)
            if farthest is None or farthest.distance <= distance:
                return
            del self._candidates[farthest.address]
        self._candidates[contact.address] = Candidate(contact.address, contact.node_id, distance)
        self._address_by_host[host] = contact.address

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
    ip = IPv4Address(referral[0])
    if ip.is_multicast or ip.is_reserved or ip.is_unspecified:
        return False
    return is_public(referral[0]) or not is_public(source[0])
