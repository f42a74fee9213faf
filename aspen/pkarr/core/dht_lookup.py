"""Finds the nodes closest to a target (Kademlia, Maymounkov and Mazières 2002, §2.3; BEP 5).

A lookup asks the closest known nodes, a few at a time, for closer ones, until the `DHT_CLOSEST` closest live
nodes have answered. Answers to a `get` contain the item too, so reading and finding the nodes to store at are
the same lookup.

Several rules limit what malicious nodes can do. A node whose id doesn't match its address (BEP 42) counts as
farther than all others. Of several nodes at one public address, one is used. An answer may name a limited
number of nodes, and a node at a public address can't name a private one.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum
from ipaddress import IPv4Address

from aspen.identity import Address
from aspen.limits import DHT_CLOSEST, DHT_CONTACTS_PER_ANSWER, DHT_LOOKUP_CANDIDATES, DHT_LOOKUP_QUERIES
from aspen.pkarr.core.krpc import DhtContact, is_public, is_valid

_FARTHEST = 1 << 160


class _State(Enum):
    NEW = 1
    ASKED = 2
    ANSWERED = 3
    FAILED = 4


@dataclass(slots=True)
class Candidate:
    address: Address
    node_id: bytes | None
    """None if only the address is known."""
    distance: int
    state: _State = _State.NEW
    token: bytes | None = None


class Lookup:
    """One lookup. Ask the nodes that `next_to_ask` returns, and report each with `answered` or `failed`,
    until `done`."""

    def __init__(self, target: bytes, seeds: Iterable[DhtContact], bootstrap: Iterable[Address]) -> None:
        """`bootstrap` are addresses of nodes whose ids aren't known; they are asked first."""
        self._target = int.from_bytes(target, "big")
        self._candidates: dict[Address, Candidate] = {}
        self._at_host: dict[str, Address] = {}
        """Public address → the node that is used there."""
        self.asked = 0
        self.answers = 0
        for contact in seeds:
            self._add(contact)
        for address in bootstrap:
            # They count as closest until they answer, and then by their ids.
            self._candidates.setdefault(address, Candidate(address, None, -1))

    def next_to_ask(self, at_once: int) -> list[Address]:
        """The nodes to ask now, so that no more than `at_once` queries are open. They count as asked."""
        in_flight = sum(each.state is _State.ASKED for each in self._candidates.values())
        chosen = [each for each in self._closest_alive() if each.state is _State.NEW]
        chosen = chosen[: max(0, min(at_once - in_flight, DHT_LOOKUP_QUERIES - self.asked))]
        for candidate in chosen:
            candidate.state = _State.ASKED
        self.asked += len(chosen)
        return [candidate.address for candidate in chosen]

    def answered(
        self, address: Address, node_id: bytes, contacts: Iterable[DhtContact], token: bytes | None
    ) -> None:
        """A node that was asked has answered."""
        candidate = self._settle(address, _State.ANSWERED)
        if candidate is None:
            return
        self.answers += 1
        if candidate.node_id is not None and candidate.node_id != node_id:
            candidate.state = _State.FAILED  # not the node that it was said to be
            return
        candidate.node_id, candidate.distance = node_id, self._distance(node_id, address)
        candidate.token = token
        for contact in list(contacts)[:DHT_CONTACTS_PER_ANSWER]:
            if contact.address not in self._candidates and _may_name(address, contact.address):
                self._add(contact)

    def failed(self, address: Address) -> None:
        """A node has sent an error, or no answer in time."""
        self._settle(address, _State.FAILED)

    @property
    def done(self) -> bool:
        """Whether no further query can find closer nodes."""
        deciding = {each.state for each in self._closest_alive()}
        if _State.ASKED in deciding:
            return False
        return _State.NEW not in deciding or self.asked >= DHT_LOOKUP_QUERIES

    @property
    def closest(self) -> list[Candidate]:
        """The closest nodes that answered, closest first."""
        answered = (each for each in self._candidates.values() if each.state is _State.ANSWERED)
        return sorted(answered, key=lambda each: each.distance)[:DHT_CLOSEST]

    def _closest_alive(self) -> list[Candidate]:
        """The closest nodes that haven't failed, and all that are known by address only."""
        alive = [each for each in self._candidates.values() if each.state is not _State.FAILED]
        alive.sort(key=lambda each: each.distance)
        unnamed = sum(each.node_id is None for each in alive)
        return alive[: DHT_CLOSEST + unnamed]

    def _settle(self, address: Address, state: _State) -> Candidate | None:
        candidate = self._candidates.get(address)
        if candidate is None or candidate.state is not _State.ASKED:
            return None
        candidate.state = state
        return candidate

    def _add(self, contact: DhtContact) -> None:
        host = contact.address[0]
        if contact.address in self._candidates or self._is_taken(host):
            return
        distance = self._distance(contact.node_id, contact.address)
        if len(self._candidates) >= DHT_LOOKUP_CANDIDATES:
            # Drop the farthest node that hasn't been asked, if this one is closer.
            idle = [each for each in self._candidates.values() if each.state is _State.NEW]
            farthest = max(idle, key=lambda each: each.distance, default=None)
            if farthest is None or farthest.distance <= distance:
                return
            del self._candidates[farthest.address]
        self._candidates[contact.address] = Candidate(contact.address, contact.node_id, distance)
        self._at_host[host] = contact.address

    def _is_taken(self, host: str) -> bool:
        """Whether another node at this public address is used already."""
        there = self._candidates.get(self._at_host[host]) if host in self._at_host else None
        return there is not None and there.state is not _State.FAILED and is_public(host)

    def _distance(self, node_id: bytes, address: Address) -> int:
        distance = int.from_bytes(node_id, "big") ^ self._target
        return distance if is_valid(node_id, address[0]) else distance + _FARTHEST


def _may_name(source: Address, named: Address) -> bool:
    """Whether a node may name an address: private ones only if its own is private."""
    there = IPv4Address(named[0])
    if there.is_multicast or there.is_reserved or there.is_unspecified:
        return False
    return is_public(named[0]) or not is_public(source[0])
