"""Remembers when this node's store was repaired. One repair is bad luck, but several point to a fault."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Final

import msgspec
import structlog

from aspen.base import limits
from aspen.base.files import DECODE_ERRORS, read_bounded, replace_file
from aspen.cluster.health import codes
from aspen.cluster.health.report import Observation

log = structlog.get_logger("aspen.check")

# A node remembers at most this many repairs, for this long. More than one is a problem.
_REPAIRS_KEPT: Final = 100
_REPAIRS_KEPT_DAYS: Final = 30

REPAIRS_FILE: Final = "repairs.json"
_DAY_MS: Final = 86_400_000


def record_repair(data_dir: Path, now_ms: int) -> None:
    times_ms = [*_recent_repairs(data_dir, now_ms), now_ms][-_REPAIRS_KEPT:]
    try:
        replace_file(data_dir / REPAIRS_FILE, msgspec.json.encode(times_ms))
    except OSError as error:
        log.warning("repair_not_recorded", error=error.strerror)


def find_repeated_repairs(data_dir: Path, now_ms: int) -> Iterator[Observation]:
    times_ms = _recent_repairs(data_dir, now_ms)
    if len(times_ms) > 1:
        details = f"{len(times_ms)} times in {_REPAIRS_KEPT_DAYS} days, on the disk that holds {data_dir}"
        yield Observation(codes.REPAIRS_REPEATED, details, since_ms=times_ms[1])


def _recent_repairs(data_dir: Path, now_ms: int) -> list[int]:
    try:
        content = read_bounded(data_dir / REPAIRS_FILE, limits.STATE_FILE_BYTES)
        times_ms = msgspec.json.decode(content, type=list[int])
    except (OSError, *DECODE_ERRORS):  # The file exists only after a repair, and the next one rewrites it.
        return []
    return [time_ms for time_ms in times_ms if now_ms - time_ms < _REPAIRS_KEPT_DAYS * _DAY_MS]
