"""The roster, which maps members to their keys (endpoint IDs) and addresses, and the detection of removal.

The Raft core deals only in node IDs. Each membership entry carries a `ChangeContext`, which binds those IDs
to keys when the entry is applied. A peer can connect under a node ID only with the key that is bound to it.

A member rotates its key in two steps. It first announces the next key, after which both keys are valid, and
then adopts it.

A node normally learns of its removal by applying the entry (`RemovalStatus`). A partitioned node never
receives that entry, so the roster remembers the keys of removed members for a while. The other members reject
such a node's connections, and give the removal as the reason.

The node believes such a report only if no leader contacts it within an election timeout, and discards the
report as soon as a leader does. The reason is that the reporting member may be lagging, and may not know that
the node was added again.

A removed node doesn't campaign or accept proposals, but it keeps voting for a while. A candidate may have the
removal entry without knowing that it is committed. Such a candidate still counts the removed node in its
quorum, and may need its vote (thesis §4.2.2, §4.2.3).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import msgspec

from aspen.base.files import DECODE_ERRORS
from aspen.errors import NoLeader, RaftWireError
from aspen.raft.core.messages import ConfChangeType, ConfChangeV2, ConfState, Message, MessageType

# The keys of this many former members are remembered, so that they can be notified of their removal.
RAFT_REMOVED_MEMBERS: Final = 64
# A removed member keeps voting this long, because other members may not know of the removal yet.
_RAFT_REMOVED_VOTES_MS: Final = 10_000

CLUSTER_ID_BYTES: Final = 16
NO_CLUSTER: Final = bytes(CLUSTER_ID_BYTES)
_ROLES: Final = ("voters", "learners", "voters_outgoing", "learners_next")


class Member(msgspec.Struct, frozen=True, array_like=True):
    """A member. `addresses` are the (host, port) pairs it was added with; discovery may have newer ones."""

    node_id: int
    endpoint_id: bytes
    addresses: tuple[tuple[str, int], ...]
    cluster_id: bytes


class FormerMember(msgspec.Struct, frozen=True, array_like=True):
    """The key and node ID of a removed member."""

    node_id: int
    endpoint_id: bytes


class NextKey(msgspec.Struct, frozen=True, array_like=True):
    """A key that will replace a member's current key. Until then, the member may use either."""

    node_id: int
    endpoint_id: bytes


class ChangeContext(msgspec.Struct, frozen=True, array_like=True):
    """The data that Aspen attaches to a membership change."""

    members: tuple[Member, ...] = ()
    """The members that the change adds, or whose key or addresses it updates."""
    request_id: bytes = b""
    """Lets the proposing node recognise the change when it is applied."""
    voters: tuple[int, ...] = ()
    """The voters that the proposing node expects after the change, or empty for no such check."""
    next_keys: tuple[NextKey, ...] = ()
    """The keys that the change announces."""


