"""The Raft log: *stable* entries in the storage, *unstable* entries that are only in memory so far, and the
commit index.

The unstable entries start at the index `Unstable.offset`. These indexes are always ordered:

    applied <= applying <= committed <= last_index

Entries up to `applying` have been handed to the state machine, and entries up to `applied` have been applied.
If two logs contain an entry with the same index and term, they are identical up to that entry (Log Matching).
An append therefore needs to check only the entry that precedes it.

Raft paper §5.3 (log matching, consistency check), §5.4.1 (up-to-date), §7 (compaction).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, Protocol

from aspen.errors import AspenError, StorageSetBack, invariant
from aspen.raft.core.messages import ConfState, Entry, HardState, Snapshot
from aspen.raft.core.progress import NO_LIMIT


class Unstable:
    """The entries and the snapshot that have not been persisted yet."""

    __slots__ = ("entries", "offset", "offset_in_progress", "snapshot", "snapshot_in_progress")

    def __init__(self, offset: int) -> None:
        self.offset = offset
        """The index of `entries[0]`. If `entries` is empty, the index after the last stable entry."""
        self.offset_in_progress = offset
        """The index of the first entry that hasn't been handed to the storage yet."""
        self.entries: list[Entry] = []
        self.snapshot: Snapshot | None = None
        self.snapshot_in_progress = False

    def term(self, index: int) -> int | None:
        """Return the term of the entry at `index`, or None if it isn't in the unstable log."""
        if index < self.offset:
            if self.snapshot is not None and self.snapshot.metadata.index == index:
                return self.snapshot.metadata.term
            return None
        position = index - self.offset
        return self.entries[position].term if position < len(self.entries) else None

    def slice(self, low: int, high: int) -> list[Entry]:
        """Return the entries [low, high), which must all be unstable."""
        offset = self.offset
        invariant(offset <= low <= high <= offset + len(self.entries), "unstable entries out of range")
        return self.entries[low - offset : high - offset]

    # --- to storage ---------------------------------------------------------------------------

    def next_entries(self) -> list[Entry]:
        return self.entries[self.offset_in_progress - self.offset :]

    def has_next_entries(self) -> bool:
        return self.offset_in_progress - self.offset < len(self.entries)

    def next_snapshot(self) -> Snapshot | None:
        return None if self.snapshot_in_progress else self.snapshot

    def accept_in_progress(self) -> None:
        """Mark all unstable entries and the snapshot as handed to the storage."""
        self.offset_in_progress = self.offset + len(self.entries)
        self.snapshot_in_progress = self.snapshot is not None

    # --- from storage -------------------------------------------------------------------------

    def stable_to(self, index: int, term: int) -> None:
        """Mark the log up to (index, term) as persisted, unless that entry has since been replaced."""
        if index < self.offset or self.term(index) != term:
            return
        del self.entries[: index + 1 - self.offset]
        self.offset = index + 1
        self.offset_in_progress = max(self.offset_in_progress, self.offset)

    def stable_snapshot_to(self, index: int) -> None:
        if self.snapshot is not None and self.snapshot.metadata.index == index:
            self.snapshot = None
            self.snapshot_in_progress = False

    # --- from the core ------------------------------------------------------------------------

    def restore(self, snapshot: Snapshot) -> None:
        """Replace the unstable log with `snapshot`."""
        self.offset = self.offset_in_progress = snapshot.metadata.index + 1
        self.entries = []
        self.snapshot = snapshot
        self.snapshot_in_progress = False

    def truncate_and_append(self, entries: list[Entry]) -> None:
        """Append `entries`, discarding any existing entries from their first index on."""
        first = entries[0].index
        if first == self.offset + len(self.entries):
            self.entries += entries
        elif first <= self.offset:
            self.entries = entries
            self.offset = self.offset_in_progress = first
        else:
            self.entries = self.entries[: first - self.offset] + entries
            self.offset_in_progress = min(self.offset_in_progress, first)


ENTRY_OVERHEAD_BYTES: Final = 16
"""A fixed size that is added for each entry, so that size limits also apply to empty entries."""


class LogCompacted(AspenError):
    """The entry has been removed from the log by compaction."""

    def __init__(self, index: int) -> None:
        super().__init__(f"entry {index} is no longer in the log")
        self.index = index


class LogUnavailable(AspenError):
    """The entry or snapshot doesn't exist, or doesn't exist yet."""

    def __init__(self, index: int) -> None:
        super().__init__(f"entry {index} is not in the log")
        self.index = index


