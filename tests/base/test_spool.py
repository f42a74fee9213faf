"""Spools share a bound on their space, and lose nothing when they reach it."""

from contextlib import ExitStack, closing
from unittest.mock import Mock

import pytest

from aspen.base.spool import Spool
from tests.support.real_node import set_limit
from tests.support.waiting import eventually

MESSAGES = [bytes([number]) * 100 for number in range(10)]


@pytest.fixture(params=[False, True], ids=["on the loop", "in a thread"])
async def open_spool(request, tmp_path, monkeypatch):
    for name, value in {"DELAY_MS": 1, "FILE_BYTES": 200, "BYTES": 1_400, "RESERVE_BYTES": 0}.items():
        set_limit(monkeypatch, f"SPOOL_{name}", value)

    def open_spool(messages):
        source = Mock()
        spool = Spool(
            iter(messages), tmp_path, release=source.release, on_no_space=source.warn, in_thread=request.param
        )
        return stack.enter_context(closing(spool)), source

    with ExitStack() as stack:
        yield open_spool


async def take(spool, count):
    return [await spool.take() for _ in range(count)]


async def test_a_spool_gets_the_space_of_what_another_has_sent(open_spool):
    first, first_source = open_spool(MESSAGES)
    await eventually(lambda: first_source.release.called, "the end of the first source")
    second, second_source = open_spool(MESSAGES)
    await eventually(lambda: second_source.warn.called, "the warning")
    second_source.release.assert_not_called()

    assert await take(first, 7) == MESSAGES[:7]
    await eventually(lambda: second_source.release.called, "the end of the second source")
    assert await take(second, 11) == [*MESSAGES, None]
    second_source.warn.assert_called_once_with("the spool is full")


async def test_more_than_fits_is_passed_on_in_order(open_spool):
    spool, source = open_spool(MESSAGES * 10)
    await eventually(lambda: source.warn.called, "the warning")
    assert await take(spool, 101) == [*MESSAGES * 10, None]


async def test_a_failed_source_does_not_seem_to_have_ended(open_spool):
    failed = []

    def messages():
        yield from MESSAGES
        failed.append(True)
        raise OSError("the store is unreadable")

    spool, source = open_spool(messages())
    await eventually(lambda: failed, "the failure")
    with pytest.raises(OSError, match="unreadable"):
        await take(spool, 11)
    source.warn.assert_not_called()
