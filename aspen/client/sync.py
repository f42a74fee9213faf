"""Blocking versions of `Client` and the coordination primitives, for programs that don't use asyncio.

Each class wraps the asyncio class of the same name and has the same methods, without `await`, `async for` or
`async with`. A `SyncClient` runs an event loop in a background thread, and every call is submitted to it.

The wrappers' methods are created at import time, so editors and type checkers can't see them. Those tools
read the stub file `sync.pyi` instead, which `make pages` generates.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import CancelledError
from functools import wraps
from threading import Thread
from typing import Any, Self, TypeVar

import aspen.client.coordination
from aspen.client.calls import accepts_once
from aspen.client.cluster import Client
from aspen.operations.kv_types import Changes

T = TypeVar("T")


def _blocking(method: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap an async method. A coroutine is run to completion, and an async generator becomes an iterator."""

    @wraps(method)
    def call(self: _Sync, *arguments: Any, **options: Any) -> Any:
        result = method(self.calls, *arguments, **options)
        return self._iterate(result) if inspect.isasyncgen(result) else self.run(result)

    return call


class _Sync:
    """The base class of the wrappers.

    A subclass passes the asyncio class to wrap as `kind`, as in `class SyncClient(_Sync, kind=Client)`. It
    then gets a blocking version of each public method of that class.
    """

    calls: Any = None
    """The wrapped asyncio object. Its coroutines can be passed to `run`."""

    def __init_subclass__(cls, kind: type) -> None:
        cls._kind = kind
        for name, method in inspect.getmembers(kind, inspect.isfunction):
            if not name.startswith("_"):
                setattr(cls, name, _blocking(method))

    def __init__(self, client: _Sync, *arguments: Any, **options: Any) -> None:
        # `client` is a `SyncClient` or a blocking `Session`, whose event loop this object shares.
        self._loop = client._loop
        self._thread = client._thread
        self.calls = self._kind(client.calls, *arguments, **options)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.calls, name)

    def __enter__(self) -> Any:
        result = self.run(self.calls.__aenter__())
        # `Session.__aenter__` returns the session itself, in which case the caller gets this wrapper instead.
        # Other results, such as a lock's fencing token, are passed through.
        return self if result is self.calls else result

    def __exit__(self, *exc_info: object) -> None:
        if self._thread.is_alive():
            self.run(self.calls.__aexit__(*exc_info))

    def run(self, call: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine in the client's event loop, and return its result or raise its exception."""
        if not self._thread.is_alive():
            call.close()
            raise RuntimeError("this client is closed, or was created before a fork: create a new one")
        future = asyncio.run_coroutine_threadsafe(call, self._loop)
        try:
            return future.result()
        finally:
            future.cancel()  # stops the coroutine if Ctrl-C interrupted the wait

    def _iterate(self, items: Any) -> Iterator[Any]:
        try:
            while True:
                yield self.run(anext(items))
        except GeneratorExit:
            if self._thread.is_alive():
                self.run(items.aclose())
        except (StopAsyncIteration, CancelledError):
            pass  # closing the client cancels the iteration


class SyncClient(_Sync, kind=Client):
    """A blocking key-value client for a cluster. It takes the same arguments as `Client`.

    Use it as a context manager::

        with SyncClient(["http://127.0.0.1:8080"]) as client:
            client.kv_put(b"key", b"value")
    """

    get = _blocking(Client.kv_get)
    put = _blocking(Client.kv_put)
    delete = _blocking(Client.kv_delete)
    scan = _blocking(Client.kv_scan)

    @wraps(Client.__init__)
    def __init__(self, *arguments: Any, **options: Any) -> None:
        self.calls = Client(*arguments, **options)
        self._loop = asyncio.new_event_loop()
        self._thread = Thread(target=self._run_loop, name="aspen-client", daemon=True)
        self._thread.start()
        self.run(self.calls.__aenter__())

    def _run_loop(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:  # cancels pending tasks on exit
            runner.get_loop().run_forever()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc_info: object) -> None:
        super().__exit__(*exc_info)
        if self._thread.is_alive():
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()

    @accepts_once
    def increment(self, key: str | bytes, delta: int = 1, *, idempotency_key: str | None = None) -> int:
        """Atomically add `delta` to a key whose value is a decimal integer, and return the new value."""
        return self.kv_increment(key, delta, idempotency_key=idempotency_key).value

    def watch(self, prefix: str | bytes = b"", *, start: int | None = None) -> Iterator[Changes]:
        """Yield every change under the prefix, until the iterator or the client is closed."""
        return (event for event in self.kv_watch(prefix, start=start) if event.changes)


def _wrapper_class(kind: type) -> type:
    return type(kind.__name__, (_Sync,), {}, kind=kind)


Session = _wrapper_class(aspen.client.coordination.Session)
Lock = _wrapper_class(aspen.client.coordination.Lock)
Semaphore = _wrapper_class(aspen.client.coordination.Semaphore)
Election = _wrapper_class(aspen.client.coordination.Election)
Counter = _wrapper_class(aspen.client.coordination.Counter)
Barrier = _wrapper_class(aspen.client.coordination.Barrier)
