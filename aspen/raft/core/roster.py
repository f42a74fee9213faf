"""The members with their keys (endpoint ids) and addresses, as the log says, and whether this node still is
one.

The Raft core knows only node ids. Each membership entry has a `ChangeContext`, and when the entry is applied,
the node ids in it are bound to their members' keys. A peer may connect under a node id only with the key
bound here. Removed keys are remembered for a while, so that a member that was cut off can be told. A member
changes its key in two steps: the next key is announced and may be used beside the old one, then it replaces
the old one.

A node learns of its removal by applying it (`RemovalStatus`). If it was cut off, its log never says so; then
the other members refuse its connections and give the reason. It believes them if no leader speaks to it for
an election timeout after that, and until one does: a member that lags may not know yet that the node was
added again.

A removed node doesn't campaign, takes no proposals, and after a while stops voting. Not at once: a candidate
that has the entry of the removal, and doesn't know that it is committed, still counts the removed node in
its quorum and may need that vote (thesis §4.2.2, §4.2.3).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import msgspec

from aspen.base.files import UNDECODABLE
from aspen.errors import NoLeader, RaftWireError
from aspen.limits import RAFT_REMOVED_MEMBERS, RAFT_REMOVED_VOTES_MS
from aspen.raft.core.messages import ConfChangeType, ConfChangeV2, ConfState, Message, MessageType

CLUSTER_ID_BYTES: Final = 16
NO_CLUSTER: Final = bytes(CLUSTER_ID_BYTES)
_ROLES: Final = ("voters", "learners", "voters_outgoing", "learners_next")


class Member(msgspec.Struct, frozen=True, array_like=True):
    """One member. `addresses` are the (host, port) pairs that it was added with; discovery may know newer
    ones."""

    node_id: int
    endpoint_id: bytes
    addresses: tuple[tuple[str, int], ...]
    cluster_id: bytes


class FormerMember(msgspec.Struct, frozen=True, array_like=True):
    """A removed member's key and node id."""

    node_id: int
    endpoint_id: bytes


class NextKey(msgspec.Struct, frozen=True, array_like=True):
    """A key that will replace a member's own. Until then the member may use either."""

    node_id: int
    endpoint_id: bytes


class ChangeContext(msgspec.Struct, frozen=True, array_like=True):
    """What a membership entry has besides the change."""

    members: tuple[Member, ...] = ()
    """The members that the change adds, or whose key or addresses it updates."""
    request_id: bytes = b""
    """By this the node that proposed the change recognises it when it is applied."""
    voters: tuple[int, ...] = ()
    """The voters after the change, as intended by the node that proposed it; empty if it didn't say."""
    next_keys: tuple[NextKey, ...] = ()
    """Keys that members announce."""


