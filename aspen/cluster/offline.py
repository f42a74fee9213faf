"""Operations on the data of a stopped node: verifying and restoring backups, recovery, and compaction.

*Restoring* a backup creates a data directory that contains the backup's state and an empty Raft log. The
restored node is the only voter of a new cluster, so it can't connect to the nodes of the old cluster.
Other nodes then join as learners and receive the data.

*Recovery* turns one surviving node into a new cluster after quorum has been lost permanently. It is the only
way to change the membership without a majority, so it must be run by hand on a stopped node. Writes that
reached only the lost members are lost. Every entry in the survivor's log is treated as committed, even if the
survivor never learned of the commit, because it may be an acknowledged write. The node then becomes the sole
member under a new cluster ID. It remembers the old ID, so that it can tell members of the old cluster that
they were removed.

*Compaction* shrinks the store. LMDB reuses the pages of deleted data but never returns them to the file
system. All data except applied log entries is copied to a new environment, which replaces the old one with an
atomic rename. If compaction is interrupted, the node still has the old store.

Recovery and compaction refuse a damaged store, because their result would look intact.
"""

from __future__ import annotations

import os
import secrets
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from datetime import UTC, datetime
from itertools import chain, islice
from pathlib import Path
from typing import IO, Any, Final, NamedTuple

from msgspec.structs import replace

from aspen.base import limits
from aspen.base.files import describe_denied_access, directory_contents
from aspen.cluster.audit.membership import record_new_cluster
from aspen.cluster.damage import UNVERIFIED_FILE
from aspen.cluster.lost_serials import skip_lost_serials
from aspen.cluster.numbering import Numbering, choose_numbering
from aspen.cluster.store_check import open_intact
from aspen.config.joined import Joined, write_joined
from aspen.errors import BackupError, ConfigError, StorageError, StorageFull
from aspen.identity import Identity
from aspen.raft.core.messages import Entry, EntryKind, HardState, decode_conf_change
from aspen.raft.core.ports import MARKER, open_envelope
from aspen.raft.core.roster import CLUSTER_ID_BYTES, Member, Roster, decode_context, single_member_roster
from aspen.raft.shell.storage import (
    LocalRaftState,
    NodeRecord,
    RaftStorage,
    copy_local_state,
    put_local_state,
)
from aspen.state.audit.table import AuditTable
from aspen.state.kv.leases import clear_checkpoints
from aspen.state.kv.revisions import skip_lost_revisions, stored_revision
from aspen.state.level import CLUSTER_LEVEL, CLUSTER_SETTING, FIRST_LEVEL, LEVEL
from aspen.state.machine import Machine
from aspen.state.store.backup_format import Decoder, Header, ReadChunk
from aspen.state.store.chunks import Chunk, Position, read_chunks, write_chunk
from aspen.state.store.environment import (
    STATE_SCHEMA,
    STATE_TABLES,
    DataDirectoryLock,
    HasTables,
    Store,
    Txn,
    current_folder,
    make_current,
    new_environment,
    open_tables,
    write_to,
)
from aspen.state.store.salvage import copy_durably
from aspen.state.zones.tables import ZoneTables

# A backup file is read in blocks of this size.
BACKUP_READ_BYTES: Final = 262_144

# A restore commits this many chunks per transaction.
BACKUP_COMMIT_CHUNKS: Final = 32


Progress = Callable[[Decoder], None]

_RESTORED_FOLDER: Final = "state-1"
_ALLOWED_EXISTING_FILES: Final = frozenset({"identity.key", "lock"})
_VERDICT_FILES: Final = ("diverged", "dispute")
"""The results of hash checks in a store's folder, which also hold for a compacted copy."""
_UNLIMITED_BYTES: Final = 2**63


class Restored(NamedTuple):
    header: Header
    cluster_id: bytes
    node_id: int
    endpoint_id: bytes
    numbering: Numbering


class _NewStore(NamedTuple):
    tables: dict[str, Any]


