"""`aspen kv watch` and `aspen service watch`: print each change, or run a command for it."""

from __future__ import annotations

import base64
import os
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import aclosing
from typing import Final

import msgspec

from aspen.base.memory_file import memory_file
from aspen.cli.common import json_text, warn
from aspen.cli.failures import ExitCodeError
from aspen.cli.kv.formats import bytes_to_json, entry_json
from aspen.cli.kv.job import Job, Supervisor, check_executable, signal_exit_code
from aspen.cli.kv.watch_events import Burst, Event, Reader, Watch, bursts
from aspen.cli.table import text_or_escaped, truncate_on_terminal
from aspen.client import Client
from aspen.errors import InputError
from aspen.operations.registry import ServiceInstances

# A watch of services or several prefixes repeats a failed command after a delay that doubles in this range.
_WATCH_RETRY_MIN_MS: Final = 1_000
_WATCH_RETRY_MAX_MS: Final = 30_000
# When `aspen kv watch` stops its command, SIGKILL follows SIGTERM after this long.
_WATCH_COMMAND_GRACE_MS: Final = 2_000

_EXIT_TIMED_OUT: Final = 124  # as in timeout(1)


def run_watch(
    watch: Watch,
    command: Sequence[str] | None,
    *,
    timeout_s: float | None,
    debounce_s: float | None,
    keep_going: bool = False,
    show_service: Callable[[ServiceInstances], None] | None = None,
) -> None:
    """Run `command` for the events of a watch. Without one, print them, and services with `show_service`."""
    if command:
        check_executable(command)
        handler = _ChangeHandler(command, timeout_s=timeout_s, debounce_s=debounce_s, keep_going=keep_going)
        raise SystemExit(handler.supervisor.run(watch.nodes, lambda client: handler.run(client, watch)))
    if timeout_s is not None or debounce_s is not None or keep_going:
        raise InputError("--timeout, --debounce and --keep-going need a command: add -- COMMAND")

    async def print_all(client: Client) -> None:
        async with aclosing(watch.events(client, for_command=False)) as events:
            async for event in events:
                if show_service is not None and isinstance(event.change, ServiceInstances):
                    show_service(event.change)
                else:
                    print(_json_line(event) if watch.nodes.as_json else _text_line(event))
                sys.stdout.flush()

    watch.nodes.call_async(print_all)


def _json_line(event: Event) -> str:
    change = event.change
    if isinstance(change, ServiceInstances):
        return json_text({"type": "service", **msgspec.to_builtins(change)})
    fields = entry_json(change) if change.type == "put" else bytes_to_json("key", change.key)
    return json_text({"type": change.type, "revision": event.revision, **fields})


def _text_line(event: Event) -> str:
    change = event.change
    if isinstance(change, ServiceInstances):
        passing = " ".join(instance.id for instance in change.instances if instance.passing)
        return f"{event.revision}  service  {change.service!r}  {truncate_on_terminal(passing)!r}"
    value = f"  {truncate_on_terminal(text_or_escaped(change.value))!r}" if change.type == "put" else ""
    kind = change.type.ljust(len("delete")) if sys.stdout.isatty() else change.type
    return f"{event.revision}  {kind}  {text_or_escaped(change.key)!r}{value}"


class _ChangeHandler:
    """Runs a command for each event of a watch or, with `debounce_s`, for each burst of events.

    If the command fails, a watch that --from can resume ends, so that no change is skipped. Any other watch
    repeats the run until it succeeds or the next change arrives.
    """

    def __init__(
        self, command: Sequence[str], *, timeout_s: float | None, debounce_s: float | None, keep_going: bool
    ) -> None:
        self._command = command
        self._timeout_s = timeout_s
        self._debounce_s = debounce_s
        self._keep_going = keep_going
        self.supervisor = Supervisor()

    async def run(self, client: Client, watch: Watch) -> int:
        """Handle events until the watch ends, and return the exit code."""
        events = watch.events(client, for_command=True)
        async with aclosing(Reader(bursts(events, self._debounce_s))) as reader:
            exit_code = 0
            retry_ms = _WATCH_RETRY_MIN_MS
            burst = await reader.take()
            while burst is not None:
                exit_code = await self._run_job(burst)
                if self.supervisor.stop_signal is not None:
                    return signal_exit_code(self.supervisor.stop_signal)
                if self.supervisor.missed_ctrl_c:
                    return exit_code
                if exit_code != 0:
                    self._report_failure(watch, burst, exit_code)
                    if not watch.is_resumable and not await reader.is_ready_within(retry_ms / 1_000):
                        retry_ms = min(2 * retry_ms, _WATCH_RETRY_MAX_MS)
                        continue
                retry_ms = _WATCH_RETRY_MIN_MS
                burst = await reader.take()
        return 0 if self._keep_going else exit_code

    async def _run_job(self, burst: Burst) -> int:
        deadline = None if self._timeout_s is None else time.monotonic() + self._timeout_s
        # Unlike a pipe, a file doesn't depend on the command reading all of the value.
        with memory_file("value", _input(burst.last)) as value:
            async with Job(
                self.supervisor,
                self._command,
                _variables(burst),
                grace_s=_WATCH_COMMAND_GRACE_MS / 1_000,
                deadline=deadline,
                stdin=value,
            ) as job:
                exit_code = await job.wait()
                return _EXIT_TIMED_OUT if job.is_overdue else exit_code

    def _report_failure(self, watch: Watch, burst: Burst, exit_code: int) -> None:
        has_timed_out = exit_code == _EXIT_TIMED_OUT and self._timeout_s is not None
        outcome = "timed out" if has_timed_out else f"failed with exit code {exit_code}"
        change = burst.last.change
        name = change.service if isinstance(change, ServiceInstances) else text_or_escaped(change.key)
        reason = f"the command {outcome} for {name!r} at revision {burst.last.revision}"
        if self._keep_going or not watch.is_resumable:
            warn(reason)
            return
        resume = "--initial" if burst.first.is_initial else f"--from {burst.first.revision}"
        advice = f"Resume with {resume}. To continue after failures, add --keep-going."
        raise ExitCodeError(exit_code, f"{reason}. {advice}")


def _input(event: Event) -> bytes:
    change = event.change
    return msgspec.json.encode(change) + b"\n" if isinstance(change, ServiceInstances) else change.value


def _variables(burst: Burst) -> dict[str, str]:
    change = burst.last.change
    if isinstance(change, ServiceInstances):
        kind, key, service = "service", b"", change.service
    else:
        kind, key, service = change.type, change.key, ""
    return {
        "ASPEN_WATCH_CHANGES": str(burst.size),
        "ASPEN_WATCH_EVENT": kind,
        "ASPEN_WATCH_KEY": os.fsdecode(key.replace(b"\0", rb"\x00")),  # A variable can't contain NUL.
        "ASPEN_WATCH_KEY_BASE64": base64.b64encode(key).decode(),
        "ASPEN_WATCH_REVISION": str(burst.last.revision),
        "ASPEN_WATCH_SERVICE": service,
    }
