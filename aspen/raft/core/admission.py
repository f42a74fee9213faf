"""Membership changes: how a node plans one, which ones a leader accepts, and how a refusal is reported.

A refused proposal leaves nothing in the log, so the node that proposed it, if it isn't the leader, couldn't
know. That is why each change is followed by a *marker*: a normal entry with the change's request id. If the
change is applied, it was made. If only the marker is applied, it wasn't, and the leader has written the
reason into the marker.

The core accepts a change only if no other one is pending and it is valid. The driver of the leader checks
more: node ids and keys must not collide, the membership must still be the one that the proposing node saw, a
learner must have caught up before it gets a vote (otherwise writes would wait for it; thesis §4.2.1), and the
new voters must include a quorum that is alive and can persist.

A *plan* is a goal, not a step. For the current membership it returns the change that is left to make, or
None. So it can be repeated after a refusal, and after an unknown outcome the membership shows whether the
goal is reached.

To add or remove one voter is a simple change (thesis §4.1). Others go through a joint configuration, which
the leader leaves without a request (Raft §6, thesis §4.3). A voter that loses its vote here leaves the
cluster.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from enum import Enum
from typing import Final, NamedTuple, Protocol

from aspen.errors import ControlPlaneError, RaftWireError
from aspen.identity import Address
from aspen.limits import RAFT_CATCH_UP_ENTRIES, RAFT_MEMBERS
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

Founder = tuple[int, bytes, tuple[Address, ...]]
"""Node id, endpoint id and addresses of an initial member."""


class Plan(Protocol):
    def change(self, roster: Roster) -> ConfChangeV2 | None:
        """The change that is left to make; None if the goal is reached.

        Raises `ControlPlaneError.InvalidRequest` if it can't be reached from this membership.
        """
        ...


class AddLearner:
    """The node is a member with these addresses: a learner, unless it is a voter already."""

    def __init__(self, node_id: int, endpoint_id: bytes, addresses: tuple[Address, ...]) -> None:
        if node_id <= 0:
            raise ControlPlaneError.InvalidRequest("node ids start at 1")
        self._node_id, self._endpoint_id, self._addresses = node_id, endpoint_id, addresses

    def change(self, roster: Roster) -> ConfChangeV2 | None:
        node_id, endpoint_id = self._node_id, self._endpoint_id
        member = Member(node_id, endpoint_id, self._addresses, roster.cluster_id)
        present = roster.member(node_id)
        if present is not None:
            if present.endpoint_id != endpoint_id:
                raise ControlPlaneError.InvalidRequest(
                    f"node id {node_id} is bound to another key; remove that node first"
                )
            if present == member or not self._addresses:
                return None
            return _change(roster, [(ConfChangeType.UPDATE_NODE, node_id)], (member,))
        holder = roster.by_endpoint(endpoint_id)
        if holder is not None:
            raise ControlPlaneError.InvalidRequest(f"that key is bound to node {holder.node_id}")
        if len(roster.members) >= RAFT_MEMBERS:
            raise ControlPlaneError.InvalidRequest(f"a cluster has at most {RAFT_MEMBERS} members")
        return _change(roster, [(ConfChangeType.ADD_LEARNER_NODE, node_id)], (member,))


class AnnounceKey:
    """A member may connect with another key beside its own, which will replace it."""

    def __init__(self, node_id: int, endpoint_id: bytes) -> None:
        self._node_id, self._endpoint_id = node_id, endpoint_id

    def change(self, roster: Roster) -> ConfChangeV2 | None:
        member = _member(roster, self._node_id)
        holder = roster.by_endpoint(self._endpoint_id)
        if holder is not None and holder.node_id != self._node_id:
            raise ControlPlaneError.InvalidRequest(f"that key is bound to node {holder.node_id}")
        if self._endpoint_id in (member.endpoint_id, roster.next_key(self._node_id)):
            return None
        next_keys = (NextKey(self._node_id, self._endpoint_id),)
        return _change(roster, [(ConfChangeType.UPDATE_NODE, self._node_id)], next_keys=next_keys)


class AdoptKey:
    """The key that a member announced has replaced its own."""

    def __init__(self, node_id: int, endpoint_id: bytes) -> None:
        self._node_id, self._endpoint_id = node_id, endpoint_id

    def change(self, roster: Roster) -> ConfChangeV2 | None:
        member = _member(roster, self._node_id)
        if member.endpoint_id == self._endpoint_id:
            return None
        if roster.next_key(self._node_id) != self._endpoint_id:
            raise ControlPlaneError.InvalidRequest(f"node {self._node_id} has announced no such key")
        changed = Member(self._node_id, self._endpoint_id, member.addresses, roster.cluster_id)
        return _change(roster, [(ConfChangeType.UPDATE_NODE, self._node_id)], (changed,))


class ChangeVoters:
    """The voters are exactly these nodes, which must be members already."""

    def __init__(self, voters: Iterable[int]) -> None:
        self.voters = frozenset(voters)
        if not self.voters:
            raise ControlPlaneError.InvalidRequest("a cluster needs a voter")

    def change(self, roster: Roster) -> ConfChangeV2 | None:
        present = frozenset(roster.conf_state.voters)
        strangers = [node_id for node_id in sorted(self.voters) if roster.member(node_id) is None]
        if strangers:
            raise ControlPlaneError.UnknownNode(
                f"not a member: node {', '.join(map(str, strangers))}; add it as a learner first"
            )
        singles = [(ConfChangeType.ADD_NODE, node_id) for node_id in sorted(self.voters - present)]
        singles += [(ConfChangeType.REMOVE_NODE, node_id) for node_id in sorted(present - self.voters)]
        return _change(roster, singles) if singles else None


class Promote:
    """A learner has become a voter."""

    def __init__(self, node_id: int) -> None:
        self._node_id = node_id

    def change(self, roster: Roster) -> ConfChangeV2 | None:
        return ChangeVoters({*roster.conf_state.voters, self._node_id}).change(roster)


class Remove:
    """The node is neither a voter nor a learner."""

    def __init__(self, node_id: int) -> None:
        self.node_id = node_id

    def change(self, roster: Roster) -> ConfChangeV2 | None:
        if roster.member(self.node_id) is None:
            return None
        if roster.conf_state.voters == (self.node_id,):
            raise ControlPlaneError.InvalidRequest("the last voter can't be removed")
        return _change(roster, [(ConfChangeType.REMOVE_NODE, self.node_id)])


def voters_after(roster: Roster, change: ConfChangeV2) -> frozenset[int]:
    """The voters once `change` is made and a joint configuration is left."""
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
    change = ConfChangeV2(tuple(ConfChangeSingle(kind, node_id) for kind, node_id in singles))
    voters = tuple(sorted(voters_after(roster, change)))
    context = ChangeContext(members, voters=voters, next_keys=next_keys)
    return ConfChangeV2(change.changes, change.transition, encode_context(context))


def check_founders(members: Sequence[Founder], node_id: int, endpoint_id: bytes) -> None:
    """Raises `ControlPlaneError.InvalidRequest` unless the node may found a cluster of these."""
    refuse = ControlPlaneError.InvalidRequest
    if not 1 <= len(members) <= RAFT_MEMBERS:
        raise refuse(f"a cluster starts with 1 to {RAFT_MEMBERS} members, not {len(members)}")
    if len({m[0] for m in members}) != len(members):
        raise refuse("two of the initial members have the same node id")
    if len({m[1] for m in members}) != len(members):
        raise refuse("two of the initial members have the same endpoint id")
    if any(m[0] <= 0 for m in members):
        raise refuse("node ids start at 1")
    if (node_id, endpoint_id) not in {(m[0], m[1]) for m in members}:
        raise refuse(f"this node ({node_id}) must be one of the initial members")


class RefusalCode(Enum):
    INVALID = b"invalid"
    """The change can't be made, now or later."""
    BUSY = b"busy"
    """Another change is under way, or leadership is being transferred."""
    STALE = b"stale"
    """The membership has changed since the change was planned."""
    BEHIND = b"behind"
    """A new voter hasn't caught up."""
    UNSAFE = b"unsafe"
    """The new voters would have no quorum that is alive and can persist."""


