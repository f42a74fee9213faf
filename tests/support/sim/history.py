"""The history of client requests and responses, which is the linearizability checker's only input."""

from dataclasses import KW_ONLY, dataclass
from enum import Enum
from typing import Final

OPEN_END: Final = 2**62
"""The end time of an operation with an unknown outcome, which may take effect at any later time."""


class Kind(Enum):
    READ = "read"
    WRITE = "write"
    CAS = "cas"


class ReadMode(Enum):
    """How a read avoids returning stale data."""

    READ_INDEX = "read_index"  # through any node; by a round of heartbeats or by lease, as configured
    LEADER = "leader"  # only on the leader, by its lease


class Outcome(Enum):
    PENDING = "pending"
    OK = "ok"
    REFUSED = "refused"  # it did not happen and never will
    UNKNOWN = "unknown"  # it may have happened, or may happen yet


@dataclass(slots=True, eq=False)
class Operation:
    """One client call on one key. Written values are unique, and every key starts at 0."""

    client: int
    kind: Kind
    key: int
    _: KW_ONLY
    request_id: int = 0
    value: int = 0
    expected: int = 0
    mode: ReadMode = ReadMode.READ_INDEX
    outcome: Outcome = Outcome.PENDING
    found: int = 0
    """The value observed: a read's result, or the value that a compare-and-swap compared against."""
    called: int = 0
    ended: int = OPEN_END

    @property
    def swapped(self) -> bool:
        """True if a completed compare-and-swap found the expected value."""
        return self.found == self.expected

    def __repr__(self) -> str:
        what = {
            Kind.READ: f"read({self.mode.value}) k{self.key} -> {self.found}",
            Kind.WRITE: f"write k{self.key} = {self.value}",
            Kind.CAS: f"cas k{self.key} {self.expected} => {self.value}, found {self.found}",
        }[self.kind]
        end = "..." if self.ended == OPEN_END else str(self.ended)
        return f"[{self.called}..{end}] client {self.client} {what} ({self.outcome.value})"


class History:
    """All operations of a run, in the order in which they were called."""

    def __init__(self) -> None:
        self.operations: list[Operation] = []
        self._moment = 0

    def call(self, operation: Operation) -> None:
        self._moment += 1
        operation.called = self._moment
        self.operations.append(operation)

    def end(self, operation: Operation, outcome: Outcome, found: int) -> None:
        """Record the response to an operation. An operation with an unknown outcome never ends."""
        self._moment += 1
        operation.outcome = outcome
        operation.found = found
        if outcome is Outcome.OK:
            operation.ended = self._moment
