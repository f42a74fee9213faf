"""Worker processes for PUTs of packets: they come with the load, and no acknowledged write goes with them."""

import os
import signal

import pytest
from clients import Published, sign
from load import missing_at, put_all
from processes import put_workers, session_members, wait_until

PROCESSORS = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else 1


def burst() -> list[Published]:
    return [sign(f"number={number}") for number in range(300)]


@pytest.mark.long
@pytest.mark.skipif(PROCESSORS < 2, reason="the workers need a second processor")
async def test_killed_workers_are_replaced_and_a_node_that_stops_under_load_loses_nothing(single):
    (node,), acknowledged = single, []

    async def started_by_load(before: int) -> set[int]:
        while not (pids := put_workers(node.pid)):
            acknowledged.extend((await put_all(burst(), [node])).acknowledged)
        wait_until(lambda: node.log().count("put_workers_ready") > before, "a worker is ready", 30)
        return pids

    def kill() -> None:
        for pid in killed:
            os.kill(pid, signal.SIGKILL)

    assert not put_workers(node.pid)
    killed = await started_by_load(0)
    ready = node.log().count("put_workers_ready")
    outcome = await put_all(burst(), [node], kill_after=100, kill=kill)
    assert not outcome.refused
    assert not await started_by_load(ready) & killed
    last = await put_all(burst(), [node], kill_after=100, kill=node.process.terminate)
    assert node.process.wait(30) == 0
    wait_until(lambda: not session_members(node.pid), "all of the node's processes have ended", 30)
    single.restore()
    assert not await missing_at(node, acknowledged + outcome.acknowledged + last.acknowledged)
