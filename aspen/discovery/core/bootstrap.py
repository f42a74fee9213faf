"""How nodes that know only the cluster secret found one cluster, and never two (core).

Every node repeats `Here` to all nodes it knows. When enough nodes have been heard, the one with the lowest
endpoint id proposes a cluster of the wanted size. Each other node of the proposal promises to take part, if
it hears all of them too. With all promises, the proposer decides and founds the cluster. The others go on
asking until a member, the proposer first, answers `Belongs`.

A promise is for one proposal and is on disk before it is sent. Only the proposer can release it, by
withdrawing a proposal that it hasn't decided and never will. So no node is in two clusters. With fewer than
twice as many nodes as a cluster needs, two clusters would share a node, so there is only one. This is
two-phase commit (Gray, "Notes on Data Base Operating Systems", 1978, §5.8.3.3), with its known cost: a node
that has promised waits for its proposer, and if that one is lost for good, an operator must delete the
promise.

Time and contacts are arguments. `record` must be durable before the messages of `drain` are sent.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Annotated, Final

import msgspec

from aspen import limits
from aspen.base.files import UNDECODABLE
from aspen.discovery.core.gossip import KEY_BYTES, Key, Peer
from aspen.discovery.core.join import CLUSTER_ID_BYTES
from aspen.errors import InputError
from aspen.identity import EndpointId

NodeId = Annotated[int, msgspec.Meta(ge=1, le=limits.RAFT_NODE_ID)]
Ballot = Annotated[int, msgspec.Meta(ge=1, le=limits.FOUNDING_BALLOT)]
ClusterId = Annotated[bytes, msgspec.Meta(min_length=CLUSTER_ID_BYTES, max_length=CLUSTER_ID_BYTES)]


class Seat(msgspec.Struct, frozen=True, array_like=True, order=True):
    """A member of a cluster or of a proposal."""

    node_id: NodeId
    endpoint_id: Key


Seats = Annotated[tuple[Seat, ...], msgspec.Meta(max_length=limits.RAFT_MEMBERS)]


class Here(msgspec.Struct, frozen=True, array_like=True, tag="here"):
    """The sender belongs to no cluster."""

    size: Annotated[int, msgspec.Meta(ge=1, le=limits.RAFT_MEMBERS)]
    """The number of nodes that the cluster is to have."""
    node_id: Annotated[int, msgspec.Meta(ge=0, le=limits.RAFT_NODE_ID)]
    """The node id that the sender was given, or 0."""
    seen: Annotated[tuple[Peer, ...], msgspec.Meta(max_length=limits.FOUNDING_SEEN)]
    """Other nodes that the sender knows."""


class Propose(msgspec.Struct, frozen=True, array_like=True, tag="propose"):
    """The sender proposes these nodes as a cluster."""

    ballot: Ballot
    seats: Seats


class Promise(msgspec.Struct, frozen=True, array_like=True, tag="promise"):
    """The sender takes part in the receiver's proposal of that ballot and in no other, until it is
    withdrawn."""

    ballot: Ballot


class Withdraw(msgspec.Struct, frozen=True, array_like=True, tag="withdraw"):
    """The sender's proposal of that ballot isn't decided and never will be."""

    ballot: Ballot


class Belongs(msgspec.Struct, frozen=True, array_like=True, tag="belongs"):
    """The sender belongs to a cluster with these members."""

    cluster_id: ClusterId
    seats: Seats


FoundingMessage = Here | Propose | Promise | Withdraw | Belongs


class FoundingRecord(msgspec.Struct, frozen=True):
    """What a node must keep across restarts."""

    ballot: Annotated[int, msgspec.Meta(ge=0, le=limits.FOUNDING_BALLOT)] = 0
    """Of the node's last proposal."""
    promised_to: Annotated[EndpointId, msgspec.Meta(max_length=KEY_BYTES)] = b""
    promised_ballot: Annotated[int, msgspec.Meta(ge=0, le=limits.FOUNDING_BALLOT)] = 0


@dataclass(frozen=True, slots=True)
class Decided:
    """This node is one of the first members. The one with the lowest endpoint id founds the cluster."""

    seats: tuple[Seat, ...]
    founds: bool
    cluster_id: bytes = b""
    """Empty on the node that founds."""


@dataclass(frozen=True, slots=True)
class TooLate:
    """There is a cluster already, and this node isn't a member: it must ask to join."""

    cluster_id: bytes
    members: tuple[EndpointId, ...]


_SAME_NODE_ID: Final = "two of the nodes here are given the same node id: leave out the setting node_id"

_DECODER: Final[msgspec.msgpack.Decoder[FoundingMessage]] = msgspec.msgpack.Decoder(FoundingMessage)


def encode(message: FoundingMessage) -> bytes:
    return msgspec.msgpack.encode(message)


