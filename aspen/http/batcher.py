"""Lets concurrent writes share a log entry, because an entry costs more than a small write does.

The writes that arrive in one iteration of the event loop form a batch. It waits briefly for more while the
previous entry is being replicated, or if a write asks for that. A lone write on an idle node never waits.

Each write keeps its own result. A request that has brought its own ID gets an entry of its own, because an
entry can record only one ID.

A write is dropped if its client disconnects before it has reached a leader. That takes an entry of its own
too. If a client leaves while its shared entry is waiting, that entry is dropped and formed again.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextvars import copy_context
from typing import Any

from aspen.base.eventual import Promise
from aspen.base.telemetry.tracing import RequestClient, Trace
from aspen.errors import NoLeader
from aspen.http.submitter import Submitter
from aspen.state.commands import Command
from aspen.state.kv.commands import KvBatchResult
from aspen.state.packets.commands import PacketsResult


class _Write[T]:
    def __init__(self, item: T, trace: Trace) -> None:
        self.item = item
        self.trace = trace
        self.result: Promise[Any] = Promise()


class _Clients:
    """The `RequestClient` of a shared entry. It is gone as soon as one of the writes' clients is."""

    def __init__(self) -> None:
        self.members: list[RequestClient] = []
        self.has_lost_one = False

    def is_gone(self) -> bool:
        self.has_lost_one = any(member.is_gone() for member in self.members)
        return self.has_lost_one

    async def check(self) -> None:
        """The batcher has checked each client."""


class Batcher[T]:
    """Batches the writes of one kind. Its queue needs no limit, as the server limits concurrent requests."""

    def __init__(
        self,
        proposer: Submitter,
        combine: Callable[[list[T]], Command],
        *,
        max_writes: int,
        entry_wait_ms: int,
        enough_writes: int = 0,
    ) -> None:
        """`combine` makes the command for one or more items.

        A batch waits up to `entry_wait_ms` for the previous entry. With `enough_writes`, it isn't held.
        """
        self._proposer = proposer
        self._combine = combine
        self._max_writes = max_writes
        self._entry_wait_ms = entry_wait_ms
        self._enough_writes = enough_writes
        self._context = copy_context()  # What a batch starts must not belong to one of its requests.
        self._waiting: list[_Write[T]] = []
        self._hold_ms = 0
        self._has_entry_in_flight = False
        self._is_decision_due = False
        self._timer: asyncio.TimerHandle | None = None

    def add(self, item: T, trace: Trace, *, hold_ms: int = 0) -> Promise[Any]:
        """Propose a valid item, and return its result. The batch may wait `hold_ms` for others to join it."""
        write = _Write(item, trace)
        self._waiting.append(write)
        self._hold_ms = self._hold_ms or hold_ms
        self._decide_soon()
        return write.result

    def _decide_soon(self) -> None:
        if not self._is_decision_due:
            self._is_decision_due = True
            asyncio.get_running_loop().call_soon(self._decide, context=self._context)

    def _decide(self) -> None:
        self._is_decision_due = False
        while len(self._waiting) >= self._max_writes:  # Waiting can't make this entry any fuller.
            self._propose(self._take(self._max_writes))
        is_held = self._hold_ms > 0 and len(self._waiting) < self._enough_writes
        if not self._waiting or not (is_held or self._has_entry_in_flight):
            self._flush()
        elif self._timer is None:
            wait_ms = self._hold_ms if is_held else self._entry_wait_ms
            self._timer = asyncio.get_running_loop().call_later(wait_ms / 1_000, self._flush)

    def _flush(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._hold_ms = 0
        while self._waiting:
            self._propose(self._take(self._max_writes))

    def _take(self, count: int) -> list[_Write[T]]:
        writes = self._waiting[:count]
        self._waiting = self._waiting[count:]
        return writes

    def _propose(self, writes: list[_Write[T]]) -> None:
        shared: list[_Write[T]] = []
        for write in writes:
            client = write.trace.client
            if len(writes) == 1 or write.trace.carried or (client is not None and client.is_gone()):
                self._submit([write])
            else:
                shared.append(write)
        if shared:
            self._submit(shared)

    def _submit(self, writes: list[_Write[T]]) -> None:
        self._has_entry_in_flight = True
        clients = _Clients()
        trace = writes[0].trace if len(writes) == 1 else Trace("", False, time.monotonic(), client=clients)
        try:
            result = self._proposer.submit(self._combine([write.item for write in writes]), trace)
        except Exception as error:  # Even after a bug, every request needs its answer.
            self._finish(writes, trace, clients, error)
            return
        # They have just been checked, so they join only now, which spares `submit` the system calls.
        clients.members = [write.trace.client for write in writes if write.trace.client is not None]
        result.listen(lambda outcome: self._finish(writes, trace, clients, outcome))

    def _finish(self, writes: list[_Write[T]], trace: Trace, clients: _Clients, outcome: object) -> None:
        self._has_entry_in_flight = False
        is_dropped = clients.has_lost_one and isinstance(outcome, NoLeader)
        if is_dropped:
            self._waiting = writes + self._waiting
        if self._waiting:
            self._decide_soon()
        if is_dropped:
            return
        results = outcome.results if isinstance(outcome, (KvBatchResult, PacketsResult)) else None
        for position, write in enumerate(writes):
            write.trace.queued_s = trace.queued_s
            write.trace.written = trace.written
            write.result.set_result(outcome if results is None else results[position])
