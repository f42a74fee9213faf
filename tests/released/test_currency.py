"""An upgraded member knows whether it is current among released members, which say nothing about that."""

import subprocess

import pytest

from tests.support.cli.runner import aspen
from tests.support.e2e.cluster import Cluster, environment_without_aspen, started
from tests.support.e2e.forked import ASPEN
from tests.support.releases import FIRST_RELEASE, last_release_below


@pytest.mark.slow
@pytest.mark.parametrize("release", [FIRST_RELEASE, last_release_below(9)], ids=str)
def test_currency_and_backups_beside_a_released_member(tmp_path, release):
    old, new = cluster = Cluster(tmp_path, 2, workers=0)
    old.tree = release.tree()
    file = tmp_path / "aspen.backup"
    with started(cluster):
        assert [member["currency"] for member in new.status_field("members")] == ["current", "current"]
        assert "stalled" not in new.cli_json("cluster", "backup", str(file), "--require-current")
        assert "malformed" not in old.log()

        old.kill()  # The backup begins before the survivor has noticed the loss.
        aspen("cluster", "backup", file, "--addr", new.addr, code=4, says="--no-require-current")
        assert "stalled" in new.cli_json("cluster", "backup", str(file), "--no-require-current")
        assert new.probe("/readyz?for=dns&promoted=true").status == 200

    restore = ["cluster", "restore", file, "--data-dir", tmp_path / "restored", "--node-id", "1"]
    environment = environment_without_aspen() | {"PYTHONPATH": str(old.tree)}
    subprocess.run([*ASPEN, *restore], env=environment, cwd=old.tree, check=True)
