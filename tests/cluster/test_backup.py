"""Tests the backup, verify, restore and recover commands with real nodes."""

import asyncio
import base64
import json
from functools import partial

import pytest

from tests.support.cli.runner import Exit, aspen
from tests.support.e2e.clients import sign
from tests.support.e2e.cluster import Cluster, NodeProcess, running, started, wait_settled
from tests.support.e2e.forked import with_limits
from tests.support.e2e.load import put_all
from tests.support.state.serials import without_serials
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

PACKETS = [sign(f"n={n}") for n in range(60)]


def cluster_command(*arguments):
    return json.loads(aspen("cluster", *arguments, "--json").stdout)


def kept_by_restore(tables, original):
    """Leave out what a restore changes: its numbering, the serials, and what it adds to the audit log."""
    tables, original = without_serials(tables), without_serials(original)
    audit_summaries = b"\xfem", b"\xfet"
    added = tables["zone_changes"].keys() - original["zone_changes"].keys()
    assert all(key.startswith(b"\xfe") for key in added), "only the audit log grows"
    keys = original["zone_changes"].keys() - audit_summaries
    return tables | {"machine": None, "zone_changes": {key: tables["zone_changes"][key] for key in keys}}


def assert_audited(node, action):
    """The log's newest entry about members is the operator's, and names those that it has replaced."""
    entry = json.loads(node.request("GET", "/v1/audit?kind=member").body)["entries"][0]
    assert (entry["by"], entry["source"], entry["action"]) == ("operator", "offline", action)
    assert {"node 1", "node 2"} <= {line.partition(":")[0] for line in entry["removed"]}


def test_snapshot_and_backup_include_history_and_deleted_zones(tmp_path):
    path = "/v1/zones/kept.example"
    settings = {"ASPEN_LOG_KEEP_ENTRIES": "20"}
    limited = with_limits(RAFT_COMPACT_ENTRIES=32)
    with running(tmp_path, 3, workers=0, settings=settings, enter=limited) as cluster:
        node = cluster.leader()
        lagging = cluster.followers()[0]
        lagging.kill()
        aspen("zone", "create", "kept.example", "--ns", "ns.other.example.", "--addr", node.addr)
        for number in range(100):
            change = {"op": "set", "name": "www", "type": "TXT", "data": [f"text {number}"]}
            send = partial(node.request, "POST", path + "/records", {"changes": [change]})
            wait_until(lambda send=send: send().status == 200, "the change is accepted")
        assert node.request("DELETE", path).status == 200
        cluster.restore()
        cluster.wait_same_state()
        assert "snapshot" in lagging.log()
        aspen("cluster", "backup", tmp_path / "backup", "--addr", lagging.addr)
        expected = lagging.tables()
    restored = NodeProcess(7, tmp_path / "restored")
    options = "--data-dir", restored.data_dir, "--node-id", "7", "--address", "127.0.0.1:7304"
    aspen("cluster", "restore", tmp_path / "backup", *options)
    for table, text in (("zone_changes", b"text 0"), ("rrsets", b"text 99")):
        assert (
            kept_by_restore(restored.tables(), expected)[table] == kept_by_restore(expected, expected)[table]
        )
        assert any(text in value for value in expected[table].values())


@pytest.fixture(scope="module")
def old(tmp_path_factory):
    """Yield three nodes with packets, keys and a zone. The last test in this module destroys the cluster."""
    with running(tmp_path_factory.mktemp("old"), 3, workers=0) as cluster:
        assert len(asyncio.run(put_all(PACKETS, cluster.nodes)).acknowledged) == len(PACKETS)
        node = cluster.nodes[0]
        pairs = [{"key": base64.b64encode(b"k/%d" % n).decode(), "value": "dmFsdWU="} for n in range(50)]
        assert node.request("POST", "/v1/kv", {"pairs": pairs}).status == 200
        records = ["--ns", "ns", "--record", "ns 300 A 192.0.2.1", "--record", "www 300 A 192.0.2.7"]
        aspen("zone", "create", "made.test", *records, "--addr", node.addr)
        wait_until(
            lambda: b"dns/cookie-secret" in node.tables()["settings"], "the leader has made its first writes"
        )
        cluster.wait_caught_up()
        yield cluster


def assert_has_all_data(node):
    assert all(map(node.stored, PACKETS))
    assert node.resolves(PACKETS[0])
    assert node.read("k%2F49") == (200, b"value")
    assert "192.0.2.7" in node.dig("www.made.test", "A").to_text()


def grow(cluster, newcomer):
    """Add a running non-member as a voter, and check that it receives all data."""
    first = cluster.nodes[0]
    cluster_command("add-learner", newcomer.as_peer, "--addr", first.addr)
    cluster_command("promote", newcomer.node_id, "--addr", first.addr)
    wait_settled(*cluster)
    assert_has_all_data(newcomer)
    cluster.wait_same_state()


