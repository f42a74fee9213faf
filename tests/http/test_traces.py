"""Request ids: whose they are, how many are followed, and what is said of slow requests."""

import asyncio
import time

import pytest
import structlog

from aspen.limits import TRACES, TRACES_PER_S
from aspen.raft.core.ports import ApplyJob
from aspen.telemetry.tracing import RequestIds, Trace
from tests.support.http.http_fakes import Client, turns_until, within
from tests.support.http.served_node import get


def test_only_what_looks_like_an_id_is_taken():
    ids = RequestIds("p")
    assert ids.of("a.B-9:/x=") == ("a.B-9:/x=", True)
    for other in (None, "", "a b", "a\r\nX: y", "é", "x" * 65):
        made, given = ids.of(other)
        assert (made[:2], given) == ("p-", False)
    assert len({ids.of(None)[0] for _ in range(100)}) == 100


async def test_strangers_can_not_have_everything_followed(node):
    requests = [get("/", f"X-Request-Id: flood-{n}\r\n") for n in range(3 * TRACES)]
    with structlog.testing.capture_logs() as told:
        began_s, line = time.monotonic(), await node.sent(get("/") + b"".join(requests))
        ids = [(await line.answer()).headers["x-request-id"] for _ in range(1 + 3 * TRACES)]
    followed = [entry["request_id"] for entry in told if entry["event"] == "request_answered"]
    assert followed[:TRACES] == ids[1 : 1 + TRACES] == [f"flood-{n}" for n in range(TRACES)]
    assert len(followed) <= TRACES + (time.monotonic() - began_s) * TRACES_PER_S


def test_stages_add_up_to_the_whole():
    trace = Trace("id", False, 10.0)
    assert trace.stages_ms(10.5) == {"answer": 500.0}
    trace.received_s, trace.verified_s, trace.queued_s = 10.25, 10.5, 10.75
    trace.written = ApplyJob((), handed_s=11.0, begun_s=11.125, applied_s=11.25, durable_s=12.0)
    quarters = dict.fromkeys(("receive", "verify", "queue", "commit", "answer"), 250.0)
    assert trace.stages_ms(12.25) == quarters | {"writer": 125.0, "apply": 125.0, "sync": 750.0}


@pytest.mark.parametrize("slow_ms", [0, 2_000])
async def test_slow_operations_are_logged_within_bounds(turn_clock, nodes, slow_ms):
    async def take(seconds: float, count: int) -> None:
        node.held, before = asyncio.Event(), len(node.commands)
        puts = [asyncio.create_task(Client(node.address).put("/v1/kv/x", b"")) for _ in range(count)]
        await turns_until(lambda: len(node.commands) == before + count)
        turn_clock(seconds)
        node.held.set()
        await asyncio.gather(*puts)

    node = await nodes.start(slow_operation_ms=slow_ms, SLOW_LINES=3, SLOW_LINES_PER_S=1)
    with structlog.testing.capture_logs() as told, turn_clock.stopped():
        for seconds, count in ((1.999, 1), (2.001, 5), (2.25, 2)):
            await take(seconds, count)
    slow = [line for line in told if line.get("operation") == "http"]
    expected = [(2_001, None)] * 3 + [(2_250, 2), (2_250, None)]
    assert [(line["ms"], line.get("unlogged")) for line in slow] == (expected if slow_ms else [])
    assert all((line["event"], line["log_level"]) == ("slow_operation", "warning") for line in slow)


async def test_a_followed_or_slow_request_says_what_it_was(turn_clock, nodes):
    node = await nodes.start(slow_operation_ms=60_000)
    node.held = asyncio.Event()
    with structlog.testing.capture_logs() as told:
        slow = asyncio.create_task(node.put("/v1/kv/" + "k" * 400, b"", X_Request_Id="one"))
        await within(30, lambda: bool(node.commands))
        turn_clock(61)
        node.held.set()
        await slow
        await node.get("/")
    told = [line for line in told if "path" in line]
    assert [line["event"] for line in told] == ["request_answered", "slow_operation"]
    assert all(line["request_id"] == "one" and len(line["path"]) == 200 for line in told)


async def test_who_waits_as_long_as_asked_is_not_slow(turn_clock, nodes):
    node = await nodes.start(slow_operation_ms=20_000)
    with structlog.testing.capture_logs() as told:
        profile = Client(node.address).post("/v1/cluster/profile", {"seconds": 30})
        answers = asyncio.gather(node.get("/v1/services/web?after=0&wait_ms=30000"), profile)
        await within(30, lambda: bool(node.barriers))
        while not answers.done():
            turn_clock(5)
            await asyncio.wait({answers}, timeout=0.02)
    assert [answer.status for answer in answers.result()] == [200, 200]
    assert not [line for line in told if "path" in line]
