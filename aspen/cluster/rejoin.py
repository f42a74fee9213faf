"""Archives the data of a node that was removed while it was offline, so that it can join again.

The data is moved to `removed-<time>` inside the data directory. The directory has a temporary name until the
move is complete, and an interrupted move resumes at the next start. `joined.toml` is moved first, because
without it the node is no longer a member. Files that a new member can reuse stay in place.

Only the latest archive is kept. If a node is removed a second time, the data that it archives then is a
complete, newer copy, so the older archive can be deleted.
"""

from __future__ import annotations

import os
import shutil
import time
from pathlib import Path
from typing import Final

from aspen.base.files import sync_directory
from aspen.config.joined import JOINED_FILE
from aspen.errors import StorageFull
from aspen.state.store.environment import CURRENT_FILE

_UNFINISHED: Final = "removed-unfinished"
_ARCHIVED_PATTERNS: Final = (CURRENT_FILE, "state-*", "identity.key*")
_STAT_BLOCK_BYTES: Final = 512  # the unit of `st_blocks`
_MIB: Final = 1_048_576


def find_archived_data(data_dir: Path) -> Path | None:
    """Return the directory with the archived data of this node's previous membership, if any."""
    return next((file.parent for file in data_dir.glob(f"removed-*/{JOINED_FILE}")), None)


def archive_data(data_dir: Path) -> Path | None:
    """Archive a stopped node's data, and return the archive's directory.

    Raises `OSError`, or `StorageFull` if the disk has no room to download the data again.
    """
    for old_archive in data_dir.glob("removed-*"):
        shutil.rmtree(old_archive)
    used = sum(path.stat().st_blocks * _STAT_BLOCK_BYTES for path in data_dir.glob("state-*/*"))
    free = shutil.disk_usage(data_dir).free
    if free < used:
        raise StorageFull(
            f"{data_dir} has {free // _MIB} MiB free, but this node's data needs {used // _MIB} MiB"
        )
    (data_dir / _UNFINISHED).mkdir(mode=0o700)
    _move_to_archive(data_dir, JOINED_FILE)
    finish_archiving(data_dir)
    return find_archived_data(data_dir)


def finish_archiving(data_dir: Path) -> None:
    """Complete an archive operation, if one has been started."""
    if (data_dir / _UNFINISHED / JOINED_FILE).exists():
        for pattern in _ARCHIVED_PATTERNS:
            _move_to_archive(data_dir, pattern)
        folder = time.strftime("removed-%Y-%m-%dT%H%M%SZ", time.gmtime())
        os.replace(data_dir / _UNFINISHED, data_dir / folder)
        sync_directory(data_dir)


def _move_to_archive(data_dir: Path, pattern: str) -> None:
    folder = data_dir / _UNFINISHED
    for path in data_dir.glob(pattern):
        os.replace(path, folder / path.name)
    sync_directory(folder)
    sync_directory(data_dir)
