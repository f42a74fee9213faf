"""What a workload needs to write a golden log: the log itself, and repeatable random choices."""

import pickle
import random
from collections.abc import Callable, Sequence
from typing import Any, BinaryIO, NamedTuple

import blake3

from aspen.state.commands import Command, Rejected, encode_command
from aspen.state.kv.commands import KvRefused
from aspen.state.level import FIRST_LEVEL, required_level
from aspen.state.zones.commands import ZoneResult, ZoneStatus
from tests.support.state.golden_replay import DIGEST_BYTES, Replay

DAY_MS = 86_400_000


class Digests(NamedTuple):
    commands: str
    """The digest of the log itself: the encoded commands and their times."""
    states: str
    results: str
    tags: str
    """The tags of the command types that succeeded at least once, separated by commas."""


class Log:
    """A log that applies each command immediately, so that a workload can base the next one on the state."""

    def __init__(self, copy: BinaryIO | None = None) -> None:
        """`copy` receives the entries for `golden_replay.py`."""
        self.time_ms = 1_000_000
        """The leader's clock. It advances by a millisecond before each command, and workloads may set it."""
        self.hash_every = 1
        """The state is hashed after this many commands, and at the end. Use 0 for a large state."""
        self.level = FIRST_LEVEL
        """The cluster level that the commands so far require. It is tracked only for a `copy`."""
        self._replay = Replay()
        self.store = self._replay.store
        self._copy = copy
        self._commands = blake3.blake3()
        self._succeeded: set[type] = set()

    @property
    def next_index(self) -> int:
        return self._replay.index + 1

    def apply(self, command: Command) -> Any:
        self.time_ms += 1
        data = encode_command(command)
        hash_state = self.hash_every != 0 and self.next_index % self.hash_every == 0
        self._commands.update(self.time_ms.to_bytes(8, "big") + data)
        if self._copy is not None:
            pickle.dump((self.time_ms, data, hash_state), self._copy)
            self.level = max(self.level, required_level(command))
        result = self._replay.apply(self.time_ms, data, hash_state)
        if succeeded(result):
            self._succeeded.add(type(command))
        return result

    def finish(self) -> Digests:
        tags = ",".join(map(str, sorted(map(tag_of, self._succeeded))))
        return Digests(self._commands.hexdigest(DIGEST_BYTES), *self._replay.finish(), tags)


def succeeded(result: Any) -> bool:
    if isinstance(result, ZoneResult):
        return result.status is ZoneStatus.DONE
    return not isinstance(result, Rejected | KvRefused)


def tag_of(kind: Any) -> int:
    return kind.__struct_config__.tag


Workload = Callable[[Log], None]
WORKLOADS: dict[str, Workload] = {}


def golden(workload: Workload) -> Workload:
    """Register a function that writes a golden log. It must use no clock, and no randomness but `Dice`."""
    assert workload.__name__ not in WORKLOADS
    WORKLOADS[workload.__name__] = workload
    return workload


class Dice:
    """Seeded random choices. They use only `random()`, whose sequence is stable across versions."""

    def __init__(self, seed: int) -> None:
        self._random = random.Random(seed).random

    def below(self, end: int) -> int:
        return int(self._random() * end)

    def one_of[T](self, things: Sequence[T]) -> T:
        return things[self.below(len(things))]

    def one_in(self, times: int) -> bool:
        return self.below(times) == 0
