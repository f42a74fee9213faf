"""Examines a store that isn't open, and copies what is readable out of a damaged one.

Neither step lets LMDB see the file. The copy has sound pages, so a node can run on it. It inherits the
original's checksum, so it counts as intact only if every row has survived unchanged.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterable
from itertools import chain, islice
from pathlib import Path
from typing import Any, Final, NamedTuple

from aspen.base import limits
from aspen.base.files import link_or_copy, sync_directory
from aspen.state.store.checksum import (
    LOST_EVERYTHING,
    LOST_NOTHING,
    LOST_ROWS,
    META_SEAL,
    Seal,
    decode_seal,
    is_meta_intact,
    is_outdated,
)
from aspen.state.store.durable_root import ROOT_FILE, data_file_size, version_to_open
from aspen.state.store.environment import (
    DAMAGED_FOLDER,
    TABLES,
    folder_after,
    make_current,
    new_environment,
    open_tables,
    write_to,
)
from aspen.state.store.pages import DIRECTORY, MetaPage, PageReader, Rows
from aspen.state.store.renewals.rows import JOURNAL_TABLE, META_EXTENT
from aspen.state.store.scan import Damage, Scan
from aspen.state.store.schema import META_SCHEMA, SCHEMA_WITH_RENEWALS

# Salvaging a damaged store copies this many pages or large values in one transaction.
_STORE_SALVAGE_COMMIT_PAGES: Final = 256

_ESSENTIAL_TABLES: Final = frozenset({"machine", "settings", "zones", JOURNAL_TABLE})
"""The other tables can't be interpreted without these, which also say who may access the data."""
_LMDB_FILES: Final = ("data.mdb", "lock.mdb", ROOT_FILE)


class DamagedStore(NamedTuple):
    folder: Path
    damage: Damage
    version: MetaPage
    meta_rows: dict[bytes, bytes]
    """The node's identity, membership and applied index. Empty if no good copy of them is left."""
    seal: Seal | None
    """None if an older version was the last to write to the store."""
    can_be_opened: bool
    loss: int
    """What a salvaged copy would lack."""


def looks_sound(folder: Path) -> bool:
    """Check the file's length and the few pages that opening it relies on. Raises `OSError`."""
    opening = version_to_open(folder)
    if opening is None:
        return True
    version = opening.meta_page
    # A short file isn't proof of damage, because LMDB doesn't write pages that are free from the start.
    if opening.is_live_copy or data_file_size(folder) < (version.last_page + 1) * version.page_bytes:
        return False
    with open(folder / "data.mdb", "rb") as file:
        reader = PageReader(file.fileno(), version)
        trees = reader.tables()
        if not trees.keys() >= set(TABLES):
            return False
        rows = dict(chain.from_iterable(reader.leaves("meta", trees["meta"])))
    return not reader.fault and (not opening.meta_rows or rows == opening.meta_rows)


def examine(folder: Path) -> DamagedStore | None:
    """Scan the version that opening the store would use, and change nothing. Raises `OSError`.

    Return None if no damage is found. An unknown format or schema is left for `Store.open` to judge.
    """
    opening = version_to_open(folder)
    if opening is None:
        return None
    version = opening.meta_page
    scan = Scan(folder)
    with open(folder / "data.mdb", "rb") as file:
        for _ in scan.read_pages(file.fileno(), version, TABLES):
            pass
    rows = opening.meta_rows or scan.meta_rows
    has_no_checksum = not opening.meta_rows and is_outdated(rows.get(META_SEAL), version.txn_id, folder.name)
    damage = scan.verdict()
    if damage is None or _has_newer_schema(rows) or (has_no_checksum and not scan.fault):
        return None

    seal = None if has_no_checksum else decode_seal(rows.get(META_SEAL))
    unread = (scan.incomplete & set(TABLES)) | scan.missing
    if has_no_checksum and DIRECTORY not in scan.incomplete:
        unread -= scan.missing & {JOURNAL_TABLE}  # The first releases didn't have this table.
    if has_no_checksum:
        is_meta_good = "meta" not in unread
    else:
        is_meta_good = bool(opening.meta_rows) or is_meta_intact(rows)  # The copy in `root` has its own CRC.
    if not is_meta_good or "log" in scan.incomplete:
        rows = {}
    can_be_opened = damage.is_readable and bool(rows) and rows == scan.meta_rows
    return DamagedStore(folder, damage, version, rows, seal, can_be_opened, _loss(scan, seal, unread))


