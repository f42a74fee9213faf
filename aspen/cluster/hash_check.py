"""Compares the members' states: asks each for a hash of its state at one log index.

A healthy member can miss a checkpoint: a snapshot takes it past that index, it restarts, or it is still
hashing for another check. So the checkpoint is repeated while a connected member is missing, and the result
is the checkpoint with the most reports.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence

import structlog

from aspen.base.ratelimit import keep_latest
from aspen.base.tasks import Tasks
from aspen.cluster.proposer import ClusterProposer
from aspen.errors import ControlPlaneError, NoLeader, OutcomeUnknown, ProposalError
from aspen.http.admin.cluster import CheckReport, MemberCheck
from aspen.limits import CHECKPOINT_REPEAT_MS, CHECKPOINT_UNREACHED_MS, CHECKPOINTS_KEPT, CONTROL_PAUSE_MAX_MS
from aspen.raft.core.roster import Member
from aspen.state.commands import Checkpoint, CheckpointReport, CheckpointResult
from aspen.state.state_hash import Checkpoints
from aspen.state.store.environment import Store

log = structlog.get_logger("aspen.check")

_TRIES = 5  # to get a report into the log
_LOOK_MS = 20  # between two checks for new reports


class Hashes:
    """Passes the hashes of this node's state from the thread that computes them to the event loop."""

    def __init__(self, store: Store) -> None:
        self.computed: asyncio.Queue[tuple[int, bytes]] = asyncio.Queue()
        """Index and hash. `ClusterCheck` takes each at once."""
        self.own: dict[int, bytes] = {}
        """The latest hashes that this process has computed, by index."""
        self.on_news: Callable[[int], None] = lambda index: None
        """Called with the index of a checkpoint when this node's hash or any member's report arrives."""
        soon = asyncio.get_running_loop().call_soon_threadsafe
        self.checkpoints = Checkpoints(
            store,
            on_hash=lambda index, digest: soon(self._hashed, index, digest),
            on_report=lambda index: soon(self.on_news, index),
        )
        """For the state machine."""

    def _hashed(self, index: int, digest: bytes) -> None:
        keep_latest(self.own, index, digest, CHECKPOINTS_KEPT)
        self.computed.put_nowait((index, digest))
        self.on_news(index)


class ClusterCheck:
    """This node's part in a comparison: it reports its own hash, and collects all of them on request."""

    def __init__(self, hashes: Hashes, proposer: ClusterProposer, reaches: Callable[[bytes], bool]) -> None:
        """`reaches`: whether this node has a connection to an endpoint id."""
        self._hashes, self._reaches = hashes, reaches
        self._proposer, self._consensus = proposer, proposer.consensus
        self._repeated_s = float("-inf")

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
        node can't reach the wait is short. With an `index`, continue that check. The report may be of a
        later index.

        Raises `ControlPlaneError.NotInitialized`, `.Timeout` or `.OutcomeUnknown` if there is no checkpoint.
        A member that doesn't answer in time is part of the report.
        """
        if not self._consensus.roster.members:
            raise ControlPlaneError.NotInitialized("this node belongs to no cluster yet")
        index = index or await self._checkpoint()
        now_s = asyncio.get_running_loop().time
        asked_s = now_s()
        while True:
            members = self._consensus.roster.members
            best = self._most_reported(index, members)
            reports = self._hashes.checkpoints.reports(best)
            missing = [member for member in members if member.node_id not in reports]
            awaits_connected = any(map(self._reached, missing))
            patience_ms = timeout_ms if awaits_connected else min(timeout_ms, CHECKPOINT_UNREACHED_MS)
            left_s = asked_s + patience_ms / 1000 - now_s()
            if not missing or left_s <= 0:
                return self._compare(best, members, reports)
            if awaits_connected and self._may_repeat():
                await self._repeat(left_s)
            await asyncio.sleep(_LOOK_MS / 1000)

    def _most_reported(self, index: int, members: Sequence[Member]) -> int:
        """The earliest checkpoint from `index` on that the most members have reported on."""
        checkpoints = self._hashes.checkpoints
        node_ids = {member.node_id for member in members}
        candidates = [index, *checkpoints.indexes_after(index)]
        return max(candidates, key=lambda each: len(node_ids & checkpoints.reports(each).keys()))

    def _may_repeat(self) -> bool:
        """Whether the other members have had time to finish their hashes, judging by this node's own."""
        checkpoints = self._hashes.checkpoints
        idle_s = time.monotonic() - max(checkpoints.last_active_s, self._repeated_s)
        wait_s = max(CHECKPOINT_REPEAT_MS / 1000, checkpoints.hash_duration_s)
        return not checkpoints.is_hashing and idle_s >= wait_s

    async def _repeat(self, timeout_s: float) -> None:
        self._repeated_s = time.monotonic()
        try:
            await asyncio.wait_for(self._proposer.propose(Checkpoint()), timeout_s)
        except (ProposalError, TimeoutError) as error:  # the check continues with the reports that it has
            log.info("state_hash_check_not_repeated", reason=str(error) or "timeout")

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
