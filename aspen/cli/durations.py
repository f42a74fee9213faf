"""Reads the durations of options, and formats ages."""

from __future__ import annotations

import math
from collections.abc import Callable

import typer

from aspen.base.durations import UNIT_MS, Unit, parse_duration


def duration(
    unit: Unit = "s", *, minimum: float = 0, maximum: float = math.inf, whole: bool = False
) -> Callable[[str], float]:
    """Return a parser for an option or argument that takes a duration.

    `unit` applies to a bare number, to the bounds and to the result. With `whole`, the result is an `int`.
    """

    def parse(text: str) -> float:
        try:
            value = parse_duration(text, unit, whole=whole)
        except ValueError as error:
            raise typer.BadParameter(str(error)) from None
        if value < minimum:
            raise typer.BadParameter(f"{text} is less than the minimum of {_format(minimum, unit)}")
        if value > maximum:
            raise typer.BadParameter(f"{text} is more than the maximum of {_format(maximum, unit)}")
        return value

    return parse


def days_to_seconds(days: float) -> int:
    """Convert a lifetime to whole seconds. A positive one never becomes 0, which means "forever"."""
    seconds = round(days * UNIT_MS["d"] / UNIT_MS["s"])
    return max(seconds, 1) if days else 0


def format_age(age_ms: int) -> str:
    """Round an age down to the longest unit of which it has at least two, as in `90s` or `5h`."""
    unit = next((name for name in ("d", "h", "m") if age_ms >= 2 * UNIT_MS[name]), "s")
    return f"{age_ms // UNIT_MS[unit]}{unit}"


def _format(value: float, unit: Unit) -> str:
    """Format a bound in the longest unit that divides it."""
    total_ms = round(value * UNIT_MS[unit])
    if total_ms == 0:
        return "0"
    name = next(name for name, unit_ms in UNIT_MS.items() if total_ms % unit_ms == 0)
    return f"{total_ms // UNIT_MS[name]}{name}"
