"""Repeats an action while a block runs."""

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager


@contextmanager
def repeating(action: Callable[[], object], pause_s: float) -> Iterator[None]:
    """Call `action` in a thread, again and again. If it fails, the end of the block raises its exception."""
    has_ended = threading.Event()

    def repeat() -> None:
        while not has_ended.wait(pause_s):
            action()

    with ThreadPoolExecutor(1) as thread:
        result = thread.submit(repeat)
        try:
            yield
        finally:
            has_ended.set()
        result.result()
