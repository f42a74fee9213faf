"""Members come and go while real nodes serve; whoever is gone says so; a replica that lies is found."""

import itertools
import os
import shutil
import signal
import time
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from aspen.limits import RAFT_PROPOSE_MS
from aspen.state.store.environment import Store
from tests.support.cli.runner import Exit
from tests.support.e2e.cluster import NodeProcess, running
from tests.support.e2e.forked import with_limits
from tests.support.e2e.load import meanwhile
from tests.support.e2e.processes import wait_until

THREE_VOTERS = dict.fromkeys((1, 2, 3), "voter")
learns_soon = with_limits(NODE_REMOVED_MS=200)
"""The node's process doesn't wait a minute for somebody to add it again."""


def change(node, *arguments):
    """The members' roles after `aspen cluster …`."""
    return {each["node_id"]: each["role"] for each in node.told("cluster", *map(str, arguments))["members"]}


@pytest.fixture
def stranger(tmp_path):
    """Starts a node that knows the cookie, and nobody; it is configured like another one."""

    def start(node_id, like):
        node = NodeProcess(node_id, tmp_path / f"stranger-{node_id}", profile=like.profile, workers=0)
        node.settings = like.settings
        stack.enter_context(node)
        wait_until(node.status, f"{node} runs")
        return node

    with ExitStack() as stack:
        yield start


@pytest.mark.long
def test_one_three_five_three_under_load(tmp_path, stranger):
    """Nothing acknowledged is lost, and no write waits for an election, which would take a minute."""
    settings = {"ASPEN_ELECTION_TIMEOUT_MIN_MS": "50000", "ASPEN_ELECTION_TIMEOUT_MAX_MS": "60000"}
    acknowledged, numbers = set(), itertools.count()

    def write():
        number, began, through = next(numbers), time.monotonic(), serving
        status = through[number % len(through)].request("PUT", f"/v1/kv/load-{number}", b"v").status
        if status == 200:
            acknowledged.add(b"load-%d" % number)
        assert status == 200 or time.monotonic() - began < RAFT_PROPOSE_MS / 1_000, "a write was forgotten"

    def wait_written():
        goal = len(acknowledged) + 20
        wait_until(lambda: len(acknowledged) >= goal, "writes go on")

    with running(tmp_path, 1, profile="default", workers=0, settings=settings) as cluster:
        nodes, serving = cluster.nodes, list(cluster)
        with meanwhile(write, write, write, pause_s=0.03):
            for size in (3, 5):
                for n in (size - 1, size):
                    nodes.append(stranger(n, nodes[0]))
                    assert change(nodes[-2], "add-learner", nodes[-1].as_peer)[n] == "learner"
                voters = range(1, size + 1)
                assert change(nodes[1], "change-membership", *voters) == dict.fromkeys(voters, "voter")
                serving = list(nodes)
                cluster.wait_ready()
                wait_written()
            assert cluster.leader() is nodes[0]
            gone, serving = nodes[:2], nodes[2:]  # no new writes go to those who leave
            assert change(nodes[3], "change-membership", 3, 4, 5) == dict.fromkeys((3, 4, 5), "voter")
            wait_written()
        assert nodes[2].told("cluster", "check")["alike"] is True
        for node in serving:
            assert acknowledged <= node.tables()["kv"].keys()
        for node in gone:
            node.wait_removed()
            for path in ("/readyz", "/readyz?for=dns", "/health"):
                assert node.request("GET", path).status == 503
            assert "node_removed" in node.log()
            assert node.request("PUT", "/v1/kv/k", b"v").status == 503


