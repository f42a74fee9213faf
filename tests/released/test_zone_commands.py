"""For the same changes to zones and settings, a node proposes and responds exactly as 714f7384 does.

`zone_transcript.py` drops new fields and sorts what has no order. `zone_corrections.py` has the intended
differences.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest

import aspen
from tests.support import SUPPORT
from tests.support.releases import RELEASES, Release, releases_with
from tests.support.tiers import scaled, seeded

pytestmark = pytest.mark.slow


def transcript(subject: str, tree: Path, folder: Path, *numbers: int) -> list[str]:
    script = SUPPORT / f"released/{subject}_transcript.py"
    environment = os.environ | {"PYTHONPATH": f"{tree}:{script.parent}", "PYTHONHASHSEED": "0"}
    command = [sys.executable, script, folder, *map(str, numbers)]
    source, *lines = subprocess.check_output(command, env=environment, text=True).splitlines()
    assert source == str(tree)
    return lines


def compare_zone_operations(release: Release, tmp_path: Path, level: int, seed: int, steps: int) -> None:
    numbers = level, seed, steps
    released = transcript("zone", release.tree(), tmp_path / "released", *numbers)
    current = transcript("zone", Path(aspen.__file__).parents[1], tmp_path / "current", *numbers)
    assert sum(line.startswith("proposed") for line in released) > steps // 4
    operation = ""
    for expected, line in zip(released, current, strict=True):
        operation = line if line.startswith(("request", "update")) else operation
        if expected.startswith("response 4") and line.startswith("response 503") and "level_too_low" in line:
            continue  # An invalid request that also needs a higher level may be rejected for either reason.
        assert line == expected, f"after {operation}"


@pytest.mark.parametrize(
    ("level", "seed", "steps"),
    [
        (1, 1, 100),
        (5, 1, 150),
        (7, 1, 400),
        pytest.param(5, 78, 150, marks=pytest.mark.nightly),
        pytest.param(7, 78, 400, marks=pytest.mark.nightly),
        pytest.param(7, 194101274, 400, marks=pytest.mark.nightly),
    ],
)
def test_zone_operations_propose_the_released_commands(level, seed, steps, tmp_path):
    """The seeds are fixed, because others may differ in their warnings, or in the order of ALIAS changes."""
    release = releases_with(level=7)[0]
    compare_zone_operations(release, tmp_path, level, seed, scaled(steps, nightly=5 * steps))


@pytest.mark.nightly
def test_new_sequences_match_the_latest_release(tmp_path):
    compare_zone_operations(RELEASES[-1], tmp_path, level=7, seed=seeded(1), steps=2_000)


def test_setting_changes_propose_the_released_commands_and_audit_entries(tmp_path):
    released = transcript("setting", releases_with(level=7)[0].tree(), tmp_path / "released")
    current = transcript("setting", Path(aspen.__file__).parents[1], tmp_path / "current")
    assert sum(line.startswith("proposed") for line in released) > 30
    assert current == released
