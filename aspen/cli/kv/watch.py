"""`aspen kv watch`: prints each change, or runs a command for it.

Changes are handled one at a time, and the next one is read only when the command has ended. Nothing queues up
in this process: the backlog of a slow command stays in the store's history.
"""

from __future__ import annotations

import asyncio
import base64
import os
import sys
import time
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from typing import Final, NamedTuple

from msgspec.structs import astuple

from aspen import limits
from aspen.cli.common import Nodes, json_text, warn
from aspen.cli.failures import ExitCodeError
from aspen.cli.kv.formats import bytes_to_json, entry_json
from aspen.cli.kv.job import Job, Supervisor, check_executable, signal_exit_code
from aspen.cli.table import text_or_escaped, truncate_on_terminal
from aspen.client import Change, Client
from aspen.errors import ClientUnavailable

_EXIT_TIMED_OUT: Final = 124  # as in timeout(1)


class Event(NamedTuple):
    """A change or, with --initial, the value that a key had when the watch started."""

    change: Change
    revision: int
    is_initial: bool = False


@dataclass(frozen=True)
class Watch:
    """The keys to watch, and the revisions at which to start and stop."""

    nodes: Nodes
    prefix: bytes
    key: bytes | None
    start: int | None
    initial: bool
    count: int | None

    async def events(self, *, outlast_outages: bool) -> AsyncGenerator[Event, None]:
        """Yield up to `count` events in order."""
        remaining = self.count
        async with (
            Client(self.nodes.addrs, token=self.nodes.token) as client,
            aclosing(self._all_events(client, outlast_outages)) as events,
        ):
            async for event in events:
                yield event
                if remaining is not None:
                    remaining -= 1
                    if remaining == 0:
                        return

    async def _all_events(self, client: Client, outlast_outages: bool) -> AsyncGenerator[Event, None]:
        start = self.start
        if self.initial:
            # Appending a zero byte gives the smallest later key, so the range contains only `key`.
            end = None if self.key is None else self.key + b"\0"
            page = await client.kv_scan(self.prefix, start=self.key, end=end)
            start = page.revision + 1
            while True:
                for entry in page.entries:
                    yield Event(Change("put", *astuple(entry)), entry.mod_revision, is_initial=True)
                if page.cursor is None:
                    break
                page = await client.kv_scan(cursor=page.cursor)

        has_connected = self.initial
        has_warned = False
        while True:
            try:
                async with aclosing(client.kv_watch(self.prefix, key=self.key, start=start)) as batches:
                    async for batch in batches:
                        has_connected = True
                        has_warned = False
                        start = batch.revision + 1
                        for change in batch.changes:
                            yield Event(change, batch.revision)
            except ClientUnavailable as error:  # The client has already retried for a while.
                if not (outlast_outages and has_connected):
                    raise
                if not has_warned:
                    warn(f"{error}; the watch will resume at revision {start}")
                has_warned = True


def print_changes(watch: Watch) -> None:
    async def print_all() -> None:
        async with aclosing(watch.events(outlast_outages=False)) as events:
            async for event in events:
                print(_json_line(event) if watch.nodes.as_json else _text_line(event), flush=True)

    asyncio.run(print_all())


def _json_line(event: Event) -> str:
    change = event.change
    fields = entry_json(change) if change.type == "put" else bytes_to_json("key", change.key)
    return json_text({"type": change.type, "revision": event.revision, **fields})


def _text_line(event: Event) -> str:
    change = event.change
    value = f"  {truncate_on_terminal(text_or_escaped(change.value))!r}" if change.type == "put" else ""
    kind = change.type.ljust(len("delete")) if sys.stdout.isatty() else change.type
    return f"{event.revision}  {kind}  {text_or_escaped(change.key)!r}{value}"


class ChangeHandler:
    """Runs a command for each event of a watch."""

    def __init__(self, command: Sequence[str], *, timeout_s: float | None, keep_going: bool) -> None:
        self._command = command
        self._timeout_s = timeout_s
        self._keep_going = keep_going
        self._supervisor = Supervisor()

    def run(self, watch: Watch) -> int:
        """Handle events until the watch ends, and return the exit code."""
        check_executable(self._command)
        return self._supervisor.run(self._run(watch))

    async def _run(self, watch: Watch) -> int:
        supervisor = self._supervisor
        async with aclosing(watch.events(outlast_outages=True)) as events:
            async for event in events:
                exit_code = await self._run_job(event)
                if supervisor.stop_signal is not None:
                    return signal_exit_code(supervisor.stop_signal)
                if supervisor.missed_ctrl_c:
                    return exit_code
                if exit_code != 0:
                    self._report_failure(event, exit_code)
        return 0

    async def _run_job(self, event: Event) -> int:
        deadline = None if self._timeout_s is None else time.monotonic() + self._timeout_s
        # Unlike a pipe, a file doesn't depend on the command reading all of the value.
        with os.fdopen(os.memfd_create("value"), "w+b") as value:
            value.write(event.change.value)
            value.seek(0)
            async with Job(
                self._supervisor,
                self._command,
                _variables(event),
                grace_s=limits.WATCH_COMMAND_GRACE_MS / 1_000,
                deadline=deadline,
                stdin=value,
            ) as job:
                exit_code = await job.wait()
                return _EXIT_TIMED_OUT if job.is_overdue else exit_code

    def _report_failure(self, event: Event, exit_code: int) -> None:
        has_timed_out = exit_code == _EXIT_TIMED_OUT and self._timeout_s is not None
        outcome = "timed out" if has_timed_out else f"failed with exit code {exit_code}"
        key = text_or_escaped(event.change.key)
        reason = f"the command {outcome} for {key!r} at revision {event.revision}"
        if self._keep_going:
            warn(reason)
            return
        resume = "--initial" if event.is_initial else f"--from {event.revision}"
        advice = f"Resume with {resume}. To continue after failures, add --keep-going."
        raise ExitCodeError(exit_code, f"{reason}. {advice}")


def _variables(event: Event) -> dict[str, str]:
    key = event.change.key
    return {
        "ASPEN_WATCH_EVENT": event.change.type,
        "ASPEN_WATCH_KEY": os.fsdecode(key.replace(b"\0", rb"\x00")),  # A variable can't contain NUL.
        "ASPEN_WATCH_KEY_BASE64": base64.b64encode(key).decode(),
        "ASPEN_WATCH_REVISION": str(event.revision),
    }
