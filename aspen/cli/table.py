"""Prints tables, and escapes stored data so that it is safe to print.

In a pipe or a file, a table is plain text for `cut` and `awk`: one line per row, with tabs between the cells.
Its title goes to standard error.

On a terminal, tables look like rich's `SIMPLE_HEAD` tables. But rich takes about a millisecond to render a
row, so `_print_wrapped` only lets it choose the column widths and render the header, using a table with one
placeholder row. It then formats the real rows itself.
"""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterable, Sequence
from itertools import zip_longest
from typing import TYPE_CHECKING

from aspen.base.limits import TABLE_BATCH_ROWS
from aspen.base.text import printable as printable

if TYPE_CHECKING:
    from rich.console import Console, ConsoleOptions, RenderableType, RenderResult
    from rich.measure import Measurement
    from rich.table import Table

_GAP_CHARS = 3
"""The space between two columns."""

_Row = Sequence[str]
_Edges = tuple[str, str, str]
"""The strings printed before, between and after the cells of a row."""


def print_table(
    title: str | None,
    columns: Sequence[str],
    rows: Sequence[_Row],
    *,
    no_wrap: Collection[str] = (),
    header: bool = True,
) -> None:
    """Print a table, escaping control characters in its cells.

    Columns named in `no_wrap` are never wrapped, so that their values can be copied. If the terminal is too
    narrow for that, they are printed below the table.

    Pass `header=False` to continue an earlier table. On a terminal, the header is repeated nevertheless,
    because the columns may have different widths.
    """
    rows = [[printable(cell) for cell in row] for row in rows]
    if not sys.stdout.isatty():
        _print_plain(title, [columns, *rows] if header else rows)
        return

    from rich.console import Console

    if rows:
        content_widths = [max(map(_display_width, column)) for column in zip(*rows, strict=True)]
    else:
        content_widths = [0] * len(columns)
    widths = [max(len(name), width) for name, width in zip(columns, content_widths, strict=True)]
    console = Console()
    if no_wrap and _table_width(widths) >= console.width:
        _print_split(title, columns, rows, no_wrap, label_width=widths[0])
    else:
        _print_wrapped(console, title, columns, rows, no_wrap, content_widths)


def _table_width(widths: Sequence[int]) -> int:
    """Return the width of an unwrapped table, including a one-character margin on each side."""
    return sum(widths) + _GAP_CHARS * (len(widths) - 1) + 2


def _print_plain(title: str | None, rows: Sequence[_Row]) -> None:
    """Print tab-separated lines. A cell can't contain a tab, because `printable` has escaped it."""
    if title:
        print(title, file=sys.stderr)
    lines = ("\t".join(row).rstrip("\t") for row in rows)
    sys.stdout.writelines(f"{line}\n" for line in lines if line)


def _print_split(
    title: str | None, columns: _Row, rows: Sequence[_Row], no_wrap: Collection[str], label_width: int
) -> None:
    """Print the `no_wrap` columns below the rest of the table. Each line starts with its row's first cell."""
    in_table = [index for index, name in enumerate(columns) if name not in no_wrap]
    below_table = [index for index, name in enumerate(columns) if name in no_wrap]
    print_table(title, _select(columns, in_table), [_select(row, in_table) for row in rows])
    for row in (columns, *rows):
        print(f" {row[0]:<{label_width}}", *_select(row, below_table), sep=" " * _GAP_CHARS)


def _select(row: _Row, indexes: Iterable[int]) -> _Row:
    return [row[index] for index in indexes]


