"""What can be done with the data of a stopped node: check and restore backups, recover, compact.

A *restored* data directory is like that of a node whose log was compacted up to the backup's last entry. It
belongs to a *new* cluster, with this node as the only voter. So nodes of the old cluster and this one refuse
each other. Other nodes join it as learners and receive the data.

*Recovery* makes one surviving node a new cluster when the majority is lost for good. Only this changes the
membership without the consent of a majority. So it must be done by hand on a stopped node, and writes that
only the lost members had are lost.

All entries in the survivor's log count as committed, also those whose commit it never learned of:
acknowledged writes may be among them. Then the log ends, and this node is the only member, under a new
cluster id. It remembers the old id, so that a member of the old cluster that connects is told that it was
removed.

*Compaction* shrinks the store. LMDB reuses the pages of deleted data, but never returns them to the disk. So
all data is written to a new environment, which then replaces the old one by a rename. The log's applied
entries are omitted. After an interruption, the node still has the old store.
"""

from __future__ import annotations

import os
import secrets
import shutil
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from itertools import chain, islice
from pathlib import Path
from typing import IO, Any, Final, NamedTuple

from msgspec.structs import replace

from aspen import limits
from aspen.config.joined import Joined, write_joined
from aspen.errors import BackupError, ConfigError, StorageError, StorageFull
from aspen.identity import Identity
from aspen.raft.core.messages import Entry, EntryKind, HardState, decode_conf_change
from aspen.raft.core.ports import MARKER, open_envelope
from aspen.raft.core.roster import CLUSTER_ID_BYTES, Member, Roster, decode_context, roster_of_one
from aspen.raft.node.storage import Installed, NodeRecord, RaftStorage, copy_own_part, put_own_part
from aspen.state.kv.revisions import move_on
from aspen.state.machine import Machine
from aspen.state.store.backup_format import Decoder, Header, ReadChunk
from aspen.state.store.chunks import Position, read_chunks, write_chunk
from aspen.state.store.environment import (
    STATE_SCHEMA,
    DataDirectoryLock,
    Store,
    current_folder,
    make_current,
    open_environment,
    open_tables,
    write_to,
)

Progress = Callable[[Decoder], None]

_FOLDER: Final = "state-1"
_MAY_BE_THERE: Final = frozenset({"identity.key", "lock"})
_ALL: Final = 2**63


class Restored(NamedTuple):
    header: Header
    cluster_id: bytes
    node_id: int
    endpoint_id: bytes


def verify(file: IO[bytes], progress: Progress) -> Decoder:
    """Read a whole backup. Raises `BackupError` at the first invalid byte."""
    decoder = Decoder()
    for _ in _chunks(file, decoder, progress):
        pass
    return decoder


def restore(
    file: IO[bytes],
    data_dir: Path,
    node_id: int,
    identity_file: Path,
    addresses: tuple[tuple[str, int], ...],
    progress: Progress,
) -> Restored:
    """Create the data directory of a new cluster with one member. Never overwrites anything.

    Raises `ConfigError` if the directory is in use or contains more than a node's key, `BackupError` if the
    backup is damaged, `StorageError` if the disk fails. Then nothing is left behind.
    """
    if data_dir.exists() and (there := {path.name for path in data_dir.iterdir()} - _MAY_BE_THERE):
        some = ", ".join(sorted(there)[:3])
        raise ConfigError(f"{data_dir} is not empty (it has {some}): restore into a new directory")
    with _claimed(data_dir, is_node=False):
        known = Identity.load(identity_file) if identity_file.exists() else None
        decoder, cluster_id = Decoder(), secrets.token_bytes(CLUSTER_ID_BYTES)
        with aside(data_dir / _FOLDER) as environment:
            tables = open_tables(environment, create=True)
            _fill(environment, tables, _chunks(file, decoder, progress), decoder)
            header = decoder.header
            if header is None:
                raise BackupError("a backup without a header")
            identity = known or Identity.load_or_create(identity_file)
            member = Member(node_id, identity.endpoint_id, addresses, cluster_id)
            with write_to(environment) as txn:
                index = move_on(txn, tables, header.index)
                hard_state = HardState(header.term, 0, index)
                own = Installed(index, header.term, hard_state, roster_of_one(member))
                put_own_part(txn, tables, NodeRecord(node_id, identity.endpoint_id), own)
            environment.sync(True)
        # Settings that only say how the node came into the old cluster have no node id.
        write_joined(data_dir, Joined(cluster_id=cluster_id.hex(), node_id=node_id))
        make_current(data_dir, _FOLDER)
    return Restored(header, cluster_id, node_id, identity.endpoint_id)


