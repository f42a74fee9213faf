"""`SyncClient` and the recipes for programs without an event loop.

What needs `await`, `async for` or `async with` in their asynchronous namesakes needs none here. `make pages`
writes `sync.pyi`, which tells editors and type checkers what there is.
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
    @wraps(method)
    def call(self: _Sync, *arguments: Any, **options: Any) -> Any:
        result = method(self.calls, *arguments, **options)
        return self._follow(result) if inspect.isasyncgen(result) else self.run(result)

    return call


class _Sync:
    calls: Any = None
    """The asynchronous object, for `run`."""

    def __init_subclass__(cls, kind: type) -> None:
        cls._kind = kind
        for name, method in inspect.getmembers(kind, inspect.isfunction):
            if name[0] != "_":
                setattr(cls, name, _blocking(method))

    def __init__(self, client: _Sync, *arguments: Any, **options: Any) -> None:
        self._loop, self._thread = client._loop, client._thread
        self.calls = self._kind(client.calls, *arguments, **options)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.calls, name)

    def __enter__(self) -> Any:
        entered = self.run(self.calls.__aenter__())
        return self if entered is self.calls else entered

    def __exit__(self, *error: object) -> None:
        if self._thread.is_alive():
            self.run(self.calls.__aexit__(*error))

    def run(self, call: Coroutine[Any, Any, T]) -> T:
        """Wait for what an asynchronous call gives. Raises what it raises."""
        if not self._thread.is_alive():
            call.close()
            raise RuntimeError("this client is closed, or was made before a fork: make another one")
        running = asyncio.run_coroutine_threadsafe(call, self._loop)
        try:
            return running.result()
        finally:
            running.cancel()  # if Ctrl-C has ended the wait

    def _follow(self, items: Any) -> Iterator[Any]:
        try:
            while True:
                yield self.run(anext(items))
        except GeneratorExit:
            if self._thread.is_alive():
                self.run(items.aclose())
        except (StopAsyncIteration, CancelledError):
            pass  # the second if the client is closed


class SyncClient(_Sync, kind=Client):
    """`with SyncClient(["http://127.0.0.1:8080"]) as client: client.kv_put(b"k", b"v")`"""

    get, put, delete, scan = map(_blocking, (Client.kv_get, Client.kv_put, Client.kv_delete, Client.kv_scan))

    @wraps(Client.__init__)
    def __init__(self, *arguments: Any, **options: Any) -> None:
        self.calls = Client(*arguments, **options)
        self._loop = asyncio.new_event_loop()
        self._thread = Thread(target=self._serve, name="aspen-client", daemon=True)
        self._thread.start()
        self.run(self.calls.__aenter__())

    def _serve(self) -> None:
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:  # cancels in the end what still waits
            runner.get_loop().run_forever()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        super().__exit__(*error)
        if self._thread.is_alive():
            self._loop.call_soon_threadsafe(self._loop.stop)
            self._thread.join()

    @accepts_once
    def increment(self, key: bytes, delta: int = 1, *, idempotency_key: str | None = None) -> int:
        return self.kv_increment(key, delta, idempotency_key=idempotency_key).value

    def watch(self, prefix: bytes = b"", *, start: int | None = None) -> Iterator[Changes]:
        """Every change under the prefix, for ever. Close the iterator, or the client, to end it."""
        return (told for told in self.kv_watch(prefix, start=start) if told.changes)


Session, Lock, Election, Counter, Barrier = (
    type(name, (_Sync,), {}, kind=getattr(aspen.client.coordination, name))
    for name in ("Session", "Lock", "Election", "Counter", "Barrier")
)
