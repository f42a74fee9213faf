"""A relay that keeps refusing publishers reports that, with the cause, until it stops."""

import itertools

import pytest

from aspen.cluster.health.publishers import PKARR_REFUSAL_WINDOW_S, PKARR_REFUSING_SECONDS
from tests.support.http.fixtures import nodes, start
from tests.support.state.signed_packets import packet, somebody

__all__ = ["nodes", "start"]

PROXY = "127.0.0.1"
TIGHT = {"puts_per_address": 0.001, "puts_per_address_burst": 1}
FLEET = range(1, 3 + PKARR_REFUSING_SECONDS)


@pytest.fixture(autouse=True)
def clock(nodes, monkeypatch):
    """Each reading of this clock is a second after the last, unless a test replaces `clock.seconds`."""

    class Clock:
        seconds = itertools.count()

    nodes.limit(PROBLEMS_REUSE_MS=0)
    monkeypatch.setattr("aspen.cluster.health.publishers._now_s", lambda: next(Clock.seconds))
    return Clock


async def publish(client, numbers, path="/pkarr", **headers) -> int:
    """Publish a packet for each of these keys, and return the last status."""
    for number in numbers:
        signed = packet(by=somebody(number))
        response = await client.put(f"{path}/{signed.z32}", signed.payload, **headers)
    return response.status


async def problems(client) -> dict[str, str]:
    listed = (await client.get_json("/v1/problems"))["problems"]
    return {problem["code"]: f"{problem['summary']} {problem['remedy']}" for problem in listed}


@pytest.mark.parametrize(
    ("proxies", "headers", "code", "words"),
    [
        ([], {"X_Forwarded_For": "192.0.2.1"}, "proxy_untrusted", ("from 127.0.0.1", "trusted_proxies")),
        ([], {}, "publishers_limited", ("from 127.0.0.1", "--write relay")),
        ([PROXY], {"X_Forwarded_For": "192.0.2.1"}, "publishers_limited", ("from 192.0.2.1",)),
    ],
)
async def test_limit_per_address_is_reported_until_it_ends(start, clock, proxies, headers, code, words):
    client = await start(proxies=proxies, limit_loopback=True, **TIGHT)
    assert await publish(client, FLEET, **headers) == 429
    [(found, text)] = (await problems(client)).items()
    assert found == code
    assert all(word in text for word in (*words, "puts_per_address")), text
    clock.seconds = itertools.count(next(clock.seconds) + PKARR_REFUSAL_WINDOW_S)
    assert await problems(client) == {}


@pytest.mark.parametrize(
    ("settings", "status", "code"),
    [
        ({"puts_in_all": 0.001, "puts_in_all_burst": 1}, 429, "publishing_overloaded"),
        ({"max_packets": 1}, 507, "packet_store_full"),
    ],
)
async def test_limits_of_the_whole_relay_are_reported(start, settings, status, code):
    client = await start(limit_loopback=True, **settings)
    assert await publish(client, FLEET) == status
    assert code in await problems(client)


async def test_burst_or_one_repeated_key_is_no_problem(start, clock):
    client = await start(limit_loopback=True, **TIGHT)
    assert await publish(client, [1] * len(FLEET)) == 429
    clock.seconds = itertools.repeat(next(clock.seconds))
    assert await publish(client, FLEET) == 429
    assert await problems(client) == {}


async def test_strangers_at_a_private_relay_are_no_problem(start):
    client = await start(open_publishing=False, limit_loopback=True, puts_per_address=0.001)
    assert await publish(client, FLEET) == 403
    assert await publish(client, range(100, 130), "/pkarr/guessed.token") == 429
    assert await problems(client) == {}


@pytest.mark.parametrize("keeps_token", [True, False])
async def test_former_publishers_are_reported_when_locked_out(start, keeps_token):
    client = await start(open_publishing=False)
    token = (await client.send("PUT", "/v1/tokens/fleet", {"write": ["relay"]})).json["token"]
    assert await publish(client, FLEET, f"/pkarr/{token}") == 204
    await client.send("DELETE", "/v1/tokens/fleet")
    assert await publish(client, FLEET, f"/pkarr/{token}" if keeps_token else "/pkarr") == 403
    assert list(await problems(client)) == ["publishers_locked_out"]
