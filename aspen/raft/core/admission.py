"""Membership changes: how a node plans them, how the leader validates them, and how rejections are reported.

A rejected proposal leaves nothing in the log, so a follower that proposed it would never find out. Each
change is therefore followed by a *marker*, a normal entry with the change's request ID. If the change entry
is applied, the change succeeded. If only the marker is applied, the change was rejected, and the leader has
written the reason into the marker.

The Raft core accepts a change if it is valid and no other change is pending. This module also requires:

- Node IDs and keys don't collide.
- The membership is still the one that the proposing node saw.
- A learner has caught up before it is promoted. Otherwise writes would wait for it (thesis §4.2.1).
- The new voters include a quorum that is reachable and has no disk faults.

A *plan* describes a goal rather than a step. Given the current membership (the *roster*), it returns the
change that is still needed, or None. A plan is therefore safe to retry after a rejection. If the outcome of
an attempt is unknown, evaluating the plan again shows whether the goal was reached.

Adding or removing a single voter is a simple change (thesis §4.1). Other changes use a joint configuration,
which the leader leaves automatically (Raft §6, thesis §4.3). Voters are never demoted to learners: a voter
that is dropped from the set of voters leaves the cluster.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from enum import Enum
from typing import Final, NamedTuple, Protocol

from aspen.base.limits import RAFT_MEMBERS
from aspen.errors import ControlPlaneError, RaftWireError
from aspen.identity import Address
from aspen.raft.core import membership
from aspen.raft.core.membership import Configuration, ConfigurationRefused
from aspen.raft.core.messages import (
    NO_NODE,
    ConfChangeSingle,
    ConfChangeType,
    ConfChangeV2,
    Entry,
    EntryKind,
    conf_change_kind,
    decode_conf_change,
    encode_conf_change,
)
from aspen.raft.core.ports import MARKER, open_envelope, seal
from aspen.raft.core.progress import ReplicationState
from aspen.raft.core.roster import ChangeContext, Member, NextKey, Roster, decode_context, encode_context
from aspen.raft.core.state import RaftState, Role

# A learner that lags by more entries than this can't be promoted to voter yet.
RAFT_CATCH_UP_ENTRIES: Final = 1_000

InitialMember = tuple[int, bytes, tuple[Address, ...]]
"""The node ID, endpoint ID and addresses of an initial member."""


class Plan(Protocol):
    def change(self, roster: Roster) -> ConfChangeV2 | None:
        """Return the change that is still needed, or None if the goal has been reached.

        Raises `ControlPlaneError.InvalidRequest` if the goal is unreachable from this membership.
        """
        ...


class AddLearner:
    """A plan to add a node as a learner. For an existing member, it only updates the addresses."""

    def __init__(self, node_id: int, endpoint_id: bytes, addresses: tuple[Address, ...]) -> None:
        if node_id <= 0:
            raise ControlPlaneError.InvalidRequest("node IDs start at 1")
        self._node_id = node_id
        self._endpoint_id = endpoint_id
        self._addresses = addresses

    def change(self, roster: Roster) -> ConfChangeV2 | None:
        node_id = self._node_id
        endpoint_id = self._endpoint_id
        member = Member(node_id, endpoint_id, self._addresses, roster.cluster_id)
        existing = roster.member(node_id)
        if existing is not None:
            if existing.endpoint_id != endpoint_id:
                raise ControlPlaneError.InvalidRequest(
                    f"node ID {node_id} is bound to another key; remove that node first"
                )
            if existing == member or not self._addresses:
                return None
            return _change(roster, [(ConfChangeType.UPDATE_NODE, node_id)], members=(member,))
        owner = roster.by_endpoint(endpoint_id)
        if owner is not None:
            raise ControlPlaneError.InvalidRequest(f"that key is bound to node {owner.node_id}")
        if len(roster.members) >= RAFT_MEMBERS:
            raise ControlPlaneError.InvalidRequest(f"a cluster has at most {RAFT_MEMBERS} members")
        return _change(roster, [(ConfChangeType.ADD_LEARNER_NODE, node_id)], members=(member,))


class AnnounceKey:
    """A plan to announce a member's next key. The member may then connect with either key."""

    def __init__(self, node_id: int, endpoint_id: bytes) -> None:
        self._node_id = node_id
        self._endpoint_id = endpoint_id

    def change(self, roster: Roster) -> ConfChangeV2 | None:
        member = _member(roster, self._node_id)
        owner = roster.by_endpoint(self._endpoint_id)
        if owner is not None and owner.node_id != self._node_id:
            raise ControlPlaneError.InvalidRequest(f"that key is bound to node {owner.node_id}")
        if self._endpoint_id in (member.endpoint_id, roster.next_key(self._node_id)):
            return None
        next_keys = (NextKey(self._node_id, self._endpoint_id),)
        return _change(roster, [(ConfChangeType.UPDATE_NODE, self._node_id)], next_keys=next_keys)


