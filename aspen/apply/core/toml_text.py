"""What `tomllib` lacks: the line of a key, and a writer."""

from __future__ import annotations

import json
import re
import tomllib
from collections.abc import Iterator, Mapping
from datetime import datetime
from typing import Any, Final

KeyPath = tuple[str, ...]

_BARE_KEY: Final = re.compile(r"[A-Za-z0-9_-]+")
_CLOSER: Final = re.compile(r"""[\]}]|\"{3}|'{3}""")
_INLINE_LIST_CHARS: Final = 80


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
    return ".".join(part if _BARE_KEY.fullmatch(part) else format_value(part) for part in parts)


def format_value(value: object) -> str:
    """Format a value on one line."""
    if isinstance(value, datetime):
        return value.isoformat().replace("+00:00", "Z")
    if isinstance(value, tuple | list):
        return f"[{', '.join(map(format_value, value))}]"
    if isinstance(value, dict):
        return f"{{{', '.join(f'{format_key(key)} = {format_value(each)}' for key, each in value.items())}}}"
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")


def format_table(path: KeyPath, table: Mapping[str, Any]) -> str:
    return f"[{format_key(*path)}]\n" + "".join(_assignments((), table))


def _assignments(prefix: KeyPath, table: Mapping[str, Any]) -> Iterator[str]:
    for key, value in table.items():
        if isinstance(value, dict) and value:
            yield from _assignments((*prefix, key), value)
            continue
        text = format_value(value)
        if isinstance(value, tuple | list) and len(text) > _INLINE_LIST_CHARS:
            text = "[\n" + "".join(f"  {format_value(item)},\n" for item in value) + "]"
        yield f"{format_key(*prefix, key)} = {text}\n"
