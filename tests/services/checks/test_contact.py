"""Which probes count, depending on a voter's contact with a quorum."""

import pytest

from aspen.services.checks.core.contact import ContactFilter, last_quorum_contact_ms

HEARTBEAT_MS = 500
MAX_SILENCE_MS = 1_000


def run(probe: tuple[int, int], silence: range) -> tuple[int, bool, int]:
    """Return when a probe's result is released, whether it counts, and the number of outages."""
    contact = ContactFilter(0)
    heard_ms = 0
    outages = 0
    released = []
    for now_ms in range(0, 40_000, 100):
        if now_ms % HEARTBEAT_MS == 0 and now_ms not in silence:
            heard_ms = now_ms
        if now_ms == probe[1]:
            contact.hold("failing", *probe)
        outages += contact.observe(heard_ms, now_ms, MAX_SILENCE_MS)
        released += [(now_ms, counts) for _, counts in contact.release()]
    ((released_ms, counts),) = released
    return released_ms, counts, outages


def test_a_result_counts_at_the_next_heartbeat():
    assert run((1_000, 3_100), range(0)) == (3_500, True, 0)


def test_one_lost_heartbeat_is_no_gap():
    assert run((1_000, 3_100), range(2_000, 2_100)) == (3_500, True, 0)


@pytest.mark.parametrize(("end_ms", "outages"), [(8_000, 0), (27_000, 1)], ids=["election", "outage"])
def test_only_probes_outside_a_gap_count(end_ms, outages):
    silence = range(5_100, end_ms)
    for duration_ms in (0, 2_000, 5_000):
        for start_ms in range(0, 30_000, 300):
            is_outside = start_ms + duration_ms < silence.start or start_ms >= silence.stop
            released_ms, *outcome = run((start_ms, start_ms + duration_ms), silence)
            assert outcome == [is_outside, outages], (start_ms, duration_ms)
            assert released_ms <= start_ms + duration_ms + MAX_SILENCE_MS


@pytest.mark.parametrize(
    ("voters", "leader", "heard_ms", "expected_ms"),
    [
        ((1,), 1, {}, 100),
        ((1, 2, 3), 0, {}, None),
        ((1, 2, 3), 1, {2: 10, 3: 90}, 90),
        ((1, 2, 3), 1, {2: 10, 9: 90}, 10),
        ((1, 2, 3, 4), 1, {2: 10, 3: 90}, 10),
        ((1, 2, 3, 4, 5), 0, {2: 10, 3: 90, 4: 20}, 20),
        ((1, 2, 3, 4, 5), 3, {3: 90}, 90),
    ],
)
def test_contact_needs_the_leader_or_a_majority(voters, leader, heard_ms, expected_ms):
    assert last_quorum_contact_ms(1, leader, voters, heard_ms, 100) == expected_ms
