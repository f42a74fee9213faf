"""Tests membership changes under load, removed members and the detection of a diverged replica."""

import itertools
import os
import shutil
import signal
import time
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from aspen.state.store.environment import Store
from tests.support.cli.runner import Exit
from tests.support.e2e.cluster import NodeProcess, running, wait_settled
from tests.support.e2e.forked import with_limits
from tests.support.e2e.load import in_background
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

THREE_VOTERS = dict.fromkeys((1, 2, 3), "voter")
short_removal_grace = with_limits(NODE_REMOVED_MS=200)
"""Shortens the minute that a removed node waits in case it is added again."""


def change(node, *arguments):
    """Run `aspen cluster …` and return the resulting role of each member."""
    return {
        each["node_id"]: each["role"] for each in node.cli_json("cluster", *map(str, arguments))["members"]
    }


@pytest.fixture
def stranger(tmp_path):
    """Yield a function that starts a node with the cluster secret, no peers and another node's settings."""

    def start(node_id, like):
        node = NodeProcess(node_id, tmp_path / f"stranger-{node_id}", workers=0)
        node.settings = like.settings
        node.enter = like.enter
        stack.enter_context(node)
        wait_until(node.status, f"{node} runs")
        return node

    with ExitStack() as stack:
        yield start


def test_resizing_from_1_to_3_to_5_to_3_under_load(tmp_path, stranger):
    """No acknowledged write is lost, and no write waits for an election, which would take a minute here."""
    settings = {"ASPEN_ELECTION_TIMEOUT_MIN_MS": "50000", "ASPEN_ELECTION_TIMEOUT_MAX_MS": "60000"}
    propose_ms = 9_000  # This is nearly as long as the client waits.
    patient = with_limits(RAFT_PROPOSE_MS=propose_ms)
    acknowledged = set()
    numbers = itertools.count()

    def write():
        number = next(numbers)
        start_s = time.monotonic()
        targets = serving
        status = targets[number % len(targets)].request("PUT", f"/v1/kv/load-{number}", b"v").status
        if status == 200:
            acknowledged.add(b"load-%d" % number)
        assert status == 200 or time.monotonic() - start_s < propose_ms / 1_000, "a write timed out"

    def wait_written():
        goal = len(acknowledged) + 20
        wait_until(lambda: len(acknowledged) >= goal, "writes make progress")

    with running(tmp_path, 1, workers=0, settings=settings, enter=patient) as cluster:
        nodes = cluster.nodes
        serving = list(cluster)
        with in_background(write, write, write, pause_s=0.03):
            for size in (3, 5):
                for n in (size - 1, size):
                    nodes.append(stranger(n, nodes[0]))
                    assert change(nodes[-2], "add-learner", nodes[-1].as_peer)[n] == "learner"
                voters = range(1, size + 1)
                assert change(nodes[1], "change-membership", *voters) == dict.fromkeys(voters, "voter")
                serving = list(nodes)
                wait_settled(*cluster)
                wait_written()
            assert cluster.leader() is nodes[0]
            # Stop sending writes to the departing members.
            removed = nodes[:2]
            serving = nodes[2:]
            assert change(nodes[3], "change-membership", 3, 4, 5) == dict.fromkeys((3, 4, 5), "voter")
            wait_written()
        assert nodes[2].cli_json("cluster", "check")["consistent"] is True
        for node in serving:
            assert acknowledged <= node.tables()["kv"].keys()
        for node in removed:
            node.wait_removed()
            for path in ("/readyz", "/readyz?for=dns", "/health"):
                assert node.request("GET", path).status == 503
            assert "node_removed" in node.log()
            assert node.request("PUT", "/v1/kv/k", b"v").status == 503


