"""Membership changes and leadership transfers. They can be requested on any node.

A request is expressed as a *plan*, which computes the change that leads from a given membership to the goal.
Each attempt waits for a read barrier, so that the local membership is up to date, and then proposes the
plan's change. There are three outcomes:

- The change is applied.
- It is rejected. If the cause is temporary, such as another change in progress or a learner that hasn't
  caught up, the attempt is retried until the deadline.
- The outcome is unknown. The attempt is never retried, but the membership may show that it succeeded.

The module `aspen.raft.core.admission` explains how a follower learns of a rejection.

Before the leader is removed, it transfers leadership so that writes don't stall for an election timeout. The
transfer is skipped if the change would be rejected anyway.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import Final, NamedTuple, Protocol

import structlog

from aspen.base.limits import CONTROL_BACKOFF_MAX_MS, CONTROL_MS, CONTROL_POLL_MS
from aspen.errors import (
    NOT_INITIALIZED,
    ControlPlaneError,
    NoLeader,
    NoRoom,
    OutcomeUnknown,
    Overloaded,
    ProposalError,
)
from aspen.identity import Address
from aspen.raft.core.admission import (
    AddLearner,
    AdoptKey,
    AnnounceKey,
    ChangeRefusal,
    ChangeVoters,
    InitialMember,
    Plan,
    Promote,
    RefusalCode,
    Remove,
    predict_refusal,
    voters_after,
)
from aspen.raft.core.messages import ConfChangeType, ConfChangeV2
from aspen.raft.core.roster import Roster
from aspen.raft.shell.member import ClusterMember

log = structlog.get_logger("aspen.raft")

# A rejected membership change is retried with exponential backoff, starting at this delay.
_CONTROL_BACKOFF_MIN_MS: Final = 20


_TRANSFER_REQUESTS_PER_TIMEOUT: Final = 4
"""A leadership transfer is attempted for one election timeout, during which this many requests are sent."""


class _FillVacancy(NamedTuple):
    """A plan to promote a learner, unless the cluster would then have more than `max_voters` voters.

    Several learners may compete for one vacancy, and the limit ensures that only one of them is promoted.
    """

    node_id: int
    max_voters: int
    replaced_voter_id: int
    """The ID of a voter to remove in the same change, or 0 to remove none."""

    def change(self, roster: Roster) -> ConfChangeV2 | None:
        old_voters = frozenset(roster.conf_state.voters)
        new_voters = (old_voters - {self.replaced_voter_id}) | {self.node_id}
        if self.node_id in old_voters:
            return None
        if len(new_voters) > self.max_voters:
            raise ControlPlaneError.InvalidRequest(f"the cluster already has {len(old_voters)} voters")
        return ChangeVoters(new_voters).change(roster)


ChooseAddresses = Callable[[tuple[Address, ...]], tuple[Address, ...]]
"""A function that takes a member's listed addresses and returns those that should be listed."""


class _UpdateAddresses(NamedTuple):
    """A plan to change a member's addresses. Unlike `AddLearner`, it never adds a node that was removed."""

    node_id: int
    choose: ChooseAddresses

    def change(self, roster: Roster) -> ConfChangeV2 | None:
        member = roster.member(self.node_id)
        if member is None:
            raise ControlPlaneError.UnknownNode(f"node {self.node_id} is not a member")
        return AddLearner(self.node_id, member.endpoint_id, self.choose(member.addresses)).change(roster)


class MembershipObserver(Protocol):
    """Is told about the changes that this node makes, in the task that requested them."""

    async def before_change(self, *, removes_self: bool) -> None: ...

    async def after_change(self) -> None: ...

    async def after_transfer(self, leader_id: int) -> None: ...


