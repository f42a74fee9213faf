"""Worker processes for PUTs of packets: they come with the load, and no acknowledged write goes with them."""

import os
import signal

import pytest
from clients import Published, sign
from cluster import NodeProcess
from load import missing_at, put_all
from processes import put_workers, session_members, wait_until

pytestmark = pytest.mark.skipif(
    not hasattr(os, "sched_getaffinity") or len(os.sched_getaffinity(0)) < 2,
    reason="the workers need a second processor",
)
BURST = 300


def some(count: int = BURST) -> list[Published]:
    return [sign(f"number={number}") for number in range(count)]


async def started_by_load(node: NodeProcess) -> tuple[set[int], list[Published]]:
    """The workers that a load has started, and the packets acknowledged meanwhile."""
    acknowledged = []
    while not (pids := put_workers(node.pid)):
        acknowledged += (await put_all(some(), [node])).acknowledged
    return pids, acknowledged


async def test_killed_workers_lose_nothing_and_are_replaced(single):
    (node,) = single
    assert not put_workers(node.pid)
    pids, acknowledged = await started_by_load(node)
    # They take connections once they have started.
    wait_until(lambda: "put_workers_ready" in node.log(), "a worker is ready", timeout_s=30)

    def kill() -> None:
        for pid in pids:
            os.kill(pid, signal.SIGKILL)

    outcome = await put_all(some(), [node], kill_after=100, kill=kill)
    assert not outcome.refused
    acknowledged += outcome.acknowledged
    others, more = await started_by_load(node)
    assert not others & pids
    assert not await missing_at(node, acknowledged + more)


async def test_a_node_that_stops_under_load_keeps_what_it_acknowledged(single):
    (node,) = single
    session = node.pid
    _, acknowledged = await started_by_load(node)
    wait_until(lambda: "put_workers_ready" in node.log(), "a worker is ready", timeout_s=30)
    process = node.process
    assert process is not None
    outcome = await put_all(some(), [node], kill_after=100, kill=process.terminate)
    assert process.wait(30) == 0
    wait_until(lambda: not session_members(session), "all of the node's processes have ended", timeout_s=30)
    single.restore()
    assert not await missing_at(node, acknowledged + outcome.acknowledged)
