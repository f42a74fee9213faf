"""A simulated node's disk, modelled at the level of transactions.

Each job from the driver becomes durable atomically. `Disk` holds the durable state, and also serves as the
core's `LogStorage`. It doesn't include work that has been submitted but not yet confirmed. A crash keeps some
prefix of that work and loses the rest.

A limited number of the entries appended since the node started are cached in memory. Other entries are read
from the disk, where they may be corrupt. Corruption is applied to the production encoding
(`aspen.raft.shell.log_files`), so the production decoder has to detect it.
"""

from collections.abc import Callable, Sequence
from copy import copy
from dataclasses import dataclass
from typing import Final

import msgspec

from aspen.errors import StorageError
from aspen.raft.core.log import LogCompacted, LogUnavailable, limit_bytes
from aspen.raft.core.messages import ConfState, Entry, EntryKind, HardState, Snapshot, SnapshotMetadata
from aspen.raft.core.ports import MARKER, ApplyJob, WriteJob, open_envelope
from aspen.raft.shell import log_files as production
from tests.support.sim.kernel import TICK
from tests.support.sim.machine import Machine

CACHED_ENTRIES: Final = 24
"""How many of the newest entries a node has in memory."""

SYNC_INTERVAL: Final = 4 * TICK
"""After this interval, the next transaction syncs the state."""

OnApplied = Callable[[Entry], None]
"""Called for each applied entry."""


class DiskError(StorageError):
    """The disk of `node_id` failed or returned corrupt data."""

    def __init__(self, node_id: int, reason: str) -> None:
        super().__init__(f"node {node_id}: {reason}")
        self.node_id = node_id


@dataclass(frozen=True, slots=True)
class Compaction:
    """A job of the simulated writer: drop the log up to and including `index`."""

    index: int


