"""The watchdog of a job: a separate process that starts the command, and stops it with all its descendants.

It acts when `aspen` can't. If `aspen` is killed or suspended, it no longer renews its lease, and its command
must end before another process acquires the lock.

A descendant can leave the command's process group, as under timeout(1), and outlive its parent, as a daemon
does. The watchdog is therefore a *child subreaper* (see prctl(2)): it adopts such orphans. Every process of
the job remains its descendant, and the job has ended exactly when the watchdog has no children left.

`aspen` sends requests through one pipe, each on a line:

- `deadline TIME` extends the deadline, on the clock of `time.monotonic`.
- `dismiss` makes the watchdog exit without stopping anything.

The watchdog sends reports through another:

- `started PID` names the command's process and its process group, just before `exec`.
- `failed ERRNO` means that the command could not be executed.
- `suspended SIGNAL` and `exited STATUS` describe the command. A negative status is a signal.
- `overdue` means that the deadline has passed.

When the deadline passes or the request pipe is closed, all descendants get SIGTERM. Those that are still
running after the grace period get SIGKILL. Then the watchdog exits.

This file runs as a script without site packages, so that it starts quickly. It may import only the standard
library.
"""

import ctypes
import math
import os
import select
import signal
import subprocess
import sys
import time
from collections import defaultdict
from contextlib import suppress

_PR_SET_CHILD_SUBREAPER = 36
_KILL_INTERVAL_S = 0.02
"""SIGKILL is repeated at this interval, because a scan of /proc can miss a process that has just forked."""
_KILL_TIMEOUT_S = 5
"""A process that survives SIGKILL for this long belongs to another user, or is stuck in the kernel."""


class Watchdog:
    def __init__(self, request_fd: int, report_fd: int, deadline: float) -> None:
        os.set_inheritable(request_fd, False)
        os.set_inheritable(report_fd, False)
        self._requests = os.fdopen(request_fd, "rb", buffering=0)
        self._report_fd = report_fd
        self._deadline = deadline
        # A service manager sends its stop signal to every process, but the command still needs to be watched
        # while it shuts down. Blocking the signals leaves their dispositions for the command to inherit.
        blocked = signal.valid_signals() - {signal.SIGCHLD}
        self._inherited_mask = signal.pthread_sigmask(signal.SIG_SETMASK, blocked)
        self._sigchld_fd, wakeup_fd = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        signal.set_wakeup_fd(wakeup_fd, warn_on_full_buffer=False)
        signal.signal(signal.SIGCHLD, lambda *_: None)

    def run(self, command: list[str], grace_s: float, *, in_foreground: bool) -> None:
        try:
            _become_subreaper()
            self._command = subprocess.Popen(  # noqa: S603
                command,
                close_fds=False,
                process_group=0,
                preexec_fn=lambda: self._prepare_child(in_foreground),
            )
        except OSError as error:
            self._report(f"failed {error.errno}")
            return
        if self._watch():
            self._stop(kill_at=min(self._deadline, time.monotonic()) + grace_s)

    def _prepare_child(self, in_foreground: bool) -> None:
        """Set up the command's process. This runs between `fork` and `exec`."""
        self._report(f"started {os.getpid()}")  # `aspen` needs this even if the watchdog is killed right now.
        if time.monotonic() >= self._deadline:  # The lock may already have another holder.
            signal.raise_signal(signal.SIGKILL)
        if in_foreground:
            with suppress(OSError):  # The terminal has been hung up.
                os.tcsetpgrp(os.open("/dev/tty", os.O_RDWR), os.getpid())
        signal.pthread_sigmask(signal.SIG_SETMASK, self._inherited_mask)

    def _watch(self) -> bool:
        """Follow the requests. Return True once the job must be stopped, or False on being dismissed."""
        while readable := _wait_readable([self._requests.fileno(), self._sigchld_fd], self._deadline):
            self._reap()
            if self._requests.fileno() in readable:
                match self._requests.readline().split():
                    case [b"deadline", deadline]:
                        self._deadline = float(deadline)
                    case [b"dismiss"]:
                        return False
                    case _:
                        return True
            elif time.monotonic() >= self._deadline:
                break
        self._report("overdue")
        return True

    def _stop(self, kill_at: float) -> None:
        # A suspended process can't handle SIGTERM until it is continued.
        signal_descendants(os.getpid(), self._command.pid, signal.SIGTERM, signal.SIGCONT)
        give_up_at = max(kill_at, time.monotonic()) + _KILL_TIMEOUT_S
        while not self._wait_for_children(until=kill_at):
            if time.monotonic() >= give_up_at:
                self._give_up()
                return
            signal_descendants(os.getpid(), self._command.pid, signal.SIGKILL)
            kill_at = time.monotonic() + _KILL_INTERVAL_S

    def _give_up(self) -> None:
        """Name the survivors, and wait for the command itself, so that its lock isn't released early."""
        survivors = ", ".join(map(str, _find_descendants(os.getpid())))
        print(f"aspen: can't stop these processes, which may be another user's: {survivors}", file=sys.stderr)
        if self._command.returncode is None:
            self._report(f"exited {self._command.wait()}")

    def _wait_for_children(self, until: float) -> bool:
        """Return True as soon as all children have ended, or False at the time `until`."""
        while self._reap():
            if time.monotonic() >= until:
                return False
            _wait_readable([self._sigchld_fd], until)
        return True

    def _reap(self) -> bool:
        """Collect the children that have ended, and report on the command. Return True if any are left."""
        with suppress(BlockingIOError):
            os.read(self._sigchld_fd, select.PIPE_BUF)
        while True:
            try:
                pid, status = os.waitpid(-1, os.WNOHANG | os.WUNTRACED)
            except ChildProcessError:
                return False
            if pid == 0:
                return True
            if pid == self._command.pid:
                self._report_status(status)

    def _report_status(self, status: int) -> None:
        if not os.WIFSTOPPED(status):
            self._command.returncode = os.waitstatus_to_exitcode(status)
            self._report(f"exited {self._command.returncode}")
            return
        # While `aspen` is suspended too, these reports must not fill the pipe and block the watchdog.
        _, writable, _ = select.select([], [self._report_fd], [], 0)
        if writable:
            self._report(f"suspended {os.WSTOPSIG(status)}")

    def _report(self, line: str) -> None:
        with suppress(BrokenPipeError):  # `aspen` has been killed.
            os.write(self._report_fd, f"{line}\n".encode())


