"""Inlines the `$INCLUDE` files (RFC 1035 §5.1) of a zone file, producing one text to upload to a node.

The zone file may be untrusted, so it can include only:

- files in its own directory or a subdirectory,
- files under a directory that the user has allowed with --include,
- non-hidden files directly in its parent directory, which zones often share.

The included text is wrapped in `$INCLUDED` and `$INCLUDED end`. These directives are specific to Aspen, and
make the node restore the previous origin and owner name afterwards.
"""

from __future__ import annotations

import os
import re
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import IO, Final

from aspen.base.decoding import NotText, TextDecoder
from aspen.base.limits import CLIENT_IMPORT_BYTES, FORMAT_DETECTION_BYTES, ZONE_FILE_INCLUDE_DEPTH
from aspen.errors import ConfigError, InputError

_INCLUDE: Final = re.compile(r"\$(?<=^\$)INCLUDE\b(.*)", re.IGNORECASE | re.MULTILINE)
"""Matches `$INCLUDE` at the start of a line. A pattern that begins with `^` would search far more slowly."""
_ARGUMENTS: Final = re.compile(
    r'[ \t]+(?:"(?P<quoted>[^"]+)"|(?P<bare>[^\s;"]+))(?:[ \t]+(?P<origin>[^\s;]+))?[ \t]*(?:;.*)?'
)
"""The rest of an `$INCLUDE` line: a quoted or bare file name, an optional origin and an optional comment."""


class IncludeExpander:
    """Combines a zone file with its includes, and maps lines of the combined text back to their files.

    An `$INCLUDE` that cannot be read is left in the text, so that the node rejects that line. The reason is
    recorded in `include_errors`.
    """

    def __init__(
        self,
        zone_file: Path,
        directories: Iterable[Path] = (),
        *,
        admit: Callable[[Path], None] | None = None,
    ) -> None:
        """`directories` are the additional directories from which files may be included.

        `admit` replaces the rules of this module. It gets each file's real path, and may raise `InputError`.
        """
        self._admit = admit or self._check_allowed
        self._zone_file = zone_file
        self._directory = zone_file.parent.resolve()
        self._allowed_directories = (self._directory, *(directory.resolve() for directory in directories))
        self.reset()

    def reset(self) -> None:
        """Prepare to read the file from the beginning."""
        self._next_line = 1
        """The number of the next line of the combined text."""
        self._segment_starts: list[int] = []
        """The first line of each segment of the combined text. A segment comes from a single file."""
        self._segment_sources: list[tuple[Path, int]] = []
        """For each segment, its source file and first line in that file."""
        self.include_errors: dict[int, str] = {}
        """Maps a line of the combined text to the reason why its `$INCLUDE` failed."""
        self._head = b""
        """The start of the combined text, which shows its format."""

    def read_chunks(self, stream: IO[bytes]) -> Iterator[bytes]:
        """Yield the combined text. Raises `ConfigError` or `OSError` if reading cannot continue."""
        for text in self._read(self._zone_file, stream, depth=0):
            chunk = text.encode("utf-8", "surrogateescape")
            self._head += chunk[: FORMAT_DETECTION_BYTES - len(self._head)]
            yield chunk

    def locate(self, line: int) -> tuple[Path, int]:
        """Return the source file and line number for a line of the combined text."""
        segment = bisect_right(self._segment_starts, line) - 1
        file, first_line = self._segment_sources[segment]
        return file, first_line + line - self._segment_starts[segment]

    def _read(self, file: Path, stream: IO[bytes], depth: int) -> Iterator[str]:
        decoder = TextDecoder(keep_bytes=True)
        file_line = 1
        pending = ""
        at_eof = False
        self._start_segment(file, file_line)
        while not at_eof:
            data = stream.read(CLIENT_IMPORT_BYTES)
            at_eof = not data
            try:
                pending += decoder.decode(data, at_eof)
            except NotText as error:
                raise ConfigError(f"{file}, {error}") from None
            # Process only complete lines, so that a directive is never split between two reads.
            end = len(pending) if at_eof else pending.rfind("\n") + 1
            complete_lines = pending[:end]
            pending = pending[end:]
            position = 0
            for match in _INCLUDE.finditer(complete_lines):
                before = complete_lines[position : match.start()]
                file_line += before.count("\n")
                yield self._emit(before)
                if self._is_table():
                    yield self._emit(match[0])
                else:
                    yield from self._include(file, file_line, match[1], depth)
                self._start_segment(file, file_line)
                position = match.end()
            file_line += complete_lines.count("\n", position)
            yield self._emit(complete_lines[position:])

    def _is_table(self) -> bool:
        from aspen.dns.formats.detection import starts_like_table  # It is slow to load.

        return starts_like_table(self._head.decode(errors="replace"))

    def _include(self, file: Path, line: int, arguments: str, depth: int) -> Iterator[str]:
        if depth == ZONE_FILE_INCLUDE_DEPTH:
            raise ConfigError(f"{file}, line {line}: $INCLUDE is nested more than {depth} levels deep")
        match = _ARGUMENTS.fullmatch(arguments)
        try:
            if match is None:
                raise InputError("$INCLUDE takes a file name and an optional origin")
            included = Path(os.path.realpath(self._directory / (match["quoted"] or match["bare"])))
            self._admit(included)
            stream = included.open("rb")
        except (InputError, OSError) as error:
            reason = f"{included}: {error.strerror}" if isinstance(error, OSError) else str(error)
            self.include_errors[self._next_line] = reason
            yield self._emit("$INCLUDE")
            return
        origin_directive = f"$ORIGIN {match['origin']}\n" if match["origin"] else ""
        yield self._emit("$INCLUDED\n" + origin_directive)
        with stream:
            yield from self._read(included, stream, depth + 1)
        yield self._emit("\n$INCLUDED end")

    def _check_allowed(self, included: Path) -> None:
        is_in_parent = included.parent == self._directory.parent and not included.name.startswith(".")
        if not (is_in_parent or any(map(included.is_relative_to, self._allowed_directories))):
            raise InputError(
                f"{included} is outside {self._directory}: allow it with --include {included.parent}"
            )

    def _start_segment(self, file: Path, line: int) -> None:
        self._segment_starts.append(self._next_line)
        self._segment_sources.append((file, line))

    def _emit(self, text: str) -> str:
        """Account for `text` as the next part of the combined text, and return it unchanged."""
        self._next_line += text.count("\n")
        return text
