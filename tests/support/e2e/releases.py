"""Extracts earlier builds of Aspen from the repository's history."""

import compileall
import io
import os
import subprocess
import tarfile
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from tests.support.shared_folders import built_once

REPOSITORY = Path(__file__).parents[3]
FROM = os.environ.get("ASPEN_UPGRADE_FROM", "")
"""The commit to upgrade from. The default is the parent of the last commit that changed `aspen/`."""
RELEASED = "2ed70e5122cc0b07ce213e95b94cff934e26de2b"
"""Version 0.1.0."""
WITH_ROOT = "0a5793dbe8487be01f4d47dbed62ce6ad3edc4e7"
"""The first released commit that stores the Raft log in files."""
WITH_HISTORY = "f23540bd7e30560c6fa7b905891d870ce4c19d6c"
"""The first released commit that keeps zone history."""


def git(*arguments: str) -> bytes:
    """Run git and return its output. Raise `OSError` or `CalledProcessError` on failure."""
    command = ["git", "-C", str(REPOSITORY), *arguments]
    return subprocess.run(command, capture_output=True, timeout=120, check=True).stdout


def released(commit: str = RELEASED) -> str:
    """Return the hash of a released commit, fetching the full history if the clone is shallow."""
    if git("rev-parse", "--is-shallow-repository").strip() == b"true":
        git("fetch", "--quiet", "--unshallow")
    return git("rev-parse", commit).decode().strip()


def previous_commit(commit: str = FROM) -> str:
    """Return the commit to upgrade from, deepening a shallow clone (as in CI) if necessary."""
    last = git("rev-list", "-1", "HEAD", "--", "aspen").decode().strip()
    commit = commit or f"{last}~1"
    try:
        git("cat-file", "-e", commit)
    except subprocess.CalledProcessError:
        if git("rev-parse", "--is-shallow-repository").strip() != b"true":
            raise
        git("fetch", "--quiet", *(["--unshallow"] if FROM else ["--deepen=1"]))
    return git("rev-parse", commit).decode().strip()


def extract_source_tree(
    into: Path, find: Callable[[], str] = previous_commit, folder: str = "aspen"
) -> tuple[str, Path]:
    """Put `folder` of the commit that `find` returns in `into`. Return the commit and `into`."""
    try:
        commit = find()
        tree = built_once(f"{commit}-{folder}", partial(_extract, commit, folder))
    except (OSError, subprocess.SubprocessError) as error:
        reason = error.stderr.decode().strip() if isinstance(error, subprocess.CalledProcessError) else error
        pytest.skip(f"no earlier build to upgrade from: {reason}")
    into.mkdir(parents=True, exist_ok=True)
    (into / folder).symlink_to(tree / folder)
    return commit, into


def _extract(commit: str, folder: str, into: Path) -> None:
    with tarfile.open(fileobj=io.BytesIO(git("archive", commit, folder))) as tar:
        options = {"filter": "data"} if hasattr(tarfile, "data_filter") else {}  # missing in Python 3.11.2
        tar.extractall(into, **options)
    compileall.compile_dir(into, quiet=1)  # otherwise, nodes that start together would each compile it
