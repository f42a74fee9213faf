"""Runs the command of `aspen kv lock` or `aspen kv watch` as a *job*: a process tree that ends with `aspen`.

The command is executed directly, never by a shell. Its parent is a watchdog process (`watchdog.py`), which
can stop all of its descendants, even after `aspen` has been killed. The command gets its own process group,
to which `aspen` passes on the signals that it receives.
"""

from __future__ import annotations

import asyncio
import errno
import math
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from typing import IO, Any, Final, Self

from aspen.cli.common import ClusterNodes
from aspen.cli.failures import ExitCodeError
from aspen.cli.kv import watchdog
from aspen.cli.kv.terminal import open_terminal, suspend_own_group
from aspen.client import Client

# A command in the background that needs the terminal is resumed at most once in this time.
_JOB_RESUME_DELAY_MS: Final = 100

# These exit codes follow the conventions of the shell.
_EXIT_NOT_EXECUTABLE: Final = 126
_EXIT_NOT_FOUND: Final = 127
_EXIT_SIGNAL_BASE: Final = 128

_STOP_SIGNALS: Final = (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM)
"""Requests to stop. They are passed on to the whole process group."""
_USER_SIGNALS: Final = (signal.SIGUSR1, signal.SIGUSR2)
"""These go only to the command itself, because they would kill children that don't expect them."""
_TERMINAL_SIGNALS: Final = (signal.SIGTSTP, signal.SIGWINCH)
"""The terminal sends these to `aspen` while the job is not in the foreground."""
_TERMINAL_ACCESS_SIGNALS: Final = (signal.SIGTTIN, signal.SIGTTOU)
"""The kernel suspends a background process with these when it uses the terminal."""


def check_executable(command: Sequence[str]) -> None:
    """Raise `ExitCodeError` unless the command can be found, so that a typo is reported before any wait."""
    program = command[0]
    if shutil.which(program):
        return
    if os.sep in program and os.path.exists(program):
        raise ExitCodeError(_EXIT_NOT_EXECUTABLE, f"{program!r} is not an executable file")
    advice = ". The command is not run by a shell: use -- sh -c '…' for that" if " " in program else ""
    raise ExitCodeError(_EXIT_NOT_FOUND, f"command not found: {program!r}{advice}")


def signal_exit_code(number: int) -> int:
    return _EXIT_SIGNAL_BASE + number


class Supervisor:
    """Runs one job at a time, and handles this process's signals while it does so and in between."""

    def __init__(self) -> None:
        self.job: Job | None = None
        self.terminal = open_terminal()
        self.stop_signal: int | None = None
        """The last request to stop that this process has received."""
        self.missed_ctrl_c = False
        """Whether a job was interrupted while it had the terminal, so that only the job got the signal."""
        self.is_cleaning_up = False
        """While this is set, only SIGINT cancels the main task. Programs such as timeout(1) send SIGTERM
        twice, which must not interrupt the cleanup."""
        self._task: asyncio.Task[int] | None = None

    def run(self, nodes: ClusterNodes, main: Callable[[Client], Coroutine[Any, Any, int]]) -> int:
        """Run `main` with a client for `nodes`, and return the exit code that it returns.

        While no job is running, a signal cancels `main`.
        """
        try:
            exit_code = nodes.call_async(lambda client: self._run(main(client)))
        finally:
            if self.terminal is not None:
                self.terminal.close()
        is_part_of_script = os.getpgrp() != os.getpid()
        if self.missed_ctrl_c and is_part_of_script:
            # Deliver the signal to those who would normally have received it, so that the script stops too.
            signal.signal(signal.SIGINT, signal.SIG_DFL)
            os.killpg(os.getpgrp(), signal.SIGINT)
        return exit_code

    async def _run(self, main: Coroutine[Any, Any, int]) -> int:
        loop = asyncio.get_running_loop()
        self._task = asyncio.create_task(main)
        for number in (*_STOP_SIGNALS, *_USER_SIGNALS, *(_TERMINAL_SIGNALS if self.terminal else ())):
            if signal.getsignal(number) != signal.SIG_IGN:  # For example, `nohup` ignores SIGHUP.
                loop.add_signal_handler(number, self._on_signal, number)
        await asyncio.wait([self._task])
        if self._task.cancelled() and self.stop_signal is not None:
            return signal_exit_code(self.stop_signal)
        return self._task.result()

    def _on_signal(self, number: int) -> None:
        if number in _STOP_SIGNALS:
            self.stop_signal = number
        if self.job is not None:
            self.job.send_signal(number)
        elif number == signal.SIGTSTP:
            suspend_own_group(number)
        elif number in _STOP_SIGNALS and self._task is not None:
            if number == signal.SIGINT or not self.is_cleaning_up:
                self._task.cancel()
            self.is_cleaning_up = True


