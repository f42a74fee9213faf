"""Token buckets, as the relay's clients see them. Whose bucket a request draws from: test_relay_rules."""

import random

import pytest

from tests.support.http.served_node import get
from tests.support.state.real_node import set_limit
from tests.support.state.signed_packets import PATH


async def relay_with(start, per_s: float, burst: int):
    return await start(proxies=["127.0.0.1"], gets_per_address=per_s, gets_per_address_burst=burst)


async def waits(relay, clients: str) -> list[int]:
    """Each letter is a client that asks. Its `Retry-After`, or 0 if it is answered."""
    requests = [get(PATH, f"X-Forwarded-For: 192.0.2.{ord(client)}\r\n") for client in clients]
    line = await relay.sent(b"".join(requests))
    answers = [await line.answer() for _ in clients]
    await line.close()
    assert all(each.status == (429 if "retry-after" in each.headers else 404) for each in answers)
    return [int(each.headers.get("retry-after", 0)) for each in answers]


async def test_a_burst_then_the_rate_and_waits_are_rounded_up(turn_clock, start):
    relay = await relay_with(start, per_s=0.125, burst=3)
    with turn_clock.stopped():
        assert await waits(relay, "aaaa") == [0, 0, 0, 8]
        for passed_s, told in ((6.75, [2]), (1.125, [1]), (0.125, [0, 8]), (1_000, [0, 0, 0, 8])):
            turn_clock(passed_s)
            assert await waits(relay, "a" * len(told)) == told
        assert await waits(relay, "b") == [0]


async def test_no_rate_is_no_limit(start):
    assert await waits(await relay_with(start, per_s=0, burst=1), "a" * 20) == [0] * 20


async def test_of_too_many_the_one_longest_silent_is_forgotten(turn_clock, start, monkeypatch):
    set_limit(monkeypatch, "RATE_LIMIT_PEERS", 3)
    relay = await relay_with(start, per_s=0.125, burst=1)
    with turn_clock.stopped():  # "a" goes for "d": it was granted nothing since its first
        assert await waits(relay, "abcadba") == [0, 0, 0, 8, 0, 8, 0]


@pytest.mark.parametrize(("per_s", "burst"), [(0.1, 1), (0.5, 7), (4, 2), (1_024, 50)])
async def test_no_more_and_no_less_than_burst_and_rate_allow(turn_clock, start, per_s, burst):
    relay, rng, passed_s, granted = await relay_with(start, per_s, burst), random.Random(1), 0.0, 0
    with turn_clock.stopped():
        assert (await waits(relay, "a" * (burst + 1))).count(0) == burst
        for _ in range(20):
            turn_clock(gap_s := rng.random() / per_s)
            passed_s += gap_s
            granted += (await waits(relay, "aa")).count(0)
    assert granted <= passed_s * per_s
    assert burst == 1 or granted == int(passed_s * per_s)  # a bucket of one overflows between requests
