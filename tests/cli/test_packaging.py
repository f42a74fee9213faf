"""Installs of the package repeat."""

import re
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[2]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))


def test_constraints_cover_every_dependency():
    lines = (ROOT / "constraints.txt").read_text().splitlines()
    pinned = {line.split("==")[0].lower() for line in lines if "==" in line}
    project = PROJECT["project"]
    wanted = [*project["dependencies"], *project["optional-dependencies"]["test"]]
    wanted += PROJECT["build-system"]["requires"]
    for requirement in wanted:
        match = re.match(r"[A-Za-z0-9_.-]+", requirement)
        assert match is not None
        assert match[0].lower() in pinned, f"{requirement} is not in constraints.txt"


def test_the_lowest_versions_are_those_that_are_tried():
    lines = (ROOT / "constraints-lowest.txt").read_text().splitlines()
    tried = dict(line.split("==") for line in lines if "==" in line and not line.startswith("#"))
    for requirement in (
        PROJECT["project"]["dependencies"] + PROJECT["project"]["optional-dependencies"]["acme"]
    ):
        match = re.match(r"([a-z0-9-]+)>=([0-9.]+)", requirement)
        assert match is not None, requirement
        assert f"{tried[match[1]]}.".startswith(f"{match[2]}."), f"{requirement}: see constraints-lowest.txt"


def test_modules_stay_small():
    long = [
        f"{file.relative_to(ROOT)}: {count} lines"
        for file in (ROOT / "aspen").rglob("*.py")
        if (count := len(file.read_text("utf-8").splitlines())) > 800
    ]
    assert long == []
