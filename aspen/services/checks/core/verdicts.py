"""Turns a voter's probe results into a verdict, and counts the verdicts of all voters."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import msgspec

from aspen.operations.checks import AddressState, Verdict, Vote
from aspen.services.checks.core.config import Probe


class ProbeResult(NamedTuple):
    verdict: Verdict
    output: str = ""


class StoredVerdict(msgspec.Struct, frozen=True, array_like=True):
    verdict: Verdict
    output: str
    since_ms: int


Ballot = dict[str, StoredVerdict]
"""All verdicts of one voter, by probe ID."""


class VerdictTracker:
    """One voter's verdict on one probe, which changes only after several consecutive results.

    A result that confirms the verdict doesn't change it at all, even if it fails for a different reason. The
    voter's ballot therefore stays the same, and nothing is written to the log.
    """

    def __init__(self, probe: Probe, agreed: AddressState) -> None:
        """`agreed` is the address's current state in the cluster.

        Contradicting that state takes the full number of results, so that a single lost packet after a
        restart or a change of the check doesn't count as a failure.
        """
        self.current: StoredVerdict | None = None
        self._probe = probe
        self._agreed: AddressState | None = agreed
        """Only the first result is compared with this state, which may be out of date by the next one."""
        self._is_new = agreed == "pending"
        """True until a new address has passed once."""
        self._streak = 0
        """The number of consecutive results that contradict the verdict in the same way."""
        self._is_streak_passing = False

    def is_confirmed_by(self, result: ProbeResult) -> bool:
        return self.current is not None and result.verdict == self.current.verdict

    def record(self, result: ProbeResult, now_ms: int) -> bool:
        """Take a result into account, and return True if the verdict has changed."""
        if self.is_confirmed_by(result):
            self._streak = 0
            return False
        is_passing = result.verdict == "passing"
        if is_passing != self._is_streak_passing:
            self._is_streak_passing = is_passing
            self._streak = 0
        self._streak += 1
        threshold = self._threshold(result.verdict)
        self._agreed = None
        if self._streak < threshold:
            return False
        self.current = StoredVerdict(result.verdict, result.output, now_ms)
        self._streak = 0
        if is_passing:
            self._is_new = False
        return True

    def _threshold(self, verdict: Verdict) -> int:
        if self.current is None and (self._is_new or verdict in (self._agreed, "abstaining")):
            return 1
        if verdict == "passing":
            return 1 if self._is_new else self._probe.successes
        return self._probe.failures


class Votes:
    """The ballots of the current voters. A voter that is unreachable has none, but still counts."""

    def __init__(self, voters: Sequence[int], ballots: Mapping[int, Ballot]) -> None:
        self.voters = tuple(voters)
        self._ballots = {node_id: ballots[node_id] for node_id in voters if node_id in ballots}
        self._majority = len(voters) // 2 + 1

    def of(self, probe_id: str) -> tuple[Vote, ...]:
        """Return the vote of each voter."""
        votes = []
        for node_id in self.voters:
            stored = self._ballots.get(node_id, {}).get(probe_id)
            if stored is None:
                votes.append(Vote(node_id, "unknown"))
            else:
                votes.append(Vote(node_id, stored.verdict, stored.output, stored.since_ms))
        return tuple(votes)

    def count(self, probe_id: str) -> Counter[Verdict]:
        return Counter(ballot[probe_id].verdict for ballot in self._ballots.values() if probe_id in ballot)

    def agreed_state(self, probe_id: str) -> AddressState | None:
        """Return the state for which a majority of all voters have voted, if there is one."""
        counts = self.count(probe_id)
        if counts["passing"] >= self._majority:
            return "passing"
        if counts["failing"] >= self._majority:
            return "failing"
        return None

    def is_complete(self, probe_id: str) -> bool:
        """Return True if no outstanding verdict is worth waiting for."""
        counts = self.count(probe_id)
        has_agreement = max(counts.values(), default=0) >= self._majority
        return has_agreement or counts.total() >= max(len(self._ballots), self._majority)

    def is_undecidable(self, probe_id: str) -> bool:
        """Return True if abstentions leave too few reachable voters for a majority."""
        abstentions = self.count(probe_id)["abstaining"]
        return abstentions > 0 and len(self._ballots) - abstentions < self._majority

    def failure(self, probe_id: str) -> str:
        """Describe the failure that the voters report, or return "" if there is none."""
        votes = [vote for vote in self.of(probe_id) if vote.verdict in ("failing", "abstaining")]
        if not votes:
            return ""
        failures = [vote for vote in votes if vote.verdict == "failing"] or votes
        output, voter_count = Counter(vote.output for vote in failures).most_common(1)[0]
        if voter_count >= self._majority:
            return output
        node_id = next(vote.node_id for vote in failures if vote.output == output)
        return f"node {node_id}: {output}"
