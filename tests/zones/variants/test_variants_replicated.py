"""A large signed variant reaches every member, also by snapshot, and survives a backup and restore."""

import pytest

from tests.support.cli.runner import aspen
from tests.support.e2e.cluster import NodeProcess, running
from tests.support.e2e.forked import with_limits
from tests.support.state.serials import without_serials
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

VARIANT = "kept.example..internal"


def addresses(node, name):
    return [str(record) for rrset in node.dig(name, "A").answer for record in rrset]


def test_snapshot_and_backup_include_variants(tmp_path):
    settings = {"ASPEN_LOG_KEEP_ENTRIES": "20"}
    limits = with_limits(RAFT_COMPACT_ENTRIES=32)
    with running(tmp_path, 3, workers=0, settings=settings, enter=limits) as cluster:
        lagging, follower = cluster.followers()
        lagging.kill()
        follower.cli_json("zone", "create", "kept.example", "--ns", "ns.other.example.")
        follower.cli_json("zone", "secure", "kept.example")
        follower.cli_json("view", "set", "internal", "--network", "127.0.0.0/8")
        file = b"$GENERATE 1-10000 h$ A 10.0.0.1\n"
        assert follower.request("POST", f"/v1/zones/{VARIANT}/import", file, timeout_s=120).status == 200
        follower.cli_json("record", "set", f"www.{VARIANT}", "ALIAS", "h1.kept.example.")
        wait_until(lambda: addresses(follower, "www.kept.example") == ["10.0.0.1"], "the ALIAS is resolved")
        cluster.restore()
        cluster.wait_same_state()
        assert "snapshot" in lagging.log()
        assert addresses(lagging, "h9999.kept.example") == ["10.0.0.1"]
        assert lagging.cli_json("zone", "check", VARIANT)["problems"] == 0
        aspen("cluster", "backup", tmp_path / "backup", "--addr", lagging.addr)
        expected = lagging.tables()
    restored = NodeProcess(7, tmp_path / "restored")
    options = "--data-dir", restored.data_dir, "--node-id", "7", "--address", "127.0.0.1:7304"
    aspen("cluster", "restore", tmp_path / "backup", *options)
    for table in ("rrsets", "zones"):
        assert without_serials(restored.tables())[table] == without_serials(expected)[table]
