"""Saves the last known time and the recorded clock jumps to `clock.json` in the data directory.

A node that restarts with a wrong clock uses them to protect its data (see `aspen.cluster.clock`).
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

import msgspec
import structlog

from aspen.base import linux
from aspen.base.files import DECODE_ERRORS, read_bounded, replace_file
from aspen.base.limits import STATE_FILE_BYTES
from aspen.cluster.clock import ClusterClock, Jump
from aspen.raft.core.ports import Clock
from aspen.state.rewind import stored_time_ms
from aspen.state.store.environment import Store

CLOCK_FILE: Final = "clock.json"
_SECTOR_BYTES: Final = 512

log = structlog.get_logger("aspen.clock")


class SavedClock(msgspec.Struct, frozen=True):
    last_seen_ms: int
    jumps: tuple[Jump, ...] = ()


def load_clock(system: Clock, data_dir: Path, store: Store) -> ClusterClock:
    """Create the node's clock. The last write counts too, because the file may be missing or older."""
    saved = SavedClock(last_seen_ms=0)
    try:
        saved = msgspec.json.decode(read_bounded(data_dir / CLOCK_FILE, STATE_FILE_BYTES), type=SavedClock)
    except FileNotFoundError:
        pass
    except (OSError, *DECODE_ERRORS) as error:
        log.warning("clock_file_unreadable", file=str(data_dir / CLOCK_FILE), reason=str(error))
    last_seen_ms = max(saved.last_seen_ms, stored_time_ms(store))
    if last_seen_ms > system.wall_ms() and linux.is_clock_synchronized():
        last_seen_ms = system.wall_ms()  # The clock was ahead, and has been corrected.
    return ClusterClock(system, last_seen_ms, saved.jumps)


def save_clock(data_dir: Path, saved: SavedClock) -> None:
    """Write the file, blocking on disk I/O. Errors are only logged, because the node works without it."""
    path = data_dir / CLOCK_FILE
    content = msgspec.json.encode(saved)
    try:
        # Overwriting a single sector is atomic too, and wears the disk far less than replacing the file.
        if path.exists() and path.stat().st_size == len(content) <= _SECTOR_BYTES:
            with path.open("r+b", buffering=0) as file:
                file.write(content)
                os.fsync(file.fileno())
        else:
            replace_file(path, content)
    except OSError as error:
        log.warning("clock_file_not_written", file=str(path), reason=str(error))
