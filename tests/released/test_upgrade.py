"""Tests upgrades from every release with real processes, following docs/how-to/upgrade.md."""

from contextlib import closing

import pytest

from aspen.state.level import CLUSTER_SETTING, FIRST_LEVEL, LEVEL
from aspen.state.store.environment import Store
from tests.released.old_cluster import CHILD, DELETED, EDITED, PARENT, OldCluster, call, history, level_of
from tests.support.cli.runner import aspen
from tests.support.e2e.clients import HOST, sign
from tests.support.e2e.cluster import running
from tests.support.releases import RELEASES, previous_build
from tests.support.waiting import wait_until

ZONE = "/v1/zones/up.example"
ZONE_HEADER = "$TTL 300\n@ SOA ns1 host 1 7200 900 1209600 300\n@ NS ns1\nns1 A 192.0.2.1\n"


@pytest.mark.slow
@pytest.mark.parametrize("release", RELEASES, ids=str)
def test_rolling_upgrade_with_a_rollback(tmp_path, release):
    roll(OldCluster(tmp_path, 3, release))


@pytest.mark.nightly
def test_rolling_upgrade_from_the_previous_build(tmp_path):
    roll(OldCluster(tmp_path, 3, previous_build()))


def roll(cluster):
    first, second, last = cluster
    release = cluster.release
    with cluster.filled():
        with cluster.under_load():
            # One member tries the new version, also as the leader, and goes back.
            cluster.upgrade(last)
            cluster.make_leader(last)
            cluster.check_changes()
            cluster.roll_back(last)

            # That member has announced the new level once, but must still hold the cluster back.
            cluster.upgrade(first)
            cluster.upgrade(second)
            for leader in (last, first):
                cluster.make_leader(leader)
                cluster.check_changes()
            if release.level == FIRST_LEVEL:
                check_first_level(cluster)
            assert {level_of(node) for node in cluster} == {release.level}

            cluster.upgrade(last)
            cluster.wait_level(LEVEL)
            cluster.check_changes()
        cluster.check_nothing_lost()
        check_raised_level(cluster)


def check_first_level(cluster):
    """Check that upgraded members fall back to the commands of 0.1.0, and refuse what those can't express."""
    first, second, last = cluster
    versions = [first.status_field("version")] * 2 + [""]
    wait_until(
        lambda: [each["version"] for each in first.status_field("members")] == versions,
        "the status lists the members' versions",
    )
    for node in (first, second):
        replace_packet(node)
        import_zone(node, 90, 120)
        assert change(node, f"192.0.2.{node.node_id}").status == 200
        assert ttls(last) == [90]
        for refused in (change(node, "192.0.2.3", ttl=5), node.request("POST", ZONE + "/dnssec")):
            assert (refused.status, refused.json["error"]) == (503, "level_too_low")
    assert change(last, "192.0.2.9", ttl=100).status == 200


def check_raised_level(cluster):
    """Check that features of higher levels work, also on the data that the release wrote."""
    for node in cluster:
        import_zone(node, 90, 1)
        assert ttls(node) == [1]
        assert change(node, "192.0.2.4", ttl=5).status == 200
        assert change(node, f"192.0.2.{10 + node.node_id}").status == 200
        assert ttls(node) == [5]
        replace_packet(node)
    assert node.request("POST", ZONE + "/dnssec").json["signed"]
    assert change(node, "192.0.2.20").status == 200
    if cluster.has_history:
        call(node, "POST", f"zones/{DELETED}/undo", {})
        cluster.wait_served(DELETED, "first")
    else:
        assert len(history(node)) == len(cluster.nodes), "only the edits since the level rose are recorded"
    call(node, "POST", f"zones/{EDITED}/undo", {})
    cluster.wait_served(EDITED, cluster.edits[-2])
    if cluster.has_delegation_entries:
        delegation = f"zones/{PARENT}/records?name={CHILD}.&consistency=consistent"
        assert call(node, "GET", delegation)["records"]
        call(node, "DELETE", f"zones/{CHILD}")
        assert not call(node, "GET", delegation)["records"]
    cluster.wait_same_state()


def change(node, address, **more):
    one = {"op": "add", "name": "www", "type": "A", "data": [address], **more}
    return node.request("POST", ZONE + "/records", {"changes": [one]})


def import_zone(node, *ttls):
    records = "".join(f"www {ttl} A 192.0.2.{ttl}\n" for ttl in ttls)
    assert node.request("POST", ZONE + "/import", (ZONE_HEADER + records).encode()).status == 200


def ttls(node):
    records = node.request("GET", ZONE + "/records?name=www&type=A").json["records"]
    return [int(each["ttl"]) for each in records]


def replace_packet(node):
    """Check that only the first of two PUTs with the same If-Match succeeds."""
    one = sign("number=1")
    assert node.put(one).status == 204
    name = {"If-Match": str(int.from_bytes(one.payload[64:72], "big"))}
    others = [sign(f"number={number}", identity=one.identity) for number in (2, 3)]
    assert [node.request("PUT", each.path, each.payload, name).status for each in others] == [204, 412]


@pytest.mark.slow
@pytest.mark.parametrize("release", RELEASES, ids=str)
def test_data_directory_and_backup_of_a_release_open_whole(tmp_path, release):
    (node,) = cluster = OldCluster(tmp_path, 1, release)
    backup = tmp_path / "aspen.backup"
    with cluster.filled():
        with cluster.under_load():
            cluster.check_changes()
        backup.write_bytes(node.request("GET", "/v1/cluster/backup").body)
        node.kill_all_processes()  # so that this version also has to replay the release's log
        node.tree = None
        cluster.restore()
        cluster.check_nothing_lost()

        assert node.stop() == 0
        node.data_dir = tmp_path / "restored"
        node.init = False
        aspen("cluster", "verify", backup)
        place = ["--data-dir", node.data_dir, "--node-id", "1", "--address", f"{HOST}:{node.quic_port}"]
        aspen("cluster", "restore", backup, *place)
        cluster.restore()
        cluster.check_nothing_lost()
        cluster.wait_level(LEVEL)
        cluster.check_changes()


def test_outdated_version_does_not_start(tmp_path):
    with running(tmp_path, 1, workers=0) as (node,):
        assert node.stop() == 0
        with closing(Store.open(node.data_dir)) as store, store.write() as txn:
            txn.put(CLUSTER_SETTING.encode(), str(LEVEL + 1).encode(), db=store.tables["settings"])
        node.start()
        assert node.process.wait(30) == 1
        assert f"level {LEVEL + 1}, but this version of Aspen supports only level {LEVEL}" in node.log()
        assert "docs/how-to/upgrade.md" in node.log()
