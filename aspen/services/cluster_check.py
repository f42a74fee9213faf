"""Compares the members' states: asks each for a hash of its state at one log index."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Mapping, Sequence

import structlog

from aspen.errors import ControlPlaneError, NoLeader, OutcomeUnknown, ProposalError
from aspen.http.admin.cluster import CheckReport, MemberCheck
from aspen.limits import CHECKPOINT_UNREACHED_MS, CONTROL_PAUSE_MAX_MS
from aspen.raft.core.roster import Member
from aspen.services.proposer import ClusterProposer
from aspen.state.checkpoint import Checkpoints
from aspen.state.commands import Checkpoint, CheckpointReport, CheckpointResult
from aspen.state.store.environment import Store
from aspen.tasks import Tasks

log = structlog.get_logger("aspen.check")

_TRIES = 5  # to get a report into the log
_LOOK_MS = 20  # between two checks for new reports


class Hashes:
    """Passes the hashes of this node's state from the thread that computes them to the event loop."""

    def __init__(self, store: Store) -> None:
        self.computed: asyncio.Queue[tuple[int, bytes]] = asyncio.Queue()
        """Index and hash. `ClusterCheck` takes each at once."""
        soon = asyncio.get_running_loop().call_soon_threadsafe
        self.checkpoints = Checkpoints(store, lambda *hashed: soon(self.computed.put_nowait, hashed))
        """For the state machine."""


class ClusterCheck:
    """This node's part in a comparison: it reports its own hash, and collects all of them on request."""

    def __init__(self, hashes: Hashes, proposer: ClusterProposer, reaches: Callable[[bytes], bool]) -> None:
        """`reaches`: whether this node has a connection to an endpoint id."""
        self._hashes, self._reaches = hashes, reaches
        self._proposer, self._consensus = proposer, proposer.consensus

    async def keep_reporting(self) -> None:
        reports = Tasks()
        try:
            while True:
                reports.start(self._report(*await self._hashes.computed.get()))
        finally:
            self._hashes.checkpoints.give_up()
            await reports.stop()

    async def _report(self, index: int, digest: bytes) -> None:
        log.info("state hashed", index=index, hash=digest.hex())
        report = CheckpointReport(index, self._consensus.node_id, digest)
        for _ in range(_TRIES):
            try:
                await self._proposer.propose(report)
                return
            except ProposalError as error:  # a repeated report does no harm
                log.info("report not in the log yet", index=index, reason=str(error))
                await asyncio.sleep(CONTROL_PAUSE_MAX_MS / 1000)

    async def check(self, timeout_ms: int, index: int = 0) -> CheckReport:
        """Make all members hash their state at one index, and wait for their reports. For members that this
        node can't reach the wait is short. With an `index`, wait for the reports that are still missing
        there.

        Raises `ControlPlaneError.NotInitialized`, `.Timeout` or `.OutcomeUnknown` if there is no checkpoint.
        A member that doesn't answer in time is part of the report.
        """
        members = self._consensus.roster.members
        if not members:
            raise ControlPlaneError.NotInitialized("this node belongs to no cluster yet")
        index = index or await self._checkpoint()
        now_s = asyncio.get_running_loop().time
        asked_s = now_s()
        while True:
            reports = self._hashes.checkpoints.reports(index)
            missing = [member for member in members if member.node_id not in reports]
            patience_ms = timeout_ms if any(map(self._reached, missing)) else CHECKPOINT_UNREACHED_MS
            if not missing or (now_s() - asked_s) * 1000 >= min(timeout_ms, patience_ms):
                return self._compare(index, members, reports)
            await asyncio.sleep(_LOOK_MS / 1000)

    async def _checkpoint(self) -> int:
        """Propose a checkpoint. Returns its index."""
        try:
            result = await self._proposer.propose(Checkpoint())
        except OutcomeUnknown as error:
            raise ControlPlaneError.OutcomeUnknown(str(error)) from None
        except NoLeader as error:
            raise ControlPlaneError.Timeout(str(error)) from None
        except ProposalError as error:
            raise ControlPlaneError.Failed(str(error)) from None
        if not isinstance(result, CheckpointResult):
            raise ControlPlaneError.Failed(f"the checkpoint was refused: {result}")
        return result.index

    def _reached(self, member: Member) -> bool:
        return member.node_id == self._consensus.node_id or self._reaches(member.endpoint_id)

    def _compare(self, index: int, members: Sequence[Member], reports: Mapping[int, bytes]) -> CheckReport:
        """Compare the hashes with the most frequent one. Of equally frequent ones, the leader's counts."""
        counts = Counter(reports[member.node_id] for member in members if member.node_id in reports)
        leaders = reports.get(self._consensus.leader_id)
        common = max(counts, key=lambda digest: (counts[digest], digest == leaders, digest), default=None)
        checks = []
        for member in members:
            digest = reports.get(member.node_id)
            state = "silent" if digest is None else "alike" if digest == common else "differs"
            shown = None if digest is None else digest.hex()
            checks.append(MemberCheck(member.node_id, state, shown, self._reached(member)))
        return CheckReport(index, all(check.state == "alike" for check in checks), tuple(checks))
