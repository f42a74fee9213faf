"""A client that goes on while a test does something else."""

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from processes import wait_until


class Results(list):
    def wait_for_more(self, count: int) -> None:
        target = len(self) + count
        wait_until(lambda: len(self) >= target, f"{count} more results")


@contextmanager
def meanwhile(action: Callable[[int], object], pause_s: float = 0.02):
    """Calls `action` with 0, 1, 2, … and collects what it returns. What it raises fails the test."""
    results, ended = Results(), threading.Event()

    def repeat() -> None:
        while not ended.wait(pause_s):
            results.append(action(len(results)))

    with ThreadPoolExecutor(1) as pool:
        repeating = pool.submit(repeat)
        try:
            yield results
        finally:
            ended.set()
            repeating.result()
