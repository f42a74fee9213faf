"""Saves the last known time and the recorded clock jumps to `clock.json` in the data directory.

A node that restarts with a wrong clock uses them to avoid expiring data early (see `aspen.cluster.clock`).
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

import msgspec
import structlog

from aspen.base.files import DECODE_ERRORS, read_bounded, replace_file
from aspen.cluster.clock import ClusterClock, Jump
from aspen.limits import STATE_FILE_BYTES
from aspen.raft.core.ports import Clock
from aspen.state.rewind import stored_time_ms
from aspen.state.store.environment import Store

CLOCK_FILE: Final = "clock.json"

log = structlog.get_logger("aspen.clock")


class SavedClock(msgspec.Struct, frozen=True):
    last_seen_ms: int
    jumps: tuple[Jump, ...] = ()


def load_clock(system: Clock, data_dir: Path, store: Store) -> ClusterClock:
    """Create the node's clock. If the file is missing, as after a restore, use the time of the last write."""
    saved = SavedClock(last_seen_ms=stored_time_ms(store))
    try:
        saved = msgspec.json.decode(read_bounded(data_dir / CLOCK_FILE, STATE_FILE_BYTES), type=SavedClock)
    except FileNotFoundError:
        pass
    except (OSError, *DECODE_ERRORS) as error:
        log.warning("clock_file_unreadable", file=str(data_dir / CLOCK_FILE), reason=str(error))
    return ClusterClock(system, saved.last_seen_ms, saved.jumps)


def save_clock(data_dir: Path, saved: SavedClock) -> None:
    """Write the file, blocking on disk I/O. Errors are only logged, because the node works without it."""
    try:
        replace_file(data_dir / CLOCK_FILE, msgspec.json.encode(saved))
    except OSError as error:
        log.warning("clock_file_not_written", file=str(data_dir / CLOCK_FILE), reason=str(error))