@contextmanager
def _claimed(data_dir: Path, *, is_node: bool = True) -> Iterator[None]:
    """Lock the directory of a stopped node, or one that is to become a node's. A new one is removed if the
    block fails.

    Root acts as the directory's owner: a node that runs as this user couldn't read files of root.
    """
    if is_node and (not data_dir.is_dir() or current_folder(data_dir) is None):
        raise ConfigError(f"{data_dir} is not the data directory of a node")
    path, user, group = data_dir.absolute(), os.geteuid(), os.getegid()
    is_new = not path.exists()
    if user == 0:
        owner = next(each for each in (path, *path.parents) if each.exists()).stat()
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
    finally:
        os.seteuid(user)
        os.setegid(group)


@contextmanager
def aside(path: Path) -> Iterator[Any]:
    """A new environment. Its files are removed if it can't be filled."""
    try:
        with closing(open_environment(path, read_only=False, map_bytes=limits.LMDB_MAP_BYTES)) as environment:
            yield environment
    except BaseException:
        shutil.rmtree(path, ignore_errors=True)
        raise


def _fill(environment: Any, tables: dict[str, Any], chunks: Iterator[ReadChunk], decoder: Decoder) -> None:
    position = Position()
    for first in chunks:
        with write_to(environment) as txn:
            for read in chain([first], islice(chunks, limits.BACKUP_COMMIT_CHUNKS - 1)):
                if decoder.header is not None and decoder.header.schema != STATE_SCHEMA:
                    raise BackupError(
                        f"its store has schema {decoder.header.schema}; this version has {STATE_SCHEMA}"
                    )
                try:
                    position = write_chunk(txn, tables, read.chunk, position)
                except StorageError as error:
                    raise BackupError(str(error), read.offset) from None


def _chunks(file: IO[bytes], decoder: Decoder, progress: Progress) -> Iterator[ReadChunk]:
    """All chunks of a file. Checks the chunks and the end of the file. Raises `BackupError`."""
    while data := file.read(limits.BACKUP_READ_BYTES):
        yield from decoder.feed(data)
        progress(decoder)
    decoder.finish()


class Survivor(NamedTuple):
    """The state of a stopped node."""

    node_id: int
    roster: Roster
    term: int
    """The latest term that it knows."""
    last_index: int
    last_term: int
    """Term and index of the last entry in its log. Of several survivors, the one with the highest term, and
    then the highest index, has the most complete log."""
    commit_index: int
    applied_index: int
    newest_write_ms: int
    """The leader's time stamp of the last applied write."""
    disk_written_ms: int
    """When this node last wrote to its disk, which is about when it lost contact."""


@contextmanager
def stopped_node(data_dir: Path) -> Iterator[StoppedNode]:
    """Raises `ConfigError` if there is no node's state, `StorageError` if the node runs."""
    with _claimed(data_dir), closing(Store.open(data_dir)) as store:
        yield StoppedNode(store)


