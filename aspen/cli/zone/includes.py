"""A master file and the files that it includes (RFC 1035 §5.1, `$INCLUDE`), as one text for a node.

The file may come from somebody else. So only files in its folder and below are read, those in folders that
the user names, and those beside its folder, which zones often share, unless they are hidden. `$INCLUDED` and
`$INCLUDED end` mark included files for the node, because the previous origin and owner are valid again after
them.
"""

from __future__ import annotations

import re
from bisect import bisect_right
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import IO, Final

from aspen.cli.names import ROUTE_53_STAR
from aspen.dns.zones.encoding import MasterText
from aspen.errors import ConfigError, InputError
from aspen.limits import CLIENT_IMPORT_BYTES, MASTER_INCLUDE_DEPTH

_INCLUDE: Final = re.compile(r"^\$INCLUDE\b(.*)", re.IGNORECASE | re.MULTILINE)
_ARGUMENTS: Final = re.compile(r'[ \t]+(?:"([^"]+)"|([^\s;"]+))(?:[ \t]+([^\s;]+))?[ \t]*(?:;.*)?')


class MasterFiles:
    """The text of a file with its includes. `where` then returns the origin of each line, and `not_included`
    why the files of some lines are missing: the node refuses these lines."""

    def __init__(self, first: Path, folders: Iterable[Path] = ()) -> None:
        """`folders` may be read, too."""
        self._first = first
        self._folder = first.parent.resolve()
        self._allowed = (self._folder, *(folder.resolve() for folder in folders))
        self.begin()

    def begin(self) -> None:
        """Start again from the beginning."""
        self._line = 1
        """The next line of the whole text."""
        self._starts: list[int] = []
        self._places: list[tuple[Path, int]] = []
        """File and line of each start."""
        self.not_included: dict[int, str] = {}
        """Reasons by the line in the whole text."""
        self.has_octal_star = False

    def pieces(self, opened: IO[bytes]) -> Iterator[bytes]:
        """Raises `ConfigError` or `OSError` for what leaves the rest unreadable."""
        for text in self._read(self._first, opened, 0):
            yield text.encode("utf-8", "surrogateescape")

    def where(self, line: int) -> tuple[Path, int]:
        """The file and line that a line of the whole text came from."""
        at = bisect_right(self._starts, line) - 1
        file, first = self._places[at]
        return file, first + line - self._starts[at]

    def _read(self, file: Path, opened: IO[bytes], depth: int) -> Iterator[str]:
        text = MasterText()
        own_line, rest, ended = 1, "", False
        self._mark(file, own_line)
        while not ended:
            data = opened.read(CLIENT_IMPORT_BYTES)
            ended = not data
            try:
                rest += text.decode(data, ended)
            except InputError as error:
                raise ConfigError(f"{file}: {error}") from None
            whole = len(rest) if ended else rest.rfind("\n") + 1
            part, rest = rest[:whole], rest[whole:]
            at = 0
            for found in _INCLUDE.finditer(part):
                before = part[at : found.start()]
                own_line += before.count("\n")
                yield self._passed(before)
                yield from self._include(file, own_line, found[1], depth)
                self._mark(file, own_line)
                at = found.end()
            own_line += part.count("\n", at)
            yield self._passed(part[at:])

    def _include(self, file: Path, line: int, arguments: str, depth: int) -> Iterator[str]:
        if depth == MASTER_INCLUDE_DEPTH:
            raise ConfigError(f"{file}, line {line}: files include each other more than {depth} deep")
        given = _ARGUMENTS.fullmatch(arguments)
        try:
            if given is None:
                raise InputError("$INCLUDE is followed by a file, and perhaps an origin")
            included = (self._folder / (given[1] or given[2])).resolve()
            is_beside = included.parent == self._folder.parent and not included.name.startswith(".")
            if not is_beside and not any(map(included.is_relative_to, self._allowed)):
                raise InputError(
                    f"{included} is not below {self._folder}: --include {included.parent} allows it"
                )
            opened = included.open("rb")
        except (InputError, OSError) as error:
            reason = f"{included}: {error.strerror}" if isinstance(error, OSError) else str(error)
            self.not_included[self._line] = reason
            yield self._passed("$INCLUDE")
            return
        yield self._passed("$INCLUDED\n" + (f"$ORIGIN {given[3]}\n" if given[3] else ""))
        with opened:
            yield from self._read(included, opened, depth + 1)
        yield self._passed("\n$INCLUDED end")

    def _mark(self, file: Path, line: int) -> None:
        self._starts.append(self._line)
        self._places.append((file, line))

    def _passed(self, text: str) -> str:
        self._line += text.count("\n")
        self.has_octal_star |= ROUTE_53_STAR in text
        return text
