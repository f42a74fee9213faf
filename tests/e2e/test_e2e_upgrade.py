"""A cluster is upgraded node by node, as docs/operating.md says, while clients write."""

from __future__ import annotations

import json
import threading
import time
from dataclasses import dataclass, field
from http.client import HTTPException

import pytest
from clients import Answer, Published, sign
from cluster import Cluster, NodeProcess, running, started
from earlier_builds import earlier, released, tree_of
from processes import wait_until

from aspen.services.offline import compact_store
from aspen.state.level import CLUSTER_SETTING, LEVEL
from aspen.state.store.environment import Store

PAUSE_S = 0.05


@dataclass
class Load:
    """Clients that write packets and a key at every node, until told to stop."""

    cluster: Cluster
    acknowledged: list[Published] = field(default_factory=list)
    counted: int = 0
    """Increments of one counter that were acknowledged."""
    unknown: int = 0
    """Increments whose outcome is not known: the node went away before it answered."""
    refused: int = 0
    longest_gap_s: float = 0.0
    """Between two writes that were acknowledged, by whichever node."""
    _ended: threading.Event = field(default_factory=threading.Event)
    _lock: threading.Lock = field(default_factory=threading.Lock)
    _last: float = field(default_factory=time.monotonic)

    def __enter__(self) -> Load:
        jobs = [(self._publish, node) for node in self.cluster] + [(self._count, None)]
        self._threads = [threading.Thread(target=job, args=(node,)) for job, node in jobs]
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ended.set()
        for thread in self._threads:
            thread.join()

    def _note(self) -> None:
        now = time.monotonic()
        with self._lock:
            self.longest_gap_s = max(self.longest_gap_s, now - self._last)
            self._last = now

    def _publish(self, node: NodeProcess) -> None:
        number = 0
        while not self._ended.wait(PAUSE_S):
            number += 1
            packet = sign(f"node={node.node_id}", f"number={number}")
            try:
                status = node.put(packet).status
            except (OSError, HTTPException):
                continue  # it is being upgraded
            if status == 204:
                self.acknowledged.append(packet)
                self._note()
            else:
                self.refused += 1

    def _count(self, _: None) -> None:
        while not self._ended.wait(PAUSE_S):
            for node in self.cluster:
                try:
                    answer = node.request("POST", "/v1/kv/counter", b'{"delta": 1}')
                except ConnectionRefusedError:
                    continue
                except (OSError, HTTPException):
                    self.unknown += 1
                    continue
                if answer.status == 200:
                    self.counted += 1
                    self._note()
                elif answer.status == 503 and answer.json["error"] == "outcome_unknown":
                    self.unknown += 1
                break


def upgrade(cluster: Cluster, node: NodeProcess) -> None:
    """One node: have another lead, stop it, start the new version, wait until it has caught up."""
    if cluster.leader(30) is node:
        other = next(each for each in cluster if each is not node)
        node.request("POST", "/v1/cluster/transfer-leader", b'{"node_id": %d}' % other.node_id)
    assert node.stop(30) == 0
    node.tree = None
    node.start()
    node.wait_ready(60)


def there_and_back(cluster: Cluster, node: NodeProcess) -> None:
    """Upgrade one node, and return it to the old version, which writes to its store."""
    old = node.tree
    upgrade(cluster, node)
    assert node.stop(30) == 0
    compact_store(node.data_dir)
    node.tree = old
    node.start()
    node.wait_ready(60)


@pytest.mark.parametrize("find", [earlier, released])
def test_a_rolling_upgrade_under_load_loses_nothing(tmp_path, find):
    commit, old = tree_of(tmp_path / "old", find)
    cluster = Cluster(tmp_path, 3)
    for node in cluster:
        node.tree = old
    with started(cluster):
        with Load(cluster) as load:
            wait_until(lambda: load.counted >= 20 and len(load.acknowledged) >= 60, "a load on the old", 60)
            if find is released:
                there_and_back(cluster, cluster.node(3))
            for node in cluster:
                before = load.counted, len(load.acknowledged)
                upgrade(cluster, node)
                wait_until(
                    lambda before=before: (  # type: ignore[misc]
                        load.counted >= before[0] + 10 and len(load.acknowledged) >= before[1] + 30
                    ),
                    f"writes go on with {node} upgraded",
                    60,
                )
                assert node.resolves(load.acknowledged[0])
        print(
            f"upgrade from {commit[:12]}: {len(load.acknowledged)} packets and {load.counted} increments "
            f"acknowledged, {load.refused} refused, {load.unknown} of unknown outcome, "
            f"longest gap {load.longest_gap_s:.2f} s"
        )
        assert all(node.tree is None for node in cluster)
        cluster.wait_caught_up(60)
        for node in cluster:
            missing = [packet for packet in load.acknowledged if not node.stored(packet)]
            assert missing == []
            counter = node.request("GET", "/v1/kv/counter", headers={"Accept": "application/octet-stream"})
            assert load.counted <= int(counter.body) <= load.counted + load.unknown
        cluster.wait_same_state()


