"""`aspen.raft.core.log.LogStorage` in memory.

Raft paper §7: compaction, snapshots.
"""

from collections.abc import Sequence

from aspen.errors import invariant
from aspen.raft.core.log import LogCompacted, LogUnavailable, limit_bytes
from aspen.raft.core.messages import ConfState, Entry, HardState, Snapshot, SnapshotMetadata


class MemoryStorage:
    """A log, a hard state and the newest snapshot."""

    def __init__(self, conf_state: ConfState | None = None) -> None:
        """`conf_state` is the configuration before the first entry."""
        self.hard_state = HardState()
        self._snapshot = Snapshot(b"", SnapshotMetadata(conf_state or ConfState()))
        # Index and term of the entry before the first one.
        self._before = (0, 0)
        self._entries: list[Entry] = []

    def initial_state(self) -> tuple[HardState, ConfState]:
        return self.hard_state, self._snapshot.metadata.conf_state

    def first_index(self) -> int:
        return self._before[0] + 1

    def last_index(self) -> int:
        return self._before[0] + len(self._entries)

    def term(self, index: int) -> int:
        position = index - self._before[0]
        if position < 0:
            raise LogCompacted(index)
        if position == 0:
            return self._before[1]
        if position > len(self._entries):
            raise LogUnavailable(index)
        return self._entries[position - 1].term

    def entries(self, low: int, high: int, max_bytes: int) -> list[Entry]:
        first = self.first_index()
        if low < first:
            raise LogCompacted(low)
        invariant(high <= self.last_index() + 1, "entries past the end of storage were asked for")
        return limit_bytes(self._entries[low - first : high - first], max_bytes)

    def snapshot(self) -> Snapshot:
        if not self._snapshot.metadata.index:
            raise LogUnavailable(0)
        return self._snapshot

    # --- writing ------------------------------------------------------------------------------

    def write(self, state: HardState | None, entries: Sequence[Entry], snapshot: Snapshot | None) -> None:
        """Store the state from a Ready."""
        self.hard_state = state or self.hard_state
        if snapshot is not None:
            self.apply_snapshot(snapshot)
        self.append(entries)

    def append(self, entries: Sequence[Entry]) -> None:
        """Append, replacing the entries at these indexes and after."""
        if not entries:
            return
        position = entries[0].index - self.first_index()
        if position < 0:  # the first ones are compacted already
            entries = entries[-position:]
            position = 0
        invariant(position <= len(self._entries), "an append would leave a gap in storage")
        self._entries[position:] = entries

    def apply_snapshot(self, snapshot: Snapshot) -> None:
        """Replace everything by `snapshot`. Raises `LogCompacted` if there is a newer one."""
        metadata = snapshot.metadata
        if self._snapshot.metadata.index >= metadata.index:
            raise LogCompacted(metadata.index)
        self._snapshot = snapshot
        self._before = (metadata.index, metadata.term)
        self._entries = []

    def create_snapshot(self, index: int, conf_state: ConfState, data: bytes) -> None:
        """Record `data` as the state at `index`. Raises `LogCompacted` if there is a newer snapshot."""
        if index <= self._snapshot.metadata.index:
            raise LogCompacted(index)
        self._snapshot = Snapshot(data, SnapshotMetadata(conf_state, index, self.term(index)))

    def set_conf_state(self, conf_state: ConfState) -> None:
        """Set the initial configuration."""
        old = self._snapshot.metadata
        self._snapshot = Snapshot(self._snapshot.data, SnapshotMetadata(conf_state, old.index, old.term))

    def compact(self, index: int) -> None:
        """Remove the entries up to and including `index`. Raises `LogCompacted` if they are gone already."""
        if index <= self._before[0]:
            raise LogCompacted(index)
        term = self.term(index)
        del self._entries[: index - self._before[0]]
        self._before = (index, term)
