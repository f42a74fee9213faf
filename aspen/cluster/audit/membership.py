"""Records membership changes in the audit log.

Raft applies a membership change outside the state machine, so its entry is a second write. The node that made
the change proposes it, because only that node knows who asked. If the node fails in between, or has removed
itself, the leader notices that the recorded membership is out of date and writes the entry without an author.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Final, Literal

import structlog
from msgspec.structs import replace

from aspen.base import limits
from aspen.base.z32 import encode_key
from aspen.cluster.audit.notes import build_note, property_lines
from aspen.config import format_address
from aspen.errors import CommandError, ProposalError
from aspen.raft.core.roster import Member, Roster
from aspen.raft.shell.member import ClusterMember
from aspen.state.audit.actor import AUTOMATIC, current_actor
from aspen.state.audit.commands import (
    MEMBER,
    Actor,
    AuditCommand,
    Audited,
    AuditMembership,
    MemberDescription,
    Note,
    RecordedMembership,
)
from aspen.state.audit.table import AuditTable, Entry
from aspen.state.ports import Proposer
from aspen.state.store.environment import TableStore

log = structlog.get_logger("aspen.audit")

_UNKNOWN: Final = Actor("unknown", AUTOMATIC.source)
_OPERATOR: Final = Actor("operator", "offline")

# The leader records a membership change itself if the node that made it hasn't done so within this time.
AUDIT_MEMBERSHIP_GRACE_MS: Final = 5_000


class MembershipAudit:
    """Implements `aspen.raft.shell.control.MembershipObserver`."""

    def __init__(
        self,
        member: ClusterMember,
        store: TableStore,
        proposer: Proposer,
        monotonic_ms: Callable[[], int],
    ) -> None:
        self._member = member
        self._store = store
        self._proposer = proposer
        self._monotonic_ms = monotonic_ms
        self._outdated_since_ms: int | None = None

    async def before_change(self, *, removes_self: bool) -> None:
        if self._recorded() is None:  # Without this, the change would count as part of the first membership.
            await self._record_membership(AUTOMATIC)
        if removes_self:  # This node can't write once it has been removed.
            note = Note(MEMBER, "removal_requested", str(self._member.node_id))
            await self._record(Audited(None, current_actor(), notes=(note,)))

    async def after_change(self) -> None:
        if not self._member.removed:
            await self._record_membership(current_actor())

    async def after_transfer(self, leader_id: int) -> None:
        note = Note(MEMBER, "made_leader", str(leader_id))
        await self._record(Audited(None, current_actor(), notes=(note,)))

    async def after_override(self, action: Literal["damage_accepted", "clock_confirmed"]) -> None:
        """Record that an operator has vouched for this node."""
        note = Note(MEMBER, action, str(self._member.node_id))
        await self._record(Audited(None, current_actor(), notes=(note,)))

    async def catch_up(self) -> None:
        """Record the changes that no node has recorded in time. The leader calls this periodically."""
        recorded = self._recorded()
        if recorded is None:
            await self._record_membership(AUTOMATIC)
        elif not _describe_roster(self._member.roster).supersedes(recorded):
            self._outdated_since_ms = None
        elif self._outdated_since_ms is None:
            self._outdated_since_ms = self._monotonic_ms()
        elif self._monotonic_ms() - self._outdated_since_ms >= AUDIT_MEMBERSHIP_GRACE_MS:
            self._outdated_since_ms = None
            await self._record_membership(_UNKNOWN)

    def _recorded(self) -> RecordedMembership | None:
        with self._store.read() as txn:
            return AuditTable(self._store, txn).membership()

    async def _record_membership(self, actor: Actor) -> None:
        roster = self._member.roster
        if not roster.joint:
            await self._record(AuditMembership(actor, _describe_roster(roster)))

    async def _record(self, command: AuditCommand) -> None:
        """Propose an entry. A failure must not fail the membership change, which may be an urgent repair."""
        try:
            async with asyncio.timeout(limits.AUDIT_RECORD_MS / 1_000):
                await self._proposer.propose(command)
        except (ProposalError, CommandError, TimeoutError, ConnectionResetError) as error:
            log.warning("audit_entry_postponed", reason=str(error) or "timed out")


def record_new_cluster(
    table: AuditTable, action: str, details: Mapping[str, object], roster: Roster, now_ms: int
) -> None:
    """Record a restore or a recovery, and the members that it replaces, in the store of a stopped node.

    This needs no command, because all other members of the new cluster start from a snapshot of this store.
    """
    recorded = table.membership()
    if recorded is None:  # The audit log hasn't begun.
        return
    membership = _describe_roster(roster)
    new_lines = [*_cluster_lines(membership), *property_lines(details)]
    note = build_note("cluster", action, _cluster_lines(recorded), new_lines)
    entry = Entry(0, now_ms, _OPERATOR, note.topic, note.action)
    table.append(replace(entry, removed=note.removed, added=note.added, omitted=note.omitted))
    table.put_membership(membership)


def _cluster_lines(membership: RecordedMembership) -> list[str]:
    members = [f"node {member.node_id}: {', '.join(member.properties)}" for member in membership.members]
    return [f"cluster ID: {membership.cluster_id.hex()}", *members]


def _describe_roster(roster: Roster) -> RecordedMembership:
    members = tuple(_describe_member(roster, member) for member in roster.members)
    return RecordedMembership(roster.cluster_id, roster.version, members)


def _describe_member(roster: Roster, member: Member) -> MemberDescription:
    next_key = roster.next_key(member.node_id)
    properties = {
        "role": "voter" if member.node_id in roster.conf_state.voters else "learner",
        "endpoint ID": encode_key(member.endpoint_id),
        "next endpoint ID": "" if next_key is None else encode_key(next_key),
        "address": [format_address(address) for address in member.addresses],
    }
    return MemberDescription(member.node_id, tuple(property_lines(properties)))