class MembershipControl:
    """Membership operations. Each returns once the requested membership has been applied on this node.

    They raise these subclasses of `ControlPlaneError`:

    - `InvalidRequest` or `NotInitialized`: nothing was changed.
    - `Timeout` or `Failed`: nothing was changed, and the message says what prevented the change.
    - `OutcomeUnknown`: the change may or may not take effect.
    """

    def __init__(self, member: ClusterMember) -> None:
        self.member = member
        self.unreachable_members: Callable[[], Collection[int]] = lambda: ()
        """A callback, set by the node, that returns the unreachable members."""
        self.observer: MembershipObserver | None = None

    async def bootstrap(self, members: Sequence[InitialMember]) -> None:
        """Bootstrap a cluster of `members`, which must include this node, and wait until it has a leader.

        Raises `ControlPlaneError.InvalidRequest`, or `.Timeout` if no leader is elected in time.
        """
        self.member.initialise(members)
        try:
            await self.member.read_barrier()
        except ProposalError as error:
            raise ControlPlaneError.Timeout(
                f"the cluster was bootstrapped, but has no leader yet: {error}"
            ) from None

    async def add_learner(
        self, node_id: int, endpoint_id: bytes, addresses: tuple[Address, ...], timeout_ms: int = CONTROL_MS
    ) -> None:
        """Add a node as a learner, which receives the log but doesn't vote."""
        await self._execute(AddLearner(node_id, endpoint_id, addresses), timeout_ms)

    async def update_addresses(
        self, node_id: int, choose: ChooseAddresses, timeout_ms: int = CONTROL_MS
    ) -> None:
        """Change a member's addresses. Each attempt calls `choose` with the up-to-date membership's."""
        await self._execute(_UpdateAddresses(node_id, choose), timeout_ms)

    async def promote(self, node_id: int, timeout_ms: int = CONTROL_MS) -> None:
        """Promote a learner to voter once it has caught up."""
        await self._execute(Promote(node_id), timeout_ms)

    async def promote_into_vacancy(
        self, node_id: int, max_voters: int, instead_of: int = 0, timeout_ms: int = CONTROL_MS
    ) -> None:
        """Promote a learner once it has caught up, unless there would then be more than `max_voters` voters.

        To replace a voter, pass its node ID as `instead_of`. That voter is removed in the same change. With
        the default of 0, no voter is removed.
        """
        await self._execute(_FillVacancy(node_id, max_voters, replaced_voter_id=instead_of), timeout_ms)

    async def remove(self, node_id: int, timeout_ms: int = CONTROL_MS) -> None:
        """Remove a member from the cluster."""
        self._check_bootstrapped()
        if self.member.roster.member(node_id) is None:
            # The local roster may be outdated, so check again after a read barrier.
            await self._wait_for_current_roster(timeout_ms)
            if self.member.roster.member(node_id) is None:
                raise ControlPlaneError.UnknownNode(f"node {node_id} is not a member")
        await self._execute(Remove(node_id), timeout_ms)

    async def change_membership(self, voters: frozenset[int], timeout_ms: int = CONTROL_MS) -> None:
        """Atomically make these members the voters. All other voters leave the cluster."""
        await self._execute(ChangeVoters(voters), timeout_ms)

    async def announce_key(self, node_id: int, endpoint_id: bytes, timeout_ms: int = CONTROL_MS) -> None:
        """Let a member connect with a second key. This is the first step of a rotation; see `adopt_key`."""
        await self._execute(AnnounceKey(node_id, endpoint_id), timeout_ms)

    async def adopt_key(self, node_id: int, endpoint_id: bytes, timeout_ms: int = CONTROL_MS) -> None:
        """Replace a member's key with the key that it announced."""
        await self._execute(AdoptKey(node_id, endpoint_id), timeout_ms)

    async def resign_leadership(self, timeout_ms: int = CONTROL_MS) -> None:
        """If this node is the leader, try to transfer leadership to another voter."""
        member = self.member
        other_voters = frozenset(member.roster.conf_state.voters) - {member.node_id}
        if other_voters:
            await self._move_leadership_into(other_voters, member.driver.now_ms() + timeout_ms)

    async def transfer_leader(self, to: int, timeout_ms: int = CONTROL_MS) -> None:
        """Transfer leadership to the voter `to`."""
        self._check_bootstrapped()
        await self._wait_for_current_roster(timeout_ms)
        if self.member.roster.member(to) is None:
            raise ControlPlaneError.UnknownNode(f"node {to} is not a member")
        if to not in self.member.roster.conf_state.voters:
            raise ControlPlaneError.InvalidRequest(f"node {to} is not a voter")
        if to in self.member.driver.raw.raft.disk_faults:
            raise ControlPlaneError.Failed(f"node {to} can't lead: it is unable to write to disk")
        if self.member.leader_id == to:
            return
        deadline = self.member.driver.now_ms() + timeout_ms
        while not await self._try_transfer_to(to, deadline):
            # Check this only after an attempt, because the leader may reach a member that this node can't.
            if to in self.unreachable_members():
                raise ControlPlaneError.Timeout(f"node {to} did not take over: it is unreachable")
            await self.member.sleep_ms(_CONTROL_BACKOFF_MIN_MS)
            if self.member.driver.now_ms() >= deadline:
                leader_id = self.member.leader_id
                leader = f"node {leader_id} is the leader" if leader_id else "no leader is known"
                raise ControlPlaneError.Timeout(
                    f"node {to} did not take over; {leader}. The node may be lagging or unreachable"
                )
        if self.observer is not None:
            await self.observer.after_transfer(to)

    # --- executing a plan ---------------------------------------------------------------------

    async def _execute(self, plan: Plan, timeout_ms: int) -> None:
        member = self.member
        self._check_bootstrapped()
        deadline = member.driver.now_ms() + timeout_ms
        backoff_ms = _CONTROL_BACKOFF_MIN_MS
        is_proposed = False

        async def before_proposing(removes_self: bool) -> None:
            nonlocal is_proposed
            if not is_proposed and self.observer is not None:
                await self.observer.before_change(removes_self=removes_self)
            is_proposed = True

        while (refusal := await self._attempt(plan, deadline, before_proposing)) is not None:
            if refusal.code is RefusalCode.INVALID:
                raise ControlPlaneError.InvalidRequest(refusal.reason)
            if member.driver.now_ms() + backoff_ms >= deadline:
                is_behind = refusal.code is RefusalCode.BEHIND
                error_type = ControlPlaneError.Timeout if is_behind else ControlPlaneError.Failed
                # Keep the word "unchanged" and its colon. The CLI takes the text after "changed: " as the
                # reason.
                raise error_type(f"the membership is unchanged: {refusal.reason}")
            await member.sleep_ms(backoff_ms)
            backoff_ms = min(2 * backoff_ms, CONTROL_BACKOFF_MAX_MS)

        def is_finished() -> bool:
            return not member.roster.joint or member.removed

        if not await self._wait_until(is_finished, self._extend_deadline(deadline)):
            raise ControlPlaneError.OutcomeUnknown(
                "the change is committed but not finished: the cluster is in a joint configuration, which it "
                "will leave as soon as both the old and the new voters have a quorum"
            )
        if is_proposed and self.observer is not None:
            await self.observer.after_change()

    async def _attempt(
        self, plan: Plan, deadline: int, before_proposing: Callable[[bool], Awaitable[None]]
    ) -> ChangeRefusal | None:
        """Make one attempt. Return None if the goal has been reached, or else the reason for failure."""
        member = self.member
        if _has_removed_self(plan, member):
            return None
        await self._wait_for_current_roster(max(0, deadline - member.driver.now_ms()))
        if member.roster.joint:
            return ChangeRefusal(RefusalCode.BUSY, "another membership change is in progress")
        change = plan.change(member.roster)
        if change is None:
            return None
        voters = voters_after(member.roster, change)
        if member.leader_id not in voters:
            # The change removes the leader. Don't transfer leadership for a change that would be rejected.
            refusal = predict_refusal(
                member.driver.raw.raft, member.roster, change, self.unreachable_members()
            )
            if refusal is not None:
                return refusal
        await before_proposing(_removes(change, member.node_id))
        await self._move_leadership_into(voters, self._extend_deadline(deadline))
        try:
            return await member.propose_change(change)
        except (Overloaded, NoLeader, NoRoom) as error:
            return ChangeRefusal(RefusalCode.BUSY, str(error))
        except OutcomeUnknown as error:
            if await self._is_goal_reached(plan):
                return None
            raise ControlPlaneError.OutcomeUnknown(
                f"{error}; check the cluster's status before trying again"
            ) from None

    async def _is_goal_reached(self, plan: Plan) -> bool:
        """After an unknown outcome, return True if the membership shows that the goal was reached."""
        member = self.member
        try:
            await member.read_barrier()
        except ProposalError:
            if not member.removed:
                return False
        if _has_removed_self(plan, member):
            return True
        try:
            return plan.change(member.roster) is None
        except ControlPlaneError:
            return False

    # --- leadership ---------------------------------------------------------------------------

    async def _move_leadership_into(self, voters: frozenset[int], deadline: int) -> None:
        """If the leader isn't one of the future `voters`, transfer leadership to one of them."""
        member = self.member
        if not member.leader_id or member.leader_id in voters:
            return
        eligible = voters.intersection(member.roster.conf_state.voters)
        # Try this node first, then the other voters in order of node ID.
        successors = sorted(eligible, key=lambda node_id: (node_id != member.node_id, node_id))
        for successor in successors:
            if await self._try_transfer_to(successor, deadline):
                return
        log.info("leader_transfer_failed", voters=sorted(voters), reason="no eligible voter")

    async def _try_transfer_to(self, node_id: int, deadline: int) -> bool:
        """Request a leadership transfer for up to one election timeout. Return True if it succeeded."""
        member = self.member
        if member.leader_id == node_id:
            return True
        timeout_ms = int(member.driver.election_timeout_s * 1000)
        attempt_deadline = min(deadline, member.driver.now_ms() + timeout_ms)
        while member.driver.now_ms() < attempt_deadline:
            # The request may have been lost, and repeating it is harmless.
            if not member.driver.transfer_leader(node_id):
                return False
            retry_at = min(
                attempt_deadline, member.driver.now_ms() + timeout_ms // _TRANSFER_REQUESTS_PER_TIMEOUT
            )
            if await self._wait_until(lambda: member.leader_id == node_id, retry_at):
                return True
        return False

    # --- waiting ------------------------------------------------------------------------------

    def _check_bootstrapped(self) -> None:
        # Right after a bootstrap, the members are in the log but have not been applied yet.
        member = self.member
        if not (member.roster.members or member.leader_id or member.driver.initialised):
            raise ControlPlaneError.NotInitialized(NOT_INITIALIZED)

    async def _wait_for_current_roster(self, timeout_ms: int) -> None:
        """Wait until the roster is up to date. Raises `ControlPlaneError.Timeout` or `.Failed`."""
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
                await member.sleep_ms(_CONTROL_BACKOFF_MIN_MS)

    def _extend_deadline(self, deadline: int) -> int:
        """Return the later of `deadline` and one election timeout from now, so that a step can finish."""
        return max(deadline, self.member.driver.now_ms() + int(self.member.driver.election_timeout_s * 1000))

    async def _wait_until(self, condition: Callable[[], bool], deadline: int) -> bool:
        member = self.member
        while not condition():
            if member.driver.now_ms() >= deadline:
                return False
            await member.sleep_ms(CONTROL_POLL_MS)
        return True


def _removes(change: ConfChangeV2, node_id: int) -> bool:
    return any(
        single.type is ConfChangeType.REMOVE_NODE and single.node_id == node_id for single in change.changes
    )


def _has_removed_self(plan: Plan, member: ClusterMember) -> bool:
    return member.removed and isinstance(plan, Remove) and plan.node_id == member.node_id