class StoppedNode:
    def __init__(self, store: Store) -> None:
        written_ms = max(path.stat().st_mtime_ns for path in _files(store.path)) // 1_000_000
        log, machine = RaftStorage(store), Machine(store)
        if log.node is None or not log.roster.members:
            raise ConfigError(f"the node of {store.data_dir} belongs to no cluster")
        self._store, self._log, self._node = store, log, log.node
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

    def recover(self) -> Roster:
        """Make this node a new cluster, completely or not at all. Raises `StorageError`."""
        log, node, roster = self._log, self._node, self._log.roster
        first, last = log.applied_index + 1, log.last_index()
        if roster.member(node.node_id) is None:
            raise ConfigError(f"node {node.node_id} is no member of its cluster: recover another one")
        machine = Machine(self._store)
        with self._store.write() as txn:
            machine.begin(txn)
            for entry in log.entries(first, last + 1, _ALL) if first <= last else ():
                if entry.kind is EntryKind.NORMAL:
                    _apply_command(machine, txn, entry)
                    continue
                # Count the members that this entry adds, so that `recovered` lists them as removed.
                context = decode_context(decode_conf_change(entry).context)
                known = {member.node_id: member for member in (*roster.members, *context.members)}
                roster = replace(roster, members=tuple(known.values()), version=roster.version + 1)
            machine.end(txn)
            roster = roster.recovered(node.node_id, node.endpoint_id, secrets.token_bytes(CLUSTER_ID_BYTES))
            index = move_on(txn, self._store.tables, last)
            own = Installed(index, log.term(last), HardState(log.hard_state.term + 1, 0, index), roster)
            put_own_part(txn, self._store.tables, node, own)
        self._store.sync()
        return roster


def apply_again(store: Store) -> None:
    """Apply the committed entries to a store that has lost its last transactions, before it is read.

    A running node does the same. This stops at a membership change, which only a running node can apply.
    Raises `StorageError`.
    """
    log, machine = RaftStorage(store), Machine(store)
    index, commit = log.applied_index, log.hard_state.commit
    while index < commit:
        with store.write() as txn:
            machine.begin(txn)
            for entry in log.entries(index + 1, commit + 1, limits.RAFT_COMMITTED_BYTES_PER_READY):
                if entry.kind is not EntryKind.NORMAL:
                    commit = index
                    break
                _apply_command(machine, txn, entry)
                log.put_applied(txn, entry.index, entry.term)
                index = entry.index
            machine.end(txn)


def _apply_command(machine: Machine, txn: Any, entry: Entry) -> None:
    if entry.data:
        _, proposed_at_ms, command = open_envelope(entry.data)
        if not command.startswith(MARKER):
            machine.apply(txn, entry.index, proposed_at_ms, command)


class Compacted(NamedTuple):
    """Sizes of the store's files."""

    bytes_before: int
    bytes_after: int


def compact_store(data_dir: Path) -> Compacted:
    """Replace the store by one without unused pages. The disk must have room for both.

    Raises `ConfigError` if the directory isn't a node's, `StorageFull` if there is no room, `StorageError` if
    the node runs or the disk fails. Then the old store stays in use.
    """
    try:
        with _claimed(data_dir):
            with closing(Store.open(data_dir)) as store:
                before, folder = _size(store.path), store.next_folder()
                with aside(data_dir / folder) as environment:
                    _copy(store, environment)
                    environment.sync(True)
            make_current(data_dir, folder)
            Store.open(data_dir).close()  # removes the old one
            return Compacted(before, _size(data_dir / folder))
    except StorageFull as error:
        raise StorageFull(
            f"{error}. A smaller store needs room beside the old one: copy {data_dir} to a disk that has it, "
            "make the copy smaller, and put it in the place of the old directory"
        ) from None


def _copy(store: Store, environment: Any) -> None:
    log, tables = RaftStorage(store), open_tables(environment, create=True)
    position = Position()
    with store.read() as source:
        chunks = filter(None, read_chunks(source, store.tables, position))
        for first in chunks:
            with write_to(environment) as txn:
                for chunk in chain([first], islice(chunks, limits.BACKUP_COMMIT_CHUNKS - 1)):
                    position = write_chunk(txn, tables, chunk, position)
    with write_to(environment) as txn:
        copy_own_part(log, txn, tables)


def _files(folder: Path) -> list[Path]:
    return [folder / "data.mdb", *folder.glob("log-*")]


def _size(folder: Path) -> int:
    return sum(path.stat().st_size for path in _files(folder))
