"""What `tomllib` lacks: the line of a key, and its spelling."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Iterator, Mapping
from typing import Any, Final

import tomli_w

KeyPath = tuple[str, ...]

_CLOSER: Final = re.compile(r"""[\]}]|\"{3}|'{3}""")


def key_lines(text: str) -> dict[KeyPath, int]:
    """Return the line on which each key of a valid document first appears.

    A statement ends on the first line with which it parses by itself, so this needs no parser of its own.
    """
    lines = text.split("\n")
    found: dict[KeyPath, int] = {}
    table: KeyPath = ()
    start = 0
    for end, line in enumerate(lines):
        if end > start and not _CLOSER.search(line):
            continue
        try:
            paths = list(_paths(tomllib.loads("\n".join(lines[start : end + 1]) + "\n")))
        except tomllib.TOMLDecodeError:
            continue
        is_header = lines[start].lstrip().startswith("[")
        for path in paths:
            found.setdefault(path if is_header else table + path, start + 1)
        if is_header:
            table = paths[-1]
        start = end + 1
    return found


def _paths(table: Mapping[str, Any]) -> Iterator[KeyPath]:
    for key, value in table.items():
        yield (key,)
        if isinstance(value, dict):
            yield from ((key, *path) for path in _paths(value))


def format_key(*parts: str) -> str:
    """Spell a dotted key as in the header of its table."""
    table: dict[str, Any] = {}
    for part in reversed(parts):
        table = {part: table}
    return tomli_w.dumps(table).removeprefix("[").removesuffix("]\n")
