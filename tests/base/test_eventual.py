"""A chain of steps has the same outcome whether its links are values, promises or coroutines."""

import asyncio
from itertools import product

import pytest

from aspen.base.eventual import Promise, resolve, then


def value(outcome):
    if isinstance(outcome, Exception):
        raise outcome
    return outcome


def kept_promise(outcome):
    promise = Promise()
    promise.set_result(outcome)
    return promise


def pending_promise(outcome):
    promise = Promise()
    asyncio.get_running_loop().call_soon(promise.set_result, outcome)
    return promise


async def coroutine(outcome):
    await asyncio.sleep(0)
    return value(outcome)


WAITS = (kept_promise, pending_promise, coroutine)
KINDS = (value, *WAITS)


async def test_steps_run_once_and_in_order():
    for first, second, third in product(KINDS, repeat=3):
        errors = []
        chain = then(first("a"), lambda text, kind=second: kind(text + "b"), errors.append)
        chain = then(chain, lambda text, kind=third: kind(text + "c"), errors.append)
        assert (await resolve(chain), errors) == ("abc", [])


@pytest.mark.parametrize("wait", WAITS)
async def test_failed_wait_skips_every_step_and_tells_each(wait):
    failure = ValueError("no")
    results, errors = [], []
    chain = then(then(wait(failure), results.append, errors.append), results.append, errors.append)
    with pytest.raises(ValueError, match="no"):
        await resolve(chain)
    assert (results, errors) == ([], [failure, failure])


@pytest.mark.parametrize(("wait", "failing"), [*product(WAITS, KINDS)])
async def test_failed_step_is_reported_only_to_later_steps(wait, failing):
    failure = ValueError("no")
    results, own_errors, later_errors = [], [], []
    chain = then(wait(1), lambda _: failing(failure), own_errors.append)
    with pytest.raises(ValueError, match="no"):
        await resolve(then(chain, results.append, later_errors.append))
    assert (results, own_errors, later_errors) == ([], [], [failure])


def test_values_and_promises_need_no_event_loop():
    assert then(1, str) == "1"
    promise, heard = Promise(), []
    then(promise, str).listen(heard.append)
    assert (heard, promise.done()) == ([], False)
    promise.set_result(2)
    assert (heard, promise.done()) == (["2"], True)


@pytest.mark.parametrize("outcome", [1, ValueError("no")], ids=["result", "failure"])
async def test_promise_outlives_a_cancelled_waiter(outcome):
    promise, seen = Promise(), []
    waiter = asyncio.create_task(resolve(then(promise, seen.append, seen.append)))
    await asyncio.sleep(0)
    waiter.cancel()
    await asyncio.wait([waiter])
    promise.set_result(outcome)
    assert (waiter.cancelled(), seen) == (True, [outcome])
