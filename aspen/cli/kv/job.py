"""Runs the command of `aspen kv lock` or `aspen kv watch` as a *job*: a process group that ends with `aspen`.

The command is executed directly, never by a shell. It gets its own process group, so that it can be stopped
together with its children. That is the task of a watchdog process (`watchdog.py`), which works even after
`aspen` has been killed. Signals that `aspen` receives are passed on to the job.
"""

from __future__ import annotations

import asyncio
import math
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Coroutine, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import IO, Any, Final, Self

from aspen import limits
from aspen.cli.failures import ExitCodeError
from aspen.cli.kv.terminal import open_terminal, suspend_own_group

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

_WATCHDOG: Final = Path(__file__).with_name("watchdog.py")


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
        self.child_changed = asyncio.Event()
        """Set on SIGCHLD."""
        self.stop_signal: int | None = None
        """The last request to stop that this process has received."""
        self.missed_ctrl_c = False
        """Whether a job was interrupted while it had the terminal, so that only the job got the signal."""
        self.is_cleaning_up = False
        """While this is set, only SIGINT cancels the main task. Programs such as timeout(1) send SIGTERM
        twice, which must not interrupt the cleanup."""
        self._task: asyncio.Task[int] | None = None

    def run(self, main: Coroutine[Any, Any, int]) -> int:
        """Run `main` in an event loop, and return the exit code that it returns.

        While no job is running, a signal cancels `main`.
        """
        try:
            exit_code = asyncio.run(self._run(main))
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
        loop.add_signal_handler(signal.SIGCHLD, self.child_changed.set)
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

    On leaving the block, the process group is stopped, unless the command has exited of its own accord. In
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
        """Start the command with additional environment `variables`. Raises `ExitCodeError` if that fails.

        At the `deadline`, on the clock of `time.monotonic`, the job gets SIGTERM. SIGKILL follows `grace_s`
        later.
        """
        self._supervisor = supervisor
        self._terminal = supervisor.terminal
        self._was_asked_to_stop = False
        self._deadline = math.inf
        # An interactive command gets the terminal at once. Any other command gets it only if it tries to use
        # it, because other members of a pipeline may need it too.
        is_interactive = stdin is None and os.isatty(0) and os.isatty(1)
        self._wants_terminal = is_interactive
        self._starts_in_foreground = is_interactive and self._is_foreground(os.getpgrp())
        read_fd, write_fd = os.pipe()
        self._watchdog_pipe = os.fdopen(write_fd, "wb", buffering=0)
        with os.fdopen(read_fd, "rb") as read_end:
            self._watchdog = subprocess.Popen(  # noqa: S603
                [sys.executable, "-I", "-S", _WATCHDOG, str(grace_s)],
                stdin=read_end,
                stdout=subprocess.DEVNULL,
                start_new_session=True,  # It must survive a signal to this process group.
            )
        if deadline is not None:
            self.set_deadline(deadline)
        try:
            self._process = subprocess.Popen(  # noqa: S603
                command,
                stdin=stdin,
                env={**os.environ, **variables},
                close_fds=False,  # Pass on the descriptors that the caller has opened, as in `<(…)` or `3>`.
                process_group=0,
                preexec_fn=self._prepare_child,
            )
        except OSError as error:
            self._dismiss_watchdog()
            if self._terminal is not None and self._starts_in_foreground:
                self._terminal.set_foreground(os.getpgrp())
            exit_code = _EXIT_NOT_FOUND if isinstance(error, FileNotFoundError) else _EXIT_NOT_EXECUTABLE
            raise ExitCodeError(exit_code, f"can't run {command[0]!r}: {error.strerror}") from None
        self._group = self._process.pid
        supervisor.job = self

    def _prepare_child(self) -> None:
        """Announce the new process group. This runs in the child, between `fork` and `exec`."""
        self._watchdog_pipe.write(b"group %d\n" % os.getpid())
        if self._terminal is not None and self._starts_in_foreground:
            self._terminal.set_foreground(os.getpid())

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        status = self._process.poll()
        was_killed = status is None or status < 0
        if was_killed or self._was_asked_to_stop or self.is_overdue:
            await self._stop()
        self._dismiss_watchdog()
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
            with suppress(BrokenPipeError):  # The watchdog has ended, which `wait` notices.
                self._watchdog_pipe.write(b"deadline %f\n" % deadline)

    @property
    def is_overdue(self) -> bool:
        """Whether the deadline has passed, so that the watchdog is stopping the job or has stopped it."""
        return time.monotonic() >= self._deadline

    def send_signal(self, number: int) -> None:
        self._was_asked_to_stop |= number in _STOP_SIGNALS
        if number in _USER_SIGNALS:
            with suppress(PermissionError):
                self._process.send_signal(number)
        else:
            self._signal_group(number)

    async def wait(self) -> int:
        """Wait for the command to end, and return its exit code in the shell's convention."""
        while (status := self._process.poll()) is None:
            if self._watchdog.poll() is not None:
                self._signal_group(signal.SIGKILL)  # The job must not run unwatched.
            if (number := self._poll_suspension()) is not None:
                await self._on_suspended(number)
            else:
                await self._wait_for_sigchld()
        return signal_exit_code(-status) if status < 0 else status

    async def _stop(self) -> None:
        """Have the watchdog stop the process group, and wait until it has."""
        self._watchdog_pipe.close()
        while self._watchdog.poll() is None:
            await self._wait_for_sigchld()
        if self._watchdog.returncode != 0:
            self._signal_group(signal.SIGKILL)
        while self._process.poll() is None:
            await self._wait_for_sigchld()

    def _dismiss_watchdog(self) -> None:
        self._watchdog.kill()
        self._watchdog.wait()
        self._watchdog_pipe.close()

    async def _wait_for_sigchld(self) -> None:
        await self._supervisor.child_changed.wait()
        self._supervisor.child_changed.clear()

    def _signal_group(self, number: int) -> None:
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(self._group, number)

    # --- job control --------------------------------------------------------------------------

    def _is_foreground(self, group: int) -> bool:
        return self._terminal is not None and self._terminal.is_foreground(group)

    def _poll_suspension(self) -> int | None:
        """Return the signal that has suspended the command since the last call, if any."""
        with suppress(ChildProcessError):  # The command has just ended.
            if result := os.waitid(os.P_PID, self._process.pid, os.WSTOPPED | os.WNOHANG):
                return result.si_status
        return None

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
            await asyncio.sleep(limits.JOB_RESUME_DELAY_MS / 1_000)
        self._signal_group(signal.SIGCONT)
