"""An outsider can't tell a cluster with private data from its twin without any.

docs/explanation/security.md lists the differences that remain.
"""

import pytest

from tests.support.real_node import set_limit
from tests.support.tiers import matrix, scaled, seeds
from tests.zones.twins.comparison import differences, twins
from tests.zones.twins.dns_probes import chain_walk, nsec3_hash
from tests.zones.twins.leaks import LEAKS

pytestmark = [pytest.mark.thorough, pytest.mark.both_loops]


@pytest.fixture(autouse=True)
def without_delays(monkeypatch):
    set_limit(monkeypatch, "WORK_OVERDUE_MS", 0)
    set_limit(monkeypatch, "ZONE_REFRESH_DELAY_MS", 1)
    set_limit(monkeypatch, "DYNDNS_BURST", 1_000)
    set_limit(monkeypatch, "QUERY_EXACT_BURST", 1_000_000)


@pytest.mark.parametrize("seed", seeds(1, large=12))
async def test_outsider_cannot_tell_the_twins_apart(tmp_path, seed):
    async with twins(tmp_path, seed) as operator:
        for number in range(scaled(3, large=6)):
            await operator.use_denial("nsec3" if number % 2 else "nsec")
            await operator.run_round(repetitions=3)
            if report := await differences(operator):
                pytest.fail(report)


@pytest.mark.source
@pytest.mark.parametrize("name", matrix(LEAKS, in_ci=["the catalog hands out private zones"]))
async def test_planted_leak_is_noticed(tmp_path, monkeypatch, name):
    leak = LEAKS[name]
    for path, replacement in leak.patches.items():
        monkeypatch.setattr(f"aspen.{path}", replacement)
    async with twins(tmp_path, seed=0) as operator:
        for probe, evidence in leak.evidence.items():
            assert evidence in await differences(operator, [probe])
        if leaked_name := leak.evidence.get(chain_walk):
            await operator.use_denial("nsec3")
            assert nsec3_hash(leaked_name) in await differences(operator, [chain_walk])
