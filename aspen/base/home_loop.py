"""Lets a program call an embedded node from any thread.

A node belongs to the event loop in which it started, and has no locks against other threads. A call from
another loop therefore runs in the node's loop, while the caller waits for its result.
"""

from __future__ import annotations

import asyncio
import inspect
import os
from collections.abc import AsyncGenerator, Callable, Coroutine
from functools import wraps
from typing import Any, Final

_EXHAUSTED: Final = object()


class HomeLoop:
    """The event loop that was running when this object was created."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._pid = os.getpid()

    async def run[T](self, call: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Await `call()` in this loop. Raises `RuntimeError` if the loop can't run it."""
        if os.getpid() != self._pid:
            raise RuntimeError("an embedded node can't be used in a forked process: use aspen.client there")
        if asyncio.get_running_loop() is self._loop:
            return await call()
        if not self._loop.is_running():
            raise RuntimeError("the event loop in which this node started is no longer running")
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(call(), self._loop))


def home_loop_of(node: object) -> HomeLoop | None:
    """Return None for a simulated node, which is driven by whoever calls it."""
    return getattr(node, "_home_loop", None)


def runs_in_home_loop[Class: type](cls: Class) -> Class:
    """Make the public asynchronous methods of a class run in the instance's `_home_loop`."""
    for name, method in list(vars(cls).items()):
        if name.startswith("_"):
            continue
        if inspect.iscoroutinefunction(method):
            setattr(cls, name, _wrap_call(method))
        elif inspect.isasyncgenfunction(method):
            setattr(cls, name, _wrap_generator(method))
    return cls


async def _run[T](owner: object, call: Callable[[], Coroutine[Any, Any, T]]) -> T:
    home_loop = home_loop_of(owner)
    return await (call() if home_loop is None else home_loop.run(call))


def _wrap_call[T](method: Callable[..., Coroutine[Any, Any, T]]) -> Callable[..., Coroutine[Any, Any, T]]:
    @wraps(method)
    async def call(self: object, *args: Any, **kwargs: Any) -> T:
        return await _run(self, lambda: method(self, *args, **kwargs))

    return call


def _wrap_generator[T](method: Callable[..., AsyncGenerator[T]]) -> Callable[..., AsyncGenerator[T]]:
    @wraps(method)
    async def iterate(self: object, *args: Any, **kwargs: Any) -> AsyncGenerator[T]:
        items = method(self, *args, **kwargs)

        async def next_item() -> Any:
            return await anext(items, _EXHAUSTED)

        async def close() -> None:
            await items.aclose()

        while (item := await _run(self, next_item)) is not _EXHAUSTED:
            try:
                yield item
            except BaseException:  # The caller has abandoned the generator.
                await _run(self, close)
                raise

    return iterate
