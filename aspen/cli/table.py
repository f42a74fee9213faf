"""Tables on standard output, and stored data as text that is safe to print.

rich measures the columns and formats the head, but not of a piped table that has room for everything: its
import would take a quarter of a short command's time. The rows are formatted here, because rich takes a
millisecond for each of them.
"""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterable, Sequence
from itertools import compress, zip_longest
from typing import TYPE_CHECKING

from aspen.limits import TABLE_SLICE_ROWS

if TYPE_CHECKING:
    from rich.console import Console, ConsoleOptions, RenderableType, RenderResult
    from rich.measure import Measurement

_GAP_CHARS = 3  # between two columns
_PIPED_CHARS = 200
_Edges = tuple[str, str, str]
"""What a row has before, between and after its cells."""


def print_table(
    title: str | None, columns: Sequence[str], rows: Sequence[Sequence[str]], *, whole: Collection[str] = ()
) -> None:
    """Print a table. Control characters in cells are escaped.

    Cells of the columns `whole` are never broken, so that people can copy them. In a terminal that is too
    narrow for this, these columns stand below the table.
    """
    cells = [[printable(cell) for cell in row] for row in rows]
    widest = [max(map(_cells, column)) for column in zip(*cells, strict=True)] or [0] * len(columns)
    widths = [max(len(name), width) for name, width in zip(columns, widest, strict=True)]
    width = sum(widths) + _GAP_CHARS * len(widths) - 1
    is_utf8 = (sys.stdout.encoding or "").lower() == "utf-8"
    fits = all(widths) and _cells(title or "") <= width <= _PIPED_CHARS
    if fits and is_utf8 and not sys.stdout.isatty():
        above = [title + " " * (width - _cells(title))] if title else []
        names, *rest = (_joined(row, widths, (" ", " " * _GAP_CHARS, " ")) for row in (columns, *cells))
        print(*above, " " * width, names, f" {'─' * (width - 2)} ", *rest, " " * width, sep="\n")
        return
    from rich import box
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    console = Console()
    # Piped, a table must not be cut to some terminal's width.
    console.width = console.width if sys.stdout.isatty() else _PIPED_CHARS
    needed = width + 1
    if whole and not sys.stdout.isatty():
        console.width = max(console.width, needed)
    elif whole and needed > console.width:
        others = [[*compress(row, (name not in whole for name in columns))] for row in (columns, *cells)]
        print_table(title, others[0], others[1:])
        for row in (columns, *cells):
            print(f" {row[0]:<{widths[0]}}", *compress(row, (name in whole for name in columns)), sep="   ")
        return

    def made(rows: Iterable[Iterable[RenderableType]]) -> Table:
        table = Table(title=title, title_justify="left", box=box.SIMPLE_HEAD, pad_edge=False)
        for name in columns:
            table.add_column(name, overflow="fold", no_wrap=name in whole)
        for row in rows:
            table.add_row(*row)
        return table

    fields = [_Field(width) for width in widest]
    with console.capture() as captured:
        console.print(made([fields]))
    if not any(widest) or not all(field.is_shown for field in fields):
        # Without text, or in a terminal that has no room for every column.
        console.print(made(map(Text, row) for row in cells))
        return
    *head, _row, foot, _end = captured.get().split("\n")
    used = box.SIMPLE_HEAD.substitute(console.options, safe=console.safe_box)
    edges = (used.mid_left, f" {used.mid_vertical} ", f"{used.mid_right}\n")
    widths = [field.width for field in fields]
    sys.stdout.write("\n".join([*head, ""]))
    for start in range(0, len(cells), TABLE_SLICE_ROWS):
        lines = [_lines(console, row, widths, edges) for row in cells[start : start + TABLE_SLICE_ROWS]]
        sys.stdout.write("".join(lines))
    sys.stdout.write(f"{foot}\n")


def _joined(row: Sequence[str], widths: Sequence[int], edges: _Edges) -> str:
    left, between, right = edges
    padded = (cell + " " * (width - _cells(cell)) for cell, width in zip(row, widths, strict=True))
    return left + between.join(padded) + right


class _Field:
    """Represents a column whose widest cell is `width`. rich sets `width` to what there is room for."""

    def __init__(self, width: int) -> None:
        self.width = width
        self.is_shown = not width  # rich doesn't render a column without a width

    def __rich_measure__(self, _console: Console, _options: ConsoleOptions) -> Measurement:
        from rich.measure import Measurement

        return Measurement(0, self.width)

    def __rich_console__(self, _console: Console, options: ConsoleOptions) -> RenderResult:
        self.width, self.is_shown = options.max_width, True
        yield ""


def _lines(console: Console, row: Sequence[str], widths: Sequence[int], edges: _Edges) -> str:
    """A row; several lines, if a cell is wider than its column."""
    if all(_cells(cell) <= width for cell, width in zip(row, widths, strict=True)):
        return _joined(row, widths, edges)
    columns = [_folded(console, cell, width) for cell, width in zip(row, widths, strict=True)]
    return "".join(_joined(parts, widths, edges) for parts in zip_longest(*columns, fillvalue=""))


def _folded(console: Console, cell: str, width: int) -> list[str]:
    """The cell in lines of this width, broken between words where there are any."""
    if width < 1:
        return [""]
    if cell.isascii() and " " not in cell:
        return [cell[start : start + width] for start in range(0, len(cell), width)]
    from rich.text import Text

    return [line.plain for line in Text(cell).wrap(console, width, justify="left", overflow="fold")]


def _cells(text: str) -> int:
    """How many columns of a terminal the text takes."""
    if text.isascii():
        return len(text)
    from rich.cells import cell_len

    return cell_len(text)


def printable(text: str) -> str:
    """The text with control characters escaped, so that stored data can't drive the terminal."""
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in text)


def shortened(text: str, chars: int = 120) -> str:
    return text if len(text) <= chars else text[: chars - 1] + "…"


def text_or_escaped(data: bytes) -> str:
    """Bytes for people: UTF-8 text, with escapes for bytes that aren't."""
    return data.decode("utf-8", "backslashreplace")