@pytest.mark.long
def test_a_member_whose_data_is_set_back_is_removed_told_so_and_comes_back_as_another(tmp_path, stranger):
    settings = {"ASPEN_ELECTION_TIMEOUT_MIN_MS": "1000", "ASPEN_ELECTION_TIMEOUT_MAX_MS": "1200"}
    with running(tmp_path, 3, workers=0, settings=settings) as cluster:
        leader, (other, gone) = cluster.leader(), cluster.followers()
        gone.stop()
        shutil.copytree(gone.data_dir, tmp_path / "copy")
        cluster.restore()
        for _ in range(5):
            assert gone.request("PUT", "/v1/kv/k", b"v").status == 200
        gone.stop()
        shutil.rmtree(gone.data_dir)
        (tmp_path / "copy").rename(gone.data_dir)
        gone.start()
        assert gone.process.wait(60) == Exit.NO_MEMBER
        assert "data was rolled back" in gone.log()
        assert "delete its data directory" in gone.log()
        assert "Traceback" not in gone.log()

        assert gone.node_id not in change(other, "remove", gone.node_id)
        gone.start()
        gone.wait_removed()
        assert "another member" in gone.log()
        wait_until(lambda: leader.says("refusals").get("removed"), "the refusal is counted")
        term = leader.says("term")
        gone.stop()
        gone.enter = learns_soon
        gone.start()
        assert gone.process.wait(60) == Exit.NO_MEMBER
        assert "this node was removed from its cluster. To use this machine again" in gone.log()

        # Its machine, wiped: another key under the same node id.
        anew = cluster.nodes[cluster.nodes.index(gone)] = stranger(gone.node_id, leader)
        change(other, "add-learner", anew.as_peer)
        assert change(anew, "promote", anew.node_id) == THREE_VOTERS
        assert anew.request("PUT", "/v1/kv/k", b"v").status == 200
        assert leader.says("term") == term

        # A learner never stands for election: it finds out when it knocks.
        learner = stranger(4, leader)
        change(leader, "add-learner", learner.as_peer)
        added = leader.says("commit_index")
        wait_until(lambda: learner.says("applied_index", 0) >= added, "the learner has stored the membership")
        learner.kill()
        change(leader, "remove", 4)
        learner.start()
        learner.wait_removed()
        change(other, "transfer-leader", anew.node_id)
        assert cluster.leader() is anew
        assert leader.request("PUT", "/v1/kv/k", b"w").status == 200


def test_a_cluster_is_founded_from_the_outside_and_finds_a_replica_that_differs(tmp_path):
    with running(tmp_path, 3, workers=0, found=False) as cluster:
        one, two, three = cluster
        assert one.told("cluster", "promote", "2", code=1)["error"] == "not_initialized"
        assert change(one, "init", "--member", two.as_peer, "--member", three.as_peer) == THREE_VOTERS
        cluster.wait_ready()
        assert two.told("cluster", "init", code=1)["error"] == "invalid_request"
        for node in cluster:
            assert node.request("PUT", f"/v1/kv/key-{node.node_id}", b"true").status == 200
        assert two.told("cluster", "snapshot")["node_id"] == 2
        assert two.told("cluster", "remove", "9", code=3)["error"] == "unknown_node"
        answer = two.told("cluster", "check")
        assert answer["alike"] is True
        assert len({member["hash"] for member in answer["members"]}) == 1

        liar = cluster.followers()[0]
        liar.stop()
        with closing(Store.open(liar.data_dir)) as store, store.write() as txn:  # as a broken disk might
            value = txn.get(b"key-2", db=store.tables["kv"])
            txn.put(b"key-2", value[:-1] + bytes([value[-1] ^ 1]), db=store.tables["kv"])
        cluster.leader().told("cluster", "check", "--timeout", "1", code=4)
        liar.start()
        liar.wait_answers()  # it isn't ready once it knows that it has diverged
        cluster.leader()
        for node in cluster:
            members = node.told("cluster", "check", code=1)["members"]
            assert [each["node_id"] for each in members if each["state"] == "differs"] == [liar.node_id]


def dies_in_the_move():
    learns_soon()
    replace = os.replace

    def killed(source, target):
        if Path(target).parent.name.startswith("removed-") and Path(source).is_dir():
            os.kill(os.getpid(), signal.SIGKILL)
        replace(source, target)

    os.replace = killed


@pytest.mark.long
def test_a_voter_that_was_removed_while_it_was_away_joins_anew(tmp_path):
    settings = {"ASPEN_AUTO_CLUSTER": "3", "ASPEN_REPLACE_AFTER_SECS": "1800"}
    with running(tmp_path, 3, workers=0, found=False, settings=settings) as cluster:
        cluster.wait_ready()
        member, _, away = cluster
        for name, away.enter in (("killed", dies_in_the_move), ("whole", learns_soon)):
            key = (away.data_dir / "identity.key").read_text()
            assert member.request("PUT", f"/v1/kv/{name}", b"v").status == 200
            cluster.wait_caught_up()
            away.kill()
            change(member, "remove", 3)
            away.start()
            if name == "killed":
                assert away.process.wait(60) == -signal.SIGKILL
                assert not (away.data_dir / "joined.toml").exists()
                assert list(away.data_dir.glob("state-*"))
                away.enter = None
                away.start()
            wait_until(lambda: member.roles() == THREE_VOTERS, "it votes again", 60)
            away.wait_ready()
            (folder,) = away.data_dir.glob("removed-*")
            assert away.says("former_data") == str(folder)
            assert (folder / "identity.key").read_text() == key
            assert (away.data_dir / "identity.key").read_text() != key
            with closing(Store.open(folder, read_only=True)) as former, former.read() as txn:
                assert txn.get(name.encode(), db=former.tables["kv"])
            (folder / "identity.key").unlink()  # nobody needs it, and the node starts again without it
