"""Parses the durations that commands and settings accept, such as `10s`, `500ms` or `1h30m`.

The syntax combines Go's durations, which etcdctl and consul use, with the days and weeks of BIND's TTLs. A
number without a unit is in the unit of its option or setting.
"""

from __future__ import annotations

import math
import re
from typing import Final, Literal

Unit = Literal["ms", "s", "d"]

UNIT_MS: Final = {"w": 604_800_000, "d": 86_400_000, "h": 3_600_000, "m": 60_000, "s": 1_000, "ms": 1}
"""The length of each unit, longest first."""
_UNIT_NAMES: Final = {"ms": "milliseconds", "s": "seconds", "d": "days"}
_EXAMPLES: Final = {"ms": "500ms, 2s", "s": "10s, 5m, 1h30m, 2d", "d": "30d, 12w"}
_PART: Final = r"(\d+(?:\.\d+)?|\.\d+)(ms|[wdhms])"
"""A number and its unit."""
_DECIMALS: Final = 9
"""Results are rounded to this many decimals, because floating point makes 1.1 hours 3960.0000000000005 s."""


def parse_duration(text: str, unit: Unit, *, whole: bool = False) -> float:
    """Return the duration in the given unit. With `whole`, it is an `int`. Raises `ValueError`."""
    try:
        value = float(text)
    except ValueError:
        value = _sum_parts_ms(text.strip().lower()) / UNIT_MS[unit]
    if not (math.isfinite(value) and text.isascii()):
        raise ValueError(
            f"{text!r} is not a valid duration: use a number of {_UNIT_NAMES[unit]}, "
            f"or the units ms, s, m, h, d and w (examples: {_EXAMPLES[unit]})"
        )
    value = round(value, _DECIMALS)
    if whole and not value.is_integer():
        raise ValueError(f"{text} is not a whole number of {_UNIT_NAMES[unit]}")
    return int(value) if whole else value


def _sum_parts_ms(text: str) -> float:
    """Add up the parts of a duration such as `1h30m`. Returns NaN if the text has any other form."""
    if not re.fullmatch(f"-?(?:{_PART})+", text):
        return math.nan
    total_ms = sum(float(number) * UNIT_MS[unit] for number, unit in re.findall(_PART, text))
    return -total_ms if text.startswith("-") else total_ms
