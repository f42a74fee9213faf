"""A wall clock for node processes that a test can set while they run. The monotonic clock stays right."""

import os
import time
from functools import partial
from pathlib import Path

from tests.support.e2e.cluster import NodeProcess


class WallClock:
    """That of one node's main process, from its next start on."""

    def __init__(self, node: NodeProcess) -> None:
        self._file = node.data_dir.with_name(f"{node.data_dir.name}.clock")
        self.set_error(0)
        node.enter = partial(_follow, self._file)

    def set_error(self, seconds: int) -> None:
        aside = self._file.with_suffix(".new")
        aside.write_text(str(seconds))
        os.replace(aside, self._file)


def _follow(file: Path) -> None:
    true_ns = time.time_ns
    time.time_ns = lambda: true_ns() + int(file.read_text()) * 1_000_000_000
    time.time = lambda: time.time_ns() / 1e9
