"""Decides how a node starts on a store that may be damaged, so that no damage ends in a loop of crashes.

| The scan finds | A single node | A member of a larger cluster |
|---|---|---|
| Wrong rows | starts on them | starts on them |
| Broken pages | starts on the readable rows | starts on the readable rows |
| Essential tables are unreadable, or starting on the rows fails | refuses to start | starts without data |

In every case the node keeps its identity, vote and log, and is quarantined from the start.
"""

from __future__ import annotations

import faulthandler
import os
import time
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final

import structlog

from aspen.base import limits
from aspen.base.internal_errors import log_internal_error
from aspen.cluster.damage import UNVERIFIED_FILE
from aspen.errors import StorageError, StoreDamaged
from aspen.state.store.checksum import LOST_EVERYTHING
from aspen.state.store.durable_root import data_file_size
from aspen.state.store.environment import (
    CURRENT_FILE,
    DAMAGED_FOLDER,
    META_ROSTER,
    DataDirectoryLock,
    Store,
    current_folder,
    storage_errors,
)
from aspen.state.store.integrity import SUSPECT_FILE, may_be_damage
from aspen.state.store.salvage import DamagedStore, examine, looks_sound, salvage

log = structlog.get_logger("aspen.store")

# At startup, a node asks its service manager for enough time to scan the whole store at this rate.
_STORE_SLOWEST_SCAN_BYTES_PER_S: Final = 1_048_576
# A damaged node that fails later than this after its start can still run on its rows, and keeps them.
_STORE_FAILED_START_MS: Final = 60_000

# A store up to this size is scanned at every start. A larger one would delay the first answers.
STORE_STARTUP_SCAN_BYTES: Final = 8 * 1_048_576


CRASH_FILE: Final = "crash"
_REMEDY: Final = (
    "Check the disk. Then restore a backup with `aspen cluster restore`, or, if other members are intact, "
    "remove this node and join it as a new one"
)


def record_crashes(data_dir: Path) -> None:
    """Make this process leave a traceback in the data directory if it aborts or has a memory fault.

    `kill -9`, a power cut and the kernel's OOM killer leave none, and so don't slow down the next start.
    """
    with suppress(OSError):  # Opening the store reports a directory that isn't writable.
        if (data_dir / CURRENT_FILE).exists():
            faulthandler.enable(_crash_descriptor(data_dir), all_threads=False)


@cache
def _crash_descriptor(data_dir: Path) -> int:
    return os.open(data_dir / CRASH_FILE, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)


