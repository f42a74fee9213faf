"""For the same changes to zones and settings, a node proposes and responds exactly as 714f7384 does.

The only exceptions are `NEW_FIELDS` and `CORRECTIONS` in `zone_transcript.py`.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest

import aspen
from tests.support import SUPPORT
from tests.support.releases import releases_with
from tests.support.tiers import scaled, seeded

pytestmark = pytest.mark.slow


def transcript(subject: str, tree: Path, folder: Path, *numbers: int) -> list[str]:
    script = SUPPORT / f"released/{subject}_transcript.py"
    environment = os.environ | {"PYTHONPATH": f"{tree}:{script.parent}", "PYTHONHASHSEED": "0"}
    command = [sys.executable, script, folder, *map(str, numbers)]
    source, *lines = subprocess.check_output(command, env=environment, text=True).splitlines()
    assert source == str(tree)
    return lines


@pytest.mark.parametrize(("level", "steps"), [(1, 100), (5, 150), (7, 400)])
def test_zone_operations_propose_the_released_commands(level, steps, tmp_path):
    numbers = level, seeded(1), scaled(steps, nightly=5 * steps)
    released = transcript("zone", releases_with(level=7)[0].tree(), tmp_path / "released", *numbers)
    current = transcript("zone", Path(aspen.__file__).parents[1], tmp_path / "current", *numbers)
    assert sum(line.startswith("proposed") for line in released) > steps // 4
    operation = ""
    for expected, line in zip(released, current, strict=True):
        operation = line if line.startswith(("request", "update")) else operation
        assert line == expected, f"after {operation}"


def test_setting_changes_propose_the_released_commands_and_audit_entries(tmp_path):
    released = transcript("setting", releases_with(level=7)[0].tree(), tmp_path / "released")
    current = transcript("setting", Path(aspen.__file__).parents[1], tmp_path / "current")
    assert sum(line.startswith("proposed") for line in released) > 30
    assert current == released