class Roster(msgspec.Struct, frozen=True, array_like=True):
    """The applied membership: the core's configuration, and each member's key and addresses."""

    cluster_id: bytes = NO_CLUSTER
    conf_state: ConfState = ConfState()
    members: tuple[Member, ...] = ()
    removed: tuple[FormerMember, ...] = ()
    """The last removed keys, oldest first, without those that are members again."""
    version: int = 0
    """The number of changes so far: of two rosters of a cluster, the newer one has the higher version."""
    former_clusters: tuple[bytes, ...] = ()
    """Ids of clusters that had lost their majority, and from which this one was made (`recovered`)."""
    next_keys: tuple[NextKey, ...] = ()
    """Keys that were announced and haven't replaced a member's own yet."""

    @property
    def joint(self) -> bool:
        """Whether the configuration is joint (Raft §6)."""
        return bool(self.conf_state.voters_outgoing)

    @property
    def roles(self) -> dict[str, tuple[int, ...]]:
        """Node ids by role, for the log: `voters`, and other roles if a member has them."""
        roles = {name: getattr(self.conf_state, name) for name in _ROLES}
        return {name: node_ids for name, node_ids in roles.items() if node_ids or name == "voters"}

    def has_removed(self, endpoint_id: bytes) -> bool:
        return any(former.endpoint_id == endpoint_id for former in self.removed)

    def member(self, node_id: int) -> Member | None:
        for member in self.members:
            if member.node_id == node_id:
                return member
        return None

    def next_key(self, node_id: int) -> bytes | None:
        """The key that a member has announced."""
        return next((key.endpoint_id for key in self.next_keys if key.node_id == node_id), None)

    def by_endpoint(self, endpoint_id: bytes) -> Member | None:
        """The member with that key, its own or the announced one."""
        for member in self.members:
            if member.endpoint_id == endpoint_id:
                return member
        for key in self.next_keys:
            if key.endpoint_id == endpoint_id:
                return self.member(key.node_id)
        return None

    def changed(self, change: ConfChangeV2, conf_state: ConfState) -> Roster:
        """The roster after a change was applied. `conf_state` is the core's configuration after it."""
        members = {member.node_id: member for member in self.members}
        context = decode_context(change.context)
        contexts = {member.node_id: member for member in context.members}
        next_keys = {key.node_id: key for key in (*self.next_keys, *context.next_keys)}
        cluster_id = self.cluster_id
        for single in change.changes:
            if single.type is ConfChangeType.REMOVE_NODE:
                continue
            if (member := contexts.get(single.node_id)) is not None:
                members[single.node_id] = member
                if cluster_id == NO_CLUSTER:
                    cluster_id = member.cluster_id
        # A removed voter stays in the outgoing half of a joint configuration until it is left.
        present = {
            *conf_state.voters,
            *conf_state.learners,
            *conf_state.voters_outgoing,
            *conf_state.learners_next,
        }
        kept = tuple(members[node_id] for node_id in sorted(members) if node_id in present)
        removed, version = self._removed_after(kept), self.version + 1
        own = {member.node_id: member.endpoint_id for member in kept}
        waiting = tuple(
            key
            for node_id, key in sorted(next_keys.items())
            if own.get(node_id) not in (None, key.endpoint_id)
        )
        return Roster(cluster_id, conf_state, kept, removed, version, self.former_clusters, waiting)

    def recovered(self, node_id: int, endpoint_id: bytes, cluster_id: bytes) -> Roster:
        """A new cluster of one member, made from this one that has lost its majority. All other members are
        removed, and are told so if they connect, because they name the former cluster's id.

        `endpoint_id` is the key that the member uses now. If it was changing its key, that may not be the key
        here.
        """
        kept = tuple(
            msgspec.structs.replace(member, endpoint_id=endpoint_id, cluster_id=cluster_id)
            for member in self.members
            if member.node_id == node_id
        )
        former = (*self.former_clusters, self.cluster_id)[-RAFT_REMOVED_MEMBERS:]
        removed, version = self._removed_after(kept), self.version + 1
        return Roster(cluster_id, ConfState(voters=(node_id,)), kept, removed, version, former)

    def _removed_after(self, kept: tuple[Member, ...]) -> tuple[FormerMember, ...]:
        here = {member.endpoint_id for member in kept}
        gone = (FormerMember(member.node_id, member.endpoint_id) for member in self.members)
        removed = [former for former in (*self.removed, *gone) if former.endpoint_id not in here]
        return tuple(removed[-RAFT_REMOVED_MEMBERS:])


def roster_of_one(member: Member) -> Roster:
    """The membership of a cluster with this voter only."""
    return Roster(member.cluster_id, ConfState(voters=(member.node_id,)), (member,), version=1)


_ENCODER: Final = msgspec.msgpack.Encoder()
_CONTEXT: Final = msgspec.msgpack.Decoder(ChangeContext)
_ROSTER: Final = msgspec.msgpack.Decoder(Roster)
_NO_CONTEXT: Final = ChangeContext()


