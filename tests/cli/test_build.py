"""Each build has a version of its own."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from aspen import build

pytestmark = pytest.mark.skipif(shutil.which("git") is None, reason="no git")


def git(folder: Path, *words: str) -> str:
    author = ["-c", "user.name=a", "-c", "user.email=a@example.org"]
    command = ["git", "-C", str(folder), *author, *words]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()


def version_of(checkout: Path, **environment: str) -> str:
    """What hatchling gets."""
    command = [sys.executable, str(checkout / "aspen" / "build.py")]
    given = {"PATH": "/usr/local/bin:/usr/bin:/bin", **environment}
    return subprocess.run(command, capture_output=True, text=True, check=True, env=given).stdout.strip()


def test_commits_since_the_release_and_the_commit(tmp_path):
    (tmp_path / "aspen").mkdir()
    text = Path(build.__file__).read_text().replace(f"= {build.RELEASE_COMMITS}", "= 1")
    (tmp_path / "aspen" / "build.py").write_text(text)
    (tmp_path / "pyproject.toml").touch()
    assert version_of(tmp_path) == f"{build.RELEASE}+unknown"
    assert version_of(tmp_path, ASPEN_BUILD_VERSION="0.1.0.post7") == "0.1.0.post7"
    git(tmp_path, "init", "--quiet")
    seen = []
    for _ in range(3):
        git(tmp_path, "commit", "--quiet", "--allow-empty", "--message", "change")
        commit = git(tmp_path, "rev-parse", "--short", "HEAD")
        seen.append(version_of(tmp_path).replace(commit, "COMMIT"))
    assert seen == [build.RELEASE, f"{build.RELEASE}.post1+gCOMMIT", f"{build.RELEASE}.post2+gCOMMIT"]
    git(tmp_path, "clone", "--quiet", "--depth", "1", f"file://{tmp_path}", str(tmp_path / "shallow"))
    shutil.copytree(tmp_path / "aspen", tmp_path / "shallow" / "aspen")
    (tmp_path / "shallow" / "pyproject.toml").touch()
    assert version_of(tmp_path / "shallow") == f"{build.RELEASE}+g{commit}"
