"""Results that are usually ready at once, for code on which a task would cost more than the work itself.

A function that returns an `Eventual` is a plain function. It returns one of three things:

- The result itself, if nothing had to be waited for.
- A `Promise`, if a callback will deliver the result. What follows then runs inside that callback.
- A coroutine, for the rare and complicated waits. Only this case needs a task.

`then` appends a step to any of the three, so that the step is written once. A coroutine gets the result with
`await resolve(...)`. Each `Eventual` must be consumed exactly once.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, cast, overload

from aspen.base.tasks import settle

type _OnError = Callable[[Exception], None] | None


class Promise[T]:
    """Like a future, but it can't be cancelled, and continues without waiting for the event loop."""

    def __init__(self) -> None:
        self.steps: list[tuple[Callable[[Any], object], _OnError]] = []
        self._is_done = False
        self._outcome: object = None
        self._listener: Callable[[object], None] | None = None

    def done(self) -> bool:
        return self._is_done

    def cancelled(self) -> bool:
        return False

    def set_result(self, outcome: object) -> None:
        """Deliver the result. An exception counts as a failure."""
        self._is_done = True
        self._outcome = outcome
        self._continue()

    def set_exception(self, error: Exception) -> None:
        self.set_result(error)

    def listen(self, listener: Callable[[object], None]) -> None:
        """Call `listener`, which must not raise, with an exception or with the last step's `Eventual`."""
        self._listener = listener
        self._continue()

    def _continue(self) -> None:
        if not self._is_done or self._listener is None:
            return
        outcome = self._outcome
        for step, on_error in self.steps:
            if isinstance(outcome, Exception):
                if on_error is not None:
                    on_error(outcome)
                continue
            try:
                outcome = then(outcome, step, on_error)
            except Exception as error:
                outcome = error
        self._listener(outcome)


type Eventual[T] = T | Promise[T] | Coroutine[Any, Any, T]


def is_coroutine(value: object) -> bool:
    """Unlike `inspect.iscoroutine`, this recognizes compiled coroutines too."""
    return hasattr(value, "__await__")


@overload
def then[T, U](
    eventual: Promise[T] | Coroutine[Any, Any, T],
    step: Callable[[T], Eventual[U]],
    on_error: _OnError = None,
) -> Eventual[U]: ...
@overload
def then[T, U](
    eventual: Eventual[T], step: Callable[[T], Eventual[U]], on_error: _OnError = None
) -> Eventual[U]: ...
def then[T, U](
    eventual: Eventual[T], step: Callable[[T], Eventual[U]], on_error: _OnError = None
) -> Eventual[U]:
    """Call `step` with the result as soon as there is one.

    If the wait for it fails, `on_error` is told instead. It must not raise, and the failure stands.
    """
    if isinstance(eventual, Promise):
        eventual.steps.append((step, on_error))
        return cast("Promise[U]", eventual)
    if is_coroutine(eventual):
        return _then_later(eventual, step, on_error)
    return step(cast(T, eventual))


async def _then_later[T, U](eventual: Eventual[T], step: Callable[[T], Eventual[U]], on_error: _OnError) -> U:
    try:
        result = await resolve(eventual)
    except Exception as error:
        if on_error is not None:
            on_error(error)
        raise
    return await resolve(step(result))


async def resolve[T](eventual: Eventual[T]) -> T:
    """Wait for the result."""
    value: Any = eventual
    while isinstance(value, Promise):
        future: asyncio.Future[object] = asyncio.get_running_loop().create_future()
        value.listen(partial(settle, future))
        value = await future
        if isinstance(value, Exception):
            raise value
    return cast(T, await value if is_coroutine(value) else value)
