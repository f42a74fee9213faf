"""The watchdog of a job: a separate process that stops the job's process group.

It acts when `aspen` can't. If `aspen` is killed or suspended, it no longer renews its lease, and its command
must end before another process acquires the lock.

Standard input is a pipe that carries these lines:

- `group PGID` names the process group. The command's own process sends this just before `exec`, so there is
  no moment at which the command runs unwatched.
- `deadline TIME` sets or extends the deadline, on the clock of `time.monotonic`.

When the deadline passes or the pipe is closed, the watchdog sends SIGTERM to the group. If any process is
still running after the grace period, which is the only argument, it sends SIGKILL. Then it exits.

This file runs as a script without site packages, so that it starts quickly. It may import only the standard
library.
"""

import math
import os
import select
import signal
import sys
import time

_STDIN = 0
_POLLS_PER_GRACE = 100
"""How often the watchdog checks during the grace period whether the group has ended."""


def main() -> None:
    # A service manager sends its stop signal to every process. `aspen` passes it on to the command, which
    # still needs to be watched while it shuts down.
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN)
    grace_s = float(sys.argv[1])
    group, deadline = _wait_for_deadline_or_eof()
    if group is not None:
        _stop_group(group, kill_at=min(deadline, time.monotonic()) + grace_s, grace_s=grace_s)


def _wait_for_deadline_or_eof() -> tuple[int | None, float]:
    """Read from the pipe, and return the last process group and deadline that it named."""
    group = None
    deadline = math.inf
    incomplete_line = b""
    while True:
        is_armed = group is not None and deadline < math.inf
        timeout_s = max(deadline - time.monotonic(), 0) if is_armed else None
        readable, _, _ = select.select([_STDIN], [], [], timeout_s)
        data = os.read(_STDIN, select.PIPE_BUF) if readable else b""
        if not data:
            return group, deadline
        *lines, incomplete_line = (incomplete_line + data).split(b"\n")
        for line in lines:
            name, value = line.split()
            if name == b"group":
                group = int(value)
            else:
                deadline = float(value)


def _stop_group(group: int, *, kill_at: float, grace_s: float) -> None:
    try:
        os.killpg(group, signal.SIGTERM)
        os.killpg(group, signal.SIGCONT)  # A suspended process can't handle SIGTERM.
        while _has_live_process(group) and (remaining_s := kill_at - time.monotonic()) > 0:
            time.sleep(min(remaining_s, grace_s / _POLLS_PER_GRACE))
        # Send this even if the group seems to have ended, because a scan can miss a process that just forked.
        os.killpg(group, signal.SIGKILL)
    except ProcessLookupError:
        pass
    except PermissionError:
        sys.exit(f"aspen: not permitted to stop process group {group}, which belongs to another user")


def _has_live_process(group: int) -> bool:
    """Return True if the group has a process that is not a zombie.

    Signal 0 would also find zombies, and in a container without an init process, those are never reaped.
    """
    for name in filter(str.isdigit, os.listdir("/proc")):
        try:
            if os.getpgid(int(name)) != group:
                continue
            with open(f"/proc/{name}/stat", "rb") as stat:
                state, *_ = stat.read().rpartition(b")")[2].split()
        except OSError:  # The process has just ended.
            continue
        if state != b"Z":
            return True
    return False


if __name__ == "__main__":
    main()
