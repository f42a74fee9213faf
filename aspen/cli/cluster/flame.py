"""Renders a flame graph as a self-contained SVG file.

Each function is a bar above its caller, with a width proportional to its sample count. The function name
appears in the bar if it fits, and always in the tooltip.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from html import escape
from typing import Final

_WIDTH: Final = 1_400
_ROW_HEIGHT: Final = 18
_CHAR_WIDTH: Final = 6.6
"""The width of one character of the font."""
_MIN_BAR_WIDTH: Final = 0.5
"""Bars narrower than this are not drawn."""
_HUES: Final = {"aspen": 25, "uvloop": 200, "asyncio": 200, "aioquic": 285, "aiohttp": 110}
_OTHER_HUE: Final = 50


@dataclass(slots=True)
class _Bar:
    samples: int = 0
    callees: dict[str, _Bar] = field(default_factory=dict)


def flame_graph(stacks: Mapping[str, int], title: str) -> str:
    """Return the SVG document.

    `stacks` maps each folded stack (function names joined by semicolons, outermost first) to its sample
    count.
    """
    root = _Bar()
    for stack, count in stacks.items():
        bar = root
        bar.samples += count
        for name in stack.split(";"):
            bar = bar.callees.setdefault(name, _Bar())
            bar.samples += count
    depth = max((stack.count(";") + 1 for stack in stacks), default=0)
    height = (depth + 3) * _ROW_HEIGHT
    scale = _WIDTH / max(1, root.samples)
    bars = "\n".join(_bars(root, 0.0, height - 2 * _ROW_HEIGHT, scale, root.samples))
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{_WIDTH}" height="{height}" '
        f'viewBox="0 0 {_WIDTH} {height}" font-family="monospace" font-size="11">\n'
        f'<rect width="100%" height="100%" fill="#fff"/>\n'
        f'<text x="6" y="13">{escape(title)}</text>\n{bars}\n</svg>\n'
    )


def _bars(bar: _Bar, x: float, y: int, scale: float, samples: int) -> Iterator[str]:
    """Yield the SVG elements for the callees of `bar`, recursively."""
    for name, callee in sorted(bar.callees.items()):
        width = callee.samples * scale
        if width >= _MIN_BAR_WIDTH:
            tooltip = f"{name}: {callee.samples} samples, {100 * callee.samples / samples:.1f} %"
            yield (
                f'<g><title>{escape(tooltip)}</title><rect x="{x:.1f}" y="{y}" width="{width:.1f}" '
                f'height="{_ROW_HEIGHT - 1}" rx="1" fill="{_colour(name)}"/>{_label(name, x, y, width)}</g>'
            )
            yield from _bars(callee, x, y - _ROW_HEIGHT, scale, samples)
        x += width


def _label(name: str, x: float, y: int, width: float) -> str:
    max_chars = int((width - 6) / _CHAR_WIDTH)
    if max_chars < 3:
        return ""
    short = name.rpartition(":")[2] if len(name) > max_chars else name
    label = short if len(short) <= max_chars else short[: max_chars - 1] + "…"
    return f'<text x="{x + 3:.1f}" y="{y + 13}">{escape(label)}</text>'


def _colour(name: str) -> str:
    """Return a colour whose hue identifies the package and whose shade varies by function."""
    package = name.partition(".")[0].partition(":")[0]
    hue = _HUES.get(package, _OTHER_HUE)
    shade = hashlib.blake2b(name.encode(), digest_size=1).digest()[0]
    return f"hsl({hue},{65 + shade % 20}%,{66 + shade % 13}%)"