def test_backup_restores_into_a_new_cluster(old, tmp_path):
    file = tmp_path / "aspen.backup"
    data_dir = tmp_path / "restored"
    follower = old.followers()[0]
    manifest = cluster_command("backup", file, "--addr", follower.addr)
    expected = follower.tables()
    assert (manifest["pairs"], manifest["node_id"]) == (sum(map(len, expected.values())), follower.node_id)
    assert file.stat().st_mode & 0o777 == 0o600
    assert not list(tmp_path.glob("*.part"))
    # A backup to stdout has the same content, because nothing was written in between.
    piped = aspen("cluster", "backup", "-", "--addr", follower.addr).stdout_bytes
    assert abs(len(piped) - file.stat().st_size) < 64
    assert b"\naspen_backups_total 2.0\n" in follower.request("GET", "/metrics").body
    assert cluster_command("verify", file)["tables"] == manifest["tables"]
    assert f"cluster {manifest['cluster_id']}" in aspen("cluster", "verify", file).stderr

    # Restore keeps an existing identity key, but the directory must otherwise be empty.
    one = NodeProcess(7, data_dir)
    two = NodeProcess(8, tmp_path / "newcomer", workers=0)
    address = f"{one.host}:{one.quic_port}"
    restore = ["restore", file, "--data-dir", data_dir, "--node-id", "7", "--address", address]
    restored = cluster_command(*restore)
    assert restored["cluster_id"] != manifest["cluster_id"] == restored["from_cluster_id"]
    assert restored["endpoint_id"] == one.identity.z32
    assert "not empty" in aspen("cluster", *restore, code=Exit.USAGE).stderr
    aspen("cluster", "recover", "--data-dir", data_dir, "--accept-loss", code=Exit.FAILED, says="only voter")
    assert kept_by_restore(one.tables(), expected) == kept_by_restore(expected, expected)

    new = Cluster(tmp_path, 1)
    new.nodes[:] = [one, two]
    two.peers = [one.as_peer]
    with started(new):
        wait_settled(one)
        assert_has_all_data(one)
        assert_audited(one, "restored")
        assert address in one.status_field("members")[0]["addresses"]
        assert one.request("PUT", "/v1/kv/after", b"1").status == 200
        assert one.status_field("applied_index") > manifest["index"]
        # A watcher that has seen changes newer than the backup must start over.
        lost = (
            f"/v1/watch?from={manifest['revision'] + 2}",
            f"/v1/packets/watch/all?from={manifest['index'] + 2}",
        )
        assert [one.request("GET", path).status for path in lost] == [410, 410]
        backup = "cluster", "backup", tmp_path / "none", "--addr", two.addr
        aspen(*backup, code=Exit.FAILED, says="not part of a cluster")
        assert not list(tmp_path.glob("none*"))
        grow(new, two)


def test_missing_file_or_directory_is_a_usage_error(old, tmp_path):
    assert aspen("cluster", "verify", tmp_path / "backup", code=Exit.USAGE).stderr
    aspen("cluster", "backup", tmp_path / "no" / "folder", "--addr", old.nodes[0].addr, code=Exit.USAGE)


def test_single_survivor_is_recovered(old, tmp_path):
    returning, other, survivor = old.nodes
    recover = ["recover", "--data-dir", survivor.data_dir]
    assert f"in use by process {survivor.pid}" in aspen("cluster", *recover, code=Exit.FAILED).stderr
    ticket = cluster_command("ticket", "--addr", survivor.addr)["ticket"]
    returning.kill()
    other.kill()
    survivor.stop()

    shown = aspen("cluster", *recover, code=Exit.FAILED).stdout
    assert "Nothing was changed" in shown
    assert "recovery removes: 1, 2" in shown
    recovered = cluster_command(*recover, "--accept-loss")
    assert recovered["recovered"]
    assert recovered["new_cluster_id"] != recovered["cluster_id"]
    survivor.settings["ASPEN_TICKET"] = ticket  # a leftover join ticket must be harmless
    survivor.start()
    wait_settled(survivor)
    assert_has_all_data(survivor)
    assert_audited(survivor, "recovered")
    assert survivor.request("PUT", "/v1/kv/after", b"recovered").status == 200

    # The two lost members return. They must not affect the recovered node.
    for node in (returning, other):
        node.start()
    for node in (returning, other):
        node.wait_responding()
    wait_until(lambda: "peer_refused" in survivor.log(), "the old members have tried to connect")
    assert (survivor.status_field("leader_id"), survivor.roles()) == (
        survivor.node_id,
        {survivor.node_id: "voter"},
    )
    # A lost member that is alone learns that it was removed, and rejects writes.
    other.kill()
    returning.wait_removed()
    assert returning.request("PUT", "/v1/kv/after", b"late").status == 503
    returning.kill()

    # The cluster can grow again, even with an old node ID and an empty data directory.
    replacement = NodeProcess(returning.node_id, tmp_path / "anew", workers=0)
    old.nodes[:] = [survivor, replacement]
    replacement.peers = [survivor.as_peer]
    replacement.start()
    replacement.wait_responding()
    grow(old, replacement)
    assert replacement.read("after") == (200, b"recovered")
