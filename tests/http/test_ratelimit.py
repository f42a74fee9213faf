"""Guards, and token buckets with time as an argument. Whose bucket a request draws from: test_relay_rules."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from aspen.ratelimit import Guard, Rate, RateLimiter, peer_of, retry_after


def test_a_burst_then_the_rate_and_no_rate_is_no_limit():
    limiter = RateLimiter(Rate(per_s=2, burst=3))
    assert [limiter.take("a", 100.0) for _ in range(4)] == [0, 0, 0, 0.5]
    assert limiter.take("a", 100.4) == pytest.approx(0.1)
    assert limiter.take("a", 100.5) == 0
    assert limiter.take("a", 100.5) == pytest.approx(0.5)
    assert [limiter.take("a", 200.0) for _ in range(4)] == [0, 0, 0, 0.5]  # full again, no fuller
    assert limiter.take("b", 200.0) == 0  # another's bucket
    limiter = RateLimiter(Rate(0, 0))
    assert all(limiter.take("a", 0.0) == 0 for _ in range(1_000))
    assert len(limiter) == 0


def test_of_too_many_the_one_longest_silent_is_forgotten():
    limiter = RateLimiter(Rate(per_s=0.001, burst=1), peers=3)
    for peer in "abc":
        assert limiter.take(peer, 0.0) == 0
    assert limiter.take("a", 1.0) > 0
    assert limiter.take("d", 1.0) == 0  # "a" goes: it was granted nothing since its first
    assert len(limiter) == 3
    assert limiter.take("b", 1.0) > 0
    assert limiter.take("a", 1.0) == 0


@given(st.floats(0.1, 1_000), st.integers(1, 50), st.lists(st.floats(0, 3), min_size=1, max_size=200))
def test_no_more_than_burst_and_rate_allow(per_s, burst, gaps):
    limiter = RateLimiter(Rate(per_s, burst))
    now_s = granted = 0.0
    for gap_s in gaps:
        now_s += gap_s
        wait_s = limiter.take("a", now_s)
        assert 0 <= wait_s <= 1 / per_s + 1e-6
        granted += wait_s == 0
    assert 1 <= granted <= burst + now_s * per_s + 1e-6


def test_retry_after_is_whole_seconds_and_at_least_one():
    assert [retry_after(wait_s) for wait_s in (0.01, 1.0, 1.2, 59.5)] == ["1", "1", "2", "60"]


def test_a_v6_network_is_one_peer():
    assert peer_of("192.0.2.7") == peer_of("::ffff:192.0.2.7") == "192.0.2.7"
    assert peer_of("2001:db8:1:2:3:4:5:6") == peer_of("2001:db8:1:2::") == "2001:db8:1:2::/64"
    assert peer_of("fe80::1%eth0") == "fe80::/64"


REFUSING = [("aaab", False, [0, 1, 3], []), ([None] * 4, False, [0, 1, 2], [])]
ENDING = "aabaca", True, [2, 4, 5], [0, 1]


@pytest.mark.parametrize(("clients", "ends_oldest", "held", "ended"), [*REFUSING, ENDING])
def test_a_guard_limits_in_all_and_for_each_client(clients, ends_oldest, held, ended):
    seen = []
    guard = Guard(3, 2, seen.append if ends_oldest else None)
    for number, client in enumerate(clients):
        guard.admit(number, client)
    assert (list(guard), seen, guard.refused) == (held, ended, len(clients) - len(held))
    for number in range(len(clients)):
        guard.release(number)
    assert len(guard) == guard.count("a") == 0
