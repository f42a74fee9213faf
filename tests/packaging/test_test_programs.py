"""scripts/test-programs.sh: what it installs and says. apt-get and dpkg-query are stand-ins."""

import os
import subprocess
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[2] / "scripts" / "test-programs.sh"
DPKG_QUERY = """#!/bin/sh
for package; do case "$package" in --*) ;; jq | nsd) ;; *) echo "installed $package" ;; esac; done
exit 1
"""
APT_GET = """#!/bin/sh
echo "$*" >>"$(dirname "$0")/done"
exit "$FAILS"
"""


def run(folder: Path, *, fails: int = 0) -> tuple[str, str]:
    """What it said, and what apt-get was asked for."""
    for name, script in (("dpkg-query", DPKG_QUERY), ("apt-get", APT_GET)):
        (folder / name).write_text(script)
        (folder / name).chmod(0o755)
    environment = {**os.environ, "PATH": f"{folder}:{os.environ['PATH']}", "FAILS": str(fails)}
    done = subprocess.run([SCRIPT], env=environment, capture_output=True, text=True, check=True, timeout=60)
    asked = folder / "done"
    return done.stdout, asked.read_text() if asked.exists() else ""


@pytest.mark.skipif(os.geteuid() != 0, reason="only root installs packages")
def test_root_installs_what_is_missing(tmp_path):
    said, asked = run(tmp_path)
    assert said == "Installing programs that tests use: nsd jq\n"
    assert asked.splitlines() == ["update -qq", "install -y -qq --no-install-recommends nsd jq"]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root installs packages")
def test_what_can_not_be_installed_stops_nothing(tmp_path):
    said, _ = run(tmp_path, fails=100)
    assert said.endswith("Not all could be installed; tests that need them are skipped.\n")


@pytest.mark.skipif(os.geteuid() == 0, reason="root installs them")
def test_others_are_told_what_is_missing(tmp_path):
    said, asked = run(tmp_path)
    assert said.endswith(": nsd jq\n")
    assert asked == ""
