"""How a node that was removed while it was away sets its data aside, to join anew.

They are moved to `removed-<time>` in the data directory. Until all are there, the folder has another name,
and a killed process continues at its next start. `joined.toml` comes first: without it the node isn't a
member. Files that a new member can use stay where they are. There is one such folder at most: what this node
joined with is whole when it is removed again, so older data can go.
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
_PARTS: Final = (CURRENT_FILE, "state-*", "identity.key*")


def former_data(data_dir: Path) -> Path | None:
    """The folder with the data of this node's former membership."""
    return next((file.parent for file in data_dir.glob(f"removed-*/{JOINED_FILE}")), None)


def set_aside(data_dir: Path) -> Path | None:
    """Move a stopped node's data. Raises `OSError`, or `StorageFull` if the disk can't hold them twice."""
    for earlier in data_dir.glob("removed-*"):
        shutil.rmtree(earlier)
    used = sum(path.stat().st_blocks * 512 for path in data_dir.glob("state-*/*"))
    if (free := shutil.disk_usage(data_dir).free) < used:
        raise StorageFull(f"{data_dir} has {free >> 20} MiB left, and this node's data take {used >> 20} MiB")
    (data_dir / _UNFINISHED).mkdir(mode=0o700)
    _move(data_dir, JOINED_FILE)
    finish(data_dir)
    return former_data(data_dir)


def finish(data_dir: Path) -> None:
    """Continue a move that has begun."""
    if (data_dir / _UNFINISHED / JOINED_FILE).exists():
        for part in _PARTS:
            _move(data_dir, part)
        folder = time.strftime("removed-%Y-%m-%dT%H%M%SZ", time.gmtime())
        os.replace(data_dir / _UNFINISHED, data_dir / folder)
        sync_directory(data_dir)


def _move(data_dir: Path, part: str) -> None:
    folder = data_dir / _UNFINISHED
    for path in data_dir.glob(part):
        os.replace(path, folder / path.name)
    sync_directory(folder)
    sync_directory(data_dir)
