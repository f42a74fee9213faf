"""Token buckets as seen by pkarr relay clients. test_relay_rules covers which bucket applies."""

import random

import pytest

from tests.support.http.http_fakes import get
from tests.support.state.signed_packets import PATH

pytestmark = pytest.mark.both_loops


async def relay_with(start, per_s: float, burst: int):
    return await start(proxies=["127.0.0.1"], gets_per_address=per_s, gets_per_address_burst=burst)


async def retry_afters(relay, clients: str) -> list[int]:
    """Send one request per letter, each letter being a client. Return each `Retry-After`, or 0."""
    requests = [get(PATH, f"X-Forwarded-For: 192.0.2.{ord(client)}\r\n") for client in clients]
    conn = await relay.connect(b"".join(requests))
    responses = [await conn.response() for _ in clients]
    await conn.close()
    assert all(item.status == (429 if "retry-after" in item.headers else 404) for item in responses)
    return [int(item.headers.get("retry-after", 0)) for item in responses]


async def test_burst_then_rate_with_retry_after_rounded_up(turn_clock, start):
    relay = await relay_with(start, per_s=0.125, burst=3)
    with turn_clock.stopped():
        assert await retry_afters(relay, "aaaa") == [0, 0, 0, 8]
        for elapsed_s, expected in ((6.75, [2]), (1.125, [1]), (0.125, [0, 8]), (1_000, [0, 0, 0, 8])):
            turn_clock(elapsed_s)
            assert await retry_afters(relay, "a" * len(expected)) == expected
        assert await retry_afters(relay, "b") == [0]


async def test_zero_rate_disables_the_limit(start):
    assert await retry_afters(await relay_with(start, per_s=0, burst=1), "a" * 20) == [0] * 20


@pytest.mark.source
async def test_least_recently_granted_client_is_evicted(turn_clock, start, monkeypatch):
    monkeypatch.setattr("aspen.base.ratelimit.RATE_LIMIT_PEERS", 3)
    relay = await relay_with(start, per_s=0.125, burst=1)
    with turn_clock.stopped():  # "d" evicts "a", which was granted nothing after its first request.
        assert await retry_afters(relay, "abcadba") == [0, 0, 0, 8, 0, 8, 0]


@pytest.mark.parametrize(("per_s", "burst"), [(0.1, 1), (0.5, 7), (4, 2), (1_024, 50)])
async def test_granted_requests_match_the_rate(turn_clock, start, per_s, burst):
    relay = await relay_with(start, per_s, burst)
    rng = random.Random(1)
    elapsed_s = 0.0
    granted = 0
    with turn_clock.stopped():
        assert (await retry_afters(relay, "a" * (burst + 1))).count(0) == burst
        for _ in range(20):
            turn_clock(gap_s := rng.random() / per_s)
            elapsed_s += gap_s
            granted += (await retry_afters(relay, "aa")).count(0)
    assert granted <= elapsed_s * per_s
    assert burst == 1 or granted == int(elapsed_s * per_s)  # A bucket of size 1 overflows between requests.
