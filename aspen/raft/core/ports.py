"""The interfaces between the driver and its surroundings: the data of log entries, the jobs that it passes
on, and the `Shell` that it uses.

The data of a normal log entry is an *envelope*: a request id and a time stamp before the command::

    request id (16) ‖ proposed_at ms u64 BE ‖ command

The request id (8 random bytes for each process, then a counter) lets the node that proposed an entry
recognise it when it is applied. The leader overwrites the time that a forwarding follower put there. An entry
without data is a leader's no-op (Raft §8).

A command that begins with `MARKER` is not for the state machine. It changes nothing and is returned to the
node that proposed it. There are two kinds: one follows a membership change and says whether it was made
(`admission`); the other precedes a command and has the id of the HTTP request that caused it, so that every
member can log when it applied that.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final, NamedTuple, Protocol

from aspen.errors import invariant
from aspen.raft.core.messages import Entry, HardState, Message, Snapshot
from aspen.raft.core.roster import Roster

MARKER: Final = b"\xc1"
"""The one byte that no MessagePack value begins with, so no command does."""
_TRACE: Final = MARKER + b"trace:"
_ID_BYTES: Final = 16

_HEAD: Final = struct.Struct(">16sQ")


class Envelope(NamedTuple):
    request_id: bytes
    proposed_at_ms: int
    command: bytes


def seal(request_id: bytes, proposed_at_ms: int, command: bytes) -> bytes:
    return _HEAD.pack(request_id, proposed_at_ms) + command


def open_envelope(data: bytes) -> Envelope:
    """Split a committed entry's data. A member sealed it, so anything else is a bug or a corrupt log."""
    invariant(len(data) >= _HEAD.size, "a committed entry is shorter than its envelope")
    request_id, proposed_at_ms = _HEAD.unpack_from(data)
    return Envelope(request_id, proposed_at_ms, data[_HEAD.size :])


HEAD_BYTES: Final = _HEAD.size


class AnnouncedRequest(NamedTuple):
    """The id of an HTTP request, and the request id of the entry that it caused."""

    entry_id: bytes
    request_id: str


def announce(entry_id: bytes, request_id: str) -> bytes:
    """The marker that precedes that entry in the log."""
    return _TRACE + entry_id + request_id.encode("ascii", "replace")


def announced(command: bytes) -> AnnouncedRequest | None:
    """The content of such a marker; None if the command is something else."""
    if not command.startswith(_TRACE):
        return None
    content = command[len(_TRACE) :]
    return AnnouncedRequest(content[:_ID_BYTES], content[_ID_BYTES:].decode("ascii", "replace"))


class Waiter(Protocol):
    """Receives a result: an `asyncio.Future`, or its replacement in a simulation."""

    def done(self) -> bool: ...

    def cancelled(self) -> bool: ...

    def set_result(self, result: Any, /) -> None: ...

    def set_exception(self, exception: Any, /) -> None: ...


# --- work for the storage ---------------------------------------------------------------------


@dataclass(slots=True)
class AppendJob:
    """What one `Ready` has for the log, all or nothing."""

    hard_state: HardState | None = None
    entries: Sequence[Entry] = ()
    responses: Sequence[Message] = ()
    """To be sent once this is durable."""
    snapshot: Snapshot | None = None
    """Replaces the state and the whole log, before this job's entries are appended."""
    install: Any = None
    """Data that the storage needs to install `snapshot`. The shell sets it."""
    compaction: Waiter | None = None
    """Remove the applied entries from the log now. The result says whether there may be more to remove."""


@dataclass(slots=True)
class ApplyJob:
    """Committed entries that one `Ready` has for the state machine."""

    committed: Sequence[Entry]
    responses: Sequence[Message] = ()
    """To be sent once all of them are applied."""
    rosters: list[tuple[int, Roster]] = field(default_factory=list)
    """(index, membership from there on) of each membership change among `committed`."""
    changes: list[tuple[int, bytes]] = field(default_factory=list)
    """(index, request id) of the same changes."""
    results: list[tuple[bytes, Any]] = field(default_factory=list)
    """Set by the storage: (request id, result) of each command in log order; the result of a marker is
    the marker."""
    handed_s: float = 0.0
    """Monotonic times at which the job was handed over, begun, applied and durable."""
    begun_s: float = 0.0
    applied_s: float = 0.0
    durable_s: float = 0.0

    def split(self, count: int) -> tuple[ApplyJob, ApplyJob]:
        """The first `count` entries, and the rest."""
        last = self.committed[count - 1].index
        first = replace(
            self,
            committed=self.committed[:count],
            responses=(),
            rosters=[each for each in self.rosters if each[0] <= last],
            changes=[each for each in self.changes if each[0] <= last],
        )
        rest = replace(
            self,
            committed=self.committed[count:],
            rosters=[each for each in self.rosters if each[0] > last],
            changes=[each for each in self.changes if each[0] > last],
            results=[],
        )
        return first, rest


WriteJob = AppendJob | ApplyJob


# --- what the driver runs in ------------------------------------------------------------------


class NoLog:
    """Discards everything, for simulations."""

    def info(self, event: str, **values: Any) -> None: ...

    debug = warning = error = info


NO_LOG: Final = NoLog()


class Shell(Protocol):
    """What a `Driver` runs in: a node, a deterministic cluster, or the simulator of the tests."""

    @property
    def log(self) -> Any:
        """A structlog logger, or `NO_LOG`."""

    def now_s(self) -> float:
        """Monotonic time, for timeouts."""
        ...

    def boot_s(self) -> float:
        """Monotonic time that includes the time the machine was suspended, for the lease."""
        ...

    def wall_ms(self) -> int:
        """Time of day, which the leader stamps on commands."""
        ...

    def wake(self) -> None:
        """Call `Driver.run` once whatever else has already arrived has been passed to the driver."""
        ...

    def send(self, messages: Sequence[Message]) -> None:
        """Send to other members: in order for each of them, never blocking. Messages may get lost."""
        ...

    def store(self, job: WriteJob) -> None:
        """Write or apply a job; then call `Driver.stored`. Each kind of job keeps its order, and entries are
        applied only after the appends given before."""
        ...

    def fetch(self, message: Message) -> None:
        """Fetch the state that a SNAP message refers to; then call `Driver.fetched`."""
        ...

    def refuses(self, command: bytes) -> str | None:
        """Why the state machine can't apply a command; None if it can."""
        ...

    def progressed(self) -> None:
        """Role, leader, members or an index may have changed."""
        ...


class Transport(Protocol):
    """Sends messages to other members: in order for each of them, never blocking. Messages may get lost."""

    def send(self, messages: Sequence[Message]) -> None: ...


@dataclass(frozen=True, slots=True)
class Clock:
    """Monotonic time and time of day."""

    monotonic_ms: Callable[[], int]
    wall_ms: Callable[[], int]