def decode(frame_untrusted: bytes) -> FoundingMessage:
    """Raises `InputError`."""
    if len(frame_untrusted) > limits.FOUNDING_FRAME_BYTES:
        raise InputError(f"a message of {len(frame_untrusted)} bytes, over {limits.FOUNDING_FRAME_BYTES}")
    try:
        return _DECODER.decode(frame_untrusted)
    except UNDECODABLE as error:
        raise InputError(f"not a message about founding: {error}") from None


@dataclass(slots=True)
class _Heard:
    """Another node without a cluster."""

    node_id: int
    at_ms: int


class Founding:
    """One node, until `outcome` is set."""

    def __init__(
        self, own_id: EndpointId, size: int, node_id: int = 0, record: FoundingRecord | None = None
    ) -> None:
        """`node_id` 0 means any."""
        self.outcome: Decided | TooLate | None = None
        self.record = record or FoundingRecord()
        self.told: dict[EndpointId, Peer] = {}
        """Contacts that other nodes named. The caller takes them from here."""
        self.in_the_way = ""
        """Why there is no proposal although enough nodes are here; empty if nothing prevents one."""
        self._own_id = own_id
        self._size = size
        self._node_id = node_id
        self._now_ms = 0
        self._turn = 0
        self._told_at: dict[EndpointId, int] = {}
        """Peer → the turn in which it was last sent `Here`."""
        self._heard: dict[EndpointId, _Heard] = {}
        self._settled_at_ms = 0
        self._proposal: Propose | None = None
        self._proposed_at_ms = 0
        self._promised: set[EndpointId] = set()
        self._unwilling: set[EndpointId] = set()
        """Nodes that did not promise in time for the last proposal."""
        self._outbox: list[tuple[EndpointId, FoundingMessage]] = []

    @property
    def here(self) -> int:
        """The number of nodes that wait, including this one."""
        return 1 + len(self._alive())

    @property
    def waits_for(self) -> EndpointId | None:
        """The proposer to which this node has promised, if any."""
        return self.record.promised_to or None

    def drain(self) -> list[tuple[EndpointId, FoundingMessage]]:
        """The messages to send once `record` is durable."""
        outbox, self._outbox = self._outbox, []
        return outbox

    # --- events -----------------------------------------------------------------------------------

    def tick(self, now_ms: int, contacts: Iterable[Peer]) -> None:
        """Call every `FOUNDING_TICK_MS`. `contacts` are all nodes that may be reachable."""
        self._now_ms = now_ms
        if self.outcome is not None:
            return
        now_told = self._now_told(contacts)
        here = Here(self._size, self._node_id, tuple(now_told))
        for contact in now_told:
            self._send(contact.endpoint_id, here)
        if self.record.promised_to:
            self._send(self.record.promised_to, Promise(self.record.promised_ballot))
        elif self._proposal is None:
            self._propose()
        elif self._now_ms - self._proposed_at_ms > limits.FOUNDING_PATIENCE_MS:
            self._withdraw()
        else:
            self._ask(self._proposal)

    def _now_told(self, contacts: Iterable[Peer]) -> list[Peer]:
        """The contacts to send `Here` to now, which also lists them: up to `RAFT_MEMBERS` nodes that answer
        every time, and all others in turn, since a needed node may be the last of many that never answer."""
        known = {contact.endpoint_id: contact for contact in contacts if contact.endpoint_id != self._own_id}
        told_at = {endpoint_id: self._told_at.get(endpoint_id, 0) for endpoint_id in known}
        always = sorted(self._alive().keys() & known.keys())[: limits.RAFT_MEMBERS]
        others = sorted(known.keys() - set(always), key=lambda each: (told_at[each], each))
        now = [*always, *others[: limits.FOUNDING_SEEN - len(always)]]
        self._turn += 1
        self._told_at = told_at | dict.fromkeys(now, self._turn)
        return [known[endpoint_id] for endpoint_id in now]

    def receive(self, sender: EndpointId, message: FoundingMessage, now_ms: int) -> None:
        """Handle a message from a node that has proven its key and the cluster secret."""
        self._now_ms = now_ms
        if self.outcome is not None or sender == self._own_id:
            return
        match message:
            case Here():
                self._hear(sender, message)
            case Propose():
                self._consider(sender, message)
            case Promise(ballot):
                self._count(sender, ballot)
            case Withdraw(ballot):
                if (sender, ballot) == (self.record.promised_to, self.record.promised_ballot):
                    self.record = msgspec.structs.replace(self.record, promised_to=b"", promised_ballot=0)
            case Belongs():
                self._learn(sender, message)

    def _hear(self, sender: EndpointId, message: Here) -> None:
        for contact in message.seen:
            if len(self.told) < limits.FOUNDING_SEEN:
                self.told[contact.endpoint_id] = contact
        if message.size != self._size:
            self.in_the_way = f"a node here waits for a cluster of {message.size}, this one for {self._size}"
            return
        if message.node_id and message.node_id == self._node_id:
            self.in_the_way = _SAME_NODE_ID
        alive = self._alive()
        if sender not in alive:
            if len(alive) >= limits.FOUNDING_SEEN:
                # These are more than a cluster can have. All nodes keep the lowest ids, so they agree.
                highest = max(alive)
                if sender > highest:
                    return
                del alive[highest]
            self._settled_at_ms = self._now_ms + limits.FOUNDING_SETTLE_MS
        self._heard = alive | {sender: _Heard(message.node_id, self._now_ms)}
        if self._proposal is not None and sender < self._own_id:
            self._withdraw()  # the node with the lowest id is to propose

    def _alive(self) -> dict[EndpointId, _Heard]:
        since_ms = self._now_ms - limits.FOUNDING_ALIVE_MS
        return {endpoint_id: heard for endpoint_id, heard in self._heard.items() if heard.at_ms >= since_ms}

    # --- the proposer -----------------------------------------------------------------------------

    def _propose(self) -> None:
        alive = self._alive()
        if len(alive) + 1 < self._size or any(endpoint_id < self._own_id for endpoint_id in alive):
            return
        if self._now_ms < self._settled_at_ms:
            return  # another node, with a lower id perhaps, may be heard in a moment
        others = sorted(alive, key=lambda endpoint_id: (endpoint_id in self._unwilling, endpoint_id))
        given = {each: alive[each].node_id for each in others[: self._size - 1]}
        given[self._own_id] = self._node_id
        taken = [node_id for node_id in given.values() if node_id]
        if len(set(taken)) != len(taken):
            self.in_the_way = _SAME_NODE_ID
            return
        # Nodes that were given no node id get the lowest free ones.
        free = (node_id for node_id in range(1, 2 * len(given) + 1) if node_id not in taken)
        seats = tuple(sorted(Seat(given[key] or next(free), key) for key in sorted(given)))
        self.record = msgspec.structs.replace(self.record, ballot=self.record.ballot + 1)
        self._proposal = Propose(self.record.ballot, seats)
        self._proposed_at_ms = self._now_ms
        self._promised = {self._own_id}
        self._ask(self._proposal)
        self._decide_if_all(self._proposal)

    def _ask(self, proposal: Propose) -> None:
        for seat in proposal.seats:
            if seat.endpoint_id not in self._promised:
                self._send(seat.endpoint_id, proposal)

    def _withdraw(self) -> None:
        proposal, self._proposal = self._proposal, None
        if proposal is None:
            return
        asked = {seat.endpoint_id for seat in proposal.seats}
        self._unwilling = asked - self._promised
        for endpoint_id in sorted(asked - {self._own_id}):
            self._send(endpoint_id, Withdraw(proposal.ballot))

    def _count(self, sender: EndpointId, ballot: int) -> None:
        """Count a promise. If it isn't for this node's last ballot, release it."""
        proposal = self._proposal
        if proposal is None or proposal.ballot != ballot:
            self._send(sender, Withdraw(ballot))
        elif any(seat.endpoint_id == sender for seat in proposal.seats):
            self._promised.add(sender)
            self._decide_if_all(proposal)

    def _decide_if_all(self, proposal: Propose) -> None:
        if len(self._promised) == len(proposal.seats):
            self.outcome = Decided(proposal.seats, founds=True)

    # --- the other nodes --------------------------------------------------------------------------

    def _consider(self, sender: EndpointId, proposal: Propose) -> None:
        record = self.record
        if record.promised_to not in (b"", sender) or self._proposal is not None:
            return  # the proposer asks again
        if proposal.ballot <= record.promised_ballot or not self._is_acceptable(sender, proposal.seats):
            return
        self.record = msgspec.structs.replace(record, promised_to=sender, promised_ballot=proposal.ballot)
        self._send(sender, Promise(proposal.ballot))

    def _is_acceptable(self, sender: EndpointId, seats: tuple[Seat, ...]) -> bool:
        members = {seat.endpoint_id for seat in seats}
        own = [seat for seat in seats if seat.endpoint_id == self._own_id]
        return (
            len(own) == 1
            and own[0].node_id == (self._node_id or own[0].node_id)
            and len(members) == len(seats) == self._size
            and min(members) == sender
            and members - {self._own_id} <= self._alive().keys()
        )

    def _learn(self, sender: EndpointId, message: Belongs) -> None:
        if not message.seats:
            return
        members = {seat.endpoint_id for seat in message.seats}
        if self._own_id in members and self.record.promised_to in members:
            # The proposal that this node promised to take part in was decided. (A member without a promise,
            # or with one to another proposer, has lost its record. As a voter it must not start again, and
            # its proposer may still found.)
            self.outcome = Decided(message.seats, founds=False, cluster_id=message.cluster_id)
            return
        self._withdraw()
        # A proposer that belongs to a cluster without this node won't decide its proposal any more.
        if self.record.promised_to in (b"", sender):
            self.outcome = TooLate(message.cluster_id, tuple(seat.endpoint_id for seat in message.seats))

    def _send(self, to: EndpointId, message: FoundingMessage) -> None:
        self._outbox.append((to, message))