class Roster(msgspec.Struct, frozen=True, array_like=True):
    """The applied membership: the core's configuration, and each member's key and addresses."""

    cluster_id: bytes = NO_CLUSTER
    conf_state: ConfState = ConfState()
    members: tuple[Member, ...] = ()
    removed: tuple[FormerMember, ...] = ()
    """The most recently removed members, oldest first, except those that have been added again."""
    version: int = 0
    """The number of membership changes so far. Within a cluster, a higher version means a newer roster."""
    former_clusters: tuple[bytes, ...] = ()
    """The IDs that this cluster had before it was recovered from a loss of quorum. See `recovered`."""
    next_keys: tuple[NextKey, ...] = ()
    """The keys that have been announced but not adopted yet."""

    @property
    def joint(self) -> bool:
        """True if the configuration is joint (Raft §6)."""
        return bool(self.conf_state.voters_outgoing)

    @property
    def roles(self) -> dict[str, tuple[int, ...]]:
        """The node IDs by role, for logging. Empty roles other than `voters` are omitted."""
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
        """Return the key that a member has announced, if any."""
        return next((key.endpoint_id for key in self.next_keys if key.node_id == node_id), None)

    def by_endpoint(self, endpoint_id: bytes) -> Member | None:
        """Return the member whose current or announced key is `endpoint_id`."""
        for member in self.members:
            if member.endpoint_id == endpoint_id:
                return member
        for key in self.next_keys:
            if key.endpoint_id == endpoint_id:
                return self.member(key.node_id)
        return None

    def changed(self, change: ConfChangeV2, conf_state: ConfState) -> Roster:
        """Return the roster after `change`. `conf_state` is the core's configuration after the change."""
        members = {member.node_id: member for member in self.members}
        context = decode_context(change.context)
        updates = {member.node_id: member for member in context.members}
        next_keys = {key.node_id: key for key in (*self.next_keys, *context.next_keys)}
        cluster_id = self.cluster_id
        for single in change.changes:
            if single.type is ConfChangeType.REMOVE_NODE:
                continue
            if (member := updates.get(single.node_id)) is not None:
                members[single.node_id] = member
                if cluster_id == NO_CLUSTER:
                    cluster_id = member.cluster_id
        # A removed voter remains a member until the joint configuration is left.
        member_ids = {
            *conf_state.voters,
            *conf_state.learners,
            *conf_state.voters_outgoing,
            *conf_state.learners_next,
        }
        remaining = tuple(members[node_id] for node_id in sorted(members) if node_id in member_ids)
        removed = self._removed_after(remaining)
        version = self.version + 1
        current_keys = {member.node_id: member.endpoint_id for member in remaining}
        # An announced key is dropped once it has been adopted or its member has been removed.
        announced = tuple(
            key
            for node_id, key in sorted(next_keys.items())
            if current_keys.get(node_id) not in (None, key.endpoint_id)
        )
        return Roster(cluster_id, conf_state, remaining, removed, version, self.former_clusters, announced)

    def recovered(self, node_id: int, endpoint_id: bytes, cluster_id: bytes) -> Roster:
        """Return the roster of a new single-member cluster, to recover from the loss of this one's quorum.

        All other members are removed. If one of them connects, it is recognised by the former cluster ID and
        notified of its removal.

        `endpoint_id` is the key that the surviving member uses now. It can differ from that member's key in
        this roster if a key rotation was in progress.
        """
        remaining = tuple(
            msgspec.structs.replace(member, endpoint_id=endpoint_id, cluster_id=cluster_id)
            for member in self.members
            if member.node_id == node_id
        )
        # The limit on remembered members also limits the number of remembered cluster IDs.
        former = (*self.former_clusters, self.cluster_id)[-RAFT_REMOVED_MEMBERS:]
        removed = self._removed_after(remaining)
        version = self.version + 1
        return Roster(cluster_id, ConfState(voters=(node_id,)), remaining, removed, version, former)

    def _removed_after(self, remaining: tuple[Member, ...]) -> tuple[FormerMember, ...]:
        """Return the list of removed members for a roster whose members are `remaining`."""
        member_keys = {member.endpoint_id for member in remaining}
        previous = (FormerMember(member.node_id, member.endpoint_id) for member in self.members)
        removed = [former for former in (*self.removed, *previous) if former.endpoint_id not in member_keys]
        return tuple(removed[-RAFT_REMOVED_MEMBERS:])


def single_member_roster(member: Member) -> Roster:
    """Return the roster of a cluster whose only member is the voter `member`."""
    return Roster(member.cluster_id, ConfState(voters=(member.node_id,)), (member,), version=1)


_ENCODER: Final = msgspec.msgpack.Encoder()
_CONTEXT: Final = msgspec.msgpack.Decoder(ChangeContext)
_ROSTER: Final = msgspec.msgpack.Decoder(Roster)
_NO_CONTEXT: Final = ChangeContext()


def encode_context(context: ChangeContext) -> bytes:
    return _ENCODER.encode(context)


def decode_context(data: bytes) -> ChangeContext:
    """Decode the context of a membership change. Raises `RaftWireError`."""
    if not data:
        return _NO_CONTEXT
    try:
        return _CONTEXT.decode(data)
    except DECODE_ERRORS as error:
        raise RaftWireError(f"not the context of a membership change: {error}") from None


