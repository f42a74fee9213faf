"""Compares a result with its peer's, so that a ratio above 1 always favors Aspen."""

from typing import Final

_LOWER_IS_BETTER: Final = (
    *("_us", "_ms", "_s", "_mib", "_kib", "_bytes"),
    *("_failed", "_failed_percent", "_cpu_percent", "_retries", "_faults"),
)


def ratio(name: str, ours: float, theirs: float) -> float:
    """The end of the result's name tells which direction is better."""
    return theirs / ours if name.endswith(_LOWER_IS_BETTER) else ours / theirs


def ratio_text(name: str, ours: float | None, theirs: float | None) -> str:
    return f"{ratio(name, ours, theirs):.2f}" if ours and theirs else "-"
