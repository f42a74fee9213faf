"""Runs `failover.py`, which is a separate program because it moves into its own namespaces."""

import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support.failover.faults import FAULTS
from tests.support.programs import require
from tests.support.releases import PREVIOUS_RELEASE, RELEASES
from tests.support.tiers import scaled, seeded, seeds

RUNNER = Path(__file__).with_name("failover.py")
FAULTS_BY_CLUSTER = ("upgrade,rate,busy,resolver", "acl,unsignable,full,slow,link")
"""The clusters run at the same time, because they spend most of it waiting."""


def run(folder: Path, faults: str, *options: str) -> subprocess.CompletedProcess[str]:
    require("nginx", "unbound", "ip")
    command = [sys.executable, RUNNER, "--keep", folder / faults.replace(",", "-"), "--faults", faults]
    done = subprocess.run([*command, *options], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    print(done.stdout)
    if skipped := re.search(r"^skipped: (.*)", done.stdout, re.MULTILINE):
        pytest.skip(skipped[1])
    return done


@pytest.mark.slow
@pytest.mark.root
def test_names_follow_despite_a_cut_link(tmp_path):
    done = run(tmp_path, "link", f"--seed={seeded(1)}")
    assert done.returncode == 0
    assert re.search(r"^link: .* dies at", done.stdout, re.MULTILINE)


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.parametrize("seed", seeds(1, large=4, first=1))
@pytest.mark.root
def test_names_follow_or_are_reported_within_30_seconds(tmp_path, seed):
    PREVIOUS_RELEASE.tree()  # This skips the test if git doesn't have the release.
    options = [f"--seed={seed}", *scaled([], large=["--hold"])]
    with ThreadPoolExecutor() as threads:
        runs = list(threads.map(lambda faults: run(tmp_path, faults, *options), FAULTS_BY_CLUSTER))
    output = "".join(done.stdout for done in runs)
    assert not any(done.returncode for done in runs), output
    assert set(re.findall(r"^(\w+): .* dies at", output, re.MULTILINE)) == set(FAULTS)


@pytest.mark.slow
@pytest.mark.nightly
@pytest.mark.parametrize("fault", ["acl", "unsignable", "full", "resolver"])
@pytest.mark.root
def test_oracle_detects_the_silent_failures_of_714f7384(tmp_path, fault):
    (release,) = (release for release in RELEASES if release.name == "714f7384")
    done = run(tmp_path, fault, f"--source={release.tree()}")
    assert done.returncode == 1
    assert "s after the server died" in done.stdout
