"""Reads the JSON comment with which Technitium's exports mark a disabled record."""

from __future__ import annotations

from typing import Final

import msgspec

MARK_PREFIX: Final = ";{"
"""Aspen's own exports have a space after the semicolon, so a comment in them is never taken for a mark."""


class Mark(msgspec.Struct):
    disabled: bool = False
    comments: str | None = None


def read_mark(comment_untrusted: str) -> Mark | None:
    """Parse a comment that starts with `MARK_PREFIX`. Return None if it is an ordinary comment."""
    text = comment_untrusted.removeprefix(";")
    try:
        fields = msgspec.json.decode(text)
        mark = msgspec.convert(fields, Mark)
    except msgspec.DecodeError, UnicodeError, RecursionError:
        return None
    if fields.keys() - {"disabled", "comments"}:
        mark.comments = text  # Keep what Aspen doesn't understand.
    return mark
