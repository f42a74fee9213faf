"""The link to one peer: when it dials, which path it uses, and which connections it keeps.

The clock is frozen, so that every delay is exact.
"""

import asyncio
import random
from itertools import pairwise
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import structlog.testing

from aspen.base import limits
from aspen.errors import InvariantViolation
from aspen.peers.link import (
    NET_DIAL_BACKLOG_BYTES,
    NET_RECONNECT_MAX_MS,
    NET_RELAY_AFTER_MS,
    NET_UNREACHABLE_REPORT_INTERVAL_MS,
)
from tests.support.net.peers import InMemoryRelay
from tests.support.tiers import seeds

pytestmark = [pytest.mark.thorough, pytest.mark.both_loops]

RELAYS = ["wss://a/relay", "wss://b/relay"]


@pytest.fixture
def advance(turn_clock):
    async def advance(ms: float = 0, steps: int = 1) -> None:
        """Advance the clock in steps, running due callbacks after each. QUIC pacing needs several steps."""
        for _ in range(steps):
            turn_clock(ms / steps / 1_000)
            for _ in range(30):
                await asyncio.sleep(0)

    return advance


async def test_backoff_grows_with_jitter_and_resets_when_the_peer_dials(
    turn_clock, advance, start_peer, a, b
):
    async def next_wait_ms() -> int:
        while a.resource_counts().connections:
            await advance(10)
        turn_clock(-0.000_01)  # Keep rounding from ending a delay one step early.
        for waited_ms in range(0, 3_000, 10):
            turn_clock(0.01)
            # Filling the backlog exactly shows that no frame is left from the previous attempt.
            if a.send(b, b"lost") and a.send(b, bytes(NET_DIAL_BACKLOG_BYTES - 4)):
                await advance()
                return waited_ms
        pytest.fail("it never dials again")

    impostor = await start_peer(3, identity=b.identity, cookie="another cookie")
    with turn_clock.stopped():
        assert a.add_peer(impostor).send(b, b"lost")
        await advance()
        waits_ms = [await next_wait_ms() for _ in range(30)]
        assert waits_ms[0] == min(waits_ms) == limits.NET_RECONNECT_MIN_MS
        assert all(wait_ms <= waits_ms[0] * 2**failures for failures, wait_ms in enumerate(waits_ms))
        assert NET_RECONNECT_MAX_MS / 2 < max(waits_ms) <= NET_RECONNECT_MAX_MS
        assert len(set(waits_ms[6:])) > 10  # Jitter keeps peers from reconnecting in lockstep.
        b.add_peer(a).channel.dial(a.id)
        await advance(10, steps=10)
        assert a.send(b, b"at once")
        await advance(10, steps=10)
        assert [frame for _, frame in drain(b.inbox)] == [b"at once"]
        await b.endpoint.close()
        assert await next_wait_ms() == waits_ms[0]


async def test_backoff_ends_exactly_at_its_deadline(turn_clock, advance, a, b, nowhere, monkeypatch):
    monkeypatch.setattr(limits, "NET_RECONNECT_MIN_MS", 2_000)
    monkeypatch.setattr(limits, "NET_DIAL_MS", 100)
    a.book.add(b.id, nowhere, "manual")
    with turn_clock.stopped():
        assert a.send(b, b"lost")
        while a.resource_counts().connections:
            await advance(1_000)
        assert [turn_clock(1) or a.send(b, b"again") for _ in range(2)] == [False, True]


async def test_no_other_address_is_dialled_when_one_has_answered(turn_clock, advance, a, b, nowhere):
    a.book.add(b.id, nowhere, "gossip")
    a.tap(lambda wire, datagram, to: dialled.add(to) or wire(datagram, to))
    dialled = set()
    with turn_clock.stopped():
        assert a.add_peer(b).send(b, b"hello")
        await advance(500, steps=50)
    assert (dialled, b.inbox.qsize()) == ({b.address}, 1)


async def test_hanging_up_clears_the_relay_state(start_peer):
    relay = InMemoryRelay()
    a = await start_peer(1, relay=relay)
    b = await start_peer(2, relay=relay)
    await a.deliver_to(b)
    a.channel.hang_up(b.id)
    relay.works = False
    with structlog.testing.capture_logs() as logs:
        await a.add_peer(b).deliver_to(b)
    assert "direct_path_established" not in [entry["event"] for entry in logs]


def drain(queue: asyncio.Queue) -> list:
    return [queue.get_nowait() for _ in range(queue.qsize())]


async def test_largest_frame_is_queued_and_a_larger_one_raises(a, b):
    with pytest.raises(InvariantViolation):
        a.add_peer(b).send(b, bytes(limits.RAFT_FRAME_BYTES + 1))
    assert a.send(b, bytes(limits.RAFT_FRAME_BYTES))


