"""Backup, verify, restore and recover, by the commands, over real nodes."""

import asyncio
import base64
import json
from functools import partial

import pytest

from tests.support.cli.runner import Exit, aspen
from tests.support.e2e.clients import sign
from tests.support.e2e.cluster import Cluster, NodeProcess, running, started
from tests.support.e2e.forked import with_limits
from tests.support.e2e.load import put_all
from tests.support.e2e.processes import wait_until

PACKETS = [sign(f"n={n}") for n in range(60)]


def told(*arguments):
    return json.loads(aspen("cluster", *arguments, "--json").stdout)


@pytest.mark.long
def test_a_snapshot_and_a_backup_have_the_history_and_a_deleted_zone(tmp_path):
    path = "/v1/zones/kept.example"
    settings, limited = {"ASPEN_LOG_KEEP_ENTRIES": "20"}, with_limits(RAFT_COMPACT_ENTRIES=32)
    with running(tmp_path, 3, workers=0, settings=settings, enter=limited) as cluster:
        wait_until(
            lambda: any("feature_level_raised" in each.log() for each in cluster), "the level is raised"
        )
        cluster.wait_caught_up()
        node, away = cluster.leader(), cluster.followers()[0]
        away.kill()
        aspen("zone", "create", "kept.example", "--ns", "ns.other.example.", "--addr", node.addr)
        for number in range(100):
            change = {"op": "set", "name": "www", "type": "TXT", "data": [f"text {number}"]}
            send = partial(node.request, "POST", path + "/records", {"changes": [change]})
            wait_until(lambda send=send: send().status == 200, "a change")
        assert node.request("DELETE", path).status == 200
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


@pytest.fixture(scope="module")
def old(tmp_path_factory):
    """Three nodes with packets, keys and a zone. The last test ends them."""
    with running(tmp_path_factory.mktemp("old"), 3, workers=0) as cluster:
        assert len(asyncio.run(put_all(PACKETS, cluster.nodes)).acknowledged) == len(PACKETS)
        node = cluster.nodes[0]
        pairs = [{"key": base64.b64encode(b"k/%d" % n).decode(), "value": "dmFsdWU="} for n in range(50)]
        assert node.request("POST", "/v1/kv", {"pairs": pairs}).status == 200
        records = ["--ns", "ns", "--record", "ns 300 A 192.0.2.1", "--record", "www 300 A 192.0.2.7"]
        aspen("zone", "create", "made.test", *records, "--addr", node.addr)
        wait_until(
            lambda: any("feature_level_raised" in each.log() for each in cluster), "the level is raised"
        )
        wait_until(
            lambda: b"dns/cookie-secret" in node.tables()["settings"], "the leader has made its first writes"
        )
        cluster.wait_caught_up()
        yield cluster


def check_all_there(node):
    assert all(map(node.stored, PACKETS))
    assert node.resolves(PACKETS[0])
    assert node.read("k%2F49") == (200, b"value")
    assert "192.0.2.7" in node.dig("www.made.test", "A").to_text()


def grow(cluster, newcomer):
    """A node that runs and is no member becomes a voter beside the first, and gets all there is."""
    first = cluster.nodes[0]
    told("add-learner", newcomer.as_peer, "--addr", first.addr)
    told("promote", newcomer.node_id, "--addr", first.addr)
    cluster.wait_ready()
    check_all_there(newcomer)
    cluster.wait_same_state()


