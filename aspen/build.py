"""Reports Aspen's version and whether this installation has compiled modules.

Hatchling reads the package version by running this file on its own, so it must not import from `aspen`.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import Final

VERSION: Final = "0.7.0.dev0"
"""Only a release and its candidates have no `.dev0` here. A build of any other commit adds its hash."""
VERSION_VARIABLE: Final = "ASPEN_BUILD_VERSION"
"""The environment variable that provides the version when a source tree is built without git."""
_SOURCE: Final = Path(__file__).parents[1]


@cache
def version() -> str:
    """Return the version: `1.2.0` for a release, and `1.2.0.dev0+g0a5793d` for a commit before it."""
    if not _is_checkout():  # `importlib.metadata` would read the same file, but is slow to import.
        return _version_in(_SOURCE.glob("aspen_dns-*.dist-info/METADATA")) or f"{VERSION}+unknown"
    # An unpacked source archive has `PKG-INFO` instead of a git history.
    return os.environ.get(VERSION_VARIABLE) or _version_in(_SOURCE.glob("PKG-INFO")) or _version_of_checkout()


def _is_checkout() -> bool:
    return (_SOURCE / "pyproject.toml").exists()


def _version_in(metadata_files: Iterable[Path]) -> str | None:
    lines = (line for file in metadata_files for line in file.read_text("utf-8").splitlines())
    return next((line.removeprefix("Version: ") for line in lines if line.startswith("Version: ")), None)


def _version_of_checkout() -> str:
    import subprocess

    if ".dev" not in VERSION:
        return VERSION
    # With --git-dir, git accepts a repository that belongs to another user. `make install` runs as root.
    command = ["git", f"--git-dir={_SOURCE / '.git'}", "rev-parse", "--short", "HEAD"]
    try:
        commit = subprocess.run(command, capture_output=True, text=True, check=True).stdout  # noqa: S603
    except (OSError, subprocess.CalledProcessError):
        return f"{VERSION}+unknown"
    return f"{VERSION}+g{commit.strip()}"


def describe() -> str:
    """Return the version, followed by a hint if the compiled modules are missing."""
    if find_spec("aspen_dns__mypyc") is not None:
        return f"aspen {version()}"
    hint = "install a C compiler and the headers of this Python, then install Aspen again"
    if _is_checkout():
        hint = "`make install` compiles them"
    return f"aspen {version()}\nWithout compiled modules, Aspen needs up to a third more CPU time ({hint})."


if __name__ == "__main__":
    print(version())