class AdoptKey:
    """A plan to replace a member's key with the key that it announced."""

    def __init__(self, node_id: int, endpoint_id: bytes) -> None:
        self._node_id = node_id
        self._endpoint_id = endpoint_id

    def change(self, roster: Roster) -> ConfChangeV2 | None:
        member = _member(roster, self._node_id)
        if member.endpoint_id == self._endpoint_id:
            return None
        if roster.next_key(self._node_id) != self._endpoint_id:
            raise ControlPlaneError.InvalidRequest(f"node {self._node_id} has not announced this key")
        updated = Member(self._node_id, self._endpoint_id, member.addresses, roster.cluster_id)
        return _change(roster, [(ConfChangeType.UPDATE_NODE, self._node_id)], members=(updated,))


class ChangeVoters:
    """A plan to make exactly these nodes the voters. They must already be members."""

    def __init__(self, voters: Iterable[int]) -> None:
        self.voters = frozenset(voters)
        if not self.voters:
            raise ControlPlaneError.InvalidRequest("a cluster needs at least one voter")

    def change(self, roster: Roster) -> ConfChangeV2 | None:
        current = frozenset(roster.conf_state.voters)
        non_members = [node_id for node_id in sorted(self.voters) if roster.member(node_id) is None]
        if non_members:
            raise ControlPlaneError.UnknownNode(
                f"not a member: node {', '.join(map(str, non_members))}; add it as a learner first"
            )
        singles = [(ConfChangeType.ADD_NODE, node_id) for node_id in sorted(self.voters - current)]
        singles += [(ConfChangeType.REMOVE_NODE, node_id) for node_id in sorted(current - self.voters)]
        return _change(roster, singles) if singles else None


class Promote:
    """A plan to promote a learner to voter."""

    def __init__(self, node_id: int) -> None:
        self._node_id = node_id

    def change(self, roster: Roster) -> ConfChangeV2 | None:
        return ChangeVoters({*roster.conf_state.voters, self._node_id}).change(roster)


class Remove:
    """A plan to remove a voter or learner from the cluster."""

    def __init__(self, node_id: int) -> None:
        self.node_id = node_id

    def change(self, roster: Roster) -> ConfChangeV2 | None:
        if roster.member(self.node_id) is None:
            return None
        if roster.conf_state.voters == (self.node_id,):
            raise ControlPlaneError.InvalidRequest("the last voter can't be removed")
        return _change(roster, [(ConfChangeType.REMOVE_NODE, self.node_id)])


def voters_after(roster: Roster, change: ConfChangeV2) -> frozenset[int]:
    """Return the voters after `change` has been applied and any joint configuration has been left."""
    voters = set(roster.conf_state.voters)
    for single in change.changes:
        if single.type is ConfChangeType.ADD_NODE:
            voters.add(single.node_id)
        elif single.type is not ConfChangeType.UPDATE_NODE:
            voters.discard(single.node_id)
    return frozenset(voters)


