"""Applies an encoded log, and computes digests of the states and results.

`golden.py` also runs this file as a program against earlier releases, so it uses only APIs that all of them
have. The program's argument is a file of pickled `Entry` tuples. It prints the two digests and the location
of the code that computed them.
"""

import inspect
import pickle
import sys
from typing import Any

import blake3
import msgspec

from aspen.state.machine import Machine

try:
    from aspen.state.store.memory import MemoryStore
except ImportError:  # version 0.1.0
    from aspen.state.memory_store import MemoryStore

DIGEST_BYTES = 12

Entry = tuple[int, bytes, bool]
"""The leader's time, the encoded command, and whether the state after it is hashed."""


class Replay:
    def __init__(self) -> None:
        self.store = MemoryStore()
        self.index = 0
        self._machine = Machine(self.store)
        self._states = blake3.blake3()
        self._results = blake3.blake3()

    def apply(self, time_ms: int, data: bytes, hash_state: bool) -> Any:
        self.index += 1
        with self.store.write() as txn:
            self._machine.begin(txn)
            result = self._machine.apply(txn, self.index, time_ms, data)
            self._machine.end(txn)
        self._results.update(msgspec.msgpack.encode(outcome(result)))
        if hash_state:
            self._hash_state()
        return result

    def finish(self) -> tuple[str, str]:
        """Return the digests of the states, including the last one, and of the results."""
        self._hash_state()
        return self._states.hexdigest(DIGEST_BYTES), self._results.hexdigest(DIGEST_BYTES)

    def _hash_state(self) -> None:
        """Empty tables are left out, so that a later release may add tables."""
        with self.store.read() as txn:
            for name, table in sorted(self.store.tables.items()):
                if pairs := list(txn.cursor(db=table)):
                    self._states.update(msgspec.msgpack.encode((name, pairs)))


def outcome(result: Any) -> Any:
    """Return the values in a result, without class names and messages: those may change."""
    if hasattr(result, "rcode"):  # the result of a zone command
        return result.status, result.serial, result.changed, result.at, result.rule, result.rcode, result.more
    if isinstance(result, msgspec.Struct):
        return [outcome(getattr(result, field)) for field in result.__struct_fields__ if field != "reason"]
    if isinstance(result, tuple):
        return [outcome(each) for each in result]
    return result


if __name__ == "__main__":
    replay = Replay()
    with open(sys.argv[1], "rb") as file:
        while file.peek(1):
            replay.apply(*pickle.load(file))
    print(*replay.finish(), inspect.getfile(Machine))
