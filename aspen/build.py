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

RELEASE: Final = "0.6.0"
RELEASE_COMMITS: Final = 3228
"""The `git rev-list --count` of the last release. Later commits are numbered relative to it."""
VERSION_VARIABLE: Final = "ASPEN_BUILD_VERSION"
"""The environment variable that provides the version when a source tree is built without git."""
_SOURCE: Final = Path(__file__).parents[1]


@cache
def version() -> str:
    """Return the version, such as `0.1.0.post488+g0a5793d` (commit 0a5793d, 488 commits after 0.1.0)."""
    if not _is_checkout():  # `importlib.metadata` would read the same file, but is slow to import.
        return _version_in(_SOURCE.glob("aspen_dns-*.dist-info/METADATA")) or f"{RELEASE}+unknown"
    # An unpacked source archive has `PKG-INFO` instead of a git history.
    return os.environ.get(VERSION_VARIABLE) or _version_in(_SOURCE.glob("PKG-INFO")) or _version_of_checkout()


def _is_checkout() -> bool:
    return (_SOURCE / "pyproject.toml").exists()


def _version_in(metadata_files: Iterable[Path]) -> str | None:
    lines = (line for file in metadata_files for line in file.read_text("utf-8").splitlines())
    return next((line.removeprefix("Version: ") for line in lines if line.startswith("Version: ")), None)


def _version_of_checkout() -> str:
    import subprocess

    def git(*words: str) -> str:
        # With --git-dir, git accepts a repository that belongs to another user. `make install` runs as root.
        command = ["git", f"--git-dir={_SOURCE / '.git'}", *words]
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout  # noqa: S603

    try:
        shallow, commit = git("rev-parse", "--is-shallow-repository", "--short", "HEAD").split()
        after = int(git("rev-list", "--count", "HEAD")) - RELEASE_COMMITS
    except (OSError, subprocess.CalledProcessError):
        return f"{RELEASE}+unknown"
    if shallow == "true":  # a shallow clone lacks the history needed to count commits
        return f"{RELEASE}+g{commit}"
    return f"{RELEASE}.post{after}+g{commit}" if after else RELEASE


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