class LogStorage(Protocol):
    """The core's read-only view of the durable log. Methods raise `LogCompacted` or `LogUnavailable`."""

    def initial_state(self) -> tuple[HardState, ConfState]: ...

    def entries(self, low: int, high: int, max_bytes: int) -> list[Entry]:
        """Return the entries [low, high), limited to `max_bytes` but at least one entry."""
        ...

    def term(self, index: int) -> int:
        """Return the term of the entry at `index`, which may be as low as `first_index() - 1`."""
        ...

    def first_index(self) -> int: ...

    def last_index(self) -> int: ...

    def snapshot(self) -> Snapshot:
        """Return the newest snapshot. Raises `LogUnavailable` if none is currently available."""
        ...


def entries_bytes(entries: Sequence[Entry]) -> int:
    """Return the size of `entries` for the limits on messages and on entries that are being applied."""
    size = ENTRY_OVERHEAD_BYTES * len(entries)
    for entry in entries:
        size += len(entry.data)
    return size


def limit_bytes(entries: list[Entry], max_bytes: int) -> list[Entry]:
    """Return the longest prefix of `entries` that fits into `max_bytes`, but at least one entry."""
    if max_bytes >= NO_LIMIT:
        return entries
    size = 0
    for count, entry in enumerate(entries):
        size += len(entry.data) + ENTRY_OVERHEAD_BYTES
        if size > max_bytes and count:
            return entries[:count]
    return entries