def verify(file: IO[bytes], progress: Progress) -> tuple[Decoder, int]:
    """Read a whole backup, and also return its feature level. Raises `BackupError` at an invalid byte."""
    decoder = Decoder()
    levels = (_level_in(item.chunk) for item in _read_backup(file, decoder, progress))
    return decoder, max(levels, default=FIRST_LEVEL)


def _level_in(chunk: Chunk) -> int:
    """Return the cluster's feature level if it is stored in this chunk, and otherwise the first level."""
    if STATE_TABLES[chunk.table] != "settings":
        return FIRST_LEVEL
    return CLUSTER_LEVEL.decode(dict(chunk.pairs).get(CLUSTER_SETTING.encode())) or FIRST_LEVEL


def level_problem(level: int) -> str | None:
    """Return why this version can't restore a backup of the given feature level, or None if it can."""
    if level <= LEVEL:
        return None
    return (
        f"the backup has feature level {level}, but this version of Aspen supports only level {LEVEL}: "
        "restore it with a newer version"
    )


def read_settings(
    file: IO[bytes], decoder: Decoder, progress: Progress, prefixes: tuple[str, ...]
) -> dict[str, bytes]:
    """Read a whole backup, and return its settings with these prefixes. Raises as `restore` would."""
    chunks = (item.chunk for item in _read_restorable(file, decoder, progress))
    rows = (row for chunk in chunks if STATE_TABLES[chunk.table] == "settings" for row in chunk.pairs)
    wanted = tuple(prefix.encode() for prefix in prefixes)
    return {name.decode(): value for name, value in rows if name.startswith(wanted)}


def existing_data(data_dir: Path) -> set[str]:
    """Return the names of the files that prevent a restore into a directory."""
    return _list_data_dir(data_dir) - _ALLOWED_EXISTING_FILES


def discard_unfinished_restore(data_dir: Path) -> None:
    """Delete what `restore` has left if it was killed. The caller must know that the files are from that."""
    with _lock_data_dir(data_dir, must_have_store=False):
        shutil.rmtree(data_dir / _RESTORED_FOLDER, ignore_errors=True)
        for name in existing_data(data_dir):
            (data_dir / name).unlink()


def restore(
    file: IO[bytes],
    data_dir: Path,
    node_id: int,
    identity_file: Path,
    addresses: tuple[tuple[str, int], ...],
    progress: Progress,
    above: int,
) -> Restored:
    """Create the data directory of a new single-member cluster from a backup, without overwriting anything.

    The new cluster's revisions and log indexes exceed `above`.

    Raises `ConfigError` if the directory is in use or contains anything but a node key, `BackupError` if the
    backup is damaged, and `StorageError` on disk errors. A failed restore leaves nothing behind.
    """
    if unexpected := existing_data(data_dir):
        examples = ", ".join(sorted(unexpected)[:3])
        raise ConfigError(
            f"{data_dir} is not empty (it contains {examples}): restore into an empty directory"
        )
    with _lock_data_dir(data_dir, must_have_store=False):
        existing_identity = Identity.load(identity_file) if identity_file.exists() else None
        decoder = Decoder()
        cluster_id = secrets.token_bytes(CLUSTER_ID_BYTES)
        with new_environment(data_dir / _RESTORED_FOLDER) as environment:
            tables = open_tables(environment, create=True)
            _write_chunks(environment, tables, _read_restorable(file, decoder, progress))
            header = decoder.header
            if header is None:
                raise BackupError("the backup has no header")
            identity = existing_identity or Identity.load_or_create(identity_file)
            roster = single_member_roster(Member(node_id, identity.endpoint_id, addresses, cluster_id))
            with write_to(environment) as txn:
                rollback = _Rollback("restored", header.index, header.created_at_ms)
                numbering = _begin_cluster(_NewStore(tables), txn, rollback, roster, above)
                index = numbering.start
                hard_state = HardState(term=header.term, vote=0, commit=index)
                raft_state = LocalRaftState(index, header.term, hard_state, roster)
                put_local_state(txn, tables, NodeRecord(node_id, identity.endpoint_id), raft_state)
            environment.sync(True)
        (data_dir / UNVERIFIED_FILE).touch(mode=0o600)  # The backup may come from a damaged node.
        # Record the node ID, since the settings may only describe how to join the old cluster.
        write_joined(data_dir, Joined(cluster_id=cluster_id.hex(), node_id=node_id))
        make_current(data_dir, _RESTORED_FOLDER)
    return Restored(header, cluster_id, node_id, identity.endpoint_id, numbering)


