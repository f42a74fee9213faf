"""Notices that regular backups have stopped.

Each member notes the times of its backups in its data directory, so that a restart doesn't forget them, and
a backup doesn't change the data that it copies. A backup of any member counts for the whole cluster.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from itertools import chain, pairwise
from pathlib import Path
from statistics import median_low
from typing import Final

import msgspec
import structlog

from aspen.base import limits
from aspen.base.files import DECODE_ERRORS, read_bounded, replace_file
from aspen.cluster.health import codes
from aspen.cluster.health.merge import Merged
from aspen.cluster.health.report import Observation

log = structlog.get_logger("aspen.backup")

# Backups have stopped after twice their usual interval, but not before this time.
_BACKUP_OVERDUE_MS: Final = 2 * 86_400_000
# The usual interval is taken from this many days with a backup.
_BACKUP_REMEMBERED_DAYS: Final = 8

BACKUPS_FILE: Final = "backups.json"
_DAY_MS: Final = 86_400_000


def read_backup_times(data_dir: Path) -> tuple[int, ...]:
    path = data_dir / BACKUPS_FILE
    try:
        return msgspec.json.decode(read_bounded(path, limits.STATE_FILE_BYTES), type=tuple[int, ...])
    except FileNotFoundError:
        return ()
    except (OSError, *DECODE_ERRORS) as error:
        log.warning("backup_times_unreadable", file=str(path), reason=str(error))
        return ()


def record_backup(data_dir: Path, now_ms: int) -> None:
    path = data_dir / BACKUPS_FILE
    earlier = (time_ms for time_ms in read_backup_times(data_dir) if time_ms < now_ms)
    try:
        replace_file(path, msgspec.json.encode(_last_of_each_day([*earlier, now_ms])))
    except OSError as error:
        log.warning("backup_times_not_written", file=str(path), reason=str(error))


def _last_of_each_day(times_ms: Iterable[int]) -> list[int]:
    by_day = {time_ms // _DAY_MS: time_ms for time_ms in sorted(times_ms)}
    return list(by_day.values())[-_BACKUP_REMEMBERED_DAYS:]


def stopped_backups(by_member: Mapping[int, Sequence[int]], now_ms: int) -> Iterator[Merged]:
    """Yield a problem after twice the usual interval. Backups on a single day don't make a schedule."""
    times_ms = _last_of_each_day(chain.from_iterable(by_member.values()))
    intervals_ms = [later - earlier for earlier, later in pairwise(times_ms)]
    if not intervals_ms:
        return
    overdue_at_ms = times_ms[-1] + max(2 * median_low(intervals_ms), _BACKUP_OVERDUE_MS)
    if now_ms > overdue_at_ms:
        last = datetime.fromtimestamp(times_ms[-1] / 1_000, UTC)
        details = f"the last one was made on {last:%Y-%m-%d at %H:%M} UTC"
        node_ids = tuple(sorted(node_id for node_id, own_times in by_member.items() if own_times))
        yield Merged(Observation(codes.BACKUPS_STOPPED, details, since_ms=overdue_at_ms), node_ids)
