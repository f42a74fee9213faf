"""The driver's interfaces to its environment: the format of entry data, storage jobs, and the `Shell`.

The data of a normal log entry is an *envelope*, which prefixes the command with a request ID and a
timestamp::

    request ID (16 bytes) ‖ proposed_at_ms (u64, big-endian) ‖ command

The request ID consists of 8 random bytes per process and a counter. It lets the proposing node recognise its
entry when the entry is applied. If a follower forwards the entry, the leader overwrites the timestamp with
its own time. An entry without data is a leader's no-op (Raft §8).

A command that starts with `MARKER` bypasses the state machine. It changes nothing and is returned to the node
that proposed it. There are two kinds of marker:

- A change marker follows a membership change and reports whether the change was rejected (see `admission`).
- A trace marker precedes a command and carries the ID of the HTTP request that caused it, so that every
  member can log when it applies the command.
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
"""The only byte that never starts a MessagePack value, and therefore never starts a command."""
_TRACE: Final = MARKER + b"trace:"
REQUEST_ID_BYTES: Final = 16

_HEAD: Final = struct.Struct(">16sQ")


class Envelope(NamedTuple):
    request_id: bytes
    proposed_at_ms: int
    command: bytes


def seal(request_id: bytes, proposed_at_ms: int, command: bytes) -> bytes:
    """Wrap a command in an envelope."""
    return _HEAD.pack(request_id, proposed_at_ms) + command


def open_envelope(data: bytes) -> Envelope:
    """Parse the data of a committed entry. Malformed data means a bug or a corrupt log."""
    invariant(len(data) >= _HEAD.size, "a committed entry is shorter than its envelope")
    request_id, proposed_at_ms = _HEAD.unpack_from(data)
    return Envelope(request_id, proposed_at_ms, data[_HEAD.size :])


HEAD_BYTES: Final = _HEAD.size
"""The size of an envelope without its command."""


class TraceMarker(NamedTuple):
    """The content of a trace marker: the traced entry's request ID, and the ID of its HTTP request."""

    entry_id: bytes
    request_id: str


def encode_trace_marker(entry_id: bytes, request_id: str) -> bytes:
    """Build the trace marker that precedes the entry `entry_id` in the log."""
    return _TRACE + entry_id + request_id.encode("ascii", "replace")


def decode_trace_marker(command: bytes) -> TraceMarker | None:
    """Parse a trace marker. Return None if `command` isn't one."""
    if not command.startswith(_TRACE):
        return None
    content = command[len(_TRACE) :]
    return TraceMarker(content[:REQUEST_ID_BYTES], content[REQUEST_ID_BYTES:].decode("ascii", "replace"))


class Waiter(Protocol):
    """The receiver of a result: an `asyncio.Future`, or a stand-in for one in a simulation."""

    def done(self) -> bool: ...

    def cancelled(self) -> bool: ...

    def set_result(self, result: Any, /) -> None: ...

    def set_exception(self, exception: Any, /) -> None: ...


# --- storage jobs -----------------------------------------------------------------------------


@dataclass(slots=True)
class AppendJob:
    """The log writes of one `Ready`. They are stored atomically."""

    hard_state: HardState | None = None
    entries: Sequence[Entry] = ()
    responses: Sequence[Message] = ()
    """The messages to send once the job is durable."""
    snapshot: Snapshot | None = None
    """A snapshot that replaces the state and the whole log before `entries` are appended."""
    install: Any = None
    """Data that the storage needs to install `snapshot`. The shell sets it."""
    compaction: Waiter | None = None
    """If set, applied entries are compacted. The waiter receives True if there may be more to compact."""


@dataclass(slots=True)
class ApplyJob:
    """The committed entries of one `Ready`, to be applied to the state machine."""

    committed: Sequence[Entry]
    responses: Sequence[Message] = ()
    """The messages to send once all entries are applied."""
    rosters: list[tuple[int, Roster]] = field(default_factory=list)
    """(index, resulting membership) for each membership change in `committed`."""
    changes: list[tuple[int, bytes]] = field(default_factory=list)
    """(index, request ID) for each membership change in `committed`."""
    results: list[tuple[bytes, Any]] = field(default_factory=list)
    """(request ID, result) for each command, filled in by the storage. For a marker, the result is the marker
    itself."""
    handed_s: float = 0.0
    """The monotonic time at which the job was queued. The following times use the same clock."""
    begun_s: float = 0.0
    """When the storage started to apply the entries."""
    applied_s: float = 0.0
    """When it had applied them."""
    durable_s: float = 0.0
    """When it had committed the transaction."""

    def split(self, count: int) -> tuple[ApplyJob, ApplyJob]:
        """Split the job into one for the first `count` entries and one for the remaining entries."""
        last = self.committed[count - 1].index
        first = replace(
            self,
            committed=self.committed[:count],
            responses=(),
            rosters=[(index, roster) for index, roster in self.rosters if index <= last],
            changes=[(index, request_id) for index, request_id in self.changes if index <= last],
        )
        rest = replace(
            self,
            committed=self.committed[count:],
            rosters=[(index, roster) for index, roster in self.rosters if index > last],
            changes=[(index, request_id) for index, request_id in self.changes if index > last],
            results=[],
        )
        return first, rest


WriteJob = AppendJob | ApplyJob


# --- the driver's environment -----------------------------------------------------------------


class NoLog:
    """A logger that discards everything, for simulations."""

    def info(self, event: str, **values: Any) -> None: ...

    debug = warning = error = info


NO_LOG: Final = NoLog()


class Shell(Protocol):
    """The environment that a `Driver` runs in: a real node, a deterministic cluster, or the simulator."""

    @property
    def log(self) -> Any:
        """A structlog logger, or `NO_LOG`."""

    def now_s(self) -> float:
        """Return the monotonic time, for timeouts."""
        ...

    def boot_s(self) -> float:
        """Return a monotonic time for the leader lease. It keeps running while the machine is suspended."""
        ...

    def wall_ms(self) -> int:
        """Return the wall-clock time, which the leader stamps on commands."""
        ...

    def wake(self) -> None:
        """Schedule a call to `Driver.run`, after all input that has already arrived has been delivered."""
        ...

    def send(self, messages: Sequence[Message]) -> None:
        """Send messages without blocking. They stay in order for each member, but may be lost."""
        ...

    def store(self, job: WriteJob) -> None:
        """Execute a job, then call `Driver.stored`.

        Jobs of the same type must stay in order, and an `ApplyJob` must wait for all earlier `AppendJob`s.
        """
        ...

    def fetch(self, message: Message) -> None:
        """Fetch the snapshot that a SNAP message offers, then call `Driver.fetched`."""
        ...

    def refuses(self, command: bytes) -> str | None:
        """Return the reason why the state machine can't apply `command`, or None if it can."""
        ...

    def progressed(self) -> None:
        """Notify the shell that the role, the leader, the membership or an index may have changed."""
        ...


class Transport(Protocol):
    """Sends messages without blocking. They stay in order for each member, but may be lost."""

    def send(self, messages: Sequence[Message]) -> None: ...


@dataclass(frozen=True, slots=True)
class Clock:
    """The sources of monotonic and wall-clock time."""

    monotonic_ms: Callable[[], int]
    wall_ms: Callable[[], int]
