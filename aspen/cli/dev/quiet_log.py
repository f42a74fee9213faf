"""Reduces the console logs of the nodes of `aspen dev` to problems and changes of leader."""

from __future__ import annotations

import re
from typing import Final

_INFO_ENTRY: Final = re.compile(r"\S+ \[info *\] ")
_ELECTED: Final = re.compile(r"leadership .* role=leader term=(\d+)")


def quiet_line(line: str) -> str | None:
    """Return what to print for a line, if anything. Unknown lines are kept, because they may be a crash."""
    entry = _INFO_ENTRY.match(line)
    if entry is None:
        return line
    elected = _ELECTED.match(line, entry.end())
    return f"is now the leader (term {elected[1]})" if elected else None
