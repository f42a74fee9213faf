"""The protocol by which nodes that share only the cluster secret bootstrap exactly one cluster (sans-IO).

Every node periodically sends `Presence` to all the nodes it knows. Once enough nodes are present, the one
with the lowest endpoint ID proposes a cluster of the configured size. Each other node in the proposal
promises to take part, provided that it is in contact with all the other proposed members. When the proposer
has every promise, it commits and creates the cluster. The others keep repeating their promise until a member
of the new cluster replies with `InCluster`. At first, the proposer is the only such member.

A promise applies to one proposal and is written to disk before it is sent. Only the proposer can release a
promise, by withdrawing the proposal. A withdrawn proposal is never committed, so no node ends up in two
clusters. Two clusters would therefore need twice as many nodes as the cluster size. With fewer nodes than
that, only one cluster can form.

This is two-phase commit (Gray, "Notes on Data Base Operating Systems", 1978, §5.8.3.3), and it has the usual
drawback of blocking. A node that has promised waits for its proposer. If the proposer is permanently lost, an
operator must delete the promise.

In messages and outcomes, `seats` is the list of members, each with its node ID and endpoint ID.

The caller supplies the time and the *contacts*, which are the nodes whose addresses it knows. It must write
`BootstrapCore.record` to disk before it sends the messages that `BootstrapCore.drain` returns.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Annotated, Final

import msgspec

from aspen.base import limits
from aspen.base.files import DECODE_ERRORS
from aspen.errors import InputError
from aspen.identity import EndpointId
from aspen.peers.discovery.core.gossip import KEY_BYTES, Key, Peer
from aspen.peers.discovery.core.join import CLUSTER_ID_BYTES

# The highest ballot number.
BOOTSTRAP_MAX_BALLOT: Final = 2**63 - 1
# The maximum size of a bootstrap message.
BOOTSTRAP_FRAME_BYTES: Final = 65_536

# A waiting node is forgotten if no message from it arrives for this long.
BOOTSTRAP_ALIVE_MS: Final = 4_000

# After discovering a new node, the proposer waits this long in case more nodes appear.
BOOTSTRAP_SETTLE_MS: Final = 1_500

# A node tracks at most this many other nodes, and lists at most this many in one message.
BOOTSTRAP_CONTACTS: Final = 64


NodeId = Annotated[int, msgspec.Meta(ge=1, le=limits.RAFT_NODE_ID)]
Ballot = Annotated[int, msgspec.Meta(ge=1, le=BOOTSTRAP_MAX_BALLOT)]
"""The sequence number of a proposal. Each proposer numbers its own proposals."""
ClusterId = Annotated[bytes, msgspec.Meta(min_length=CLUSTER_ID_BYTES, max_length=CLUSTER_ID_BYTES)]


class MemberEntry(msgspec.Struct, frozen=True, array_like=True, order=True):
    """A member of a cluster or of a proposal."""

    node_id: NodeId
    endpoint_id: Key


MemberEntries = Annotated[tuple[MemberEntry, ...], msgspec.Meta(max_length=limits.RAFT_MEMBERS)]


class Presence(msgspec.Struct, frozen=True, array_like=True, tag="here"):
    """Announces that the sender has no cluster and is waiting to bootstrap one."""

    size: Annotated[int, msgspec.Meta(ge=1, le=limits.RAFT_MEMBERS)]
    """The cluster size that the sender is configured for."""
    node_id: Annotated[int, msgspec.Meta(ge=0, le=limits.RAFT_NODE_ID)]
    """The sender's configured node ID, or 0 if it has none."""
    seen: Annotated[tuple[Peer, ...], msgspec.Meta(max_length=BOOTSTRAP_CONTACTS)]
    """Other nodes that the sender knows."""


class Propose(msgspec.Struct, frozen=True, array_like=True, tag="propose"):
    """Proposes a cluster with these members."""

    ballot: Ballot
    seats: MemberEntries
    """The proposed members."""


class Promise(msgspec.Struct, frozen=True, array_like=True, tag="promise"):
    """Commits the sender exclusively to the receiver's proposal with this ballot, until it is withdrawn."""

    ballot: Ballot


class Withdraw(msgspec.Struct, frozen=True, array_like=True, tag="withdraw"):
    """Aborts the sender's proposal with this ballot, which releases all promises for it."""

    ballot: Ballot


class InCluster(msgspec.Struct, frozen=True, array_like=True, tag="belongs"):
    """Reports that the sender already belongs to a cluster with these members."""

    cluster_id: ClusterId
    seats: MemberEntries