class Disk:
    """A node's durable state. `on_applied` is called for every entry that is applied."""

    def __init__(self, node_id: int) -> None:
        self.node_id = node_id
        self.hard_state = HardState()
        self.conf_state = ConfState()
        self.machine = Machine()
        self.is_state_damaged = False
        self.applied = 0
        self.applied_term = 0
        self.before = (0, 0)
        """Index and term of the entry before the first."""
        self.log: list[Entry] = []
        self._cached_from = 1
        self._undone: tuple[Machine, int, int, ConfState] | None = None
        """What a power cut would leave of the state."""
        self._next_sync = 0
        self._synced_commit = 0
        """The commit index is written with entries, term and vote; by itself, it is not synced (figure 2)."""
        self._damaged: dict[int, bytes] = {}
        """What is found on the disk in place of some entries."""

    # --- LogStorage ---------------------------------------------------------------------------

    def initial_state(self) -> tuple[HardState, ConfState]:
        return self.hard_state, self.conf_state

    def first_index(self) -> int:
        return self.before[0] + 1

    def last_index(self) -> int:
        return self.before[0] + len(self.log)

    def last_term(self) -> int:
        return self.log[-1].term if self.log else self.before[1]

    def term(self, index: int) -> int:
        position = index - self.before[0]
        if position <= 0:
            if position < 0:
                raise LogCompacted(index)
            return self.before[1]
        if position > len(self.log):
            raise LogUnavailable(index)
        if self._damaged:
            self._read(index, index + 1)
        return self.log[position - 1].term

    def entries(self, low: int, high: int, max_bytes: int) -> list[Entry]:
        first = self.before[0] + 1
        if low < first:
            raise LogCompacted(low)
        if high > self.last_index() + 1:
            raise LogUnavailable(high - 1)
        if self._damaged:
            self._read(low, high)
        return limit_bytes(self.log[low - first : high - first], max_bytes)

    def snapshot(self) -> Snapshot:
        """Return a snapshot of the current state. There is none of an empty or damaged one."""
        if not self.applied or self.is_state_damaged:
            raise LogUnavailable(0)
        metadata = SnapshotMetadata(self.conf_state, self.applied, self.applied_term)
        return Snapshot(self.machine.save(), metadata)

    # --- the writer's side --------------------------------------------------------------------

    def commit(self, job: WriteJob | Compaction, on_applied: OnApplied) -> None:
        """Make `job` durable."""
        if isinstance(job, Compaction):
            self.compact(job.index)
        elif isinstance(job, ApplyJob):
            self._apply(job, on_applied)
        else:
            if job.snapshot is not None:
                self._install(job.snapshot)
            elif job.install is not None:
                self._replace_state(job.install)
                # As in `RaftStorage.open_log`, what the state contains counts as committed.
                commit = max(self.applied, self.hard_state.commit)
                self.hard_state = msgspec.structs.replace(self.hard_state, commit=commit)
            if job.entries:
                self.append(job.entries)
            before = self.hard_state
            self.hard_state = job.hard_state or self.hard_state
            if job.entries or (before.term, before.vote) != (self.hard_state.term, self.hard_state.vote):
                self._synced_commit = self.hard_state.commit

    def begin(self, now: int) -> None:
        """Begin a transaction. The state is synced occasionally, and a power cut undoes later changes."""
        if self._undone is None or now >= self._next_sync:
            self._undone = (copy(self.machine), self.applied, self.applied_term, self.conf_state)
            self._next_sync = now + SYNC_INTERVAL

    def undo(self) -> bool:
        """Simulate a power cut, and return True if it undid any changes. The log can replay all of them."""
        if self._undone is None or self._undone[1] == self.applied:
            return False
        self.machine, self.applied, self.applied_term, self.conf_state = self._undone
        self._undone = None
        commit = max(self.applied, self._synced_commit)
        self.hard_state = msgspec.structs.replace(self.hard_state, commit=commit)
        return True

    def append(self, entries: Sequence[Entry]) -> None:
        """Append, first dropping whatever is at these indexes and after."""
        position = entries[0].index - self.before[0] - 1
        if not 0 <= position <= len(self.log):
            raise DiskError(self.node_id, f"an append at {entries[0].index} would leave a gap")
        self.log[position:] = entries
        first = entries[0].index
        self._cached_from = max(min(first, self._cached_from), self.last_index() - CACHED_ENTRIES)
        if self._damaged:
            self._damaged = {index: data for index, data in self._damaged.items() if index < first}

    def _apply(self, job: ApplyJob, on_applied: OnApplied) -> None:
        for entry in job.committed:
            if entry.data and entry.kind is EntryKind.NORMAL and entry.index > self.applied:
                envelope = open_envelope(entry.data)
                command = envelope.command
                result = command if command.startswith(MARKER) else self.machine.apply(command)
                job.results.append((envelope.request_id, result))
            on_applied(entry)
        if entry.index <= self.applied:
            return  # a refill has brought the state further
        self.applied = entry.index
        self.applied_term = entry.term
        if job.rosters:
            self.conf_state = job.rosters[-1][1].conf_state
            self._undone = None  # the writer syncs a membership change before it reports it

    def _replace_state(self, snapshot: Snapshot) -> None:
        metadata = snapshot.metadata
        self.machine.restore(snapshot.data)
        self.conf_state = metadata.conf_state
        self.applied = metadata.index
        self.applied_term = metadata.term
        self.is_state_damaged = False
        self._undone = None

    def _install(self, snapshot: Snapshot) -> None:
        """Replace everything but the hard state by `snapshot`."""
        metadata = snapshot.metadata
        self._replace_state(snapshot)
        self.before = (metadata.index, metadata.term)
        self.log = []
        self._cached_from = metadata.index + 1
        self._damaged = {}

    def compact(self, index: int) -> None:
        """Drop the log up to and including `index`, which is applied."""
        before = self.before[0]
        if index <= before:
            return
        self._undone = None  # the state is synced before the log is cut
        self.before = (index, self.log[index - before - 1].term)
        del self.log[: index - before]
        if self._damaged:
            self._damaged = {i: data for i, data in self._damaged.items() if i > index}

    # --- faults -------------------------------------------------------------------------------

    def restart(self) -> None:
        """Clear the memory cache for a restart. Raises `DiskError` if the stored data is corrupt."""
        self._cached_from = self.last_index() + 1
        hard_state = self.hard_state
        if not self.applied <= hard_state.commit <= self.last_index():
            found = f"applied {self.applied}, committed {hard_state.commit}, last {self.last_index()}"
            raise DiskError(self.node_id, found)

    @property
    def damaged(self) -> bool:
        return bool(self._damaged)

    def damage(self, index: int, bit: int) -> None:
        """Flip one bit of what is stored for the entry at `index`."""
        entry = self.log[index - self.before[0] - 1]
        stored = bytearray(production.encode_entry(entry))
        bit %= len(stored) * 8
        stored[bit // 8] ^= 1 << bit % 8
        self._damaged[index] = bytes(stored)

    def repair(self) -> None:
        """Undo all corruption, as if it had been caused by a faulty cable."""
        self._damaged = {}

    def _read(self, low: int, high: int) -> None:
        """Read [low, high), from the disk where it isn't cached. Raises `DiskError`."""
        for index in range(low, min(high, self._cached_from)):
            if (stored := self._damaged.get(index)) is not None:
                try:
                    found = production.decode_entry(index, stored)
                except StorageError as error:
                    raise DiskError(self.node_id, str(error)) from None
                # The corruption went undetected.
                self.log[index - self.before[0] - 1] = found