class ChangeRefusal(NamedTuple):
    """Why a change was certainly not made."""

    code: RefusalCode
    reason: str

    def marker(self) -> bytes:
        return MARKER + self.code.value + b":" + self.reason.encode()


_VOIDED: Final = ChangeRefusal(RefusalCode.BUSY, "another membership change is under way")
_ADDS: Final = frozenset({ConfChangeType.ADD_NODE, ConfChangeType.ADD_LEARNER_NODE})


def read_marker(command: bytes) -> ChangeRefusal:
    """The refusal in a marker whose change wasn't applied before it."""
    code, _, reason = command[len(MARKER) :].partition(b":")
    for known in RefusalCode:
        if known.value == code:
            return ChangeRefusal(known, reason.decode("utf-8", "replace"))
    return _VOIDED


# --- proposals as entries ----------------------------------------------------------------------


def sealed(
    batch: Sequence[tuple[bytes, bytes]], changes: Mapping[bytes, ConfChangeV2], now_ms: int
) -> tuple[Entry, ...]:
    """The entries of a batch of (request id, command). A membership change precedes its marker."""
    entries: list[Entry] = []
    for request_id, command in batch:
        if (change := changes.get(request_id)) is not None:
            entries.append(Entry(kind=conf_change_kind(change), data=encode_conf_change(change)))
        entries.append(Entry(data=seal(request_id, now_ms, command)))
    return tuple(entries)


