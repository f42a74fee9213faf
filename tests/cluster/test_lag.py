"""When a node counts as behind a working majority, and when it is current."""

import random

import pytest

from aspen.cluster.currency import Observations, assess
from aspen.cluster.lag import LAG_EVIDENCE_MS, LagDetector, Report

AHEAD = Report(applied_index=20, majority_age_ms=0, slowest_write_ms=0, answers_dns=True)
LEADERLESS = AHEAD._replace(majority_age_ms=LAG_EVIDENCE_MS)


def seconds_behind(reports, applied=lambda second: 10, delay_ms=0) -> list[int]:
    """Deliver one report a second, where None is a lost one. Return when the node was behind."""
    detector = LagDetector()
    behind = []
    for second, report in enumerate(reports):
        now_ms = 1_000 * second
        if report is not None:
            detector.on_report(2, report, now_ms - delay_ms, now_ms)
        if detector.is_behind(applied(second), now_ms):
            behind.append(second)
    return behind


def busy_member(**fields) -> list[Report]:
    return [AHEAD._replace(applied_index=10_000 * second, **fields) for second in range(60)]


def test_node_is_behind_after_six_seconds_and_until_it_has_caught_up():
    assert seconds_behind([AHEAD] * 12, lambda second: 10 if second < 9 else 20) == [6, 7, 8]


@pytest.mark.parametrize("afterwards", [None, LEADERLESS])
def test_evidence_expires(afterwards):
    assert seconds_behind([AHEAD] * 7 + [afterwards] * 20) == [6, 7, 8, 9, 10]


@pytest.mark.parametrize("change", [{"answers_dns": False}, {"applied_index": 10}])
def test_node_answers_again_when_its_witness_has_nothing_better(change):
    assert seconds_behind([AHEAD] * 7 + [AHEAD._replace(**change)] * 20) == [6]


def test_late_reports_are_no_evidence():
    assert seconds_behind([AHEAD] * 20, delay_ms=LAG_EVIDENCE_MS) == []


def test_long_election_does_not_use_up_the_allowance():
    assert seconds_behind([AHEAD] + [LEADERLESS] * 9 + [AHEAD] * 7) == [16]


def test_lag_is_measured_in_time_and_not_in_entries():
    assert seconds_behind(busy_member(), lambda second: 10_000 * (second - 5)) == []
    assert seconds_behind(busy_member(), lambda second: 10_000 * (second - 10)) == list(range(6, 60))


def test_slow_disks_extend_the_allowance():
    reports = busy_member(slowest_write_ms=3_000)
    assert seconds_behind(reports, lambda second: 10_000 * (second - 12)) == []
    assert seconds_behind(reports) == list(range(19, 60))


def test_members_do_not_keep_old_news_of_a_majority_alive():
    first, second = LagDetector(), LagDetector()
    first.on_majority(0, now_ms=0)
    for now_ms in range(0, LAG_EVIDENCE_MS + 1, 500):
        for asker, asked in ((second, first), (first, second)):
            asker.on_report(2, AHEAD._replace(majority_age_ms=asked.majority_age_ms(now_ms)), now_ms, now_ms)
            assert asker.majority_age_ms(now_ms) == now_ms


def test_some_node_always_answers():
    rng = random.Random(1)
    detectors = [LagDetector() for _ in range(3)]
    applied = [0, 0, 0]
    counts = set()
    for now_ms in range(0, 2_000_000, 1_000):
        if rng.random() < 0.2:
            applied[rng.randrange(3)] = max(applied) + rng.randrange(2)
        for _ in range(6):
            asker, asked = rng.sample(range(3), 2)
            detectors[asker].on_report(asked, AHEAD._replace(applied_index=applied[asked]), now_ms, now_ms)
        counts.add(sum(detectors[node].is_behind(applied[node], now_ms) for node in range(3)))
    assert counts == {0, 1, 2}


def test_witness_without_dns_counts_only_for_currency():
    detector = LagDetector()
    for now_ms in range(0, 7_000, 1_000):
        detector.on_report(2, AHEAD._replace(answers_dns=False), now_ms, now_ms)
    assert detector.is_behind(10, 6_000, any_witness=True)
    assert not detector.is_behind(10, 6_000)


@pytest.mark.parametrize(
    ("facts", "expected"),
    [
        ({}, "current"),
        ({"silence_ms": 6_500}, "current"),  # an election with a split vote
        ({"silence_ms": 6_501}, "no_contact"),
        ({"silence_ms": 20_000, "election_timeout_ms": 10_000}, "current"),
        ({"silence_ms": None, "is_confirmed": False}, "no_contact"),
        ({"is_confirmed": False}, "behind"),
        ({"is_lagging": True}, "behind"),
        ({"backlog_ms": 6_000}, "current"),  # a burst of writes
        ({"backlog_ms": 6_001}, "behind"),
        ({"has_disk_fault": True, "is_lagging": True, "silence_ms": None}, "disk_fault"),
        ({"is_removed": True, "has_disk_fault": True}, "removed"),
    ],
)
def test_currency_names_the_root_cause(facts, expected):
    healthy = Observations(
        is_removed=False,
        has_disk_fault=False,
        silence_ms=0,
        election_timeout_ms=3_000,
        is_lagging=False,
        backlog_ms=0,
        is_confirmed=True,
    )
    assert assess(healthy._replace(**facts)) == expected