def _has_newer_schema(meta_rows: dict[bytes, bytes]) -> bool:
    schema = meta_rows.get(META_SCHEMA, b"")
    return schema.isdigit() and int(schema) > SCHEMA_WITH_RENEWALS


def _loss(scan: Scan, seal: Seal | None, unread: set[str]) -> int:
    earlier_loss = LOST_NOTHING if seal is None else seal.loss
    if seal is not None and seal.data_sum == scan.data_sum:
        return earlier_loss
    # If `meta` was damaged while the node was writing, its last good copy describes an earlier state.
    is_position_unknown = seal is not None and seal != scan.seal
    if unread & _ESSENTIAL_TABLES or is_position_unknown:
        return LOST_EVERYTHING
    return max(earlier_loss, LOST_ROWS if unread else LOST_NOTHING)


def salvage(store: DamagedStore) -> Path:
    """Activate a copy of the readable rows and the Raft log, keep the original, and return the new folder.

    Raises `StorageError` or `OSError`, in which case the original is still there.
    """
    target = store.folder.with_name(folder_after(store.folder.name))
    shutil.rmtree(target, ignore_errors=True)
    names = set(TABLES) - {"meta"}
    meta_rows = dict(store.meta_rows)
    if store.loss == LOST_EVERYTHING:
        names = {"log"}
        meta_rows.pop(META_EXTENT, None)
    with new_environment(target) as environment, open(store.folder / "data.mdb", "rb") as file:
        tables = open_tables(environment, create=True)
        reader = PageReader(file.fileno(), store.version)
        for name, tree in reader.tables().items():
            if name in names:
                _copy_rows(reader.leaves(name, tree), environment, tables[name])
        with write_to(environment) as txn:
            for key, value in meta_rows.items():
                txn.put(key, value, db=tables["meta"])
            data_sum = txn.data_sum if store.seal is None else store.seal.data_sum
            txn.reseal(data_sum, txn.meta_sum, store.loss)
        environment.sync(True)
        for path in store.folder.iterdir():
            if path.is_file() and path.name not in _LMDB_FILES:
                copy_durably(path, target)
        if not store.damage.is_empty:
            _keep_original(store.folder)
    make_current(target.parent, target.name)
    return target


def _keep_original(folder: Path) -> None:
    """Keep a store while it is still active, because every start deletes the inactive ones.

    It replaces any store that was kept before, which lacks the writes since then.
    """
    kept = folder.with_name(DAMAGED_FOLDER)
    shutil.rmtree(kept, ignore_errors=True)
    kept.mkdir(mode=0o700)
    for path in filter(Path.is_file, folder.iterdir()):
        link_or_copy(path, kept / path.name)
    sync_directory(kept)
    sync_directory(kept.parent)


def _copy_rows(leaves: Iterable[Rows], environment: Any, table: Any) -> None:
    remaining = iter(leaves)
    for first in remaining:
        with write_to(environment) as txn:
            for rows in chain([first], islice(remaining, _STORE_SALVAGE_COMMIT_PAGES - 1)):
                for key, value in rows:
                    if 0 < len(key) <= limits.LMDB_KEY_BYTES:
                        txn.put(key, value, db=table)


def copy_durably(path: Path, folder: Path) -> None:
    with open(shutil.copy(path, folder), "rb") as copy:
        os.fsync(copy.fileno())