class Job:
    """A running command. Use it as an async context manager.

    On leaving the block, all its processes are stopped, unless the command has exited of its own accord. In
    that case, any processes that it has put into the background keep running.
    """

    def __init__(
        self,
        supervisor: Supervisor,
        command: Sequence[str],
        variables: Mapping[str, str],
        *,
        grace_s: float,
        deadline: float | None = None,
        stdin: IO[bytes] | None = None,
    ) -> None:
        """Start the command with additional environment `variables`.

        At the `deadline`, on the clock of `time.monotonic`, the job gets SIGTERM. SIGKILL follows `grace_s`
        later.
        """
        self._supervisor = supervisor
        self._terminal = supervisor.terminal
        self._was_asked_to_stop = False
        self._deadline = math.inf if deadline is None else deadline
        self._program = command[0]
        self._group = 0
        """The ID of the command's process and process group. It stays 0 if no process could be created."""
        self._failure: ExitCodeError | None = None
        self._status: int | None = None
        """The command's exit status, once it has ended. A negative status is a signal."""
        self._suspended_by: int | None = None
        """The signal that has suspended the command, until `wait` has dealt with it."""
        self._has_news = asyncio.Event()
        self._watchdog_ended = asyncio.Event()
        # An interactive command gets the terminal at once. Any other command gets it only if it tries to use
        # it, because other members of a pipeline may need it too.
        is_interactive = stdin is None and os.isatty(0) and os.isatty(1)
        self._wants_terminal = is_interactive
        self._starts_in_foreground = is_interactive and self._is_foreground(os.getpgrp())
        self._start_watchdog(command, variables, grace_s, stdin)
        asyncio.get_running_loop().add_reader(self._reports, self._read_report)
        self._read_report()  # Wait for the process group, so that no signal is lost.
        supervisor.job = self

    def _start_watchdog(
        self, command: Sequence[str], variables: Mapping[str, str], grace_s: float, stdin: IO[bytes] | None
    ) -> None:
        request_reader, request_writer = os.pipe()
        report_reader, report_writer = os.pipe()
        self._requests = os.fdopen(request_writer, "wb", buffering=0)
        self._reports = os.fdopen(report_reader, "rb", buffering=0)
        os.set_inheritable(request_reader, True)
        os.set_inheritable(report_writer, True)
        placement = "foreground" if self._starts_in_foreground else "background"
        settings = (request_reader, report_writer, self._deadline, grace_s, placement)
        try:
            self._watchdog = subprocess.Popen(  # noqa: S603
                [sys.executable, "-I", "-S", watchdog.__file__, *map(str, settings), *command],
                stdin=stdin,
                env={**os.environ, **variables},
                close_fds=False,  # Pass on the descriptors that the caller has opened, as in `<(…)` or `3>`.
                process_group=0,  # It must survive a signal to this process group.
            )
        finally:
            os.close(request_reader)
            os.close(report_writer)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        status = self._status
        was_killed = status is None or status < 0
        if not (was_killed or self._was_asked_to_stop or self.is_overdue):
            self._request("dismiss")
        self._requests.close()  # Unless it has been dismissed, the watchdog now stops the job.
        await self._watchdog_ended.wait()
        self._reports.close()
        self._supervisor.job = None
        if self._terminal is not None and self._is_foreground(self._group):
            self._terminal.set_foreground(os.getpgrp())
            if was_killed:
                self._terminal.restore_modes()
            self._supervisor.missed_ctrl_c = status == -signal.SIGINT and not self._was_asked_to_stop

    def set_deadline(self, deadline: float) -> None:
        """Set or extend the deadline. It is too late for that once the previous one has passed."""
        if not self.is_overdue:
            self._deadline = deadline
            self._request(f"deadline {deadline}")

    @property
    def is_overdue(self) -> bool:
        """Whether the deadline has passed, so that the watchdog is stopping the job or has stopped it."""
        return time.monotonic() >= self._deadline

    def send_signal(self, number: int) -> None:
        self._was_asked_to_stop |= number in _STOP_SIGNALS
        if number not in _USER_SIGNALS:
            self._signal_group(number)
        elif self._status is None:
            with suppress(ProcessLookupError, PermissionError):
                os.kill(self._group, number)  # The command is the leader of its group.

    async def wait(self) -> int:
        """Wait for the command to end, and return its exit code in the shell's convention.

        Raises `ExitCodeError` if the command could not be executed.
        """
        while (status := self._status) is None:
            if (number := self._suspended_by) is not None:
                self._suspended_by = None
                await self._on_suspended(number)
            else:
                await self._has_news.wait()
                self._has_news.clear()
        if self._failure is not None:
            raise self._failure
        return signal_exit_code(-status) if status < 0 else status

    def _request(self, line: str) -> None:
        with suppress(BrokenPipeError):  # The watchdog has ended, which `_read_report` notices.
            self._requests.write(f"{line}\n".encode())

    def _read_report(self) -> None:
        match self._reports.readline().split():  # Each line is written atomically.
            case [b"started", pid]:
                self._group = int(pid)
            case [b"failed", number]:
                self._status = _EXIT_NOT_FOUND if int(number) == errno.ENOENT else _EXIT_NOT_EXECUTABLE
                reason = f"can't run {self._program!r}: {os.strerror(int(number))}"
                self._failure = ExitCodeError(self._status, reason)
            case [b"suspended", number]:
                self._suspended_by = int(number)
            case [b"exited", status]:
                self._status = int(status)
            case [b"overdue"]:
                self._deadline = -math.inf  # An extension may have reached the watchdog too late.
            case _:
                self._on_watchdog_ended()
        self._has_news.set()

    def _on_watchdog_ended(self) -> None:
        asyncio.get_running_loop().remove_reader(self._reports)
        if self._watchdog.wait() != 0 and self._group:  # It was killed, and the job must not run unwatched.
            watchdog.signal_descendants(self._group, self._group, signal.SIGKILL)
            self._signal_group(signal.SIGKILL)
        if self._status is None:
            self._status = -signal.SIGKILL
        self._watchdog_ended.set()

    def _signal_group(self, number: int) -> None:
        if self._group:
            with suppress(ProcessLookupError, PermissionError):
                os.killpg(self._group, number)

    # --- job control --------------------------------------------------------------------------

    def _is_foreground(self, group: int) -> bool:
        return self._terminal is not None and self._terminal.is_foreground(group)

    async def _on_suspended(self, number: int) -> None:
        """Give the job the terminal if it needs that. Otherwise, suspend this process along with it."""
        own_group = os.getpgrp()
        has_terminal = self._is_foreground(self._group)
        if self._terminal is None or (number == signal.SIGSTOP and not has_terminal):
            return  # Another program has suspended the command, and is responsible for resuming it.
        needs_terminal = number in _TERMINAL_ACCESS_SIGNALS
        self._wants_terminal |= needs_terminal
        if has_terminal:
            self._terminal.set_foreground(own_group)
        if not (needs_terminal and self._is_foreground(own_group)):
            suspend_own_group(number if needs_terminal else signal.SIGTSTP)
        if self._wants_terminal and self._is_foreground(own_group):
            self._terminal.set_foreground(self._group)
        elif needs_terminal:
            # The job will be suspended again. Don't spin if this process can't be, because its shell is gone.
            await asyncio.sleep(_JOB_RESUME_DELAY_MS / 1_000)
        self._signal_group(signal.SIGCONT)
