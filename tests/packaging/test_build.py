"""Tests for build versions and pinned dependencies."""

import re
import subprocess
import sys
import tomllib
from importlib.resources import files
from itertools import chain
from pathlib import Path

import pytest

from aspen.build import VERSION
from tests.support.cli.documented import ROOT
from tests.support.programs import needs
from tests.support.releases import RELEASES

pytestmark = pytest.mark.usefixtures("empty_folder_and_environment")

SCRIPT = files("aspen").joinpath("build.py").read_text()


def git(words: str) -> str:
    command = ["git", "-c", "user.name=a", "-c", "user.email=a@example.org", *words.split()]
    return subprocess.check_output(command, text=True).strip()


def built_version(checkout: Path, constant: str, **environment: str) -> str:
    """Return the version that hatchling would read in a checkout whose `VERSION` is `constant`."""
    (script := checkout / "aspen" / "build.py").parent.mkdir(exist_ok=True)
    script.write_text(SCRIPT.replace(f'"{VERSION}"', f'"{constant}"'))
    (checkout / "pyproject.toml").touch()
    environment["PATH"] = "/usr/local/bin:/usr/bin:/bin"
    return subprocess.check_output([sys.executable, script], text=True, env=environment).strip()


@needs("git")
def test_every_candidate_has_the_version_of_the_release_and_other_commits_add_their_hash(tmp_path):
    git("init --quiet")
    for _ in range(2):
        git("commit --quiet --allow-empty --message change")
        development = f"1.2.0.dev0+g{git('rev-parse --short HEAD')}"
        assert built_version(tmp_path, "1.2.0.dev0") == development
        assert built_version(tmp_path, "1.2.0") == "1.2.0"
    git(f"clone --quiet --depth 1 file://{tmp_path} shallow")
    assert built_version(tmp_path / "shallow", "1.2.0.dev0") == development


def test_version_without_git(tmp_path):
    assert built_version(tmp_path, "1.2.0") == "1.2.0"
    assert built_version(tmp_path, "1.2.0.dev0") == "1.2.0.dev0+unknown"
    assert built_version(tmp_path, "1.2.0.dev0", ASPEN_BUILD_VERSION="1.2.0.dev0+gabc") == "1.2.0.dev0+gabc"
    (tmp_path / "PKG-INFO").write_text("Metadata-Version: 2.4\nName: aspen-dns\nVersion: 1.2.0.dev0+gdef\n")
    assert built_version(tmp_path, "1.2.0.dev0") == "1.2.0.dev0+gdef"


def test_no_later_commit_has_the_version_of_a_recorded_release():
    recorded = [release.name for release in RELEASES]
    assert VERSION.removesuffix(".dev0") not in recorded, "set VERSION to the next version, with .dev0"


def test_lowest_version_of_each_dependency_is_the_one_that_is_tested():
    constraints = (ROOT / "constraints.txt").read_text().lower()
    pinned = dict(re.findall(r"^([\w.-]+)==(\S+)", constraints, re.MULTILINE))
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))
    project = settings["project"]
    extras = project["optional-dependencies"].values()
    for requirement in chain(project["dependencies"], *extras, settings["build-system"]["requires"]):
        name, lowest = re.match(r"([a-z0-9-]+)>=([0-9.]+)", requirement).groups()
        assert pinned[name] == lowest, requirement
