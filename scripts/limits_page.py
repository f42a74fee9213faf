"""Generates docs/reference/limits.md from the template `limits.md.in` and `aspen.base.limits`.

Most constants only tune the implementation. The template names those that a user can reach, in placeholders
such as `{KV_VALUE_BYTES}`, and says what happens at each limit. A placeholder is replaced by the constant's
value, in the unit that the suffix of its name stands for. The dashboard has constants of its own. Their
placeholders start with the path below `aspen/dashboard`, as in `{zones/list.js:MAX_ROWS}`.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from fractions import Fraction
from pathlib import Path
from typing import Any, Final

from aspen.base import limits

TEMPLATE: Final = Path(__file__).with_name("limits.md.in")
PAGE: Final = Path(__file__).parents[1] / "docs/reference/limits.md"
PLACEHOLDER: Final = re.compile(r"\{(?:(?P<script>[\w/]+\.js):)?(?P<name>\w+)\}")

_DASHBOARD: Final = Path(__file__).parents[1] / "aspen/dashboard"
_NOTICE: Final = "<!-- Generated from scripts/limits.md.in by `make pages`. -->"
_SIZE_UNITS: Final = {"GiB": 1024**3, "MiB": 1024**2, "KiB": 1024}
_TIME_UNITS: Final = {"day": 86_400_000, "hour": 3_600_000, "minute": 60_000, "second": 1_000}


def _size(size_bytes: int) -> str:
    """Format a size in the largest unit that needs no rounding."""
    for unit, unit_bytes in _SIZE_UNITS.items():
        if size_bytes % unit_bytes == 0:
            return f"{size_bytes // unit_bytes:,} {unit}"
    return f"{size_bytes:,} bytes"


def _duration(duration_ms: int) -> str:
    """Format a duration in the largest unit that needs no rounding."""
    for unit, unit_ms in _TIME_UNITS.items():
        count, remainder = divmod(duration_ms, unit_ms)
        if remainder == 0:
            return f"1 {unit}" if count == 1 else f"{count:,} {unit}s"
    return f"{duration_ms / 1_000:,} seconds"


_FORMATTERS: Final[dict[str, Callable[[Any], str]]] = {
    "_BYTES_PER_S": lambda rate: f"{_size(rate)} per second",
    "_PER_S": lambda rate: f"{rate:,} per second",
    "_RATE": lambda pair: f"{pair[0]:,} per second, in bursts of up to {pair[1]:,}",
    "_BYTES": _size,
    "_CHARS": lambda length: f"{length:,} characters",
    "_MS": _duration,
    "_S": lambda seconds: _duration(1_000 * seconds),
    "_PERCENT": lambda percent: f"{percent}%",
    "_SHARE": lambda share: str(Fraction(share).limit_denominator()),
}
"""Maps the suffix of a name to the formatter for its unit. The first suffix that matches applies."""


def format_limit(name: str, value: Any) -> str:
    """Format a value in the unit of the constant `name`. Without a unit, the value must be a count."""
    for suffix, formatter in _FORMATTERS.items():
        if name.removesuffix("_MAX").endswith(suffix):
            return formatter(value)
    return f"{value:,d}"


def dashboard_constant(script: str, name: str) -> int:
    """Return the value of an integer constant in one of the dashboard's scripts."""
    source = (_DASHBOARD / script).read_text("utf-8")
    declaration = re.search(rf"^const {name} = ([\d_]+);", source, re.MULTILINE)
    if declaration is None:
        raise LookupError(f"aspen/dashboard/{script} has no integer constant {name}")
    return int(declaration[1])


def _fill_in(placeholder: re.Match[str]) -> str:
    script, name = placeholder["script"], placeholder["name"]
    return format_limit(name, dashboard_constant(script, name) if script else getattr(limits, name))


def render() -> str:
    """Return the text of the page."""
    page = PLACEHOLDER.sub(_fill_in, TEMPLATE.read_text("utf-8"))
    return f"{page}\n{_NOTICE}\n"
