"""Tests rolling upgrades under write load, following docs/how-to/upgrade.md."""

from contextlib import closing, contextmanager
from functools import partial
from http.client import HTTPException

import pytest

from aspen.state.level import CLUSTER_SETTING, LEVEL
from aspen.state.store.environment import Store
from tests.support.cli.runner import aspen
from tests.support.e2e.clients import sign
from tests.support.e2e.cluster import Cluster, running, started
from tests.support.e2e.load import in_background, publish
from tests.support.e2e.processes import wait_until
from tests.support.releases import FIRST_RELEASE, previous_tree

ZONE = "/v1/zones/up.example"
ZONE_HEADER = "$TTL 300\n@ SOA ns1 host 1 7200 900 1209600 300\n@ NS ns1\nns1 A 192.0.2.1\n"


class OldCluster(Cluster):
    """Three nodes of an earlier build, with a record of the writes that they have acknowledged."""

    def __init__(self, base, tree):
        super().__init__(base, 3)
        self.tree = tree
        for node in self:
            node.tree = self.tree
        self.acknowledged = []
        self.counted = 0
        self.unknown = 0

    def _count(self):
        for node in self:
            try:
                answer = node.request("POST", "/v1/kv/counter", b'{"delta": 1}')
            except ConnectionRefusedError:
                continue
            except (OSError, HTTPException):  # the node stopped before it responded
                self.unknown += 1
                continue
            self.counted += answer.status == 200
            self.unknown += answer.status == 503 and answer.json["error"] == "outcome_unknown"
            return

    @contextmanager
    def under_load(self):
        """Write in the background, and check afterwards that no acknowledged write was lost."""
        publishers = [partial(publish, node, self.acknowledged) for node in self]
        with in_background(self._count, *publishers, pause_s=0.05):
            self.wait_written()
            yield
        self.wait_same_state()
        for node in self:
            assert all(map(node.stored, self.acknowledged))
            assert self.counted <= int(node.read("counter")[1]) <= self.counted + self.unknown

    def wait_written(self):
        count = self.counted + 5
        packets = len(self.acknowledged) + 15
        wait_until(
            lambda: self.counted >= count and len(self.acknowledged) >= packets, "writes make progress", 60
        )

    def replace(self, node, *, back=False):
        """Move leadership away, restart the node with the other version, and wait until it has caught up."""
        if self.leader() is node:
            node.request("POST", "/v1/cluster/transfer-leader", b'{"node_id": %d}' % (node.node_id % 3 + 1))
        assert node.stop() == 0
        if back:
            aspen("node", "compact", "--data-dir", node.data_dir)
        node.tree = self.tree if back else None
        node.start()
        node.wait_ready()
        self.wait_written()
        assert node.resolves(self.acknowledged[0])


@pytest.mark.long
@pytest.mark.full_size
def test_rolling_upgrade_from_the_previous_build(tmp_path):
    cluster = OldCluster(tmp_path, previous_tree())
    with started(cluster), cluster.under_load():
        for node in cluster:
            cluster.replace(node)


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


@pytest.mark.long
def test_rolling_upgrade_from_the_release_raises_the_feature_level(tmp_path):
    first, second, last = cluster = OldCluster(tmp_path, FIRST_RELEASE.tree())
    with started(cluster):
        import_zone(first, 90, 90)
        with cluster.under_load():
            cluster.replace(last)
            cluster.replace(last, back=True)
            cluster.replace(first)
            cluster.replace(second)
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
        cluster.wait_same_state()
        with cluster.under_load():
            cluster.replace(last)
        for node in cluster:
            wait_until(
                lambda node=node: change(node, "192.0.2.4", ttl=5).status == 200,
                "the feature level is raised",
                60,
            )
            assert change(node, f"192.0.2.{10 + node.node_id}").status == 200
            assert ttls(node) == [5]
            import_zone(node, 90, 1)
            assert ttls(node) == [1]
            replace_packet(node)
        assert last.request("POST", ZONE + "/dnssec").json["signed"]
        assert change(first, "192.0.2.20").status == 200
        cluster.wait_same_state()


def test_outdated_version_does_not_start(tmp_path):
    with running(tmp_path, 1, workers=0) as (node,):
        assert node.stop() == 0
        with closing(Store.open(node.data_dir)) as store, store.write() as txn:
            txn.put(CLUSTER_SETTING.encode(), str(LEVEL + 1).encode(), db=store.tables["settings"])
        node.start()
        assert node.process.wait(30) == 1
        assert f"level {LEVEL + 1}, but this version of Aspen supports only level {LEVEL}" in node.log()
        assert "docs/how-to/upgrade.md" in node.log()