def encode_roster(roster: Roster) -> bytes:
    return _ENCODER.encode(roster)


def decode_roster(data: bytes) -> Roster:
    """Decode a roster. Raises `RaftWireError`."""
    try:
        return _ROSTER.decode(data)
    except DECODE_ERRORS as error:
        raise RaftWireError(f"not a roster: {error}") from None


_VOTE_REQUESTS: Final = frozenset({MessageType.VOTE, MessageType.PRE_VOTE})


def has_valid_sender(message: Message, roster: Roster, leader_id: int) -> bool:
    """Return True if the message's sender is a member, or could be a member that this node doesn't know yet.

    An unknown sender may have been added recently, and may now be a candidate or the leader. The sender is
    ignored if this node has a different leader, which would have told this node about any new member.
    Proposals from unknown senders are always ignored. `leader_id` is 0 if there is no leader.
    """
    if not roster.members or roster.member(message.sender) is not None:
        return True
    return leader_id in (0, message.sender) and message.type is not MessageType.PROP


class RemovalStatus:
    """Tracks whether this node has been removed from the cluster."""

    def __init__(
        self,
        endpoint_id: bytes,
        roster: Roster,
        election_timeout_s: float,
        now_s: Callable[[], float],
        log: Any,
        on_removed: Callable[[], None],
    ) -> None:
        """`election_timeout_s` is the maximum election timeout: the longest gap between leader messages."""
        self._endpoint_id = endpoint_id
        self._election_timeout_s = election_timeout_s
        self._now_s = now_s
        self._log = log
        self._on_removed = on_removed
        self._in_log = roster.has_removed(endpoint_id)
        """True if this node has applied its own removal."""
        self._is_reported = False
        """True if other members reported the removal and no leader has contradicted them."""
        self._report_s: float | None = None
        """The time of the first report since the last contact with a leader."""
        self._since_s = now_s()
        """The time at which this node learned of its removal, or else the time at which it started."""

    @property
    def removed(self) -> bool:
        return self._in_log or self._is_reported

    @property
    def removed_ms(self) -> int:
        """How long ago this node learned of its removal, or 0 if it is a member."""
        return int((self._now_s() - self._since_s) * 1000) if self.removed else 0

    def accepts(self, message: Message) -> bool:
        """Return False for a vote request if this node was removed too long ago to keep voting."""
        if not self.removed or message.type not in _VOTE_REQUESTS:
            return True
        return self.removed_ms < _RAFT_REMOVED_VOTES_MS

    def check(self) -> None:
        """Raise `NoLeader` if this node was removed, because it can't write or read linearizably."""
        if self.removed:
            raise NoLeader("this node was removed from the cluster")

    def applied(self, roster: Roster) -> None:
        """Record that a new membership has taken effect on this node."""
        was_removed = self.removed
        self._in_log = roster.has_removed(self._endpoint_id)
        self._report_if_removed(was_removed, "its own log")

    def reported(self) -> None:
        """Record that a member rejected this node's connection because this node was removed."""
        if self._report_s is None:
            self._report_s = self._now_s()

    def heard_leader(self) -> None:
        """Record a message from a leader. Leaders contact only members, so this voids any removal report."""
        self._is_reported = False
        self._report_s = None

    def may_tick(self, *, leads: bool) -> bool:
        """Act on a removal report that no leader has contradicted, and return True if the core should tick.

        A removed node gets no ticks, so that it never campaigns. A leader always gets them, so that it can
        notice the loss of its quorum.
        """
        if leads:
            return True
        if self._report_s is not None and self._now_s() - self._report_s >= self._election_timeout_s:
            was_removed = self.removed
            self._is_reported = True
            self._report_if_removed(was_removed, "another member")
        return not self.removed

    def _report_if_removed(self, was_removed: bool, source: str) -> None:
        if self.removed and not was_removed:
            self._since_s = self._now_s()
            self._log.warning("node_removed", source=source)
            self._on_removed()