def _member(roster: Roster, node_id: int) -> Member:
    member = roster.member(node_id)
    if member is None:
        raise ControlPlaneError.UnknownNode(f"node {node_id} is not a member")
    return member


def _change(
    roster: Roster,
    singles: list[tuple[ConfChangeType, int]],
    members: tuple[Member, ...] = (),
    next_keys: tuple[NextKey, ...] = (),
) -> ConfChangeV2:
    """Build a change from (type, node ID) pairs.

    The change's context lists the voters that are expected afterwards, so that the leader can detect a
    concurrent change.
    """
    change = ConfChangeV2(tuple(ConfChangeSingle(kind, node_id) for kind, node_id in singles))
    voters = tuple(sorted(voters_after(roster, change)))
    context = ChangeContext(members, voters=voters, next_keys=next_keys)
    return ConfChangeV2(change.changes, change.transition, encode_context(context))


def check_initial_members(members: Sequence[InitialMember], node_id: int, endpoint_id: bytes) -> None:
    """Raise `ControlPlaneError.InvalidRequest` unless this node can bootstrap a cluster of `members`."""
    invalid = ControlPlaneError.InvalidRequest
    identities = [(member_id, key) for member_id, key, _ in members]
    if not 1 <= len(members) <= RAFT_MEMBERS:
        raise invalid(f"a cluster starts with 1 to {RAFT_MEMBERS} members, not {len(members)}")
    if len({member_id for member_id, _ in identities}) != len(members):
        raise invalid("two of the initial members have the same node ID")
    if len({key for _, key in identities}) != len(members):
        raise invalid("two of the initial members have the same endpoint ID")
    if any(member_id <= 0 for member_id, _ in identities):
        raise invalid("node IDs start at 1")
    if (node_id, endpoint_id) not in identities:
        raise invalid(f"this node ({node_id}) must be one of the initial members")


class RefusalCode(Enum):
    INVALID = b"invalid"
    """The change is invalid, and retrying won't help."""
    BUSY = b"busy"
    """Another change or a leadership transfer is in progress."""
    STALE = b"stale"
    """The membership has changed since the change was planned."""
    BEHIND = b"behind"
    """A new voter hasn't caught up."""
    UNSAFE = b"unsafe"
    """The new voters would lack a quorum that is reachable and has no disk faults."""


class ChangeRefusal(NamedTuple):
    """The reason why a change was definitely not applied."""

    code: RefusalCode
    reason: str

    def marker(self) -> bytes:
        """Encode the rejection as a marker command."""
        return MARKER + self.code.value + b":" + self.reason.encode()


_CHANGE_IN_PROGRESS: Final = ChangeRefusal(RefusalCode.BUSY, "another membership change is in progress")
_ADDS: Final = frozenset({ConfChangeType.ADD_NODE, ConfChangeType.ADD_LEARNER_NODE})


def read_marker(command: bytes) -> ChangeRefusal:
    """Return the reason for the rejection from a marker that was applied without its change."""
    code, _, reason = command[len(MARKER) :].partition(b":")
    for candidate in RefusalCode:
        if candidate.value == code:
            return ChangeRefusal(candidate, reason.decode("utf-8", "replace"))
    # The marker has no reason if it was the Raft core that dropped the change.
    return _CHANGE_IN_PROGRESS


# --- proposals as entries ----------------------------------------------------------------------


def build_entries(
    batch: Sequence[tuple[bytes, bytes]], changes: Mapping[bytes, ConfChangeV2], now_ms: int
) -> tuple[Entry, ...]:
    """Build the log entries for a batch of (request ID, command). A membership change precedes its marker."""
    entries: list[Entry] = []
    for request_id, command in batch:
        if (change := changes.get(request_id)) is not None:
            entries.append(Entry(kind=conf_change_kind(change), data=encode_conf_change(change)))
        entries.append(Entry(data=seal(request_id, now_ms, command)))
    return tuple(entries)


