"""Earlier builds of Aspen, from this repository's history."""

import io
import os
import subprocess
import tarfile
from collections.abc import Callable
from pathlib import Path

import pytest

REPOSITORY = Path(__file__).parents[3]
FROM = os.environ.get("ASPEN_UPGRADE_FROM", "")
"""The commit whose build is upgraded, of this repository's history; by default the one before the last change
of the program."""
RELEASED = "2ed70e5122cc0b07ce213e95b94cff934e26de2b"
"""Version 0.1.0."""
WITH_ROOT = "0a5793dbe8487be01f4d47dbed62ce6ad3edc4e7"
"""The first commit in use that moves the log to files."""
WITH_HISTORY = "f23540bd7e30560c6fa7b905891d870ce4c19d6c"
"""The first commit in use that keeps a history of zones."""


def git(*arguments: str) -> bytes:
    """Raises `OSError` or `CalledProcessError`."""
    command = ["git", "-C", str(REPOSITORY), *arguments]
    return subprocess.run(command, capture_output=True, timeout=120, check=True).stdout


def released(commit: str = RELEASED) -> str:
    """The first release, or another commit that is in use."""
    if git("rev-parse", "--is-shallow-repository").strip() == b"true":
        git("fetch", "--quiet", "--unshallow")
    return git("rev-parse", commit).decode().strip()


def earlier(commit: str = FROM) -> str:
    """The commit to upgrade from. A shallow clone, as of CI, is deepened as far as it takes."""
    last = git("rev-list", "-1", "HEAD", "--", "aspen").decode().strip()
    commit = commit or f"{last}~1"
    try:
        git("cat-file", "-e", commit)
    except subprocess.CalledProcessError:
        if git("rev-parse", "--is-shallow-repository").strip() != b"true":
            raise
        git("fetch", "--quiet", *(["--unshallow"] if FROM else ["--deepen=1"]))
    return git("rev-parse", commit).decode().strip()


def tree_of(into: Path, find: Callable[[], str] = earlier, folder: str = "aspen") -> tuple[str, Path]:
    """A commit, and the program (or another folder) as it was there."""
    try:
        commit = find()
        archive = git("archive", commit, folder)
    except (OSError, subprocess.SubprocessError) as error:
        said = error.stderr.decode().strip() if isinstance(error, subprocess.CalledProcessError) else error
        pytest.skip(f"no earlier build to upgrade from: {said}")
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        safely = {"filter": "data"} if hasattr(tarfile, "data_filter") else {}  # not in Python 3.11.2
        tar.extractall(into, **safely)
    return commit, into
