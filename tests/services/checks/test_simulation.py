"""The decision on checked addresses under random failures, partitions and elections."""

import pytest

from aspen.services.checks.core.verdicts import VerdictTracker, Votes
from tests.services.checks.simulation import simulate
from tests.support.tiers import matrix, scaled, seeds

DURATION_MS = scaled(60_000, large=120_000)


@pytest.mark.parametrize("seed", seeds(1, large=10))
@pytest.mark.parametrize("size", matrix([3, 4, 5], in_ci=[3]))
async def test_decisions_follow_the_majority(seed, size):
    counts = await simulate(seed, size, DURATION_MS)
    assert counts["state changes"] >= 3
    assert counts["liveness checks"] > 0


def decide_by(monkeypatch, votes_needed: int) -> None:
    def agreed_state(votes, probe_id):
        counts = votes.count(probe_id)
        return next((state for state in ("failing", "passing") if counts[state] >= votes_needed), None)

    monkeypatch.setattr(Votes, "agreed_state", agreed_state)


async def simulate_seeds() -> None:
    for seed in range(10):
        await simulate(seed, 3, 120_000)


async def test_a_minority_decision_is_detected(monkeypatch):
    decide_by(monkeypatch, 1)
    with pytest.raises(AssertionError, match="safety"):
        await simulate_seeds()


async def test_waiting_for_all_voters_is_detected(monkeypatch):
    decide_by(monkeypatch, 3)
    with pytest.raises(AssertionError, match="liveness"):
        await simulate_seeds()


async def test_an_ignored_threshold_is_detected(monkeypatch):
    monkeypatch.setattr(VerdictTracker, "_threshold", lambda *_: 1)
    with pytest.raises(AssertionError, match="safety"):
        await simulate_seeds()
