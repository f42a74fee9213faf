"""The history of zones is part of the replicated state."""

import json

import pytest
from cluster import NodeProcess, running
from command_line import aspen
from forked import with_limits
from processes import wait_until

ZONE = "/v1/zones/kept.example"


@pytest.mark.long
def test_a_snapshot_and_a_backup_have_the_history_and_a_deleted_zone(tmp_path):
    settings, limited = {"ASPEN_LOG_KEEP_ENTRIES": "20"}, with_limits(RAFT_COMPACT_ENTRIES=32)
    with running(tmp_path, 3, workers=0, settings=settings, enter=limited) as cluster:
        wait_until(lambda: any("can apply newer" in each.log() for each in cluster), "the level is raised")
        cluster.wait_caught_up()
        node, away = cluster.leader(), cluster.followers()[0]
        away.kill()
        aspen("zone", "create", "kept.example", "--ns", "ns.other.example.", "--addr", node.addr)
        for number in range(100):
            change = {"op": "set", "name": "www", "type": "TXT", "data": [f"text {number}"]}
            body = json.dumps({"changes": [change]}).encode()
            wait_until(
                lambda body=body: node.request("POST", ZONE + "/records", body).status == 200, "a change"
            )
        assert node.request("DELETE", ZONE).status == 200
        cluster.restore()
        cluster.wait_same_state()
        assert "snapshot" in away.log()
        aspen("cluster", "backup", tmp_path / "backup", "--addr", away.addr)
        expected = away.tables()
    restored = NodeProcess(7, tmp_path / "restored")
    place = "--data-dir", restored.data_dir, "--node-id", "7", "--address", "127.0.0.1:7304"
    aspen("cluster", "restore", tmp_path / "backup", *place)
    for table, text in (("zone_changes", b"text 0"), ("rrsets", b"text 99")):
        assert restored.tables()[table] == expected[table]
        assert any(text in value for value in expected[table].values())
