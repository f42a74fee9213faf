"""An event loop in a background thread, on which the blocking client runs its calls.

The thread is always one of the operating system. Under gevent, `threading.Thread` starts a greenlet instead.
A loop in a greenlet would stop renewing leases whenever the program computes, and asyncio would report it as
running to all other greenlets, upon which Django refuses to use its database. The callers, however, may well
be greenlets. They wait for a `Flag`, which lets the other greenlets run.

A forked child has a copy of the loop, but no thread that runs it. The child must leave that copy alone,
because it shares its sockets and its epoll instance with the parent. Even freeing it would close connections
and run the `finally` blocks of its tasks, so a loop stays in `_RUNNING` until its own thread has ended.

While the interpreter shuts down, daemon threads no longer run, but finalizers may still use a client. It then
counts as closed, and nothing waits for its thread.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import os
import sys
from _queue import Empty, SimpleQueue  # gevent replaces these in `queue`.
from _thread import RLock
from collections.abc import Callable, Coroutine
from contextlib import AbstractAsyncContextManager, suppress
from functools import partial
from importlib import import_module
from typing import Any, Final

from aspen.base.limits import CLIENT_REQUEST_MS

_RUNNING: Final[set[LoopThread]] = set()
_GEVENT_WAIT_S: Final = 3_600
"""gevent takes a wait without a timeout for a deadlock, because it can't see the thread that will end it."""


class Closed(RuntimeError, concurrent.futures.CancelledError):
    """The client was closed before or during a call."""


def _uses_gevent() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_anything_patched())


def _unpatched(module: str, name: str) -> Any:
    """Return a function of the standard library, even if gevent has replaced it."""
    if _uses_gevent():
        return import_module("gevent.monkey").get_original(module, name)
    return getattr(import_module(module), name)


def _start_thread(target: Callable[[], None]) -> Callable[[], None]:
    """Start a daemon thread of the operating system, and return a function that joins it.

    A `threading.Thread` would break gevent's handler for forks, if gevent were patched in afterwards.
    """
    join: Callable[[], None] = _unpatched("_thread", "start_joinable_thread")(target).join
    return join


class Flag:
    """Like `threading.Event`, but it works between threads and greenlets, whenever gevent is patched in."""

    def __init__(self) -> None:
        self.is_set = False
        self._wakers: list[Callable[[], object]] = []

    def set(self) -> None:
        self.is_set = True
        for wake in self._wakers.copy():
            wake()

    def wait(self, timeout_s: float | None = None) -> bool:
        if sys.is_finalizing():
            return self.is_set
        wake, sleep = _greenlet_sleep() if _uses_gevent() else _thread_sleep()
        self._wakers.append(wake)
        try:
            if not self.is_set:
                sleep(timeout_s if timeout_s is None else max(timeout_s, 0))
        finally:
            self._wakers.remove(wake)
        return self.is_set


_Sleep = tuple[Callable[[], object], Callable[[float | None], None]]
"""A function that any thread may call, and a function that sleeps until then or until a timeout."""


def _thread_sleep() -> _Sleep:
    queue: SimpleQueue[None] = SimpleQueue()

    def sleep(timeout_s: float | None) -> None:
        with suppress(Empty):
            queue.get(timeout=timeout_s)

    return partial(queue.put, None), sleep


def _greenlet_sleep() -> _Sleep:
    event = import_module("gevent.event").Event()

    def sleep(timeout_s: float | None) -> None:
        while not event.wait(_GEVENT_WAIT_S if timeout_s is None else timeout_s) and timeout_s is None:
            pass

    return partial(import_module("gevent").get_hub().loop.run_callback_threadsafe, event.set), sleep


class _EventLoop(asyncio.SelectorEventLoop):
    def __init__(self) -> None:
        super().__init__()
        self.job_tasks: set[asyncio.Task[Any]] = set()
        """asyncio itself has only weak references to tasks."""

    async def getaddrinfo(self, host: Any, port: Any, **options: int) -> Any:
        return await getaddrinfo(host, port, **options)


async def getaddrinfo(host: Any, port: Any, **options: int) -> Any:
    """Resolve a name without the default executor.

    That fails under gevent and in `atexit` handlers, and a look-up that hangs in it delays the exit.
    """
    loop = asyncio.get_running_loop()
    resolve = partial(_unpatched("socket", "getaddrinfo"), host, port, **options)
    result = loop.create_future()

    def report(setter: Callable[[Any], object], outcome: object) -> None:
        with suppress(RuntimeError):  # The loop has been closed.
            loop.call_soon_threadsafe(lambda: result.cancelled() or setter(outcome))

    def look_up() -> None:
        try:
            report(result.set_result, resolve())
        except Exception as error:
            report(result.set_exception, error)

    _start_thread(look_up)
    return await result


