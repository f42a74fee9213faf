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
_LABEL_PADDING: Final = 3
_LABEL_BASELINE: Final = 13
_MIN_LABEL_CHARS: Final = 3
_MIN_BAR_WIDTH: Final = 0.5
"""Bars narrower than this are not drawn."""
_HUES: Final = {"aspen": 25, "uvloop": 200, "asyncio": 200, "aioquic": 285, "aiohttp": 110}
"""The hue of each package's bars, in degrees on the HSL colour wheel."""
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
    height = (depth + 3) * _ROW_HEIGHT  # The extra rows are for the title and the margins.
    scale = _WIDTH / max(1, root.samples)
    bottom_row_y = height - 2 * _ROW_HEIGHT
    bars = "\n".join(_render_callees(root, x=0.0, y=bottom_row_y, scale=scale, total_samples=root.samples))
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{_WIDTH}" height="{height}" '
        f'viewBox="0 0 {_WIDTH} {height}" font-family="monospace" font-size="11">\n'
        f'<rect width="100%" height="100%" fill="#fff"/>\n'
        f'<text x="6" y="13">{escape(title)}</text>\n{bars}\n</svg>\n'
    )


def _render_callees(bar: _Bar, x: float, y: int, scale: float, total_samples: int) -> Iterator[str]:
    """Yield the SVG elements for the callees of `bar`, recursively. `scale` is in pixels per sample."""
    for name, callee in sorted(bar.callees.items()):
        width = callee.samples * scale
        if width >= _MIN_BAR_WIDTH:
            tooltip = f"{name}: {callee.samples} samples, {100 * callee.samples / total_samples:.1f} %"
            yield (
                f'<g><title>{escape(tooltip)}</title><rect x="{x:.1f}" y="{y}" width="{width:.1f}" '
                f'height="{_ROW_HEIGHT - 1}" rx="1" fill="{_colour(name)}"/>{_label(name, x, y, width)}</g>'
            )
            yield from _render_callees(callee, x, y - _ROW_HEIGHT, scale, total_samples)
        x += width


def _label(name: str, x: float, y: int, width: float) -> str:
    max_chars = int((width - 2 * _LABEL_PADDING) / _CHAR_WIDTH)
    if max_chars < _MIN_LABEL_CHARS:
        return ""
    label = name
    if len(label) > max_chars:
        label = label.rpartition(":")[2]  # Drop the module name.
    if len(label) > max_chars:
        label = label[: max_chars - 1] + "…"
    return f'<text x="{x + _LABEL_PADDING:.1f}" y="{y + _LABEL_BASELINE}">{escape(label)}</text>'


def _colour(name: str) -> str:
    """Return a colour whose hue identifies the package and whose shade varies by function."""
    package = name.partition(".")[0].partition(":")[0]
    hue = _HUES.get(package, _OTHER_HUE)
    # Derive the shade from a hash of the name, so that a function has the same colour in every graph.
    shade = hashlib.blake2b(name.encode(), digest_size=1).digest()[0]
    saturation = 65 + shade % 20
    lightness = 66 + shade % 13
    return f"hsl({hue},{saturation}%,{lightness}%)"
