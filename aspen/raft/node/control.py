"""Membership changes and leadership transfers, requested on any node.

One attempt reads the current membership (after a read barrier), plans the change that is left to make, and
proposes it. The change is made, or certainly refused, or its outcome is unknown (`admission` says how a node
that doesn't lead can tell). If the reason of a refusal is temporary, such as another change under way or a
learner that hasn't caught up, the attempt is repeated until the deadline. After an unknown outcome it never
is; but the membership may show that the change was made.

A leader that is to be removed hands over first, so that no writes wait for an election timeout; but not for a
change that would be refused.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import Final, NamedTuple

import structlog

from aspen.errors import ControlPlaneError, NoLeader, NoRoom, OutcomeUnknown, Overloaded, ProposalError
from aspen.identity import Address
from aspen.limits import CONTROL_MS, CONTROL_PAUSE_MAX_MS, CONTROL_PAUSE_MIN_MS, CONTROL_POLL_MS
from aspen.raft.core.admission import (
    AddLearner,
    AdoptKey,
    AnnounceKey,
    ChangeRefusal,
    ChangeVoters,
    Founder,
    Plan,
    Promote,
    RefusalCode,
    Remove,
    foreseen_refusal,
    voters_after,
)
from aspen.raft.core.messages import ConfChangeV2
from aspen.raft.core.roster import Roster
from aspen.raft.node.member import ClusterMember

log = structlog.get_logger("aspen.raft")

_ASKS_PER_TIMEOUT: Final = 4
"""One attempt to hand over lasts an election timeout. So many requests are sent meanwhile."""


class _TakeVote(NamedTuple):
    """A learner has become one of at most `voters`. Several learners may ask for the same vote."""

    node_id: int
    voters: int
    instead_of: int
    """A voter that leaves the cluster in the same change, if it still is one."""

    def change(self, roster: Roster) -> ConfChangeV2 | None:
        present = frozenset(roster.conf_state.voters)
        after = present - {self.instead_of} | {self.node_id}
        if self.node_id in present:
            return None
        if len(after) > self.voters:
            raise ControlPlaneError.InvalidRequest(f"the cluster has {len(present)} voters already")
        return ChangeVoters(after).change(roster)


class MembershipControl:
    """Each operation returns when the membership is as requested, as applied on this node.

    Each raises `ControlPlaneError.InvalidRequest` or `.NotInitialized` (nothing was changed),
    `.Timeout` or `.Failed` (nothing was changed, and the message says what was in the way) or
    `.OutcomeUnknown`.
    """

    def __init__(self, member: ClusterMember) -> None:
        self.member = member
        self.silent: Callable[[], Collection[int]] = lambda: ()
        """Members that this node doesn't hear. Set by the node."""

    async def found(self, members: Sequence[Founder]) -> None:
        """Found a cluster of these members, this node among them, and wait until it has a leader.

        Raises `ControlPlaneError.InvalidRequest`, or `.Timeout` if it is founded but nobody leads yet.
        """
        self.member.initialise(members)
        try:
            await self.member.read_barrier()
        except ProposalError as error:
            raise ControlPlaneError.Timeout(
                f"the cluster was founded, but has no leader yet: {error}"
            ) from None

    async def add_learner(
        self, node_id: int, endpoint_id: bytes, addresses: tuple[Address, ...], timeout_ms: int = CONTROL_MS
    ) -> None:
        """Make a node a member that gets the log but has no vote."""
        await self._reach(AddLearner(node_id, endpoint_id, addresses), timeout_ms)

    async def promote(self, node_id: int, timeout_ms: int = CONTROL_MS) -> None:
        """Give a learner its vote, once it has caught up."""
        await self._reach(Promote(node_id), timeout_ms)

    async def take_vote(
        self, node_id: int, voters: int, instead_of: int = 0, timeout_ms: int = CONTROL_MS
    ) -> None:
        """Give a learner a free vote, or that of `instead_of`, once it has caught up. The cluster never gets
        more than `voters`."""
        await self._reach(_TakeVote(node_id, voters, instead_of), timeout_ms)

    async def remove(self, node_id: int, timeout_ms: int = CONTROL_MS) -> None:
        """Take a member out of the cluster."""
        self._check_founded()
        if self.member.roster.member(node_id) is None:
            await self._barrier(timeout_ms)
            if self.member.roster.member(node_id) is None:
                raise ControlPlaneError.UnknownNode(f"node {node_id} is not a member")
        await self._reach(Remove(node_id), timeout_ms)

    async def change_membership(self, voters: frozenset[int], timeout_ms: int = CONTROL_MS) -> None:
        """Make these members the voters, all at once; voters that are not among them leave."""
        await self._reach(ChangeVoters(voters), timeout_ms)

    async def announce_key(self, node_id: int, endpoint_id: bytes, timeout_ms: int = CONTROL_MS) -> None:
        """Let a member connect with another key beside its own; `adopt_key` comes next."""
        await self._reach(AnnounceKey(node_id, endpoint_id), timeout_ms)

    async def adopt_key(self, node_id: int, endpoint_id: bytes, timeout_ms: int = CONTROL_MS) -> None:
        """Replace a member's key by the one that it announced."""
        await self._reach(AdoptKey(node_id, endpoint_id), timeout_ms)

    async def step_aside(self, timeout_ms: int = CONTROL_MS) -> None:
        """If this node leads, try to hand over to another voter."""
        member = self.member
        others = frozenset(member.roster.conf_state.voters) - {member.node_id}
        await self._retire_leader(others, member.driver.now_ms() + timeout_ms)

    async def transfer_leader(self, to: int, timeout_ms: int = CONTROL_MS) -> None:
        """Hand over leadership to `to`."""
        self._check_founded()
        await self._barrier(timeout_ms)
        if self.member.roster.member(to) is None:
            raise ControlPlaneError.UnknownNode(f"node {to} is not a member")
        if to not in self.member.roster.conf_state.voters:
            raise ControlPlaneError.InvalidRequest(f"node {to} is not a voter")
        if to in self.member.driver.raw.raft.disk_faults:
            raise ControlPlaneError.Failed(f"node {to} can't lead: it is unable to write to disk")
        deadline = self.member.driver.now_ms() + timeout_ms
        while not await self._hand_over_to(to, deadline):
            await self.member.sleep_ms(CONTROL_PAUSE_MIN_MS)
            if self.member.driver.now_ms() >= deadline:
                leader_id = self.member.leader_id
                leader = f"node {leader_id} leads" if leader_id else "no leader is known"
                raise ControlPlaneError.Timeout(
                    f"node {to} did not take over; {leader}. It may be behind, or out of reach"
                )

    # --- one plan -----------------------------------------------------------------------------

    async def _reach(self, plan: Plan, timeout_ms: int) -> None:
        member = self.member
        self._check_founded()
        deadline = member.driver.now_ms() + timeout_ms
        pause_ms = CONTROL_PAUSE_MIN_MS
        while (refusal := await self._attempt(plan, deadline)) is not None:
            if refusal.code is RefusalCode.INVALID:
                raise ControlPlaneError.InvalidRequest(refusal.reason)
            if member.driver.now_ms() + pause_ms >= deadline:
                is_behind = refusal.code is RefusalCode.BEHIND
                kind = ControlPlaneError.Timeout if is_behind else ControlPlaneError.Failed
                raise kind(f"the members are unchanged: {refusal.reason}")
            await member.sleep_ms(pause_ms)
            pause_ms = min(2 * pause_ms, CONTROL_PAUSE_MAX_MS)
        finished = lambda: not member.roster.joint or member.removed  # noqa: E731
        if not await self._until(finished, self._no_sooner(deadline)):
            raise ControlPlaneError.OutcomeUnknown(
                "the change is committed and under way, but not finished: the cluster is in a joint "
                "configuration, which it leaves as soon as both its halves have a quorum"
            )

    async def _attempt(self, plan: Plan, deadline: int) -> ChangeRefusal | None:
        """None if the goal is reached."""
        member = self.member
        if _has_removed(plan, member):
            return None
        await self._barrier(max(0, deadline - member.driver.now_ms()))
        if member.roster.joint:
            return ChangeRefusal(RefusalCode.BUSY, "another membership change is under way")
        change = plan.change(member.roster)
        if change is None:
            return None
        voters = voters_after(member.roster, change)
        if member.leader_id not in voters:
            refusal = foreseen_refusal(member.driver.raw.raft, member.roster, change, self.silent())
            if refusal is not None:
                return refusal
        await self._retire_leader(voters, self._no_sooner(deadline))
        try:
            return await member.propose_change(change)
        except (Overloaded, NoLeader, NoRoom) as error:
            return ChangeRefusal(RefusalCode.BUSY, str(error))
        except OutcomeUnknown as error:
            if await self._turns_out_reached(plan):
                return None
            raise ControlPlaneError.OutcomeUnknown(
                f"{error}; look at the cluster's status before trying again"
            ) from None

    async def _turns_out_reached(self, plan: Plan) -> bool:
        """After an unknown outcome: whether the membership shows that the goal is reached."""
        member = self.member
        try:
            await member.read_barrier()
        except ProposalError:
            if not member.removed:
                return False
        if _has_removed(plan, member):
            return True
        try:
            return plan.change(member.roster) is None
        except ControlPlaneError:
            return False

    # --- leadership ---------------------------------------------------------------------------

    async def _retire_leader(self, voters: frozenset[int], deadline: int) -> None:
        """If the leader isn't among the future `voters`, hand over to one of them."""
        member = self.member
        if not member.leader_id or member.leader_id in voters:
            return
        successors = sorted(
            voters.intersection(member.roster.conf_state.voters), key=lambda n: (n != member.node_id, n)
        )
        for successor in successors:
            if await self._hand_over_to(successor, deadline):
                return
        log.info("the leader is to go and found nobody to hand over to", voters=sorted(voters))

    async def _hand_over_to(self, node_id: int, deadline: int) -> bool:
        member = self.member
        if member.leader_id == node_id:
            return True
        timeout_ms = int(member.driver.election_timeout_s * 1000)
        limit = min(deadline, member.driver.now_ms() + timeout_ms)
        while member.driver.now_ms() < limit:
            # The request may have been lost, and a second one does no harm.
            if not member.driver.transfer_leader(node_id):
                return False
            pause = min(limit, member.driver.now_ms() + timeout_ms // _ASKS_PER_TIMEOUT)
            if await self._until(lambda: member.leader_id == node_id, pause):
                return True
        return False

    # --- waiting ------------------------------------------------------------------------------

    def _check_founded(self) -> None:
        # Right after a bootstrap, the members are in the log but have not been applied yet.
        member = self.member
        if not (member.roster.members or member.leader_id or member.driver.initialised):
            raise ControlPlaneError.NotInitialized("this node belongs to no cluster yet")

    async def _barrier(self, timeout_ms: int) -> None:
        """Wait until the roster is current, or raise an error that says that nothing was changed."""
        member = self.member
        deadline = member.driver.now_ms() + timeout_ms
        while True:
            try:
                await member.read_barrier()
                return
            except ProposalError as error:
                if member.removed:
                    raise ControlPlaneError.Failed("this node was removed from the cluster") from None
                if member.driver.now_ms() >= deadline:
                    raise ControlPlaneError.Timeout(f"nothing was changed: {error}") from None
                await member.sleep_ms(CONTROL_PAUSE_MIN_MS)

    def _no_sooner(self, deadline: int) -> int:
        """The deadline of a step that must not be left half done: an election timeout away, or later."""
        return max(deadline, self.member.driver.now_ms() + int(self.member.driver.election_timeout_s * 1000))

    async def _until(self, condition: Callable[[], bool], deadline: int) -> bool:
        member = self.member
        while not condition():
            if member.driver.now_ms() >= deadline:
                return False
            await member.sleep_ms(CONTROL_POLL_MS)
        return True


def _has_removed(plan: Plan, member: ClusterMember) -> bool:
    return member.removed and isinstance(plan, Remove) and plan.node_id == member.node_id