BootstrapMessage = Presence | Propose | Promise | Withdraw | InCluster


class BootstrapRecord(msgspec.Struct, frozen=True):
    """The bootstrap state that must survive a restart."""

    ballot: Annotated[int, msgspec.Meta(ge=0, le=BOOTSTRAP_MAX_BALLOT)] = 0
    """The ballot of this node's most recent proposal."""
    promised_to: Annotated[EndpointId, msgspec.Meta(max_length=KEY_BYTES)] = b""
    """The proposer that holds this node's promise, or empty if there is none."""
    promised_ballot: Annotated[int, msgspec.Meta(ge=0, le=BOOTSTRAP_MAX_BALLOT)] = 0


@dataclass(frozen=True, slots=True)
class Decided:
    """The outcome when this node is an initial member. The member that proposed the cluster creates it."""

    seats: tuple[MemberEntry, ...]
    """The initial members."""
    is_proposer: bool
    cluster_id: bytes = b""
    """The cluster's ID. It is empty on the node that creates the cluster, which has yet to choose it."""


@dataclass(frozen=True, slots=True)
class ClusterExists:
    """The outcome when a cluster already exists without this node, which must then request to join."""

    cluster_id: bytes
    members: tuple[EndpointId, ...]


_DUPLICATE_NODE_ID_MESSAGE: Final = (
    "two nodes are configured with the same node ID; remove the node_id setting"
)

_DECODER: Final[msgspec.msgpack.Decoder[BootstrapMessage]] = msgspec.msgpack.Decoder(BootstrapMessage)


def encode(message: BootstrapMessage) -> bytes:
    return msgspec.msgpack.encode(message)


def decode(frame_untrusted: bytes) -> BootstrapMessage:
    """Parse a bootstrap message. Raises `InputError` if it is invalid."""
    if len(frame_untrusted) > BOOTSTRAP_FRAME_BYTES:
        raise InputError(
            f"a message of {len(frame_untrusted)} bytes exceeds the limit of {BOOTSTRAP_FRAME_BYTES}"
        )
    try:
        return _DECODER.decode(frame_untrusted)
    except DECODE_ERRORS as error:
        raise InputError(f"invalid bootstrap message: {error}") from None


@dataclass(slots=True)
class _Candidate:
    """Another node that is waiting to bootstrap a cluster."""

    node_id: int
    last_seen_ms: int