async def test_unreachable_reports_are_throttled_except_on_connection_loss(turn_clock, advance, a, b):
    with turn_clock.stopped():
        for _ in range(10):
            assert not a.send(b, b"no address is known")
            await advance(0.51 * NET_UNREACHABLE_REPORT_INTERVAL_MS)
        assert drain(a.unreachable) == [b.id] * 5
        assert not a.send(b, b"still none")
        await advance()
        assert a.add_peer(b).send(b, b"hello")
        await advance(10, steps=10)
        await b.endpoint.close()
        while a.resource_counts().connections:
            await advance(1)
        assert drain(a.unreachable) == [b.id] * 2


async def test_relays_are_tried_in_turn(turn_clock, advance, start_peer, b):
    sent_via = []
    relays = SimpleNamespace(
        candidate_relays=lambda _: RELAYS, send=lambda relay, to, _: sent_via.append((relay, to))
    )
    a = await start_peer(1, relay=SimpleNamespace(serve=lambda _: relays))
    with turn_clock.stopped():
        for relay in (*RELAYS, RELAYS[0]):
            sent_via.clear()
            assert a.send(b, b"lost")
            await advance()
            assert set(sent_via) == {(relay, b.id)}
            await advance(limits.NET_DIAL_MS + 1)
            await advance(NET_RECONNECT_MAX_MS + 1)


async def test_probes_back_off_but_a_new_address_is_probed_immediately(
    turn_clock, advance, start_peer, monkeypatch
):
    async def seconds_of_dials(seconds: int) -> list[int]:
        dial_times = []
        for second in range(seconds):
            before = a.resource_counts().connections
            await advance(1_000)
            if a.resource_counts().connections > before:
                dial_times.append(second)
        return dial_times

    monkeypatch.setattr("aspen.peers.link.NET_PROBE_MIN_MS", 4_000)
    relay = InMemoryRelay()
    a = await start_peer(1, relay=relay)
    b = await start_peer(2, relay=relay)
    await a.deliver_to(b)
    # Each delay is three quarters of its maximum.
    monkeypatch.setattr(random.Random, "random", lambda _: 0.5)
    monkeypatch.setattr(limits, "NET_DIAL_MS", 100)
    with turn_clock.stopped():
        assert await seconds_of_dials(3) == []
        for port in (1, 2):
            a.book.add(b.id, ("127.0.0.1", port), "manual")
            dials = await seconds_of_dials(42)
            assert (dials[0], [later - at for at, later in pairwise(dials)]) == (0, [3, 6, 12, 19])


@pytest.mark.parametrize("relay_ms", [100, 120_000], ids=["failed", "pending"])
async def test_slow_direct_dial_cleans_up_the_relayed_dial(turn_clock, advance, start_peer, b, relay_ms):
    # `b` isn't connected to the NAT relay.
    a = await start_peer(1, relay=InMemoryRelay())
    held = []
    a.tap(lambda wire, datagram, to: held.append((wire, datagram, to)))
    with turn_clock.stopped(), structlog.testing.capture_logs() as logs:
        assert a.add_peer(b).send(b, b"hello")
        with patch.object(limits, "NET_DIAL_MS", relay_ms):
            await advance(NET_RELAY_AFTER_MS + 1)
        assert a.resource_counts().connections == 2
        await advance(2_000, steps=4)
        for _ in range(20):
            while held:
                wire, datagram, to = held.pop(0)
                wire(datagram, to)
            await advance(1)
        assert (a.paths(), a.resource_counts().connections, b.inbox.qsize()) == ({"direct"}, 1, 1)
    assert "direct_path_established" not in [entry["event"] for entry in logs]


@pytest.mark.parametrize("seed", seeds(2, large=4))
async def test_connections_stay_bounded_and_converge_to_one_direct_path(
    turn_clock, advance, start_peer, nowhere, monkeypatch, seed
):
    monkeypatch.setattr(random.Random, "random", lambda _: 0.5)  # Make the delays deterministic.
    rng = random.Random(seed)
    relay = InMemoryRelay()
    direct = SimpleNamespace(works=False)
    errors = []
    paths_used = set()
    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
    a = await start_peer(1, relay=relay, idle_ms=4_000)
    b = await start_peer(2, relay=relay, idle_ms=4_000)
    a.tap(lambda wire, datagram, to: (direct.works or to != b.address) and wire(datagram, to))
    a.book.add(b.id, nowhere, "manual")
    a.add_peer(b)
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
                    assert a.resource_counts().connections <= 1  # A replaced connection may remain.
            a.send(b, b"x")
            await advance(rng.choice([10, 250, 1_000]))
            assert (
                a.resource_counts().connections <= 4
            )  # Two addresses, the NAT relay and a replaced connection.
            paths_used |= a.paths()
        direct.works = True
        for _ in range(80):
            a.send(b, b"x")
            await advance(500)
        assert (a.paths(), a.resource_counts().connections, a.resource_counts().replaced, errors) == (
            {"direct"},
            1,
            0,
            [],
        )
    assert paths_used == {"direct", relay.URL}