class _Rollback(NamedTuple):
    """The point in an old cluster's history from which a new cluster continues."""

    audit_action: str
    log_index: int
    time_ms: int


def _begin_cluster(store: HasTables, txn: Txn, rollback: _Rollback, roster: Roster, above: int) -> Numbering:
    """Turn the replicated state of an old cluster into the first state of a new one."""
    now_ms = time.time_ns() // 1_000_000
    highest_known = max(rollback.log_index, stored_revision(txn, store.tables), above)
    numbering = choose_numbering(highest_known, rollback.time_ms, now_ms, secrets.SystemRandom())
    skip_lost_revisions(txn, store.tables, rollback.log_index, numbering.start)
    skip_lost_serials(ZoneTables(store, txn), rollback.time_ms, now_ms)
    clear_checkpoints(txn, store.tables)
    details = {
        "data as of": datetime.fromtimestamp(rollback.time_ms // 1_000, UTC).isoformat(),
        "last log index": rollback.log_index,
        "new revision": numbering.start,
    }
    record_new_cluster(AuditTable(store, txn), rollback.audit_action, details, roster, now_ms)
    return numbering


def _list_data_dir(data_dir: Path) -> set[str]:
    try:
        return directory_contents(data_dir)
    except PermissionError:
        raise StorageError(describe_denied_access(data_dir)) from None


def _has_store(data_dir: Path) -> bool:
    try:
        return bool(_list_data_dir(data_dir)) and current_folder(data_dir) is not None
    except NotADirectoryError:
        return False


@contextmanager
def _lock_data_dir(data_dir: Path, *, must_have_store: bool = True) -> Iterator[None]:
    """Lock the data directory of a stopped node. To lock a directory to restore into, clear
    `must_have_store`.

    If the directory is new and the block fails, it is removed. When run as root, the block runs as the
    directory's owner, because a node running as that user couldn't read files created by root.
    """
    if must_have_store and not _has_store(data_dir):
        raise ConfigError(f"{data_dir} is not the data directory of a node")
    path = data_dir.absolute()
    user = os.geteuid()
    group = os.getegid()
    is_new = not path.exists()
    if user == 0:
        owner = next(ancestor for ancestor in (path, *path.parents) if ancestor.exists()).stat()
        os.setegid(owner.st_gid)
        os.seteuid(owner.st_uid)
    try:
        lock = DataDirectoryLock(data_dir)
        try:
            yield
        except BaseException:
            if is_new:
                shutil.rmtree(data_dir, ignore_errors=True)
            raise
        finally:
            lock.release()
    except PermissionError as error:
        raise StorageError(describe_denied_access(Path(error.filename or data_dir))) from None
    finally:
        os.seteuid(user)
        os.setegid(group)


def _write_chunks(environment: Any, tables: dict[str, Any], chunks: Iterator[ReadChunk]) -> None:
    position = Position()
    # Each transaction writes `first` and the following chunks, up to `BACKUP_COMMIT_CHUNKS` in total.
    for first in chunks:
        with write_to(environment) as txn:
            for item in chain([first], islice(chunks, BACKUP_COMMIT_CHUNKS - 1)):
                try:
                    position = write_chunk(txn, tables, item.chunk, position)
                except StorageError as error:
                    raise BackupError(str(error), item.offset) from None


def _read_restorable(file: IO[bytes], decoder: Decoder, progress: Progress) -> Iterator[ReadChunk]:
    """Like `_read_backup`, but also refuse a backup that needs another version."""
    for item in _read_backup(file, decoder, progress):
        if decoder.header is not None and decoder.header.schema != STATE_SCHEMA:
            raise BackupError(
                f"its store has schema {decoder.header.schema}; this version has {STATE_SCHEMA}"
            )
        if (problem := level_problem(_level_in(item.chunk))) is not None:
            raise BackupError(problem)
        yield item


def _read_backup(file: IO[bytes], decoder: Decoder, progress: Progress) -> Iterator[ReadChunk]:
    """Yield the chunks of a backup file, verifying each chunk and the trailer. Raises `BackupError`."""
    while data := file.read(BACKUP_READ_BYTES):
        yield from decoder.feed(data)
        progress(decoder)
    decoder.finish()


class Survivor(NamedTuple):
    """The state of a stopped node."""

    node_id: int
    roster: Roster
    term: int
    """The latest Raft term that the node has seen."""
    last_index: int
    last_term: int
    """The term of the last log entry. The survivor with the highest (`last_term`, `last_index`) has the most
    complete log."""
    commit_index: int
    applied_index: int
    newest_write_ms: int
    """The leader's timestamp on the last applied write."""
    disk_written_ms: int
    """The Unix time of this node's last write to its disk, which is about when it lost contact."""


@contextmanager
def stopped_node(data_dir: Path) -> Iterator[StoppedNode]:
    """Open a stopped node. Raises `ConfigError` if it has no state, and `StorageError` if it is running."""
    with _lock_data_dir(data_dir), closing(open_intact(data_dir)) as store:
        yield StoppedNode(store)


class StoppedNode:
    """The data of a stopped node, opened for inspection and recovery."""

    def __init__(self, store: Store) -> None:
        written_ms = max(path.stat().st_mtime_ns for path in _store_files(store.path)) // 1_000_000
        log = RaftStorage(store)
        machine = Machine(store)
        if log.node is None or not log.roster.members:
            raise ConfigError(f"the node in {store.data_dir} is not part of a cluster")
        self._store = store
        self._log = log
        self._node = log.node
        with store.read() as txn:
            machine.begin(txn)
        last = log.last_index()
        self.survivor = Survivor(
            node_id=log.node.node_id,
            roster=log.roster,
            term=log.hard_state.term,
            last_index=last,
            last_term=log.term(last),
            commit_index=log.hard_state.commit,
            applied_index=log.applied_index,
            newest_write_ms=machine.time_ms,
            disk_written_ms=written_ms,
        )

    def recover(self, above: int) -> tuple[Roster, Numbering]:
        """Atomically turn this node into a new single-member cluster. Raises `StorageError`.

        The new cluster's revisions and log indexes exceed `above`.
        """
        log = self._log
        node = self._node
        roster = log.roster
        first = log.applied_index + 1
        last = log.last_index()
        if roster.member(node.node_id) is None:
            raise ConfigError(f"node {node.node_id} is not a member of its cluster: recover another node")
        machine = Machine(self._store)
        with self._store.write() as txn:
            machine.begin(txn)
            unapplied = log.entries(first, last + 1, _UNLIMITED_BYTES) if first <= last else ()
            for entry in unapplied:
                if entry.kind is EntryKind.NORMAL:
                    _apply_command(machine, txn, entry)
                    continue
                # This is a membership change. Include any members that it adds, so that the recovered
                # membership lists them as removed.
                context = decode_context(decode_conf_change(entry).context)
                members_by_id = {member.node_id: member for member in (*roster.members, *context.members)}
                roster = replace(roster, members=tuple(members_by_id.values()), version=roster.version + 1)
            machine.end(txn)
            roster = roster.recovered(node.node_id, node.endpoint_id, secrets.token_bytes(CLUSTER_ID_BYTES))
            rollback = _Rollback("recovered", last, machine.time_ms)
            numbering = _begin_cluster(self._store, txn, rollback, roster, above)
            index = numbering.start
            hard_state = HardState(term=log.hard_state.term + 1, vote=0, commit=index)
            raft_state = LocalRaftState(index, log.term(last), hard_state, roster)
            put_local_state(txn, self._store.tables, node, raft_state)
        self._store.sync()
        return roster, numbering


def replay_committed(store: Store) -> None:
    """Replay committed entries into a store that has lost its latest transactions, before anything reads it.

    A running node would replay them too. Replay stops at a membership change, which only a running node can
    apply. Raises `StorageError`.
    """
    log = RaftStorage(store)
    machine = Machine(store)
    index = log.applied_index
    commit = log.hard_state.commit
    while index < commit:
        with store.write() as txn:
            machine.begin(txn)
            for entry in log.entries(index + 1, commit + 1, limits.RAFT_COMMITTED_BYTES_PER_READY):
                if entry.kind is not EntryKind.NORMAL:
                    commit = index  # This also ends the outer loop.
                    break
                _apply_command(machine, txn, entry)
                log.put_applied(txn, entry.index, entry.term)
                index = entry.index
            machine.end(txn)


def _apply_command(machine: Machine, txn: Any, entry: Entry) -> None:
    """Apply a log entry to the state machine. Empty entries and markers have no command, and are skipped."""
    if entry.data:
        _, proposed_at_ms, command = open_envelope(entry.data)
        if not command.startswith(MARKER):
            machine.apply(txn, entry.index, proposed_at_ms, command)


class Compacted(NamedTuple):
    """Sizes of the store's files."""

    bytes_before: int
    bytes_after: int


def compact_store(data_dir: Path, *, accept_damage: bool = False) -> Compacted:
    """Rewrite the store without its unused pages. The disk must have room for both copies.

    Raises `ConfigError` if this isn't a node's data directory, `StorageFull` if the disk is full, and
    `StorageError` if the node is running or on disk errors. On failure the old store remains in use.
    """
    try:
        with _lock_data_dir(data_dir):
            with closing(open_intact(data_dir, accept_damage=accept_damage)) as store:
                before = _store_size(store.path)
                folder = store.next_folder()
                with new_environment(data_dir / folder) as environment:
                    _copy_store(store, environment)
                    environment.sync(True)
                    for name in _VERDICT_FILES:
                        if not accept_damage and (store.path / name).exists():
                            copy_durably(store.path / name, data_dir / folder)
            make_current(data_dir, folder)
            Store.open(data_dir).close()  # Opening the store deletes the old environment.
            return Compacted(before, _store_size(data_dir / folder))
    except StorageFull as error:
        raise StorageFull(
            f"{error}. Compaction needs room for a second copy of the store: copy {data_dir} to a disk with "
            "enough space, compact the copy, and replace the old directory with it"
        ) from None


def _copy_store(store: Store, environment: Any) -> None:
    log = RaftStorage(store)
    tables = open_tables(environment, create=True)
    position = Position()
    with store.read() as source:
        # `read_chunks` yields None while a chunk is still incomplete.
        chunks = filter(None, read_chunks(source, store.tables, position))
        # Each transaction writes `first` and the following chunks, up to `BACKUP_COMMIT_CHUNKS` in total.
        for first in chunks:
            with write_to(environment) as txn:
                for chunk in chain([first], islice(chunks, BACKUP_COMMIT_CHUNKS - 1)):
                    position = write_chunk(txn, tables, chunk, position)
    with write_to(environment) as txn:
        copy_local_state(log, txn, tables)


def _store_files(folder: Path) -> list[Path]:
    return [folder / "data.mdb", *folder.glob("log-*")]


def _store_size(folder: Path) -> int:
    return sum(path.stat().st_size for path in _store_files(folder))
