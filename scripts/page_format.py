"""Formats the tables and links of the generated pages as Markdown."""

import re
from collections.abc import Iterable, Sequence


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Format a table, without the columns that are empty in every row."""
    columns = [column for column in zip(header, *rows, strict=True) if any(column[1:])]
    first_line, *lines = map(_table_row, zip(*columns, strict=True))
    return "\n".join([first_line, "|" + "---|" * len(columns), *lines])


def _table_row(cells: Sequence[str]) -> str:
    escaped = (" ".join(cell.split()).replace("|", "\\|") for cell in cells)
    return "| " + " | ".join(escaped) + " |"


def link(heading: str, text: str = "") -> str:
    """Link to a heading of the same page. By default, the text of the link is the heading."""
    anchor = re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")
    return f"[{text or heading}](#{anchor})"


def code_list(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)
