"""The rule that an ALIAS must not lead back to itself, for stored zones and for planned ones."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from aspen.dns.zones.zone import AliasRecord
from aspen.errors import InputError

# Setting an ALIAS follows at most this many others to rule out a loop. A longer loop is reported as failing.
_ALIAS_LOOP_LINKS: Final = 100


def check_no_loop[T: AliasRecord](owner: bytes, alias: T, follow: Callable[[T], T | None]) -> None:
    """`follow` returns the ALIAS at the target of another, if there is one. Raises `InputError`."""
    link = alias
    for _ in range(_ALIAS_LOOP_LINKS):
        if link.canonical_target == owner or (following := follow(link)) is None:
            break
        link = following
    if link.canonical_target == owner:
        raise InputError("an ALIAS can't point to itself, directly or through other ALIAS records")
