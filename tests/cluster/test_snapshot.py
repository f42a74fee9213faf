"""Tests snapshot transfer over QUIC to a lagging node, while it serves queries and when it crashes."""

import base64
import itertools
import os
import random
import signal
import threading
import time
from functools import partial

import pytest

from aspen.identity import Identity
from aspen.raft.core.state import RAFT_INFLIGHT_BYTES
from aspen.raft.shell import writer
from aspen.raft.shell.snapshots import SnapshotReceiver
from tests.support.e2e.clients import sign, texts
from tests.support.e2e.cluster import running, wait_settled
from tests.support.e2e.forked import with_limits
from tests.support.e2e.load import in_background
from tests.support.tiers import matrix
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

MEGABYTES_IN_FLIGHT = 3 * RAFT_INFLIGHT_BYTES // 2 // 1_000_000
"""More data than the leader keeps in flight to an unresponsive member."""
CANARY = Identity.generate()


@pytest.fixture(scope="module")
def short_log_cluster(tmp_path_factory):
    """Yield three nodes that compact their logs aggressively."""
    base = tmp_path_factory.mktemp("forgetful")
    settings = {"ASPEN_LOG_KEEP_ENTRIES": "20"}
    with running(base, 3, settings=settings, enter=with_limits(RAFT_COMPACT_ENTRIES=32)) as cluster:
        yield cluster


class LaggingFollower:
    """A follower that misses more entries than the leader retains.

    `before` and `after` are the packets of one key from before and after the gap.
    """

    def __init__(self, cluster):
        cluster.restore()
        self.cluster = cluster
        self.leader = cluster.leader()
        self.node = cluster.followers()[0]
        self.before, self.after = (sign(f"canary={when}", identity=CANARY) for when in ("before", "after"))
        self.packets = [*(sign(f"n={n}") for n in range(100)), self.after]
        self._write("PUT", self.before.path, self.before.payload)
        cluster.wait_stored([self.before])
        self._log_start = len(self.node.log())

    def _write(self, *request):
        wait_until(lambda: self.leader.request(*request).status in (200, 204), "the write succeeds")

    def miss(self, megabytes=0):
        for number in range(megabytes):
            keys = [base64.b64encode(b"bulk/%d/%d" % (number, n)).decode() for n in range(100)]
            values = {key: base64.b64encode(random.randbytes(10_000)).decode() for key in keys}
            self._write("POST", "/v1/kv", {"pairs": [{"key": key, "value": values[key]} for key in keys]})
        for packet in self.packets:
            self._write("PUT", packet.path, packet.payload)

    def start(self):
        self._log_start = len(self.node.log())
        self.node.start()

    def wait_logged(self, event):
        wait_until(lambda: f'"{event}"' in self.node.log()[self._log_start :], event, 60, poll_s=0.002)

    def check_caught_up(self):
        """Check that the node serves all packets, has the same state as the others and deletes its
        old state.
        """
        wait_settled(*self.cluster)
        self.cluster.wait_same_state()
        assert all(map(self.node.stored, self.packets))
        for packet in self.packets[::50]:
            assert self.node.resolves(packet)
            assert self.node.dig(packet.name(), tcp=True).answer
        folder = self.node.data_dir
        current = folder / (folder / "current").read_text().strip()
        wait_until(lambda: list(folder.glob("state-*")) == [current], "the old state is deleted")


def test_lagging_node_receives_a_snapshot(short_log_cluster):
    lag = LaggingFollower(short_log_cluster)
    assert lag.node.stop() == 0
    lag.miss()
    lag.start()
    lag.wait_logged("snapshot_installed")
    lag.check_caught_up()
    assert lag.node.put(sign("from=snapshot")).status == 204


def test_dns_is_uninterrupted_by_a_snapshot_install(short_log_cluster):
    lag = LaggingFollower(short_log_cluster)
    answers = []
    wait_until(lambda: lag.node.resolves(lag.before), "the worker answers")
    workers = lag.node.workers_alive()
    with in_background(lambda: answers.append(tuple(texts(lag.node.dig(lag.before.name())))), pause_s=0.01):
        with lag.node.paused():
            lag.miss(MEGABYTES_IN_FLIGHT)
        lag.wait_logged("snapshot_installed")
        lag.check_caught_up()
        wait_until(lambda: answers.count(lag.after.texts) > 50, "the worker answers from the new state")
    assert [answer for answer, _ in itertools.groupby(answers)] == [lag.before.texts, lag.after.texts]
    assert lag.node.workers_alive() == workers


def test_snapshot_install_is_atomic_under_crashes(short_log_cluster):
    lag = LaggingFollower(short_log_cluster)
    assert lag.node.stop() == 0
    lag.miss(MEGABYTES_IN_FLIGHT)
    moments = [("fetch_started", 0.02), ("fetch_started", 0.1), ("received", 0.001), ("received", 0.03)]
    for event, at_most_s in (*moments, ("installed", 0)):
        lag.start()
        lag.wait_logged(f"snapshot_{event}")
        time.sleep(random.uniform(0, at_most_s))
        lag.node.kill()
        stored = lag.node.tables()["packets"][CANARY.endpoint_id]
        if lag.after.payload in stored:
            break
        assert lag.before.payload in stored
    lag.start()
    lag.check_caught_up()


def terminate_after(step):
    """Send SIGTERM after a step of the install, and hold the writer until the shutdown has reached it."""
    perform = getattr(writer, step)
    close = SnapshotReceiver.close
    closed = threading.Event()

    def perform_and_terminate(*arguments):
        perform(*arguments)
        os.kill(os.getpid(), signal.SIGTERM)
        closed.wait(60)

    async def close_and_resume(receiver):
        await close(receiver)
        closed.set()

    setattr(writer, step, perform_and_terminate)
    SnapshotReceiver.close = close_and_resume


@pytest.mark.parametrize("step", matrix(["move_log", "make_current"], in_ci=["make_current"]))
def test_stopping_node_finishes_a_snapshot_install(short_log_cluster, monkeypatch, step):
    lag = LaggingFollower(short_log_cluster)
    assert lag.node.stop() == 0
    lag.miss()
    with monkeypatch.context() as patch:
        patch.setattr(lag.node, "enter", partial(terminate_after, step))
        lag.start()
    assert lag.node.process.wait(90) == 0
    lag.wait_logged("snapshot_installed")
    assert "node_halted" not in lag.node.log()
    assert lag.after.payload in lag.node.tables()["packets"][CANARY.endpoint_id]
    lag.start()
    lag.check_caught_up()
