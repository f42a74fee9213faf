"""The list of releases, from which all compatibility tests derive, and their source trees."""

import compileall
import io
import re
import shutil
import subprocess
import tarfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest

from aspen.state.level import LEVEL
from tests.support.shared_folders import built_once

REPOSITORY = Path(__file__).parents[2]
LIBRARIES = REPOSITORY / "build/released-libraries"
"""The libraries in tests/released/libraries.txt, which `make test` installs."""


@dataclass(frozen=True)
class Release:
    commit: str
    name: str
    """The version, or the abbreviated commit if the release has no version of its own."""
    level: int
    """The highest feature level that it supports."""
    schema: int
    """The highest store schema that it reads."""

    def __str__(self) -> str:
        return self.name

    def tree(self) -> Path:
        """Return its source tree, which tests share and must not modify. Skip if git doesn't have it."""
        with _history_or_skip():
            return built_once(self.commit, partial(extract, self.commit))


RELEASES = [
    Release("2ed70e5122cc0b07ce213e95b94cff934e26de2b", "0.1.0", level=1, schema=2),
    Release("0a5793dbe8487be01f4d47dbed62ce6ad3edc4e7", "0a5793d", level=4, schema=3),
    Release("f23540bd7e30560c6fa7b905891d870ce4c19d6c", "f23540b", level=5, schema=3),
    Release("e57ab89b4aa7da2fa46b1b76b483f2e86c13813e", "0.2.0", level=6, schema=4),
    Release("714f73847549c54493b4fda4e50961d08c314e4d", "714f7384", level=7, schema=4),
    Release("044334bcd09b1ab2a63585b64c44b431e9df662d", "0.3.0", level=8, schema=4),
    Release("f188eb4607c6667990ab016f64a73ac66d4acfab", "0.4.0", level=9, schema=4),
    Release("2bdb323e95f6de72be88bc61410de7c19d53a626", "0.5.0", level=10, schema=4),
    Release("85eca4aa7e658acd4226e9fac30396ed691c525b", "0.6.0", level=11, schema=4),
]
"""Oldest first. See "Make a release" in scripts/README.md."""
FIRST_RELEASE = RELEASES[0]
PREVIOUS_RELEASE = RELEASES[-1]
"""The only release whose members and clients must work with the current code."""
_LAST_LEVEL_WITH_OLD_LIBRARIES = 10


def releases_with(*, level: int = 0, schema: int = 0) -> list[Release]:
    """Return the releases that support a feature level and a store schema, oldest first."""
    return [release for release in RELEASES if release.level >= level and release.schema >= schema]


def last_release_below(level: int) -> Release:
    """Return the newest release from which an upgrade to this feature level raises the cluster's level."""
    return [release for release in RELEASES if release.level < level][-1]


def level_of_tree(tree: Path | None) -> int:
    """Return the highest feature level that a source tree supports. None stands for the current code."""
    if tree is None:
        return LEVEL
    source = (tree / "aspen/state/level.py").read_text("utf-8")
    (level,) = re.findall(r"^LEVEL: Final = (\d+)$", source, re.M)
    return int(level)


def extract(commit: str, into: Path) -> None:
    """Write the source tree of a commit to a folder, with the libraries that it needs in older versions."""
    _fetch_history()
    with tarfile.open(fileobj=io.BytesIO(_git("archive", commit, "--", ":!tests"))) as tar:
        tar.extractall(into)
    if level_of_tree(into) <= _LAST_LEVEL_WITH_OLD_LIBRARIES:
        shutil.copytree(LIBRARIES, into, dirs_exist_ok=True)
    shutil.copy(REPOSITORY / "tests/support/released/missing_names.py", into / "sitecustomize.py")
    compileall.compile_dir(into, quiet=1)  # otherwise, each node that starts would compile it


@contextmanager
def _history_or_skip() -> Iterator[None]:
    try:
        yield
    except (OSError, subprocess.SubprocessError) as error:
        reason = error.stderr.decode().strip() if isinstance(error, subprocess.CalledProcessError) else error
        pytest.skip(f"no earlier build to upgrade from: {reason}")


def _fetch_history() -> None:
    if _git("rev-parse", "--is-shallow-repository").strip() == b"true":
        _git("fetch", "--quiet", "--unshallow")


def _git(*arguments: str) -> bytes:
    command = ["git", "-C", str(REPOSITORY), *arguments]
    return subprocess.run(command, capture_output=True, timeout=120, check=True).stdout
