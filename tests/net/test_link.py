"""The link to one peer, on the wire: when it dials, by which way, and what it keeps open.

The clock stands, so each wait is known exactly.
"""

import asyncio
import random
from itertools import pairwise
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import structlog.testing

from aspen import limits
from aspen.errors import InvariantViolation
from tests.support.net.peers import Carrier

RELAYS = ["wss://a/relay", "wss://b/relay"]


@pytest.fixture
def passes(turn_clock):
    async def passes(ms: float = 0, steps: int = 1) -> None:
        """After each step the event loop does all that is due. QUIC paces, so a handshake needs several."""
        for _ in range(steps):
            turn_clock(ms / steps / 1_000)
            for _ in range(30):
                await asyncio.sleep(0)

    return passes


async def test_waits_after_failures_grow_with_jitter_and_a_sign_of_life_ends_them(
    turn_clock, passes, station, a, b
):
    async def next_wait_ms() -> int:
        while a.holds().connections:
            await passes(10)
        turn_clock(-0.000_01)  # so that a wait of whole steps isn't over by rounding
        for waited_ms in range(0, 3_000, 10):
            turn_clock(0.01)
            if a.send(b, b"lost") and a.send(
                b, bytes(limits.NET_DIAL_BACKLOG_BYTES - 4)
            ):  # none is left over
                await passes()
                return waited_ms
        pytest.fail("it never dials again")

    impostor = await station(3, identity=b.identity, cookie="another cookie")
    with turn_clock.stopped():
        assert a.knows(impostor).send(b, b"lost")
        await passes()
        waits_ms = [await next_wait_ms() for _ in range(30)]
        assert waits_ms[0] == min(waits_ms) == limits.NET_RECONNECT_MIN_MS
        assert all(wait_ms <= waits_ms[0] * 2**failures for failures, wait_ms in enumerate(waits_ms))
        assert limits.NET_RECONNECT_MAX_MS / 2 < max(waits_ms) <= limits.NET_RECONNECT_MAX_MS
        assert len(set(waits_ms[6:])) > 10  # peers don't come back in step
        b.knows(a).channel.dial(a.id)
        await passes(10, steps=10)
        assert a.send(b, b"at once")
        await passes(10, steps=10)
        assert [frame for _, frame in drained(b.heard)] == [b"at once"]
        await b.endpoint.close()
        assert await next_wait_ms() == waits_ms[0]


async def test_a_wait_is_over_at_its_end(turn_clock, passes, a, b, nowhere, monkeypatch):
    monkeypatch.setattr(limits, "NET_RECONNECT_MIN_MS", 2_000)
    monkeypatch.setattr(limits, "NET_DIAL_MS", 100)
    a.book.add(b.id, nowhere, "manual")
    with turn_clock.stopped():
        assert a.send(b, b"lost")
        while a.holds().connections:
            await passes(1_000)
        assert [turn_clock(1) or a.send(b, b"again") for _ in range(2)] == [False, True]


async def test_no_other_address_is_dialled_when_one_has_answered(turn_clock, passes, a, b, nowhere):
    a.book.add(b.id, nowhere, "gossip")
    a.tap(lambda wire, datagram, to: dialled.add(to) or wire(datagram, to))
    dialled = set()
    with turn_clock.stopped():
        assert a.knows(b).send(b, b"hello")
        await passes(500, steps=50)
    assert (dialled, b.heard.qsize()) == ({b.address}, 1)


async def test_a_link_that_was_hung_up_keeps_nothing_of_its_relay(station):
    relay = Carrier()
    a, b = await station(1, relay=relay), await station(2, relay=relay)
    await a.tells(b)
    a.channel.hang_up(b.id)
    relay.works = False
    with structlog.testing.capture_logs() as told:
        await a.knows(b).tells(b)
    assert "direct_path_established" not in [entry["event"] for entry in told]


def drained(queue: asyncio.Queue) -> list:
    return [queue.get_nowait() for _ in range(queue.qsize())]


async def test_the_largest_frame_may_wait_and_no_peer_would_take_a_larger_one(a, b):
    with pytest.raises(InvariantViolation):
        a.knows(b).send(b, bytes(limits.RAFT_FRAME_BYTES + 1))
    assert a.send(b, bytes(limits.RAFT_FRAME_BYTES))


async def test_unreachable_is_said_once_in_a_while_but_the_loss_of_a_connection_at_once(
    turn_clock, passes, a, b
):
    with turn_clock.stopped():
        for _ in range(10):
            assert not a.send(b, b"no address is known")
            await passes(0.51 * limits.NET_UNREACHABLE_MS)
        assert drained(a.unreachable) == [b.id] * 5
        assert not a.send(b, b"still none")
        await passes()
        assert a.knows(b).send(b, b"hello")
        await passes(10, steps=10)
        await b.endpoint.close()
        while a.holds().connections:
            await passes(1)
        assert drained(a.unreachable) == [b.id] * 2