def time_to_open_ms(data_dir: Path) -> int:
    """Return how long `open_checked` may take. After a crash or an upgrade, it reads the whole store."""
    try:
        store_bytes = sum(map(data_file_size, data_dir.glob("state-*")))
    except OSError:
        return 0  # Opening the store reports a directory that isn't accessible.
    return min(1000 * store_bytes // _STORE_SLOWEST_SCAN_BYTES_PER_S, limits.SERVICE_MAX_EXTENSION_MS)


def open_checked(data_dir: Path) -> Store:
    """Open the store of a locked data directory, after a scan if it is small or under suspicion.

    Raises `StoreDamaged` if the node can't run on it, and `StorageError` if the disk fails.
    """
    name = current_folder(data_dir)
    damaged = None
    with storage_errors(f"can't check the store in {data_dir}"):
        has_crashed = _report_crash(data_dir / CRASH_FILE)
        if name is not None and (has_crashed or _should_scan(data_dir / name)):
            damaged = _examine_at_startup(data_dir / name)
        if damaged is not None and not damaged.can_be_opened:
            damaged = examine(_salvage_for_node(damaged))
        if has_crashed:
            os.truncate(data_dir / CRASH_FILE, 0)
    store = Store.open(data_dir)
    if damaged is not None:
        store.integrity.record(store.path, damaged.damage, time.monotonic())
    return store


def _examine_at_startup(folder: Path) -> DamagedStore | None:
    try:
        return examine(folder)
    except OSError:
        raise
    except Exception:  # A bug in the check must not keep all members from starting.
        log_internal_error(log, "store_scan_failed")
        return None


def _report_crash(file: Path) -> bool:
    traceback = file.read_text(errors="replace") if file.exists() else ""
    if traceback:
        log.error("previous_run_crashed", traceback=traceback)
    return bool(traceback)


def _should_scan(folder: Path) -> bool:
    is_small = data_file_size(folder) <= STORE_STARTUP_SCAN_BYTES
    return is_small or (folder / SUSPECT_FILE).exists() or not looks_sound(folder)


def salvage_after_failure(data_dir: Path, failure: Exception, uptime_s: float) -> bool:
    """Scan the store of a node that has just failed. Return True if a restart will get past its damage.

    Readable rows may be the last copy, so they are set aside only if the node can't start on them.
    Raises `StoreDamaged` if it is damaged and nothing more can be done.
    """
    try:
        if (name := current_folder(data_dir)) is None:
            return False
        lock = DataDirectoryLock(data_dir)
    except StorageError, OSError:
        return False  # The node has failed for the same reason, and has reported it.
    try:
        with storage_errors(f"can't check the store in {data_dir}"):
            damaged = examine(data_dir / name)
            if damaged is None:
                return False
            log.error("store_damaged", reason=damaged.damage.reason, failure=repr(failure))
            if damaged.can_be_opened:
                (damaged.folder / SUSPECT_FILE).touch(mode=0o600)
                if not may_be_damage(failure):
                    return False
                if uptime_s > _STORE_FAILED_START_MS / 1000:
                    return True
                if damaged.damage.is_empty:
                    raise _refusal(damaged)
                damaged = damaged._replace(loss=LOST_EVERYTHING)
            _salvage_for_node(damaged)
            return True
    finally:
        lock.release()


def open_intact(data_dir: Path, *, accept_damage: bool = False) -> Store:
    """Scan and open the store of a locked data directory, for an offline command. Raises `StorageError`."""
    name = current_folder(data_dir)
    with storage_errors(f"can't check the store in {data_dir}"):
        damaged = None if name is None else examine(data_dir / name)
        if damaged is None:
            return Store.open(data_dir)
        if not damaged.meta_rows or damaged.loss == LOST_EVERYTHING:
            raise _refusal(damaged)
        if not accept_damage:
            raise StoreDamaged(
                f"{damaged.damage.reason}. If another member is intact, start this node and it repairs "
                "itself. Otherwise restore a backup, or keep the data as it is with "
                "`aspen node compact --accept-damage`"
            )
        (data_dir / UNVERIFIED_FILE).touch(mode=0o600)
        salvage(damaged)
    store = Store.open(data_dir)
    store.accept()
    return store


def _salvage_for_node(damaged: DamagedStore) -> Path:
    if not damaged.meta_rows or (damaged.loss == LOST_EVERYTHING and not _has_other_members(damaged)):
        raise _refusal(damaged)
    try:
        folder = salvage(damaged)
    except (StorageError, OSError) as error:
        raise StoreDamaged(
            f"{damaged.damage.reason}. Its readable rows can't be copied ({error}): "
            "check the disk, and make room for a second copy of the store"
        ) from error
    kept = folder.with_name(DAMAGED_FOLDER)
    log.error("store_salvaged", reason=damaged.damage.reason, original=str(kept))
    return folder


def _has_other_members(damaged: DamagedStore) -> bool:
    from aspen.raft.core.roster import decode_roster  # This import would delay the first DNS answers.

    roster = damaged.meta_rows.get(META_ROSTER)
    return roster is not None and len(decode_roster(roster).members) > 1


def _refusal(damaged: DamagedStore) -> StoreDamaged:
    return StoreDamaged(f"{damaged.damage.reason}. The node can't run on what is left. {_REMEDY}")
