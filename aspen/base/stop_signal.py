"""A signal that ends a background thread's sleep, and that isn't affected by the wall clock.

`threading.Event.wait` measures its timeout with the wall clock on some builds of Python, such as
conda-forge's. If that clock is set back by a day, the wait takes a day longer.
"""

import os
import select


class StopSignal:
    def __init__(self) -> None:
        self.is_set = False
        self._reading_fd, self._writing_fd = os.pipe()
        self._poller = select.poll()
        self._poller.register(self._reading_fd, select.POLLIN)

    def set(self) -> None:
        self.is_set = True
        os.write(self._writing_fd, b"\0")

    def wait(self, timeout_ms: float) -> bool:
        """Sleep until the signal is set or the time is up. Return True if it is set."""
        return bool(self._poller.poll(timeout_ms))

    def close(self) -> None:
        """Call this once, after the thread has ended."""
        os.close(self._reading_fd)
        os.close(self._writing_fd)