async def test_relays_are_tried_in_turn(turn_clock, passes, station, b):
    asked = []
    relays = SimpleNamespace(ways_to=lambda _: RELAYS, send=lambda relay, to, _: asked.append((relay, to)))
    a = await station(1, relay=SimpleNamespace(serve=lambda _: relays))
    with turn_clock.stopped():
        for relay in (*RELAYS, RELAYS[0]):
            asked.clear()
            assert a.send(b, b"lost")
            await passes()
            assert set(asked) == {(relay, b.id)}
            await passes(limits.NET_DIAL_MS + 1)
            await passes(limits.NET_RECONNECT_MAX_MS + 1)


async def test_probes_wait_longer_each_round_but_a_new_address_is_probed_at_once(
    turn_clock, passes, station, monkeypatch
):
    async def seconds_of_dials(seconds: int) -> list[int]:
        found = []
        for second in range(seconds):
            before = a.holds().connections
            await passes(1_000)
            found += [second] * (a.holds().connections > before)
        return found

    monkeypatch.setattr(limits, "NET_PROBE_MIN_MS", 4_000)
    relay = Carrier()
    a, b = await station(1, relay=relay), await station(2, relay=relay)
    await a.tells(b)
    monkeypatch.setattr(random.Random, "random", lambda _: 0.5)  # three quarters of the longest wait
    monkeypatch.setattr(limits, "NET_DIAL_MS", 100)
    with turn_clock.stopped():
        assert await seconds_of_dials(3) == []
        for port in (1, 2):
            a.book.add(b.id, ("127.0.0.1", port), "manual")
            dials = await seconds_of_dials(42)
            assert (dials[0], [later - at for at, later in pairwise(dials)]) == (0, [3, 6, 12, 19])


@pytest.mark.parametrize("relay_ms", [100, 120_000], ids=["has failed", "goes on"])
async def test_a_slow_direct_dial_leaves_nothing_of_one_through_a_relay_that(
    turn_clock, passes, station, b, relay_ms
):
    a, held = await station(1, relay=Carrier()), []  # b isn't at the relay
    a.tap(lambda wire, datagram, to: held.append((wire, datagram, to)))
    with turn_clock.stopped(), structlog.testing.capture_logs() as told:
        assert a.knows(b).send(b, b"hello")
        with patch.object(limits, "NET_DIAL_MS", relay_ms):
            await passes(limits.NET_RELAY_AFTER_MS + 1)
        assert a.holds().connections == 2
        await passes(2_000, steps=4)
        for _ in range(20):
            while held:
                wire, datagram, to = held.pop(0)
                wire(datagram, to)
            await passes(1)
        assert (a.paths(), a.holds().connections, b.heard.qsize()) == ({"direct"}, 1, 1)
    assert "direct_path_established" not in [entry["event"] for entry in told]


@pytest.mark.parametrize("seed", range(4))
async def test_whatever_happens_few_connections_are_open_and_in_the_end_one_direct(
    turn_clock, passes, station, nowhere, monkeypatch, seed
):
    monkeypatch.setattr(random.Random, "random", lambda _: 0.5)  # the same waits in each run
    rng, relay, direct = random.Random(seed), Carrier(), SimpleNamespace(works=False)
    problems, ways = [], set()
    asyncio.get_running_loop().set_exception_handler(lambda _, context: problems.append(context))
    a, b = await station(1, relay=relay, idle_ms=4_000), await station(2, relay=relay, idle_ms=4_000)
    a.tap(lambda wire, datagram, to: (direct.works or to != b.address) and wire(datagram, to))
    a.book.add(b.id, nowhere, "manual")
    a.knows(b)
    with turn_clock.stopped(), patch.object(limits, "NET_DIAL_MS", 2_000):
        for _ in range(300):
            match rng.randrange(16):
                case 0:
                    direct.works = not direct.works
                case 1:
                    relay.works = not relay.works
                    a.endpoint.relays_changed()
                case 2:
                    a.channel.hang_up(b.id)
                    assert a.holds().connections <= 1  # one that was replaced may be left
            a.send(b, b"x")
            await passes(rng.choice([10, 250, 1_000]))
            assert a.holds().connections <= 4  # two addresses, the relay, and one that was replaced
            ways |= a.paths()
        direct.works = True
        for _ in range(80):
            a.send(b, b"x")
            await passes(500)
        assert (a.paths(), a.holds().connections, a.holds().replaced, problems) == ({"direct"}, 1, 0, [])
    assert ways == {"direct", relay.URL}
