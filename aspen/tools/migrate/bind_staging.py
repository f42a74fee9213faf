"""Presents BIND's files to its programs in such a way that they follow includes within the server's root.

Their own `-t` option needs root privileges. Instead, each file gets a *stand-in* in a private temporary
directory. If the file names other files, the stand-in is a copy that names their stand-ins instead.
Otherwise it is a symbolic link. `Stage.restore` puts the server's paths back into what a program prints.
"""

from __future__ import annotations

import errno
import os
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path, PurePath
from tempfile import TemporaryDirectory
from typing import Final

from aspen.base.decoding import NotText, decode_text
from aspen.base.files import describe_os_error, read_bounded
from aspen.base.limits import MIGRATE_NESTING_DEPTH, MIGRATE_READ_BYTES
from aspen.base.text import printable
from aspen.errors import ConfigError
from aspen.tools.migrate.root import Root

# BIND's configuration, or one of its zone files, may include this many files in all.
_MIGRATE_INCLUDED_FILES: Final = 200_000

_COMMENT: Final = rb"(?>(?:\#|//)[^\n]* | /\*.*?(?:\*/|\Z))"
_STRING: Final = rb'(?:[^"\\]|\\.)*+'
_PATH_STATEMENT: Final = re.compile(
    rb"""
    %(comment)b | "%(string)b"? | (?<![\w.-]) key-store \s [^{};]* \{ [^{}]* \}
    | (?<![\w.-]) (?P<head>(?P<keyword>include|directory) (?:\s|%(comment)b)*+) "(?P<path>%(string)b)"
    """
    % {b"comment": _COMMENT, b"string": _STRING},
    re.VERBOSE | re.DOTALL | re.IGNORECASE,
)
"""The first line skips comments, strings, and key stores, whose `directory` has another meaning."""
ZONE_INCLUDE: Final = re.compile(
    rb'^(?P<head>\$INCLUDE[\s(]+)(?P<path>"[^"\n]*"|[^\s;()]+)', re.IGNORECASE | re.MULTILINE
)


class Stage:
    """The stand-ins for one configuration or zone. Its methods raise `ConfigError` or `OSError`."""

    def __init__(self, root: Root, working_directory: PurePath, folder: Path) -> None:
        self._root = root
        self._working_directory = working_directory
        self._folder = folder
        self._originals: list[PurePath] = []
        """The path that each stand-in replaces. A stand-in is named after its index."""
        self._depth = 0
        self.files: list[PurePath] = []
        """The files that were read."""

    def add_configuration(self, path: PurePath) -> Path:
        """Return the stand-in for a configuration file."""
        try:
            return self._add(path, self._rewrite_configuration)
        except NotText as error:
            raise ConfigError(f"{path}, {error}") from None

    def add_zone_file(self, path: PurePath) -> Path:
        """Return the stand-in for a zone file in text format."""
        return self._add(path, lambda text: ZONE_INCLUDE.sub(self._rewrite_zone_include, text))

    def restore(self, output: str) -> str:
        stand_in = re.escape(f"{self._folder}/") + r"(\d+)"
        return re.sub(stand_in, lambda match: str(self._originals[int(match[1])]), output)

    def _add(self, path: PurePath, rewrite: Callable[[bytes], bytes]) -> Path:
        if self._depth > MIGRATE_NESTING_DEPTH:
            raise ConfigError(
                f"{path} includes itself, or is more than {MIGRATE_NESTING_DEPTH} includes deep"
            )
        file = self._root.locate(path)
        text = read_bounded(file, MIGRATE_READ_BYTES)
        self.files.append(path)
        self._depth += 1
        rewritten = rewrite(text)
        self._depth -= 1
        stand_in = self._name_stand_in(path)
        if rewritten == text:
            stand_in.symlink_to(file)
        else:
            stand_in.write_bytes(rewritten)
        return stand_in

    def _name_stand_in(self, path: PurePath) -> Path:
        if len(self._originals) >= _MIGRATE_INCLUDED_FILES:
            raise ConfigError(f"more than {_MIGRATE_INCLUDED_FILES} files are included")
        self._originals.append(path)
        return self._folder / str(len(self._originals) - 1)

    def _rewrite_configuration(self, data: bytes) -> bytes:
        text = decode_text(data, keep_bytes=True).encode(errors="surrogateescape")
        return _PATH_STATEMENT.sub(self._rewrite_statement, text)

    def _rewrite_statement(self, match: re.Match[bytes]) -> bytes:
        if match["keyword"] is None:
            return match[0]
        name = _file_name(match["path"])
        path = self._working_directory / name
        if match["keyword"].lower() == b"directory":
            stand_ins = [self._change_directory(path)]
        else:
            # A pattern without a match fails like a missing file.
            paths = self._root.glob(self._working_directory, name) or [path]
            stand_ins = [self.add_configuration(each) for each in paths]
        return match["head"] + b"; include ".join(map(_quoted, stand_ins))

    def _change_directory(self, path: PurePath) -> Path:
        """Like BIND, look for all later relative paths in this directory."""
        directory = self._root.locate(path)
        if not directory.exists():
            raise OSError(errno.ENOENT, os.strerror(errno.ENOENT), str(directory))
        self._working_directory = path
        stand_in = self._name_stand_in(path)
        stand_in.symlink_to(directory)
        return stand_in

    def _rewrite_zone_include(self, match: re.Match[bytes]) -> bytes:
        path = self._working_directory / _file_name(match["path"].strip(b'"'))
        return match["head"] + _quoted(self.add_zone_file(path))


def _file_name(text_untrusted: bytes) -> str:
    if b"\0" in text_untrusted:
        raise ConfigError("a file name contains a null byte")
    return os.fsdecode(text_untrusted)


def _quoted(path: Path) -> bytes:
    return b'"%b"' % os.fsencode(path)


@contextmanager
def staging(root: Root, working_directory: PurePath) -> Iterator[Stage]:
    """Provide a stage. Errors in the block become a `ConfigError` that names no stand-in."""
    with TemporaryDirectory(prefix="aspen-migrate-") as folder:
        stage = Stage(root, working_directory, Path(folder))
        try:
            yield stage
        except ConfigError as error:
            raise ConfigError(printable(stage.restore(str(error)))) from None
        except OSError as error:
            message = f"{error.filename} can't be read: {describe_os_error(error)}"
            if isinstance(error, FileNotFoundError) and root.is_ours:
                message += ". If BIND runs in a chroot or a container, give --root"
            raise ConfigError(printable(message)) from None
