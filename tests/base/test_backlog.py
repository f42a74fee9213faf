"""The rules by which background work is isolated, retried and found overdue."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from aspen.base import limits
from aspen.base.backlog import WORK_SLOW_ITEMS, Backlog
from aspen.cluster.duties import LeaderTaskRunner
from aspen.errors import LevelTooLow, Overloaded
from aspen.raft.core.ports import Clock
from tests.support.waiting import eventually


class Leader:
    def __init__(self) -> None:
        self.now_ms = 0
        self.term = 1
        clock = Clock(lambda: self.now_ms, lambda: 0)
        self.backlog = Backlog("sweep", clock=clock.monotonic_ms)
        self.runner = LeaderTaskRunner(lambda: self.term, clock)
        self.run = AsyncMock(return_value=False)

    def start(self, **attributes) -> None:
        self.runner.start([SimpleNamespace(name="sweep", interval_ms=600_000, run=self.run, **attributes)])

    async def run_once(self, effect) -> None:
        self.run.reset_mock()
        self.run.side_effect = effect
        self.runner.wake()
        await eventually(lambda: self.run.await_count)

    def overdue_runs(self) -> list[str]:
        return [due.error for backlog in self.runner.backlogs() for due in backlog.overdue().values()]


@pytest.fixture
async def leader(monkeypatch):
    monkeypatch.setattr("aspen.base.backlog.WORK_PATIENCE_MS", 5)
    monkeypatch.setattr(limits, "WORK_RETRY_MS", 5)
    leader = Leader()
    yield leader
    await leader.runner.stop()
    await leader.backlog.reset()


async def hang(*_) -> None:
    await asyncio.Event().wait()


async def test_failed_and_slow_items_hold_up_no_other(leader):
    done = []

    async def work(item):
        if item == "slow":
            await hang()
        if item in ("busy", "bug"):
            raise Overloaded("too busy") if item == "busy" else KeyError("a secret")
        done.append(item)

    await leader.backlog.work_through(["slow", "busy", "bug", "fine"], work)
    await eventually(lambda: done == ["fine"])
    assert leader.backlog.errors() == {"busy": "too busy", "bug": "internal error: KeyError"}


async def test_slow_attempts_are_bounded_and_not_repeated(leader):
    work = AsyncMock(side_effect=hang)
    for _ in range(WORK_SLOW_ITEMS):
        await leader.backlog.work_off(range(100), work, concurrency=2)
    assert [call.args[0] for call in work.await_args_list] == list(range(2 + WORK_SLOW_ITEMS))


async def test_backoff_doubles(leader):
    failed_at_ms = []

    async def fail(_):
        failed_at_ms.append(leader.now_ms)
        raise Overloaded("too busy")

    for leader.now_ms in range(40):
        await leader.backlog.work_off(["item"], fail, concurrency=1)
    assert failed_at_ms == [0, 5, 15, 35]


async def test_only_a_comparison_or_progress_keeps_an_item_from_being_overdue(leader):
    backlog = leader.backlog
    for item in ("seems done", "done", "advances"):
        backlog.mark_due(item)
    backlog.extend("fails", limits.WORK_LONG_STEP_MS)
    backlog.record_error("fails", "too busy")
    await backlog.work_through(["seems done"], AsyncMock())
    leader.now_ms = limits.WORK_OVERDUE_MS - 1
    assert not backlog.overdue()
    backlog.mark_done("done")
    backlog.extend("advances")
    backlog.extend("fails")
    leader.now_ms += 1
    assert list(backlog.overdue()) == ["seems done", "fails"]


@pytest.mark.parametrize("extra_ms", [0, limits.WORK_LONG_STEP_MS])
async def test_task_that_hangs_is_overdue(leader, extra_ms):
    leader.start(has_long_runs=bool(extra_ms))
    await leader.run_once(hang)
    leader.now_ms = extra_ms + limits.WORK_OVERDUE_MS - 1
    assert leader.overdue_runs() == []
    leader.now_ms += 1
    assert leader.overdue_runs() == [""]


async def test_long_run_that_advances_is_not_overdue(leader):
    leader.start(backlogs=[leader.backlog])
    await leader.run_once(hang)
    leader.now_ms = limits.WORK_OVERDUE_MS
    await leader.backlog.work_through(["item"], AsyncMock())
    await eventually(lambda: not leader.overdue_runs())


async def test_task_that_fails_every_other_run_is_overdue_until_it_recovers(leader):
    leader.start()
    for expected in ([], [], ["timed out"]):
        await leader.run_once(Overloaded("timed out"))
        await leader.run_once(None)
        assert leader.overdue_runs() == expected
        leader.now_ms += limits.WORK_OVERDUE_MS // 2
    leader.now_ms += limits.WORK_OVERDUE_MS
    await eventually(lambda: not leader.overdue_runs(), "the task is retried before its interval ends")


async def test_waiting_for_an_upgrade_is_not_overdue(leader):
    leader.start()
    await leader.run_once(LevelTooLow("a member is older"))
    leader.now_ms = limits.WORK_OVERDUE_MS
    assert leader.overdue_runs() == []


async def test_attempts_end_with_leadership_and_resume_with_it(leader):
    work = AsyncMock(side_effect=hang)

    async def run(*_):
        await leader.backlog.work_through(range(100), work)

    leader.start(backlogs=[leader.backlog])
    await leader.run_once(run)
    await eventually(lambda: work.await_count)
    leader.term = None
    leader.runner.follow_leadership()
    work.reset_mock()
    await leader.backlog.wait()
    assert not work.await_count
    leader.term = 2
    await eventually(lambda: work.await_count)
    assert work.await_args_list[0].args == (0,)
