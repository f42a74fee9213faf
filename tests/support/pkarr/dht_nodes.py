"""A BitTorrent DHT on loopback, with one libtorrent session per node.

PyPI has no libtorrent for Aspen's version of Python, so the sessions run in a process of Debian's Python.
"""

import pickle
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from nacl.signing import SigningKey

from tests.support.programs import found

DEBIAN_PYTHON = "/usr/bin/python3"
SCRIPT = Path(__file__).with_name("libtorrent_sessions.py")


class _Sessions:
    """Calls the methods of the script's `Sessions`, one at a time."""

    def __init__(self, process: subprocess.Popen[bytes]) -> None:
        self._process = process
        self._lock = threading.Lock()

    def call(self, method: str, *arguments: object) -> Any:
        with self._lock:
            pickle.dump((method, arguments), self._process.stdin)
            self._process.stdin.flush()
            assert self._process.stdout.peek(), f"libtorrent exited in `{method}`; see the captured stderr"
            return pickle.load(self._process.stdout)


@dataclass(frozen=True)
class Node:
    address: tuple[str, int]
    _sessions: _Sessions

    def __str__(self) -> str:
        return "{}:{}".format(*self.address)

    def put(self, seed: bytes, value: bytes) -> int:
        """Publish a value. libtorrent signs it and increments the sequence number, which is returned."""
        return self._sessions.call("put", self.address, seed, bytes(SigningKey(seed).verify_key), value)

    def get(self, public_key: bytes) -> tuple[int, bytes, bytes] | None:
        """Return the sequence number, signature and value stored under a key, or None."""
        return self._sessions.call("get", self.address, public_key)

    def stop(self) -> None:
        """Stop answering, while the other nodes keep this one in their routing tables."""
        self._sessions.call("stop", self.address)


@contextmanager
def running(size: int = 10, *, has_rate_limits: bool = False) -> Iterator[list[Node]]:
    """Yield `size` nodes that have all been introduced to each other, or skip the running test."""
    python = [DEBIAN_PYTHON, "-I"]
    if not found(DEBIAN_PYTHON) or subprocess.call([*python, "-c", "import libtorrent"]):
        pytest.skip("needs python3-libtorrent")
    with subprocess.Popen([*python, SCRIPT], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        try:
            sessions = _Sessions(process)
            yield [Node(address, sessions) for address in sessions.call("start", size, has_rate_limits)]
        finally:
            process.kill()
