"""Comments and disabled records reach every member, also by snapshot, and survive a backup and restore."""

import pytest

from tests.support.cli.runner import aspen
from tests.support.e2e.cluster import NodeProcess, running
from tests.support.e2e.forked import with_limits
from tests.support.state.serials import without_serials

pytestmark = pytest.mark.slow

WWW = "www.kept.example"


def test_snapshot_and_backup_include_annotations(tmp_path):
    settings = {"ASPEN_LOG_KEEP_ENTRIES": "20"}
    limits = with_limits(RAFT_COMPACT_ENTRIES=32)
    with running(tmp_path, 3, workers=0, settings=settings, enter=limits) as cluster:
        lagging, follower = cluster.followers()
        lagging.kill()
        follower.cli_json("zone", "create", "kept.example", "--ns", "ns.other.example.")
        follower.cli_json("record", "set", WWW, "A", "192.0.2.1", "--disabled")
        for number in range(100):
            change = {
                "op": "comment",
                "name": "www",
                "type": "A",
                "comments": [{"content": f"note {number}"}],
            }
            assert (
                follower.request("POST", "/v1/zones/kept.example/records", {"changes": [change]}).status
                == 200
            )
        cluster.restore()
        cluster.wait_same_state()
        assert "snapshot" in lagging.log()
        [rrset] = lagging.cli_json("record", "get", WWW)["records"]
        assert (rrset["comments"], rrset["disabled"]) == ([{"content": "note 99"}], ["192.0.2.1"])
        aspen("cluster", "backup", tmp_path / "backup", "--addr", lagging.addr)
        expected = lagging.tables()
    restored = NodeProcess(7, tmp_path / "restored")
    options = "--data-dir", restored.data_dir, "--node-id", "7", "--address", "127.0.0.1:7304"
    aspen("cluster", "restore", tmp_path / "backup", *options)
    for table in ("rrsets", "zones"):
        assert without_serials(restored.tables())[table] == without_serials(expected)[table]