def admitted(raft: RaftState, roster: Roster, entries: tuple[Entry, ...], now_ms: int) -> tuple[Entry, ...]:
    """A leader's proposals. Each refused change is replaced by an empty entry, and its marker gets the
    reason."""
    if raft.role is not Role.LEADER or all(entry.kind is EntryKind.NORMAL for entry in entries):
        return entries
    result = list(entries)
    for position, entry in enumerate(entries):
        if entry.kind is EntryKind.NORMAL:
            continue
        refusal = refusal_of(raft, roster, entry)
        if refusal is None:
            continue
        result[position] = Entry()
        behind = entries[position + 1] if position + 1 < len(entries) else Entry()
        if behind.kind is EntryKind.NORMAL and behind.data:
            envelope = open_envelope(behind.data)
            if envelope.command == MARKER:
                result[position + 1] = Entry(data=seal(envelope.request_id, now_ms, refusal.marker()))
    return tuple(result)


# --- who may take over ------------------------------------------------------------------------


def may_take_over(raft: RaftState, node_id: int) -> bool:
    """Whether a leader should hand over to a voter. It refuses proposals until that is done, so it must not
    wait for a voter that can't persist, is away or is far behind. A node that doesn't lead knows only the
    first of these."""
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


# --- what may be changed -----------------------------------------------------------------------


def foreseen_refusal(
    raft: RaftState, roster: Roster, change: ConfChangeV2, silent: Collection[int]
) -> ChangeRefusal | None:
    """Why the leader would refuse this change now, as far as this node knows. It doesn't hear the `silent`
    members."""
    if raft.role is Role.LEADER:
        return refusal_of(raft, roster, Entry(kind=conf_change_kind(change), data=encode_conf_change(change)))
    return _no_quorum(voters_after(roster, change), silent, raft.disk_faults)


def refusal_of(raft: RaftState, roster: Roster, entry: Entry) -> ChangeRefusal | None:
    """Why a leader refuses this membership change now; None if it accepts it."""
    try:
        change = decode_conf_change(entry)
        context = decode_context(change.context)
    except RaftWireError as error:
        return ChangeRefusal(RefusalCode.INVALID, str(error))
    if raft.pending_conf_index > raft.log.applied or raft.configuration.joint:
        return _VOIDED
    if raft.lead_transferee != NO_NODE:
        return ChangeRefusal(RefusalCode.BUSY, "leadership is being transferred")
    try:
        after, _ = membership.change(raft.configuration, raft.progress, change, raft.progress_defaults())
    except ConfigurationRefused as error:
        return ChangeRefusal(RefusalCode.INVALID, str(error))
    return (
        _identity_refusal(roster, change, context)
        or _stale_refusal(after, context)
        or _behind_refusal(raft, after)
        or _quorum_refusal(raft, after)
    )


