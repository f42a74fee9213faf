"""Shares the controlling terminal with a command that runs in its own process group.

Only the terminal's foreground process group may read from it, and only that group gets Ctrl-C and Ctrl-Z. The
shell knows nothing of the command's group, so `aspen` has to do for the command what the shell does for its
jobs. See "Job Control" in the manual of the GNU C library.
"""

from __future__ import annotations

import os
import signal
import termios
from contextlib import suppress


class Terminal:
    """The controlling terminal. Errors are ignored, because they mean that it has been hung up."""

    def __init__(self) -> None:
        """Open the terminal. Raises `OSError` if this process has none."""
        self._fd = os.open("/dev/tty", os.O_RDWR)
        self._modes = termios.tcgetattr(self._fd)

    def close(self) -> None:
        os.close(self._fd)

    def is_foreground(self, group: int) -> bool:
        with suppress(OSError):
            return os.tcgetpgrp(self._fd) == group
        return False

    def set_foreground(self, group: int) -> None:
        # A background process may do this only while it blocks SIGTTOU.
        previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTTOU])
        with suppress(OSError):
            os.tcsetpgrp(self._fd, group)
        signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)

    def restore_modes(self) -> None:
        """Undo the changes of a command that was killed, for example while it had turned off the echo."""
        with suppress(termios.error):
            termios.tcsetattr(self._fd, termios.TCSANOW, self._modes)


def open_terminal() -> Terminal | None:
    """Return the controlling terminal, or None if there is none, as under cron or systemd."""
    try:
        return Terminal()
    except OSError, termios.error:
        return None


def suspend_own_group(number: int) -> None:
    """Suspend this process group with a job control signal. Returns when the shell resumes it."""
    handler = signal.signal(number, signal.SIG_DFL)
    os.killpg(os.getpgrp(), number)
    signal.signal(number, handler)
