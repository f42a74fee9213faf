"""Builds the notes that describe a change to the audit log."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from aspen.state.audit.commands import Note

# A change to a setting is described by at most this many removed and added lines, each of this length.
AUDIT_NOTE_LINES: Final = 100
AUDIT_LINE_CHARS: Final = 300


def property_lines(properties: Mapping[str, object]) -> Iterator[str]:
    """Yield a line of the form `name: value` for each property. A list gets one line per item."""
    for name, value in properties.items():
        if isinstance(value, dict):
            yield from (f"{name}: {key}={item}" for key, item in value.items())
        elif isinstance(value, list | tuple):
            yield from (f"{name}: {item}" for item in value)
        elif isinstance(value, bool):
            yield f"{name}: {str(value).lower()}"
        elif value != "":
            yield f"{name}: {value}"


def diff_lines(old: Iterable[str], new: Iterable[str]) -> tuple[list[str], list[str]]:
    """Return the lines that only `old` has, and those that only `new` has, in their original order."""
    old_lines = dict.fromkeys(old)
    new_lines = dict.fromkeys(new)
    removed = [line for line in old_lines if line not in new_lines]
    added = [line for line in new_lines if line not in old_lines]
    return removed, added


def build_note(
    topic: str, action: str, old: Iterable[str], new: Iterable[str], *, name: str = "", apex: bytes = b""
) -> Note:
    """Return a note that lists the differences between two descriptions, as far as they fit."""
    removed, added = diff_lines(old, new)
    listed_removed = tuple(map(_shorten, removed[:AUDIT_NOTE_LINES]))
    listed_added = tuple(map(_shorten, added[:AUDIT_NOTE_LINES]))
    omitted = len(removed) + len(added) - len(listed_removed) - len(listed_added)
    return Note(topic, action, name, apex, listed_removed, listed_added, omitted)


def _shorten(line: str) -> str:
    return line if len(line) <= AUDIT_LINE_CHARS else line[: AUDIT_LINE_CHARS - 1] + "…"
