"""`clock.json` in the data directory: the last time that the node has seen, and the jumps of its clock.

With it, a node that restarts under a wrong clock still expires nothing early (`cluster_clock`).
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

import msgspec
import structlog

from aspen.base.files import UNDECODABLE, read_bounded, replace_file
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
    """The node's clock. Without the file, as after a restore, the last write tells the last time seen."""
    saved = SavedClock(stored_time_ms(store))
    try:
        saved = msgspec.json.decode(read_bounded(data_dir / CLOCK_FILE, STATE_FILE_BYTES), type=SavedClock)
    except FileNotFoundError:
        pass
    except (OSError, *UNDECODABLE) as error:
        log.warning("clock_file_unreadable", file=str(data_dir / CLOCK_FILE), reason=str(error))
    return ClusterClock(system, saved.last_seen_ms, saved.jumps)


def save_clock(data_dir: Path, saved: SavedClock) -> None:
    """Blocks on the disk. A failure is logged: the node works without the file."""
    try:
        replace_file(data_dir / CLOCK_FILE, msgspec.json.encode(saved))
    except OSError as error:
        log.warning("clock_file_not_written", file=str(data_dir / CLOCK_FILE), reason=str(error))
