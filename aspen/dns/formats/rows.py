"""What the reader of a format yields. `conversion` turns it into records."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import NamedTuple

from aspen.base.limits import ZONE_FILE_ENTRY_BYTES
from aspen.errors import MasterFileError


class Row(NamedTuple):
    """One record, with its name and data as they would be typed on the command line."""

    line: int
    name: str
    type: str
    data: str
    ttl: int | None = None
    comment: str = ""
    is_disabled: bool = False
    is_fallback: bool = False
    """If True, the row gives way to other rows that have the same name and type, and to a CNAME."""
    covers_subtree: bool = False
    """If True, the row is a wildcard whose author expects it to apply at and below other names too."""


class Notice(NamedTuple):
    """Something that was skipped or changed. Notices with the same reason become one warning."""

    line: int
    reason: str
    subject: str


Item = Row | Notice | MasterFileError | None
"""A reader yields an error if it can continue, and raises it otherwise. After a step without a result, it
yields None, so that its caller can pace the work."""


class Format(NamedTuple):
    name: str
    read: Callable[[str, str], Iterator[Item]]
    """Takes the text, and the zone's name with its trailing dot."""


def numbered_lines(text: str) -> Iterator[tuple[int, str]]:
    """Yield the lines of a text, without splitting all of it at once. Raises `MasterFileError`."""
    start = 0
    number = 1
    while start < len(text):
        end = text.find("\n", start) + 1 or len(text)
        if end - start > ZONE_FILE_ENTRY_BYTES:
            raise MasterFileError(number, f"a line is longer than {ZONE_FILE_ENTRY_BYTES} bytes")
        yield number, text[start:end]
        start = end
        number += 1


def absolute(name: str) -> str:
    return name.removesuffix(".") + "."


def address_type(address: str) -> str:
    return "AAAA" if ":" in address else "A"
