"""Periodic leader tasks run only while the member is the leader."""

import asyncio
from unittest.mock import AsyncMock

from aspen.errors import NoLeader
from tests.support.driver.in_process import cluster


async def test_task_runs_only_on_leader_and_receives_its_tenure(tmp_path):
    led_for: list[int] = []

    async def duty(now_ms: int, led_for_ms: int) -> bool:
        led_for.append(led_for_ms)
        return len(led_for) == 1  # more work is due, so the task runs again immediately

    async with cluster(tmp_path, 2) as members:
        one = members[1]
        two = members[2]
        leaders = AsyncMock(return_value=False)
        async with (
            one.with_leader_task(leaders),
            two.with_leader_task(duty, lambda: 1_000 + 10 * len(led_for)),
        ):
            for _term in range(2):
                before = len(led_for)
                turns = leaders.await_count
                await one.until(lambda turns=turns: leaders.await_count > turns + 3)
                assert len(led_for) == before
                await one.control.transfer_leader(2)
                await two.until(lambda before=before: len(led_for) >= before + 5)
                assert led_for[before : before + 5] == [0, 10, 20, 30, 40]
                await two.control.transfer_leader(1)


async def test_failed_task_runs_again(lone):
    outcomes = [NoLeader("nobody leads"), ValueError("a bug")]
    done = asyncio.Event()

    async def duty(now_ms: int, led_for_ms: int) -> None:
        if outcomes:
            raise outcomes.pop(0)
        done.set()

    async with lone.with_leader_task(duty):
        await asyncio.wait_for(done.wait(), 30)


async def test_task_yields_to_the_event_loop_between_batches(lone):
    has_yielded = asyncio.Event()
    observed: asyncio.Queue[bool] = asyncio.Queue()

    async def duty(now_ms: int, led_for_ms: int) -> bool:
        observed.put_nowait(has_yielded.is_set())
        asyncio.get_running_loop().call_soon(has_yielded.set)
        return observed.qsize() == 1

    async with lone.with_leader_task(duty):
        assert [await observed.get(), await observed.get()] == [False, True]