def validate_proposals(
    raft: RaftState, roster: Roster, entries: tuple[Entry, ...], now_ms: int
) -> tuple[Entry, ...]:
    """Validate the membership changes among a leader's proposals, and return the entries to append.

    A rejected change is replaced by an empty entry, and the reason is written into its marker.
    """
    if raft.role is not Role.LEADER or all(entry.kind is EntryKind.NORMAL for entry in entries):
        return entries
    result = list(entries)
    for position, entry in enumerate(entries):
        if entry.kind is EntryKind.NORMAL:
            continue
        refusal = check_change(raft, roster, entry)
        if refusal is None:
            continue
        result[position] = Entry()
        # The next entry should be the change's marker.
        following = entries[position + 1] if position + 1 < len(entries) else Entry()
        if following.kind is EntryKind.NORMAL and following.data:
            envelope = open_envelope(following.data)
            if envelope.command == MARKER:
                result[position + 1] = Entry(data=seal(envelope.request_id, now_ms, refusal.marker()))
    return tuple(result)


# --- leadership transfer ----------------------------------------------------------------------


def may_take_over(raft: RaftState, node_id: int) -> bool:
    """Return True if `node_id` is a suitable target for a leadership transfer.

    Proposals are delayed during a transfer, so the leader must not wait for a voter that has a disk fault, is
    unreachable or lags far behind. A follower can check only for disk faults.
    """
    if node_id in raft.disk_faults:
        return False
    if raft.role is not Role.LEADER or node_id == raft.node_id:
        return True
    progress = raft.progress.get(node_id)
    return (
        progress is not None
        and not progress.is_learner
        and progress.recent_active
        and progress.match + RAFT_CATCH_UP_ENTRIES >= raft.log.last_index
    )


# --- validation --------------------------------------------------------------------------------


def predict_refusal(
    raft: RaftState, roster: Roster, change: ConfChangeV2, unreachable: Collection[int]
) -> ChangeRefusal | None:
    """Predict from this node's knowledge why the leader would reject `change`, or return None.

    `unreachable` contains the members that this node can't reach.
    """
    if raft.role is Role.LEADER:
        return check_change(
            raft, roster, Entry(kind=conf_change_kind(change), data=encode_conf_change(change))
        )
    return _no_quorum(voters_after(roster, change), unreachable, raft.disk_faults)


def check_change(raft: RaftState, roster: Roster, entry: Entry) -> ChangeRefusal | None:
    """Return the reason why the leader must reject this membership change, or None if it is acceptable."""
    try:
        change = decode_conf_change(entry)
        context = decode_context(change.context)
    except RaftWireError as error:
        return ChangeRefusal(RefusalCode.INVALID, str(error))
    if raft.pending_conf_index > raft.log.applied or raft.configuration.joint:
        return _CHANGE_IN_PROGRESS
    if raft.lead_transferee != NO_NODE:
        return ChangeRefusal(RefusalCode.BUSY, "leadership is being transferred")
    try:
        after, _ = membership.change(raft.configuration, raft.progress, change, raft.progress_defaults())
    except ConfigurationRefused as error:
        return ChangeRefusal(RefusalCode.INVALID, str(error))
    # Each check returns its rejection, or None if the change passes.
    return (
        _identity_refusal(roster, change, context)
        or _stale_refusal(after, context)
        or _behind_refusal(raft, after)
        or _quorum_refusal(raft, after)
    )


