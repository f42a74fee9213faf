"""No damage to a store leaves wrong data that is called healthy, and every damaged member is repaired.

To see the tables, add `-rP`. `ASPEN_TEST_TRIALS_PERCENT=10` runs a sample.
"""

import os
import random

import pytest

from tests.faults.damage_trials import (
    LOG_BIT,
    NO_EFFECT,
    ONE_BIT,
    REFUSED,
    REPAIRED,
    REPORTED,
    TRUNCATED,
    ZEROED,
    Trials,
)
from tests.support.e2e.cluster import running
from tests.support.tiers import seeded

pytestmark = pytest.mark.nightly

PERCENT = int(os.environ.get("ASPEN_TEST_TRIALS_PERCENT", "100"))


@pytest.mark.parametrize("role", ["single node", "follower", "leader"])
def test_random_damage(tmp_path, role):
    counts = {ONE_BIT: 50, ZEROED: 50, TRUNCATED: 10}
    allowed = {NO_EFFECT, REPAIRED}
    if role == "single node":
        counts[LOG_BIT] = 10
        allowed |= {REPORTED, REFUSED}
    with running(tmp_path, 1 if role == "single node" else 3, workers=0) as cluster:
        trials = Trials(cluster, tmp_path, random.Random(f"{role} {seeded(1)}"))
        try:
            for kind, count in counts.items():
                for _ in range(count * PERCENT // 100):
                    assert trials.run(role, kind) in allowed
        finally:
            print(f"Damage to a {role}:\n\n{trials.table()}")
