"""The rules for a *refill*: replacing a member's damaged state with a snapshot from any intact member.

An ordinary snapshot is for a member that lacks entries, and replaces its log too. A damaged member may have
acknowledged entries beyond the snapshot, and a commit may rest on that. A refill therefore replaces only the
state, and happens in the storage, below the Raft core, which goes on voting and appending:

1. The storage holds back the entries to apply. To the core, that looks like a slow state machine.
2. The member fetches a snapshot at or beyond `oldest_usable_index`, so its state never moves backwards.
3. Once `can_install` holds, the storage swaps the state, and keeps the log, the term and the vote.
4. Applying resumes. Entries that the snapshot already contains are reported as applied without being run.
"""

from __future__ import annotations

from aspen.raft.core.driver import Driver


def oldest_usable_index(driver: Driver) -> int:
    """Return an index that the state doesn't exceed. Call this after applying has been put on hold."""
    return driver.raw.commit_index


def can_install(driver: Driver, index: int) -> bool:
    """Return True if the log on disk is committed up to `index`, so that a restart can begin from there."""
    log = driver.raw.raft.log
    return driver.raw.pending_snapshot is None and index <= log.committed and index < log.unstable.offset


def note_installed(driver: Driver, term: int) -> None:
    """Keep the proposals whose entries are skipped, up to one of `term`, from being repeated as lost."""
    driver.proposals.snapshot_installed(term)
