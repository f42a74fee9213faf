"""A long task sleeps only while there is other work."""

import asyncio
import socket
import threading
import time

import pytest

from aspen.base.tasks import PACE_SAVED_MS, OtherWork, SleepWhileBusy

pytestmark = pytest.mark.both_loops


class ScriptedWork:
    """Other work with a clock that advances only during sleeps."""

    def __init__(self):
        self.now_ms = 0
        self.pending_ms = 0
        self._sleep = SleepWhileBusy(self, lambda: self.now_ms / 1_000)

    async def is_waiting(self):
        return self.pending_ms > 0

    async def runs_during(self, seconds):
        was_busy = self.pending_ms > 0
        self.now_ms += round(seconds * 1_000)
        self.pending_ms -= round(seconds * 1_000)
        return was_busy

    def watch_threads(self):
        pass

    async def slept_ms(self, after_working_ms):
        started_at_ms = self.now_ms
        await self._sleep(after_working_ms / 1_000)
        return self.now_ms - started_at_ms


async def test_idle_node_never_sleeps():
    assert await ScriptedWork().slept_ms(after_working_ms=100) == 0


async def test_sleep_ends_with_the_first_quiet_slice():
    work = ScriptedWork()
    work.pending_ms = 3
    assert await work.slept_ms(after_working_ms=100) == 4


async def test_busy_node_gets_the_saved_time_once_and_then_half_of_the_time():
    work = ScriptedWork()
    await work.slept_ms(after_working_ms=100)
    work.pending_ms = 1_000
    assert [await work.slept_ms(after_working_ms=9.5) for _ in range(3)] == [10 + PACE_SAVED_MS, 10, 10]


def compute():
    ends_at = time.process_time() + 0.001
    while time.process_time() < ends_at:
        pass


async def test_arriving_request_is_other_work():
    loop = asyncio.get_running_loop()
    client, server = socket.socketpair()
    with client, server:
        loop.add_reader(server, compute)
        client.send(b"request")
        try:
            assert await OtherWork().is_waiting()
            assert await OtherWork().runs_during(0.001)
        finally:
            loop.remove_reader(server)


async def test_thread_is_other_work_unless_the_task_has_waited(monkeypatch):
    monkeypatch.setattr("aspen.base.tasks.PACE_IDLE_US", float("inf"))  # Ignores the event loop.
    other_work = OtherWork()
    other_work.watch_threads()
    thread = threading.Thread(target=time.sleep, args=(0.001,))
    thread.start()
    thread.join()
    assert await other_work.is_waiting()

    other_work.watch_threads()
    # A thread that finished at once wouldn't make this task wait.
    has_waited = threading.Event()
    asyncio.get_running_loop().call_soon(has_waited.set)
    await asyncio.to_thread(has_waited.wait)
    assert not await other_work.is_waiting()