ZONE = "/v1/zones/up.example"
BEGINNING = "$TTL 300\n@ SOA ns1 host 1 7200 900 1209600 300\n@ NS ns1\nns1 A 192.0.2.1\n"


def test_records_are_changed_and_imported_while_an_upgrade_to_a_new_level_is_under_way(
    tmp_path,
):
    _, old = tree_of(tmp_path / "old", released)
    cluster = Cluster(tmp_path, 3)
    for node in cluster:
        node.tree = old
    first, second, last = cluster

    def change(node: NodeProcess, address: str, **more: object) -> Answer:
        one = {"op": "add", "name": "www", "type": "A", "data": [address], **more}
        return node.request("POST", ZONE + "/records", json.dumps({"changes": [one]}).encode())

    def bring_in(node: NodeProcess, *, ttls: tuple[int, int]) -> None:
        records = "".join(f"www {ttl} A 192.0.2.{ttl}\n" for ttl in ttls)
        assert node.request("POST", ZONE + "/import", (BEGINNING + records).encode()).status == 200

    def ttl(node: NodeProcess) -> int:
        answer = node.request("GET", ZONE + "/records?name=www&type=A").json
        assert len(answer["records"]) == 1
        return int(answer["records"][0]["ttl"])

    def replace_packet(node: NodeProcess) -> None:
        """Two packets that name the same one: the first takes its place."""
        one = sign("number=1")
        assert node.put(one).status == 204
        name = {"If-Match": str(int.from_bytes(one.payload[64:72], "big"))}
        others = [sign(f"number={number}", identity=one.identity) for number in (2, 3)]
        said = [node.request("PUT", each.path, each.payload, name).status for each in others]
        assert said == [204, 412]

    def versions(node: NodeProcess) -> list[str]:
        return [member["version"] for member in (node.status() or {"members": []})["members"]]

    with started(cluster):
        bring_in(first, ttls=(90, 90))
        for node in (first, second):
            upgrade(cluster, node)
        version = (first.status() or {})["version"]
        wait_until(lambda: versions(first) == [version, version, ""], "they tell how far the upgrade is")
        for node in (first, second):
            replace_packet(node)
            bring_in(node, ttls=(90, 120))
            assert change(node, f"192.0.2.{node.node_id}").status == 200
            assert ttl(last) == 90
            refused = change(node, "192.0.2.3", ttl=5)
            assert (refused.status, refused.json["error"]) == (503, "level_too_low")
            refused = node.request("POST", ZONE + "/dnssec")
            assert (refused.status, refused.json["error"]) == (503, "level_too_low")
        assert change(last, "192.0.2.9", ttl=100).status == 200
        cluster.wait_same_state()
        upgrade(cluster, last)
        for node in cluster:
            wait_until(lambda node=node: change(node, "192.0.2.4", ttl=5).status == 200, "the new level", 60)  # type: ignore[misc]
            assert change(node, f"192.0.2.{10 + node.node_id}").status == 200
            assert ttl(node) == 5
            bring_in(node, ttls=(90, 1))
            assert ttl(node) == 1
            replace_packet(node)
        assert last.request("POST", ZONE + "/dnssec").json["signed"]
        assert change(first, "192.0.2.20").status == 200
        cluster.wait_same_state()


def test_a_version_that_is_too_old_says_so_and_does_not_start(tmp_path):
    with running(tmp_path, 1) as cluster:
        (node,) = cluster
        assert node.stop() == 0
        store = Store.open(node.data_dir)
        with store.write() as txn:
            txn.put(CLUSTER_SETTING.encode(), str(LEVEL + 1).encode(), db=store.tables["settings"])
        store.close()
        node.start()
        assert node.process is not None
        assert node.process.wait(30) == 1
        assert f"commands of level {LEVEL + 1}, and this version of Aspen knows level {LEVEL}" in node.log()
        assert "docs/operating.md" in node.log()