def encode_context(context: ChangeContext) -> bytes:
    return _ENCODER.encode(context)


def decode_context(data: bytes) -> ChangeContext:
    """Raises `RaftWireError`."""
    if not data:
        return _NO_CONTEXT
    try:
        return _CONTEXT.decode(data)
    except UNDECODABLE as error:
        raise RaftWireError(f"not the context of a membership change: {error}") from None


def encode_roster(roster: Roster) -> bytes:
    return _ENCODER.encode(roster)


def decode_roster(data: bytes) -> Roster:
    """Raises `RaftWireError`."""
    try:
        return _ROSTER.decode(data)
    except UNDECODABLE as error:
        raise RaftWireError(f"not a roster: {error}") from None


_VOTE_REQUESTS: Final = frozenset({MessageType.VOTE, MessageType.PRE_VOTE})


def is_named(message: Message, roster: Roster, leader_id: int) -> bool:
    """Whether to process a message: its sender is a member, as far as this node knows the membership.

    A sender that isn't may have been added without this node knowing yet. But while another node leads, that
    one would have said so; and such a sender never proposes.
    """
    if not roster.members or roster.member(message.sender) is not None:
        return True
    return leader_id in (0, message.sender) and message.type is not MessageType.PROP


class RemovalStatus:
    """`removed` says whether this node was removed."""

    def __init__(
        self,
        endpoint_id: bytes,
        roster: Roster,
        election_timeout_s: float,
        now_s: Callable[[], float],
        log: Any,
        on_removed: Callable[[], None],
    ) -> None:
        """`election_timeout_s` is the longest: a leader may be silent for so long."""
        self._endpoint_id = endpoint_id
        self._election_timeout_s = election_timeout_s
        self._now_s = now_s
        self._log = log
        self._on_removed = on_removed
        self._in_log = roster.has_removed(endpoint_id)
        self._is_reported = False
        """By other members, and no leader has contradicted them."""
        self._report_s: float | None = None
        """When the first report came since a leader last spoke to this node."""
        self._since_s = now_s()

    @property
    def removed(self) -> bool:
        return self._in_log or self._is_reported

    @property
    def removed_ms(self) -> int:
        """For how long this node has known; 0 if it is a member."""
        return int((self._now_s() - self._since_s) * 1000) if self.removed else 0

    def takes(self, message: Message) -> bool:
        """Whether to process a message: a node removed a while ago ignores vote requests."""
        if not self.removed or message.type not in _VOTE_REQUESTS:
            return True
        return self.removed_ms < RAFT_REMOVED_VOTES_MS

    def check(self) -> None:
        """Raises `NoLeader`: a removed node can neither write nor read the current state."""
        if self.removed:
            raise NoLeader("this node was removed from the cluster")

    def applied(self, roster: Roster) -> None:
        """This membership has taken effect here."""
        was_removed = self.removed
        self._in_log = roster.has_removed(self._endpoint_id)
        self._note(was_removed, "its own log")

    def reported(self) -> None:
        """A member refuses connections of this node because it was removed."""
        if self._report_s is None:
            self._report_s = self._now_s()

    def heard_leader(self) -> None:
        """A leader sent a message to this node, as leaders do to members only."""
        self._is_reported = False
        self._report_s = None

    def may_tick(self, *, leads: bool) -> bool:
        """Whether time passes for the core. For a removed node it doesn't, so that it starts no election; but
        a leader that has lost its followers must be able to notice."""
        if leads:
            return True
        if self._report_s is not None and self._now_s() - self._report_s >= self._election_timeout_s:
            was_removed = self.removed
            self._is_reported = True
            self._note(was_removed, "another member")
        return not self.removed

    def _note(self, was_removed: bool, source: str) -> None:
        if self.removed and not was_removed:
            self._since_s = self._now_s()
            self._log.warning("this node was removed from the cluster", source=source)
            self._on_removed()
