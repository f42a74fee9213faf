"""Parses the durations that commands accept, such as `10s`, `500ms` or `1h30m`.

The syntax combines Go's durations, which etcdctl and consul use, with the days and weeks of BIND's TTLs. A
number without a unit is in the unit of its option.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from typing import Final, Literal

import typer

Unit = Literal["ms", "s", "d"]

_UNIT_MS: Final = {"w": 604_800_000, "d": 86_400_000, "h": 3_600_000, "m": 60_000, "s": 1_000, "ms": 1}
"""The length of each unit, longest first."""
_UNIT_NAMES: Final = {"ms": "milliseconds", "s": "seconds", "d": "days"}
_EXAMPLES: Final = {"ms": "500ms, 2s", "s": "10s, 5m, 1h30m, 2d", "d": "30d, 12w"}
_PART: Final = r"(\d+(?:\.\d+)?|\.\d+)(ms|[wdhms])"
"""A number and its unit."""
_DECIMALS: Final = 9
"""Results are rounded to this many decimals, because floating point makes 1.1 hours 3960.0000000000005 s."""


def duration(
    unit: Unit = "s", *, minimum: float = 0, maximum: float = math.inf, whole: bool = False
) -> Callable[[str], float]:
    """Return a parser for an option or argument that takes a duration.

    `unit` applies to a bare number, to the bounds and to the result. With `whole`, the result is an `int`.
    """

    def parse_duration(text: str) -> float:
        value = _parse(str(text), unit)  # Older versions of typer also pass the default, as a number.
        if value < minimum:
            raise typer.BadParameter(f"{text} is less than the minimum of {_format(minimum, unit)}")
        if value > maximum:
            raise typer.BadParameter(f"{text} is more than the maximum of {_format(maximum, unit)}")
        if whole and not value.is_integer():
            raise typer.BadParameter(f"{text} is not a whole number of {_UNIT_NAMES[unit]}")
        return int(value) if whole else value

    return parse_duration


def days_to_seconds(days: float) -> int:
    """Convert a lifetime to whole seconds. A positive one never becomes 0, which means "forever"."""
    seconds = round(days * _UNIT_MS["d"] / _UNIT_MS["s"])
    return max(seconds, 1) if days else 0


def format_age(age_ms: int) -> str:
    """Round an age down to the longest unit of which it has at least two, as in `90s` or `5h`."""
    unit = next((name for name in ("d", "h", "m") if age_ms >= 2 * _UNIT_MS[name]), "s")
    return f"{age_ms // _UNIT_MS[unit]}{unit}"


def _parse(text: str, unit: Unit) -> float:
    """Return the duration in the given unit. Raises `BadParameter` if the text is not a duration."""
    try:
        value = float(text)
    except ValueError:
        value = _sum_parts_ms(text.strip().lower()) / _UNIT_MS[unit]
    if not (math.isfinite(value) and text.isascii()):
        raise typer.BadParameter(
            f"{text!r} is not a valid duration: use a number of {_UNIT_NAMES[unit]}, "
            f"or the units ms, s, m, h, d and w (examples: {_EXAMPLES[unit]})"
        )
    return round(value, _DECIMALS)


def _sum_parts_ms(text: str) -> float:
    """Add up the parts of a duration such as `1h30m`. Returns NaN if the text has any other form."""
    if not re.fullmatch(f"-?(?:{_PART})+", text):
        return math.nan
    total_ms = sum(float(number) * _UNIT_MS[unit] for number, unit in re.findall(_PART, text))
    return -total_ms if text.startswith("-") else total_ms


def _format(value: float, unit: Unit) -> str:
    """Format a bound in the longest unit that divides it."""
    total_ms = round(value * _UNIT_MS[unit])
    if total_ms == 0:
        return "0"
    name = next(name for name, unit_ms in _UNIT_MS.items() if total_ms % unit_ms == 0)
    return f"{total_ms // _UNIT_MS[name]}{name}"
