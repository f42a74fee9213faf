"""Finds the files of a server that has its own root directory, as in a chroot or a container.

Changing our own root would take privileges, so paths and symbolic links are resolved here instead.
"""

from __future__ import annotations

import errno
import fnmatch
import glob
import os
from dataclasses import dataclass
from pathlib import Path, PurePath
from typing import Final

# A path in the old server's root may lead through this many symbolic links, as in Linux.
_MIGRATE_SYMBOLIC_LINKS: Final = 40

TOP: Final = Path("/")


@dataclass(frozen=True)
class Root:
    """Translates the server's absolute paths (`PurePath`) into ours (`Path`). Methods raise `OSError`."""

    directory: Path = TOP
    """It must not be resolved, because `/proc/PID/root` reads as a link to `/`."""

    @property
    def is_ours(self) -> bool:
        return self.directory == TOP

    def locate(self, path: PurePath) -> Path:
        """Return the file that the server opens at `path`. It doesn't have to exist."""
        if self.is_ours:
            return Path(path)
        current = self.directory
        remaining = list(path.parts)
        links = 0
        while remaining:
            part = remaining.pop(0)
            if part.startswith("/"):
                current = self.directory
            elif part == "..":
                current = current if current == self.directory else current.parent
            elif (current / part).is_symlink():
                links += 1
                if links > _MIGRATE_SYMBOLIC_LINKS:
                    raise OSError(errno.ELOOP, os.strerror(errno.ELOOP), str(path))
                remaining[:0] = (current / part).readlink().parts
            else:
                current /= part
        return current

    def inner_path(self, path: Path) -> PurePath | None:
        """Return the server's name for one of our paths, or None if that is outside the root."""
        path = path.absolute()
        return TOP / path.relative_to(self.directory) if path.is_relative_to(self.directory) else None

    def follow(self, path: Path) -> Path:
        """Resolve one of our paths as the server would, if it leads into the root."""
        inner = self.inner_path(path)
        return path if inner is None else self.locate(inner)

    def glob(self, directory: PurePath, pattern: str) -> list[PurePath]:
        """Return the existing paths that match a pattern, in the order of glob(3)."""
        paths = [directory]
        for part in PurePath(pattern).parts:
            paths = [path / name for path in paths for name in self._matching_names(path, part)]
        return sorted((path for path in paths if self.locate(path).exists()), key=str)

    def _matching_names(self, directory: PurePath, pattern: str) -> list[str]:
        if not glob.has_magic(pattern):
            return [pattern]
        located = self.locate(directory)
        names = [child.name for child in located.iterdir()] if located.is_dir() else []
        return [name for name in fnmatch.filter(names, pattern) if pattern[0] == "." or name[0] != "."]


OUR_ROOT: Final = Root()