def test_a_backup_becomes_a_new_cluster(old, tmp_path):
    file, data_dir, follower = tmp_path / "aspen.backup", tmp_path / "restored", old.followers()[0]
    made, expected = told("backup", file, "--addr", follower.addr), follower.tables()
    assert (made["pairs"], made["node_id"]) == (sum(map(len, expected.values())), follower.node_id)
    assert file.stat().st_mode & 0o777 == 0o600
    assert not list(tmp_path.glob("*.part"))
    # To standard output it is the same moment, as nothing was written since.
    piped = aspen("cluster", "backup", "-", "--addr", follower.addr).stdout_bytes
    assert abs(len(piped) - file.stat().st_size) < 64
    assert b"\naspen_backups_total 2.0\n" in follower.request("GET", "/metrics").body
    assert told("verify", file)["tables"] == made["tables"]
    assert f"cluster {made['cluster_id']}" in aspen("cluster", "verify", file).stdout

    # A key that is there already is the node's; nothing else may be there.
    one, two = NodeProcess(7, data_dir), NodeProcess(8, tmp_path / "newcomer", workers=0)
    address = f"{one.host}:{one.quic_port}"
    restore = ["restore", file, "--data-dir", data_dir, "--node-id", "7", "--address", address]
    restored = told(*restore)
    assert restored["cluster_id"] != made["cluster_id"] == restored["from_cluster_id"]
    assert restored["endpoint_id"] == one.identity.z32
    assert "not empty" in aspen("cluster", *restore, code=Exit.USAGE).stderr
    aspen("cluster", "recover", "--data-dir", data_dir, "--accept-loss", code=Exit.FAILED, says="only voter")
    assert one.tables() | {"machine": None} == expected | {"machine": None}

    new = Cluster(tmp_path, 1)
    new.nodes[:], two.peers = [one, two], [one.as_peer]
    with started(new):
        one.wait_ready()
        check_all_there(one)
        assert address in one.says("members")[0]["addresses"]
        assert one.request("PUT", "/v1/kv/after", b"1").status == 200
        assert one.says("applied_index") > made["index"]
        # Who has seen one change more than the backup has must read anew.
        lost = f"/v1/watch?from={made['revision'] + 2}", f"/v1/packets/watch/all?from={made['index'] + 2}"
        assert [one.request("GET", path).status for path in lost] == [410, 410]
        backup = "cluster", "backup", tmp_path / "none", "--addr", two.addr
        aspen(*backup, code=Exit.FAILED, says="not part of a cluster")
        assert not list(tmp_path.glob("none*"))
        grow(new, two)


def test_a_file_or_a_folder_that_is_not_there_is_wrong_usage(old, tmp_path):
    assert aspen("cluster", "verify", tmp_path / "backup", code=Exit.USAGE).stderr
    aspen("cluster", "backup", tmp_path / "no" / "folder", "--addr", old.nodes[0].addr, code=Exit.USAGE)


def test_one_survivor_of_three_becomes_a_cluster_again(old, tmp_path):
    back, other, left = old.nodes
    recover = ["recover", "--data-dir", left.data_dir]
    assert f"in use by process {left.pid}" in aspen("cluster", *recover, code=Exit.FAILED).stderr
    ticket = told("ticket", "--addr", left.addr)["ticket"]
    back.kill()
    other.kill()
    left.stop()

    shown = aspen("cluster", *recover, code=Exit.FAILED).stdout
    assert "Nothing was changed" in shown
    assert "recovery removes: 1, 2" in shown
    recovered = told(*recover, "--accept-loss")
    assert recovered["recovered"]
    assert recovered["new_cluster_id"] != recovered["cluster_id"]
    left.settings["ASPEN_TICKET"] = ticket  # as one that had joined by it: of no use now, and no harm
    left.start()
    left.wait_ready()
    check_all_there(left)
    assert left.request("PUT", "/v1/kv/after", b"recovered").status == 200

    # Both that were lost come back: whatever they do, they do without the recovered node.
    for node in (back, other):
        node.start()
    for node in (back, other):
        node.wait_answers()
    wait_until(lambda: "peer_refused" in left.log(), "they have knocked")
    assert (left.says("leader_id"), left.roles()) == (left.node_id, {left.node_id: "voter"})
    # One of them alone is told that it was removed, and nothing of it is heard.
    other.kill()
    back.wait_removed()
    assert back.request("PUT", "/v1/kv/after", b"late").status == 503
    back.kill()

    # It grows again: under the same node id, with nothing of what was there.
    anew = NodeProcess(back.node_id, tmp_path / "anew", workers=0)
    old.nodes[:], anew.peers = [left, anew], [left.as_peer]
    anew.start()
    anew.wait_answers()
    grow(old, anew)
    assert anew.read("after") == (200, b"recovered")