def _identity_refusal(roster: Roster, change: ConfChangeV2, context: ChangeContext) -> ChangeRefusal | None:
    """Check that each node ID is bound to one key, and each key to one node ID."""
    added = {single.node_id for single in change.changes if single.type in _ADDS}
    described = {member.node_id: member for member in context.members}
    for node_id in sorted(added):
        if node_id not in described and roster.member(node_id) is None:
            return ChangeRefusal(
                RefusalCode.INVALID, f"node {node_id} is not a member, and the change has no key for it"
            )
    for member in context.members:
        owner = roster.member(member.node_id)
        # An existing member may keep its current key or switch to the key that it announced.
        bound = () if owner is None else (owner.endpoint_id, roster.next_key(member.node_id))
        if bound and member.endpoint_id not in bound:
            return ChangeRefusal(RefusalCode.INVALID, f"node ID {member.node_id} is bound to another key")
        owner = roster.by_endpoint(member.endpoint_id)
        if owner is not None and owner.node_id != member.node_id:
            return ChangeRefusal(RefusalCode.INVALID, f"that key is bound to node {owner.node_id}")
        if member.cluster_id != roster.cluster_id:
            return ChangeRefusal(RefusalCode.INVALID, "the change was meant for another cluster")
    for key in context.next_keys:
        owner = roster.by_endpoint(key.endpoint_id)
        if owner is not None and owner.node_id != key.node_id:
            return ChangeRefusal(RefusalCode.INVALID, f"that key is bound to node {owner.node_id}")
    if len({*described, *(member.node_id for member in roster.members)}) > RAFT_MEMBERS:
        return ChangeRefusal(RefusalCode.INVALID, f"a cluster has at most {RAFT_MEMBERS} members")
    return None


def _stale_refusal(after: Configuration, context: ChangeContext) -> ChangeRefusal | None:
    """Check that the change results in the voters that the proposing node expected."""
    if context.voters and after.voters != frozenset(context.voters):
        return ChangeRefusal(RefusalCode.STALE, "the membership was changed concurrently")
    return None


def _behind_refusal(raft: RaftState, after: Configuration) -> ChangeRefusal | None:
    """Check that new voters have caught up. They count towards the quorum, so writes could wait for them."""
    lagging = []
    for node_id in sorted(after.voters - raft.configuration.voters):
        if node_id in raft.disk_faults:
            return ChangeRefusal(RefusalCode.BEHIND, f"node {node_id} is unable to write to disk")
        progress = raft.progress.get(node_id)
        if (
            progress is None
            or progress.state is not ReplicationState.REPLICATE
            or progress.match + RAFT_CATCH_UP_ENTRIES < raft.log.last_index
        ):
            lagging.append(node_id)
    if not lagging:
        return None
    if any(node_id not in raft.progress for node_id in lagging):
        return ChangeRefusal(RefusalCode.INVALID, "a node must be a learner before it can be a voter")
    nodes = ", ".join(map(str, lagging))
    return ChangeRefusal(RefusalCode.BEHIND, f"not caught up yet: node {nodes}")


def _quorum_refusal(raft: RaftState, after: Configuration) -> ChangeRefusal | None:
    """Check that the new voters can commit entries. Changes that affect only learners always pass."""
    if after.voters == raft.configuration.voters:
        return None
    others = after.voters - {raft.node_id}
    unreachable = [node_id for node_id in others if not raft.progress[node_id].recent_active]
    return _no_quorum(after.voters, unreachable, raft.disk_faults)


def _no_quorum(
    voters: frozenset[int], unreachable: Collection[int], disk_faults: Collection[int]
) -> ChangeRefusal | None:
    """Return a rejection if the healthy voters aren't a majority, and None if they are."""
    if len(voters.difference(unreachable, disk_faults)) > len(voters) // 2:
        return None
    causes = {
        "unreachable": voters.intersection(unreachable),
        "unable to write to disk": voters.intersection(disk_faults).difference(unreachable),
    }
    reason = ", ".join(f"{_nodes_are(sorted(nodes))} {cause}" for cause, nodes in causes.items() if nodes)
    return ChangeRefusal(RefusalCode.UNSAFE, f"the new voters would have no quorum: {reason}")


def _nodes_are(node_ids: Sequence[int]) -> str:
    """Return the start of a sentence: "node 1 is" or "nodes 1, 2 are"."""
    listed = ", ".join(map(str, node_ids))
    return f"node {listed} is" if len(node_ids) == 1 else f"nodes {listed} are"
