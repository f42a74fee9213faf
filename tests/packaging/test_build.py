"""Tests for build versions and pinned dependencies."""

import re
import subprocess
import sys
import tomllib
from importlib.resources import files
from itertools import chain
from pathlib import Path

import pytest

from tests.support.cli.documented import ROOT
from tests.support.programs import needs

pytestmark = pytest.mark.usefixtures("empty_folder_and_environment")

SCRIPT = files("aspen").joinpath("build.py").read_text()
RELEASE = re.search(r'^RELEASE\b.* = "(.+)"', SCRIPT, re.MULTILINE)[1]


@needs("git")
def test_version_includes_commit_count_and_hash(tmp_path):
    def git(words: str) -> str:
        command = ["git", "-c", "user.name=a", "-c", "user.email=a@example.org", *words.split()]
        return subprocess.check_output(command, cwd=tmp_path, text=True).strip()

    def version_of(checkout: Path, **environment: str) -> str:
        """Return the version that hatchling would read in this checkout."""
        (script := checkout / "aspen" / "build.py").parent.mkdir(exist_ok=True)
        script.write_text(re.sub(r"(RELEASE_COMMITS\b.* = )\d+", r"\g<1>1", SCRIPT))
        (checkout / "pyproject.toml").touch()
        environment["PATH"] = "/usr/local/bin:/usr/bin:/bin"
        return subprocess.check_output([sys.executable, script], text=True, env=environment).strip()

    assert version_of(tmp_path) == f"{RELEASE}+unknown"
    assert version_of(tmp_path, ASPEN_BUILD_VERSION="0.1.0.post7") == "0.1.0.post7"
    git("init --quiet")
    for suffix in ("", ".post1+g{}", ".post2+g{}"):
        git("commit --quiet --allow-empty --message change")
        commit = git("rev-parse --short HEAD")
        assert version_of(tmp_path) == RELEASE + suffix.format(commit)
    git(f"clone --quiet --depth 1 file://{tmp_path} shallow")
    assert version_of(tmp_path / "shallow") == f"{RELEASE}+g{commit}"
    (archive := tmp_path / "archive").mkdir()
    (archive / "PKG-INFO").write_text("Metadata-Version: 2.4\nName: aspen-dns\nVersion: 7.8.9\n")
    assert version_of(archive) == "7.8.9"


def test_lowest_version_of_each_dependency_is_the_one_that_is_tested():
    constraints = (ROOT / "constraints.txt").read_text().lower()
    pinned = dict(re.findall(r"^([\w.-]+)==(\S+)", constraints, re.MULTILINE))
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))
    project = settings["project"]
    extras = project["optional-dependencies"].values()
    for requirement in chain(project["dependencies"], *extras, settings["build-system"]["requires"]):
        name, lowest = re.match(r"([a-z0-9-]+)>=([0-9.]+)", requirement).groups()
        assert pinned[name] == lowest, requirement
