"""Lets a test offset the wall clock of a running node. The monotonic clock is not affected."""

import os
import time
from functools import partial
from pathlib import Path

from aspen.base import linux
from tests.support.e2e.cluster import NodeProcess


class WallClock:
    """The wall clock of one node's main process. It takes effect when the node next starts."""

    def __init__(self, node: NodeProcess) -> None:
        self._file = node.data_dir.with_name(f"{node.data_dir.name}.clock")
        self.set_error(0)
        node.enter = partial(_install_clock, self._file)

    def set_error(self, seconds: int) -> None:
        temporary = self._file.with_suffix(".new")
        temporary.write_text(str(seconds))
        os.replace(temporary, self._file)

    def synchronize(self) -> None:
        """Make the node read the kernel's status as synchronized, which it otherwise doesn't."""
        self._file.with_suffix(".synchronized").touch()


def _install_clock(file: Path) -> None:
    linux.is_clock_synchronized = file.with_suffix(".synchronized").exists
    true_ns = time.time_ns
    time.time_ns = lambda: true_ns() + int(file.read_text()) * 1_000_000_000
    time.time = lambda: time.time_ns() / 1e9
