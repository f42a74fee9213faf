"""The housekeeper: duties run while the node leads, and only then."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import asynccontextmanager
from types import SimpleNamespace

from aspen.errors import NoLeader
from aspen.services.housekeeping import Housekeeper


@asynccontextmanager
async def sweeping(keeper: Housekeeper, run: Callable[[int, int], Awaitable[bool]]):
    keeper.add(SimpleNamespace(name="sweep", interval_ms=1, run=run))
    keeper.start()
    try:
        yield
    finally:
        await keeper.stop()


async def test_a_duty_runs_in_the_terms_this_node_leads():
    term: int | None = None
    clock_ms = 0
    turns: list[int] = []
    enough = asyncio.Event()

    async def told(now_ms: int, led_for_ms: int) -> bool:
        nonlocal clock_ms
        assert term is not None
        turns.append(led_for_ms)
        clock_ms += 10
        if len(turns) % 5 == 0:
            enough.set()
        return len(turns) == 1  # more is due: its next turn comes at once

    async with sweeping(Housekeeper(lambda: term, lambda: 1_000, lambda: clock_ms), told):
        await asyncio.sleep(0.02)
        assert not turns
        term = 3
        await asyncio.wait_for(enough.wait(), 30)
        assert turns[:5] == [0, 10, 20, 30, 40]
        enough.clear()
        turns.clear()
        term = 4
        await asyncio.wait_for(enough.wait(), 30)
        assert 0 in turns  # a new term starts the count anew


async def test_a_duty_that_fails_has_its_next_turn():
    turns = 0
    enough = asyncio.Event()

    async def told(now_ms: int, led_for_ms: int) -> bool:
        nonlocal turns
        turns += 1
        if turns == 1:
            raise NoLeader("nobody leads")
        if turns == 2:
            raise ValueError("a bug")
        enough.set()
        return False

    async with sweeping(Housekeeper(lambda: 1, lambda: 0, lambda: 0), told):
        await asyncio.wait_for(enough.wait(), 30)