def _print_wrapped(
    console: Console,
    title: str | None,
    columns: _Row,
    rows: Sequence[_Row],
    no_wrap: Collection[str],
    content_widths: Sequence[int],
) -> None:
    """Print a table with the header and column widths that rich chooses for the console."""
    from rich import box
    from rich.text import Text

    placeholders = [_Placeholder(width) for width in content_widths]
    with console.capture() as captured:
        console.print(_build_rich_table(title, columns, [placeholders], no_wrap))
    is_empty = not any(content_widths)
    all_columns_fit = all(placeholder.has_final_width for placeholder in placeholders)
    if is_empty or not all_columns_fit:  # Leave these special cases to rich.
        console.print(_build_rich_table(title, columns, (map(Text, row) for row in rows), no_wrap))
        return

    *header, _placeholder_row, footer, _after_last_newline = captured.get().split("\n")
    borders = box.SIMPLE_HEAD.substitute(console.options, safe=console.safe_box)
    edges = (borders.mid_left, f" {borders.mid_vertical} ", f"{borders.mid_right}\n")
    widths = [placeholder.width for placeholder in placeholders]
    sys.stdout.write("\n".join([*header, ""]))
    for start in range(0, len(rows), TABLE_BATCH_ROWS):
        batch = rows[start : start + TABLE_BATCH_ROWS]
        sys.stdout.write("".join(_format_row(console, row, widths, edges) for row in batch))
    sys.stdout.write(f"{footer}\n")


def _build_rich_table(
    title: str | None, columns: _Row, rows: Iterable[Iterable[RenderableType]], no_wrap: Collection[str]
) -> Table:
    from rich import box
    from rich.table import Table

    table = Table(title=title, title_justify="left", box=box.SIMPLE_HEAD, pad_edge=False)
    for name in columns:
        table.add_column(name, overflow="fold", no_wrap=name in no_wrap)
    for row in rows:
        table.add_row(*row)
    return table


class _Placeholder:
    """A rich renderable that stands in for all cells of a column, to find out how wide rich makes it.

    `width` starts as the width of the widest cell. Rendering replaces it with the width that rich assigned.
    """

    def __init__(self, width: int) -> None:
        self.width = width
        self.has_final_width = width == 0  # rich never renders a zero-width column.

    def __rich_measure__(self, _console: Console, _options: ConsoleOptions) -> Measurement:
        from rich.measure import Measurement

        return Measurement(0, self.width)

    def __rich_console__(self, _console: Console, options: ConsoleOptions) -> RenderResult:
        self.width = options.max_width
        self.has_final_width = True
        yield ""


def _format_row(console: Console, row: _Row, widths: Sequence[int], edges: _Edges) -> str:
    """Format a row, using several lines if a cell is wider than its column."""
    if all(_display_width(cell) <= width for cell, width in zip(row, widths, strict=True)):
        return _format_line(row, widths, edges)
    wrapped_cells = [_wrap(console, cell, width) for cell, width in zip(row, widths, strict=True)]
    return "".join(_format_line(line, widths, edges) for line in zip_longest(*wrapped_cells, fillvalue=""))


def _format_line(cells: _Row, widths: Sequence[int], edges: _Edges) -> str:
    left, separator, right = edges
    padded = (_pad(cell, width) for cell, width in zip(cells, widths, strict=True))
    return left + separator.join(padded) + right


def _pad(text: str, width: int) -> str:
    return text + " " * (width - _display_width(text))


def _wrap(console: Console, cell: str, width: int) -> list[str]:
    """Split a cell into lines of at most `width` columns, at word boundaries where possible."""
    if width < 1:
        return [""]
    if cell.isascii() and " " not in cell:
        return [cell[start : start + width] for start in range(0, len(cell), width)]
    from rich.text import Text

    return [line.plain for line in Text(cell).wrap(console, width, justify="left", overflow="fold")]


def _display_width(text: str) -> int:
    """Return the number of terminal columns that the text occupies."""
    if text.isascii():
        return len(text)
    from rich.cells import cell_len

    return cell_len(text)


def pluralize(number: int, noun: str) -> str:
    return f"{number} {noun}{'' if number == 1 else 's'}"


def truncate(text: str, chars: int = 120) -> str:
    return text if len(text) <= chars else text[: chars - 1] + "…"


def truncate_on_terminal(text: str, chars: int = 120) -> str:
    """Shorten a result for a reader. A program that reads a pipe gets all of it."""
    return truncate(text, chars) if sys.stdout.isatty() else text


def text_or_escaped(data: bytes) -> str:
    """Decode UTF-8 for display, showing invalid bytes as backslash escapes."""
    return data.decode("utf-8", "backslashreplace")
