"""For the same changes to zones and settings, a node proposes and responds as the releases do.

`zone_transcript.py` drops new fields and sorts what has no order. `zone_corrections.py` has the intended
differences from older releases.
"""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import aspen
from tests.support.releases import RELEASES, Release, releases_with
from tests.support.tiers import scaled, seeded

pytestmark = pytest.mark.slow

CURRENT = Path(aspen.__file__).parents[1]


def transcripts(subject: str, release: Release, folder: Path, *numbers: int) -> Iterator[list[str]]:
    """Yield the lines of the release's transcript, and then those of the current code's."""
    script = Path(__file__).with_name(f"{subject}_transcript.py")
    for name, tree in {"released": release.tree(), "current": CURRENT}.items():
        environment = os.environ | {
            "PYTHONPATH": f"{tree}:{script.parent}",
            "PYTHONHASHSEED": "0",
            "CURRENT_TREE": str(CURRENT),
            "RELEASES": " ".join(each.name for each in RELEASES[RELEASES.index(release) :]),
        }
        command = [sys.executable, script, folder / name, *map(str, numbers)]
        source, *lines = subprocess.check_output(command, env=environment, text=True).splitlines()
        assert source == str(tree)
        yield lines


def differences(released: list[str], current: list[str]) -> Iterator[tuple[str, str, str]]:
    """Yield the operation, the released line and the current line wherever the transcripts differ."""
    operation = ""
    for expected, line in zip(released, current, strict=True):
        operation = line if line.startswith(("request", "update")) else operation
        if line != expected:
            yield operation, expected, line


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
    """With other seeds, 714f7384 may give different warnings, or order ALIAS changes differently."""
    steps = scaled(steps, nightly=5 * steps)
    released, current = transcripts("zone", releases_with(level=7)[0], tmp_path, level, seed, steps)
    assert sum(line.startswith("proposed") for line in released) > steps // 4
    for operation, expected, line in differences(released, current):
        is_invalid = expected.startswith(("response 400", "response 422"))
        if level < 7 and is_invalid and line.startswith("response 503") and "level_too_low" in line:
            continue  # An invalid request that also needs a higher level may be rejected for either reason.
        assert line == expected, f"after {operation}"


@pytest.mark.parametrize("release", releases_with(level=8), ids=str)
def test_zone_operations_match_a_release_at_its_own_level(release, tmp_path):
    """Unlike the comparison with 714f7384, this one must hold for every `--seed`."""
    steps = scaled(150, nightly=2_000)
    released, current = transcripts("zone", release, tmp_path, release.level, seeded(2), steps)
    assert sum(line.startswith("proposed") for line in released) > steps // 4
    for operation, expected, line in differences(released, current):
        assert line == expected, f"after {operation}"


def test_setting_changes_propose_the_released_commands_and_audit_entries(tmp_path):
    released, current = transcripts("setting", releases_with(level=7)[0], tmp_path)
    assert sum(line.startswith("proposed") for line in released) > 30
    assert current == released
