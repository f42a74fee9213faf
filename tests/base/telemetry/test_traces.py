"""Request IDs, the rate limit on tracing, and the logging of slow requests."""

import asyncio
import re
import time

import pytest
import structlog

from aspen.base.limits import TRACES_BURST, TRACES_PER_S
from aspen.base.telemetry.tracing import Trace
from aspen.raft.core.ports import ApplyJob
from tests.support.http.http_fakes import Client, get, turns_until
from tests.support.waiting import eventually

pytestmark = pytest.mark.both_loops


async def test_only_well_formed_request_ids_are_accepted(empty_node):
    async def assigned(sent: str) -> str:
        return (await empty_node.exchange(get("/", f"X-Request-Id: {sent}\r\n"))).headers["x-request-id"]

    assert await assigned("a.B-9:/x=") == "a.B-9:/x="
    generated = {await assigned(other) for other in ("", "a b", "a\tb", "é", "x" * 65)}
    assert len(generated) == 5
    assert all(re.fullmatch("[0-9a-f]{8}-[0-9a-f]+", each) for each in generated)


async def test_client_requested_tracing_is_rate_limited(empty_node):
    requests = [get("/", f"X-Request-Id: flood-{n}\r\n") for n in range(3 * TRACES_BURST)]
    with structlog.testing.capture_logs() as logs:
        start_s = time.monotonic()
        conn = await empty_node.connect(get("/") + b"".join(requests))
        ids = [(await conn.response()).headers["x-request-id"] for _ in range(1 + 3 * TRACES_BURST)]
    traced = [entry["request_id"] for entry in logs if entry["event"] == "request_answered"]
    assert traced[:TRACES_BURST] == ids[1 : 1 + TRACES_BURST] == [f"flood-{n}" for n in range(TRACES_BURST)]
    assert len(traced) <= TRACES_BURST + (time.monotonic() - start_s) * TRACES_PER_S


def test_stages_add_up_to_the_total():
    trace = Trace("id", False, 10.0)
    assert trace.stages_ms(10.5) == {"answer": 500.0}
    trace.received_s = 10.25
    trace.verified_s = 10.5
    trace.queued_s = 10.75
    trace.written = ApplyJob((), handed_s=11.0, begun_s=11.125, applied_s=11.25, durable_s=12.0)
    quarters = dict.fromkeys(("receive", "verify", "queue", "commit", "answer"), 250.0)
    assert trace.stages_ms(12.25) == quarters | {"writer": 125.0, "apply": 125.0, "sync": 750.0}


@pytest.mark.parametrize("slow_ms", [0, 2_000])
async def test_slow_operations_are_logged_within_bounds(turn_clock, nodes, slow_ms):
    async def run_slow_puts(seconds: float, count: int) -> None:
        node.held = asyncio.Event()
        before = len(node.commands)
        # A write with a TTL has a log entry of its own.
        puts = [
            asyncio.create_task(Client(node.address).put("/v1/kv/x?ttl_ms=60000", b"")) for _ in range(count)
        ]
        await turns_until(lambda: len(node.commands) == before + count)
        turn_clock(seconds)
        node.held.set()
        await asyncio.gather(*puts)

    node = await nodes.start(slow_operation_ms=slow_ms, SLOW_LINES_BURST=3, SLOW_LINES_PER_S=1)
    with structlog.testing.capture_logs() as logs, turn_clock.stopped():
        for seconds, count in ((1.999, 1), (2.001, 5), (2.25, 2)):
            await run_slow_puts(seconds, count)
    slow = [entry for entry in logs if entry.get("operation") == "http"]
    expected = [(2_001, None)] * 3 + [(2_250, 2), (2_250, None)]
    assert [(entry["ms"], entry.get("unlogged")) for entry in slow] == (expected if slow_ms else [])
    assert all((entry["event"], entry["log_level"]) == ("slow_operation", "warning") for entry in slow)


async def test_traced_and_slow_requests_log_their_id_and_path(turn_clock, nodes):
    node = await nodes.start(slow_operation_ms=60_000)
    node.held = asyncio.Event()
    with structlog.testing.capture_logs() as logs:
        slow = asyncio.create_task(node.put("/v1/kv/" + "k" * 400, b"", X_Request_Id="one"))
        await eventually(lambda: bool(node.commands))
        turn_clock(61)
        node.held.set()
        await slow
        await node.get("/")
    logs = [entry for entry in logs if "path" in entry]
    assert [entry["event"] for entry in logs] == ["request_answered", "slow_operation"]
    assert all(entry["request_id"] == "one" and len(entry["path"]) == 200 for entry in logs)


async def test_intentional_waits_are_not_logged_as_slow(turn_clock, nodes):
    node = await nodes.start(slow_operation_ms=20_000)
    with structlog.testing.capture_logs() as logs:
        profile = Client(node.address).post("/v1/cluster/profile", {"seconds": 30})
        responses = asyncio.gather(node.get("/v1/services/web?after=0&wait_ms=30000"), profile)
        await eventually(lambda: bool(node.barriers))
        while not responses.done():
            turn_clock(5)
            await asyncio.wait({responses}, timeout=0.02)
    assert [response.status for response in responses.result()] == [200, 200]
    assert not [entry for entry in logs if "path" in entry]