def _become_subreaper() -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.prctl(_PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(1)) != 0:
        raise OSError(ctypes.get_errno(), "prctl failed")


def _wait_readable(descriptors: list[int], until: float) -> list[int]:
    timeout_s = None if until == math.inf else max(until - time.monotonic(), 0)
    readable, _, _ = select.select(descriptors, [], [], timeout_s)
    return readable


def signal_descendants(ancestor: int, group: int, *numbers: int) -> None:
    """Send signals to the descendants of a process.

    Those in the process group `group` are signalled as a whole, which includes any that fork meanwhile.
    """
    descendants = _find_descendants(ancestor)
    targets = {-group if its_group == group else pid for pid, its_group in descendants.items()}
    for number in numbers:
        for target in sorted(targets):  # The group is first, or a script might go on to its next step.
            with suppress(ProcessLookupError, PermissionError):
                os.kill(target, number)


def _find_descendants(ancestor: int) -> dict[int, int]:
    """Map the ID of each descendant of a process to its process group."""
    children: defaultdict[int, dict[int, int]] = defaultdict(dict)
    for name in filter(str.isdigit, os.listdir("/proc")):
        # A process may end at any moment.
        with suppress(OSError, ValueError), open(f"/proc/{name}/stat", "rb") as stat:
            _state, parent, group, *_ = stat.read().rpartition(b")")[2].split()
            children[int(parent)][int(name)] = int(group)
    descendants: dict[int, int] = {}
    parents = [ancestor]
    while parents:
        found = children.pop(parents.pop(), {})
        descendants |= found
        parents += found
    return descendants


def main() -> None:
    request_fd, report_fd, deadline, grace_s, placement, *command = sys.argv[1:]
    watchdog = Watchdog(int(request_fd), int(report_fd), float(deadline))
    watchdog.run(command, float(grace_s), in_foreground=placement == "foreground")


if __name__ == "__main__":
    main()