class Job[T]:
    """A coroutine that was submitted to a `LoopThread`. Any thread may wait for it or cancel it."""

    _task: asyncio.Task[T]

    def __init__(
        self, loop: _EventLoop, call: Coroutine[Any, Any, T], on_done: Callable[[], None] | None
    ) -> None:
        self.done = Flag()
        self._on_done = on_done
        self._is_cancelled = False
        self._loop = loop
        self._pid = os.getpid()
        # The task inherits the caller's context variables, such as those of `idempotent_writes`.
        loop.call_soon_threadsafe(self._start, call)

    def _start(self, call: Coroutine[Any, Any, T]) -> None:
        self._task = self._loop.create_task(call)
        self._loop.job_tasks.add(self._task)
        self._task.add_done_callback(self._finish)

    def _finish(self, task: asyncio.Task[T]) -> None:
        self._loop.job_tasks.discard(task)
        if not task.cancelled():
            task.exception()  # Otherwise, asyncio would log the error of a job that nobody waits for.
        self.done.set()
        if self._on_done is not None:
            self._on_done()

    @property
    def is_inherited(self) -> bool:
        return self._pid != os.getpid()

    def cancel(self) -> None:
        if not self.done.is_set and not self.is_inherited:
            with suppress(RuntimeError):  # The loop has just been closed, which cancelled the task.
                self._loop.call_soon_threadsafe(self._cancel_once)

    def _cancel_once(self) -> None:
        if not self._is_cancelled:  # A second cancellation would interrupt the cleanup.
            self._is_cancelled = True
            self._task.cancel()

    def result(self) -> T:
        """Wait for the coroutine. Raises `Closed` if it was cancelled."""
        try:
            self.done.wait()
        finally:
            self.cancel()  # stops the coroutine if Ctrl-C or `gevent.Timeout` interrupted the wait
        if self.is_inherited:  # Unlike threads, greenlets are copied by a fork.
            raise RuntimeError("this call was made before a fork, and its result belongs to the parent")
        if not self.done.is_set or self._task.cancelled():
            raise Closed("this client is closed")
        return self._task.result()


class LoopThread:
    """Keeps an async context manager open in an event loop of its own, which the first job starts."""

    def __init__(self, resource: AbstractAsyncContextManager[object]) -> None:
        self._resource = resource
        self._pid = os.getpid()
        self._lock = RLock()  # Nothing that holds it switches to another greenlet.
        self._loop: _EventLoop | None = None
        self._join: Callable[[], None] = lambda: None
        self._stopping = asyncio.Event()
        self._stopped = Flag()
        self._is_closed = False

    @property
    def is_closed(self) -> bool:
        return self._is_closed or sys.is_finalizing()

    def submit[T](self, call: Coroutine[Any, Any, T], on_done: Callable[[], None] | None = None) -> Job[T]:
        """Start a coroutine. The loop calls `on_done` when it ends. Raises `Closed` after `close`."""
        try:
            self._check_may_block()
            self._check_open()  # At shutdown, a daemon thread may hold the lock for good.
            with self._lock:
                self._check_open()
                if self._loop is None:
                    self._loop = self._start()
                return Job(self._loop, call, on_done)
        except RuntimeError:
            call.close()
            raise

    def _check_open(self) -> None:
        if self.is_closed:
            raise Closed("this client is closed")

    def _check_may_block(self) -> None:
        if self._loop is not None and asyncio._get_running_loop() is self._loop:
            raise RuntimeError("a blocking call can't be made from the client's own event loop")

    def stop(self) -> None:
        """Cancel all jobs and end the thread, without waiting. This is safe in a finalizer."""
        if self._pid != os.getpid() or self.is_closed:
            return
        with self._lock:
            was_closed = self._is_closed
            self._is_closed = True
            if self._loop is not None and not was_closed:
                self._loop.call_soon_threadsafe(self._stopping.set)

    def close(self) -> None:
        self._check_may_block()
        self.stop()
        if self._loop is not None and self._stopped.wait():
            self._join()

    def _start(self) -> _EventLoop:
        # The thread creates the loop itself, because gevent ties a socket to the thread that created it.
        started: SimpleQueue[_EventLoop | Exception] = SimpleQueue()
        self._join = _start_thread(partial(self._run, started.put))
        outcome = started.get()
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    def _run(self, report: Callable[[_EventLoop | Exception], None]) -> None:
        try:
            loop = _EventLoop()
        except OSError as error:  # The process has run out of file descriptors.
            report(error)
            return
        _RUNNING.add(self)
        try:
            with asyncio.Runner(loop_factory=lambda: loop) as runner:
                runner.get_loop().run_until_complete(self._serve(partial(report, loop)))
        finally:
            self._is_closed = True
            if _uses_gevent():
                import_module("gevent").get_hub().destroy(destroy_loop=True)
            _RUNNING.discard(self)
            self._stopped.set()

    async def _serve(self, on_open: Callable[[], None]) -> None:
        async with self._resource:
            on_open()
            await self._stopping.wait()
            # The resource stays open while the tasks clean up, for example by removing a registration.
            tasks = asyncio.all_tasks() - {asyncio.current_task()}
            for task in tasks:
                task.cancel()
            if tasks:
                await asyncio.wait(tasks, timeout=CLIENT_REQUEST_MS / 1_000)
