"""Chooses the serial of a migrated zone, so that it never goes backward for a secondary (RFC 1982).

A secondary that has the zone's serial assumes that it has the zone's content, and asks only for later diffs.
Aspen therefore keeps the old serial only if it serves exactly the same records. Otherwise it leaves a gap, so
that secondaries transfer the whole zone.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from functools import reduce
from typing import Final

from aspen.dns.answer.transfer import may_be_newer

# If a zone's content differs from what its secondaries have, its serial is raised by this much. The old
# server may still be changing the zone, and must not reach the same serial with other content.
_MIGRATE_SERIAL_MARGIN: Final = 100

_SERIALS: Final = 1 << 32


def newest(serials: Iterable[int]) -> int:
    return reduce(lambda newest, serial: serial if may_be_newer(serial, newest) else newest, serials)


def is_behind(current: int, old: int, secondaries: Collection[int], *, is_exact_copy: bool) -> bool:
    """Return True if a zone that already has the right records needs a higher serial than `current`."""
    required = old if is_exact_copy else (old + _MIGRATE_SERIAL_MARGIN // 2) % _SERIALS
    return any(may_be_newer(serial, current) for serial in (required, *secondaries))


def choose_serial(current: int | None, old: int, secondaries: Collection[int], *, is_exact_copy: bool) -> int:
    """Return the serial to import. `current` is Aspen's serial, or None if it doesn't have the zone."""
    is_newer = current is None or may_be_newer(old, current)
    if is_exact_copy and is_newer and newest((old, *secondaries)) == old:
        return old
    others = secondaries if current is None else (current, *secondaries)
    return (newest((old, *others)) + _MIGRATE_SERIAL_MARGIN) % _SERIALS