def test_rolled_back_member_is_removed_and_replaced(tmp_path, stranger):
    with running(tmp_path, 3, workers=0) as cluster:
        leader = cluster.leader()
        (other, removed) = cluster.followers()
        removed.stop()
        shutil.copytree(removed.data_dir, tmp_path / "copy")
        cluster.restore()
        for _ in range(5):
            assert removed.request("PUT", "/v1/kv/k", b"v").status == 200
        removed.stop()
        shutil.rmtree(removed.data_dir)
        (tmp_path / "copy").rename(removed.data_dir)
        removed.start()
        assert removed.process.wait(60) == Exit.NO_MEMBER
        assert "data was rolled back" in removed.log()
        assert "delete its data directory" in removed.log()
        assert "Traceback" not in removed.log()

        assert removed.node_id not in change(other, "remove", removed.node_id)
        removed.start()
        removed.wait_removed()
        assert "another member" in removed.log()
        wait_until(lambda: leader.status_field("refusals").get("removed"), "the refusal is counted")
        assert "removed" in leader.status_field("recent_refusals")
        term = leader.status_field("term")
        removed.stop()
        removed.enter = short_removal_grace
        removed.start()
        assert removed.process.wait(60) == Exit.NO_MEMBER
        assert "this node was removed from its cluster. To use this machine again" in removed.log()

        # The machine is wiped and rejoins with a new key under the same node ID.
        replacement = cluster.nodes[cluster.nodes.index(removed)] = stranger(removed.node_id, leader)
        change(other, "add-learner", replacement.as_peer)
        assert change(replacement, "promote", replacement.node_id) == THREE_VOTERS
        assert replacement.request("PUT", "/v1/kv/k", b"v").status == 200
        assert leader.status_field("term") == term

        # A learner never campaigns, so it learns of its removal when it reconnects.
        learner = stranger(4, leader)
        change(leader, "add-learner", learner.as_peer)
        added = leader.status_field("commit_index")
        wait_until(
            lambda: learner.status_field("applied_index", 0) >= added, "the learner has stored the membership"
        )
        learner.kill()
        change(leader, "remove", 4)
        learner.start()
        learner.wait_removed()
        change(other, "transfer-leader", replacement.node_id)
        assert cluster.leader() is replacement
        assert leader.request("PUT", "/v1/kv/k", b"w").status == 200


def test_bootstrap_by_command_and_divergence_check(tmp_path):
    with running(tmp_path, 3, workers=0, found=False) as cluster:
        one, two, three = cluster
        assert one.cli_json("cluster", "promote", "2", code=1)["error"] == "not_initialized"
        assert change(one, "init", "--member", two.as_peer, "--member", three.as_peer) == THREE_VOTERS
        wait_settled(*cluster)
        assert two.cli_json("cluster", "init", code=1)["error"] == "invalid_request"
        for node in cluster:
            assert node.request("PUT", f"/v1/kv/key-{node.node_id}", b"true").status == 200
        assert two.cli_json("cluster", "snapshot")["node_id"] == 2
        assert two.cli_json("cluster", "remove", "9", code=3)["error"] == "unknown_node"
        answer = two.cli_json("cluster", "check")
        assert answer["consistent"] is True
        assert len({member["hash"] for member in answer["members"]}) == 1

        corrupted = cluster.followers()[0]
        corrupted.stop()
        with (
            closing(Store.open(corrupted.data_dir)) as store,
            store.write() as txn,
        ):  # simulate disk corruption
            value = txn.get(b"key-2", db=store.tables["kv"])
            txn.put(b"key-2", value[:-1] + bytes([value[-1] ^ 1]), db=store.tables["kv"])
        cluster.leader().cli_json("cluster", "check", "--timeout", "1", code=4)
        corrupted.start()
        corrupted.wait_responding()  # a node that knows it has diverged is not ready
        cluster.leader()
        corrupted.request("POST", "/v1/cluster/check", b"{}", timeout_s=40)
        wait_until(lambda: "store_repaired" in corrupted.log(), "it has repaired itself")
        wait_settled(*cluster)
        assert corrupted.cli_json("cluster", "check")["consistent"] is True
        assert corrupted.request("GET", "/v1/kv/key-2").body == one.request("GET", "/v1/kv/key-2").body


def crash_while_archiving():
    short_removal_grace()
    replace = os.replace

    def killed(source, target):
        if Path(target).parent.name.startswith("removed-") and Path(source).is_dir():
            os.kill(os.getpid(), signal.SIGKILL)
        replace(source, target)

    os.replace = killed


def test_voter_removed_while_down_rejoins_with_a_new_identity(tmp_path):
    settings = {"ASPEN_AUTO_CLUSTER": "3", "ASPEN_REPLACE_AFTER_SECS": "1800"}
    with running(tmp_path, 3, workers=0, found=False, settings=settings) as cluster:
        wait_settled(*cluster)
        member, _, away = cluster
        for name, away.enter in (("killed", crash_while_archiving), ("whole", short_removal_grace)):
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
            wait_until(lambda: member.roles() == THREE_VOTERS, "the node is a voter again", 60)
            wait_settled(away)
            (folder,) = away.data_dir.glob("removed-*")
            assert away.status_field("old_data_dir") == str(folder)
            assert (folder / "identity.key").read_text() == key
            assert (away.data_dir / "identity.key").read_text() != key
            with closing(Store.open(folder, read_only=True)) as former, former.read() as txn:
                assert txn.get(name.encode(), db=former.tables["kv"])
            (folder / "identity.key").unlink()  # the node must restart without the archived key