def _identity_refusal(roster: Roster, change: ConfChangeV2, context: ChangeContext) -> ChangeRefusal | None:
    """Each node id must have one key, and each key one node id."""
    added = {single.node_id for single in change.changes if single.type in _ADDS}
    brought = {member.node_id: member for member in context.members}
    for node_id in sorted(added):
        if node_id not in brought and roster.member(node_id) is None:
            return ChangeRefusal(
                RefusalCode.INVALID, f"node {node_id} is not a member, and comes without a key"
            )
    for member in context.members:
        holder = roster.member(member.node_id)
        bound = () if holder is None else (holder.endpoint_id, roster.next_key(member.node_id))
        if bound and member.endpoint_id not in bound:
            return ChangeRefusal(RefusalCode.INVALID, f"node id {member.node_id} is bound to another key")
        holder = roster.by_endpoint(member.endpoint_id)
        if holder is not None and holder.node_id != member.node_id:
            return ChangeRefusal(RefusalCode.INVALID, f"that key is bound to node {holder.node_id}")
        if member.cluster_id != roster.cluster_id:
            return ChangeRefusal(RefusalCode.INVALID, "the change was meant for another cluster")
    for key in context.next_keys:
        holder = roster.by_endpoint(key.endpoint_id)
        if holder is not None and holder.node_id != key.node_id:
            return ChangeRefusal(RefusalCode.INVALID, f"that key is bound to node {holder.node_id}")
    if len({*brought, *(member.node_id for member in roster.members)}) > RAFT_MEMBERS:
        return ChangeRefusal(RefusalCode.INVALID, f"a cluster has at most {RAFT_MEMBERS} members")
    return None


def _stale_refusal(after: Configuration, context: ChangeContext) -> ChangeRefusal | None:
    if context.voters and after.voters != frozenset(context.voters):
        return ChangeRefusal(RefusalCode.STALE, "the membership has changed meanwhile")
    return None


def _behind_refusal(raft: RaftState, after: Configuration) -> ChangeRefusal | None:
    """A new voter counts in the quorum at once, so writes could have to wait until it has caught up."""
    behind = []
    for node_id in sorted(after.voters - raft.configuration.voters):
        if node_id in raft.disk_faults:
            return ChangeRefusal(RefusalCode.BEHIND, f"node {node_id} is unable to write to disk")
        progress = raft.progress.get(node_id)
        if (
            progress is None
            or progress.state is not ReplicationState.REPLICATE
            or progress.match + RAFT_CATCH_UP_ENTRIES < raft.log.last_index
        ):
            behind.append(node_id)
    if not behind:
        return None
    if any(node_id not in raft.progress for node_id in behind):
        return ChangeRefusal(RefusalCode.INVALID, "a node must be a learner before it can be a voter")
    nodes = ", ".join(map(str, behind))
    return ChangeRefusal(RefusalCode.BEHIND, f"not caught up yet: node {nodes}")


def _quorum_refusal(raft: RaftState, after: Configuration) -> ChangeRefusal | None:
    """The new voters must be able to commit. Changes of learners only aren't checked."""
    if after.voters == raft.configuration.voters:
        return None
    others = after.voters - {raft.node_id}
    silent = [node_id for node_id in others if not raft.progress[node_id].recent_active]
    return _no_quorum(after.voters, silent, raft.disk_faults)


def _no_quorum(
    voters: frozenset[int], silent: Collection[int], disk_faults: Collection[int]
) -> ChangeRefusal | None:
    if len(voters.difference(silent, disk_faults)) > len(voters) // 2:
        return None
    causes = {
        "silent": voters.intersection(silent),
        "unable to write to disk": voters.intersection(disk_faults).difference(silent),
    }
    reason = ", ".join(f"{_nodes_are(sorted(nodes))} {cause}" for cause, nodes in causes.items() if nodes)
    return ChangeRefusal(RefusalCode.UNSAFE, f"the new voters would have no quorum: {reason}")


def _nodes_are(node_ids: Sequence[int]) -> str:
    listed = ", ".join(map(str, node_ids))
    return f"node {listed} is" if len(node_ids) == 1 else f"nodes {listed} are"