class BootstrapCore:
    """One node's state in the bootstrap protocol. The protocol has finished once `outcome` is set."""

    def __init__(
        self, own_id: EndpointId, size: int, node_id: int = 0, record: BootstrapRecord | None = None
    ) -> None:
        """Start the protocol, or resume it from `record`.

        `size` is the number of initial members. If `node_id` is 0, the proposer assigns this node an ID.
        """
        self.outcome: Decided | ClusterExists | None = None
        self.record = record or BootstrapRecord()
        self.learned_contacts: dict[EndpointId, Peer] = {}
        """Contacts learned from other nodes. The caller reads and clears this dictionary."""
        self.conflict = ""
        """Describes a configuration conflict that prevents a proposal, or is empty if there is none."""
        self._own_id = own_id
        self._size = size
        self._node_id = node_id
        self._now_ms = 0
        self._round = 0
        self._last_round: dict[EndpointId, int] = {}
        """The round in which each peer was last sent `Presence`."""
        self._candidates: dict[EndpointId, _Candidate] = {}
        self._propose_after_ms = 0
        self._proposal: Propose | None = None
        self._proposed_at_ms = 0
        self._promises_from: set[EndpointId] = set()
        self._unresponsive: set[EndpointId] = set()
        """The nodes that did not promise in time for the previous proposal."""
        self._outbox: list[tuple[EndpointId, BootstrapMessage]] = []

    @property
    def waiting_count(self) -> int:
        """The number of waiting nodes, including this one."""
        return 1 + len(self._live_candidates())

    @property
    def promised_to(self) -> EndpointId | None:
        """The proposer to which this node has promised, if any."""
        return self.record.promised_to or None

    def drain(self) -> list[tuple[EndpointId, BootstrapMessage]]:
        """Return the queued messages. Send them only after `record` is durable."""
        outbox = self._outbox
        self._outbox = []
        return outbox

    # --- events -----------------------------------------------------------------------------------

    def tick(self, now_ms: int, contacts: Iterable[Peer]) -> None:
        """Advance the protocol. Call this every `BOOTSTRAP_TICK_MS` with all potentially reachable nodes."""
        self._now_ms = now_ms
        if self.outcome is not None:
            return
        recipients = self._choose_recipients(contacts)
        presence = Presence(self._size, self._node_id, tuple(recipients))
        for contact in recipients:
            self._send(contact.endpoint_id, presence)
        if self.record.promised_to:
            self._send(self.record.promised_to, Promise(self.record.promised_ballot))
        elif self._proposal is None:
            self._propose()
        elif self._now_ms - self._proposed_at_ms > limits.BOOTSTRAP_PROPOSAL_TIMEOUT_MS:
            self._withdraw()
        else:
            self._send_proposal(self._proposal)

    def _choose_recipients(self, contacts: Iterable[Peer]) -> list[Peer]:
        """Choose the contacts that receive `Presence` in this round. The message also lists these contacts.

        Up to `RAFT_MEMBERS` responsive nodes are included in every round. The other contacts take turns, so
        that a running node is eventually reached even if most contacts never respond.
        """
        by_id = {contact.endpoint_id: contact for contact in contacts if contact.endpoint_id != self._own_id}
        last_round = {endpoint_id: self._last_round.get(endpoint_id, 0) for endpoint_id in by_id}
        responsive = sorted(self._live_candidates().keys() & by_id.keys())[: limits.RAFT_MEMBERS]
        others = sorted(by_id.keys() - set(responsive), key=lambda peer: (last_round[peer], peer))
        chosen = [*responsive, *others[: BOOTSTRAP_CONTACTS - len(responsive)]]
        self._round += 1
        self._last_round = last_round | dict.fromkeys(chosen, self._round)
        return [by_id[endpoint_id] for endpoint_id in chosen]

    def receive(self, sender: EndpointId, message: BootstrapMessage, now_ms: int) -> None:
        """Handle a message from a node that has authenticated with the cluster secret."""
        self._now_ms = now_ms
        if self.outcome is not None or sender == self._own_id:
            return
        match message:
            case Presence():
                self._handle_presence(sender, message)
            case Propose():
                self._handle_propose(sender, message)
            case Promise(ballot):
                self._handle_promise(sender, ballot)
            case Withdraw(ballot):
                if (sender, ballot) == (self.record.promised_to, self.record.promised_ballot):
                    self.record = msgspec.structs.replace(self.record, promised_to=b"", promised_ballot=0)
            case InCluster():
                self._handle_in_cluster(sender, message)

    def _handle_presence(self, sender: EndpointId, message: Presence) -> None:
        for contact in message.seen:
            if len(self.learned_contacts) < BOOTSTRAP_CONTACTS:
                self.learned_contacts[contact.endpoint_id] = contact
        if message.size != self._size:
            self.conflict = (
                f"another node expects a cluster of {message.size} nodes, but this node expects {self._size}"
            )
            return
        if message.node_id and message.node_id == self._node_id:
            self.conflict = _DUPLICATE_NODE_ID_MESSAGE
        candidates = self._live_candidates()
        if sender not in candidates:
            if len(candidates) >= BOOTSTRAP_CONTACTS:
                # The table is full. Every node keeps the candidates with the lowest endpoint IDs, so that all
                # nodes agree on the candidates.
                highest = max(candidates)
                if sender > highest:
                    return
                del candidates[highest]
            self._propose_after_ms = self._now_ms + BOOTSTRAP_SETTLE_MS
        self._candidates = candidates | {sender: _Candidate(message.node_id, self._now_ms)}
        if self._proposal is not None and sender < self._own_id:
            self._withdraw()  # Defer to the node with the lower ID.

    def _live_candidates(self) -> dict[EndpointId, _Candidate]:
        since_ms = self._now_ms - BOOTSTRAP_ALIVE_MS
        return {
            key: candidate
            for key, candidate in self._candidates.items()
            if candidate.last_seen_ms >= since_ms
        }

    # --- the proposer -----------------------------------------------------------------------------

    def _propose(self) -> None:
        candidates = self._live_candidates()
        has_enough_nodes = len(candidates) + 1 >= self._size
        has_lowest_id = all(self._own_id <= endpoint_id for endpoint_id in candidates)
        if not has_enough_nodes or not has_lowest_id:
            return
        if self._now_ms < self._propose_after_ms:
            return  # Another node, possibly with a lower ID, may be about to appear.
        # Nodes that failed to promise in time for the previous proposal sort last.
        others = sorted(candidates, key=lambda endpoint_id: (endpoint_id in self._unresponsive, endpoint_id))
        configured_ids = {key: candidates[key].node_id for key in others[: self._size - 1]}
        configured_ids[self._own_id] = self._node_id
        taken_ids = [node_id for node_id in configured_ids.values() if node_id]
        if len(set(taken_ids)) != len(taken_ids):
            self.conflict = _DUPLICATE_NODE_ID_MESSAGE
            return
        # Assign the lowest free node IDs to the nodes that have none configured. With n members, at most n
        # IDs are taken, so the range from 1 to 2n always contains enough free IDs.
        free_ids = (node_id for node_id in range(1, 2 * len(configured_ids) + 1) if node_id not in taken_ids)
        seats = tuple(
            sorted(MemberEntry(configured_ids[key] or next(free_ids), key) for key in sorted(configured_ids))
        )
        self.record = msgspec.structs.replace(self.record, ballot=self.record.ballot + 1)
        self._proposal = Propose(self.record.ballot, seats)
        self._proposed_at_ms = self._now_ms
        self._promises_from = {self._own_id}
        self._send_proposal(self._proposal)
        self._commit_if_unanimous(self._proposal)

    def _send_proposal(self, proposal: Propose) -> None:
        for member in proposal.seats:
            if member.endpoint_id not in self._promises_from:
                self._send(member.endpoint_id, proposal)

    def _withdraw(self) -> None:
        proposal = self._proposal
        self._proposal = None
        if proposal is None:
            return
        proposed = {member.endpoint_id for member in proposal.seats}
        self._unresponsive = proposed - self._promises_from
        for endpoint_id in sorted(proposed - {self._own_id}):
            self._send(endpoint_id, Withdraw(proposal.ballot))

    def _handle_promise(self, sender: EndpointId, ballot: int) -> None:
        """Count a promise, or release it if it is not for the current proposal."""
        proposal = self._proposal
        if proposal is None or proposal.ballot != ballot:
            self._send(sender, Withdraw(ballot))
        elif any(member.endpoint_id == sender for member in proposal.seats):
            self._promises_from.add(sender)
            self._commit_if_unanimous(proposal)

    def _commit_if_unanimous(self, proposal: Propose) -> None:
        if len(self._promises_from) == len(proposal.seats):
            self.outcome = Decided(proposal.seats, is_proposer=True)

    # --- the other nodes --------------------------------------------------------------------------

    def _handle_propose(self, sender: EndpointId, proposal: Propose) -> None:
        record = self.record
        is_promised_to_other = record.promised_to not in (b"", sender)
        if is_promised_to_other or self._proposal is not None:
            return  # The proposer will retry.
        if proposal.ballot <= record.promised_ballot or not self._is_acceptable(sender, proposal.seats):
            return
        self.record = msgspec.structs.replace(record, promised_to=sender, promised_ballot=proposal.ballot)
        self._send(sender, Promise(proposal.ballot))

    def _is_acceptable(self, sender: EndpointId, seats: tuple[MemberEntry, ...]) -> bool:
        """Return True if a proposal includes this node, has the right size and has the right proposer.

        The proposer must be the member with the lowest endpoint ID. This node must also be in contact with
        all the other proposed members.
        """
        members = {member.endpoint_id for member in seats}
        own_entries = [member for member in seats if member.endpoint_id == self._own_id]
        if len(own_entries) != 1:
            return False
        if self._node_id and own_entries[0].node_id != self._node_id:
            return False
        return (
            len(members) == len(seats) == self._size
            and min(members) == sender
            and members - {self._own_id} <= self._live_candidates().keys()
        )

    def _handle_in_cluster(self, sender: EndpointId, message: InCluster) -> None:
        if not message.seats:
            return
        members = {member.endpoint_id for member in message.seats}
        if self._own_id in members and self.record.promised_to in members:
            # The proposal that this node promised to was committed. Being listed as a member is not enough
            # to conclude that, because a member without a matching promise must have lost its data. Such a
            # node must not restart as a voter. It may also have made a newer promise, which could still
            # lead to another cluster.
            self.outcome = Decided(message.seats, is_proposer=False, cluster_id=message.cluster_id)
            return
        self._withdraw()
        # Join the existing cluster, unless this node has promised to another proposer. A promise to the
        # sender is void: the sender already has a cluster, so it will never commit its proposal.
        if self.record.promised_to in (b"", sender):
            self.outcome = ClusterExists(
                message.cluster_id, tuple(member.endpoint_id for member in message.seats)
            )

    def _send(self, recipient: EndpointId, message: BootstrapMessage) -> None:
        self._outbox.append((recipient, message))