class RaftLog:
    """The stable and the unstable part of the log, presented as one sequence of entries."""

    __slots__ = (
        "_applying_bytes",
        "_applying_paused",
        "_max_applying_bytes",
        "_storage",
        "applied",
        "applying",
        "committed",
        "unstable",
    )

    def __init__(self, storage: LogStorage, max_applying_bytes: int = NO_LIMIT) -> None:
        self._storage = storage
        self._max_applying_bytes = max_applying_bytes
        self._applying_bytes = 0
        self._applying_paused = False
        self.unstable = Unstable(storage.last_index() + 1)
        # Only applied entries are compacted, so everything before the first entry is committed and applied.
        self.committed = self.applying = self.applied = storage.first_index() - 1

    # --- reading ------------------------------------------------------------------------------

    @property
    def first_index(self) -> int:
        if self.unstable.snapshot is not None:
            return self.unstable.snapshot.metadata.index + 1
        return self._storage.first_index()

    @property
    def last_index(self) -> int:
        unstable = self.unstable
        return unstable.offset + len(unstable.entries) - 1

    def term(self, index: int) -> int:
        """Return the term of the entry at `index`. Raises `LogCompacted` or `LogUnavailable`."""
        term = self.unstable.term(index)
        if term is not None:
            return term
        # The term of the last compacted entry is retained for the consistency check of the entry after it.
        if index + 1 < self.first_index:
            raise LogCompacted(index)
        if index > self.last_index:
            raise LogUnavailable(index)
        return self._storage.term(index)

    @property
    def last_term(self) -> int:
        return self.term(self.last_index)

    def matches(self, index: int, term: int) -> bool:
        try:
            return self.term(index) == term
        except LogCompacted, LogUnavailable:
            return False

    def is_up_to_date(self, last_term: int, last_index: int) -> bool:
        """Return True if a log with this last entry is at least as up-to-date as this log (§5.4.1)."""
        own_term = self.last_term
        return last_term > own_term or (last_term == own_term and last_index >= self.last_index)

    def slice(self, low: int, high: int, max_bytes: int) -> list[Entry]:
        """Return entries [low, high), limited to `max_bytes` but at least one. Raises `LogCompacted`."""
        if low >= high:
            return []
        if low < self.first_index:
            raise LogCompacted(low)
        invariant(high <= self.last_index + 1, "entries past the end of the log were requested")
        offset = self.unstable.offset
        if low >= offset:
            return limit_bytes(self.unstable.slice(low, high), max_bytes)
        # The range starts in the storage. `cut` is the end of its stable part.
        cut = min(high, offset)
        stable = limit_bytes(self._storage.entries(low, cut, max_bytes), max_bytes)
        if high <= offset or len(stable) < cut - low:
            return stable
        remaining_bytes = max_bytes - entries_bytes(stable)
        if remaining_bytes <= 0:
            return stable
        more = limit_bytes(self.unstable.slice(offset, high), remaining_bytes)
        if entries_bytes(more) > remaining_bytes:  # The first unstable entry alone exceeds the limit.
            return stable
        return stable + more

    def entries_from(self, index: int, max_bytes: int) -> list[Entry]:
        return self.slice(index, self.last_index + 1, max_bytes)

    def snapshot(self) -> Snapshot:
        """Return the newest snapshot. Raises `LogUnavailable` if none is currently available."""
        return self.unstable.snapshot or self._storage.snapshot()

    # --- appending ----------------------------------------------------------------------------

    def append(self, entries: list[Entry]) -> int:
        """Append `entries`, replacing any that conflict, and return the last index. The list isn't copied."""
        if entries:
            invariant(entries[0].index > self.committed, "a committed entry would be overwritten")
            self.unstable.truncate_and_append(entries)
        return self.last_index

    def maybe_append(self, index: int, log_term: int, entries: Sequence[Entry], commit: int) -> int | None:
        """Append a leader's entries after the entry (index, log_term).

        Return the last index that now matches the leader's log, or None if the consistency check fails.

        The log is truncated only on a conflict, because a delayed append may arrive after later ones (§5.3).
        """
        if not self.matches(index, log_term):
            return None
        for position, entry in enumerate(entries):
            if not self.matches(entry.index, entry.term):
                invariant(entry.index > self.committed, "an append conflicts with a committed entry")
                self.append(list(entries[position:]))
                break
        last_new = index + len(entries)
        # Don't commit beyond this append: later entries weren't checked and may conflict.
        self.commit_to(min(commit, last_new))
        return last_new

    def find_conflict_by_term(self, index: int, term: int) -> tuple[int, int]:
        """Return the index and term of the last entry up to `index` whose term is at most `term`.

        The other node's log has `term` at `index`, so local entries with a higher term can't match it. This
        lets one response skip them all (§5.3, last paragraph). A returned term of 0 means that the entry's
        term is unknown, so it may match.
        """
        if index > self.last_index:
            return index, 0
        # Terms never decrease along the log, so use binary search. `low` is the highest index whose term is
        # known to be at most `term`.
        low = self.first_index - 1
        high = index
        if high < low:
            return index, 0
        if (low_term := self._term_or_zero(low)) > term:
            # Even the oldest known term is too high, so the result lies among the compacted entries.
            return (low - 1, 0) if low > 0 else (0, 0)
        while low < high:
            middle = (low + high + 1) // 2
            middle_term = self.term(middle)
            if middle_term <= term:
                low = middle
                low_term = middle_term
            else:
                high = middle - 1
        return low, low_term

    def _term_or_zero(self, index: int) -> int:
        try:
            return self.term(index)
        except LogCompacted, LogUnavailable:
            return 0

    def restore(self, snapshot: Snapshot) -> None:
        """Replace the whole log with `snapshot`."""
        self.committed = snapshot.metadata.index
        self.unstable.restore(snapshot)

    # --- committing ---------------------------------------------------------------------------

    def commit_to(self, index: int) -> None:
        if index > self.committed:
            if index > self.last_index:
                raise StorageSetBack(self.last_index, index)
            self.committed = index

    def maybe_commit(self, index: int, term: int) -> bool:
        """Commit up to `index` if that entry has `term`, and return True if the commit index advanced.

        A leader may commit only entries of its own term by counting replicas (§5.4.2).
        """
        if index > self.committed and term and self.matches(index, term):
            self.commit_to(index)
            return True
        return False

    # --- applying -----------------------------------------------------------------------------

    def _max_appliable_index(self, allow_unstable: bool) -> int:
        if allow_unstable:
            return self.committed
        return min(self.committed, self.unstable.offset - 1)

    def has_next_committed(self, allow_unstable: bool) -> bool:
        if self._applying_paused or self.unstable.snapshot is not None:
            # Entries that follow a snapshot must wait until the snapshot is installed.
            return False
        return self.applying < self._max_appliable_index(allow_unstable)

    def next_committed(self, allow_unstable: bool) -> list[Entry]:
        """Return the next committed entries to apply, within the size limit on entries being applied."""
        if not self.has_next_committed(allow_unstable):
            return []
        remaining_bytes = self._max_applying_bytes - self._applying_bytes
        invariant(remaining_bytes > 0, "applying should have been paused")
        return self.slice(self.applying + 1, self._max_appliable_index(allow_unstable) + 1, remaining_bytes)

    def accept_applying(self, index: int, size: int, allow_unstable: bool) -> None:
        """Record that the entries up to `index`, `size` bytes in total, were handed to the state machine.

        Applying is paused if these entries reach the size limit, or if more committed entries didn't fit.
        """
        invariant(index <= self.committed, "an uncommitted entry would be applied")
        self.applying = index
        self._applying_bytes += size
        self._applying_paused = (
            self._applying_bytes >= self._max_applying_bytes
            or index < self._max_appliable_index(allow_unstable)
        )

    def applied_to(self, index: int, size: int) -> None:
        invariant(self.applied <= index <= self.committed, "applied index out of range")
        self.applied = index
        self.applying = max(self.applying, index)
        self._applying_bytes = max(0, self._applying_bytes - size)
        self._applying_paused = self._applying_bytes >= self._max_applying_bytes
