"""A node that lags behind the log is sent a snapshot: over QUIC streams, while all goes on, whatever dies."""

import base64
import itertools
import random
import time

import pytest

from aspen.identity import Identity
from aspen.limits import RAFT_INFLIGHT_BYTES
from tests.support.e2e.clients import sign, texts
from tests.support.e2e.cluster import running
from tests.support.e2e.forked import with_limits
from tests.support.e2e.load import meanwhile
from tests.support.e2e.processes import wait_until

MEGABYTES_IN_FLIGHT = 3 * RAFT_INFLIGHT_BYTES // 2 // 1_000_000
"""More than the leader has on its way to a member that answers nothing."""
CANARY = Identity.generate()


@pytest.fixture(scope="module")
def forgetful(tmp_path_factory):
    """Three nodes that keep little of their logs."""
    base, settings = tmp_path_factory.mktemp("forgetful"), {"ASPEN_LOG_KEEP_ENTRIES": "20"}
    with running(base, 3, settings=settings, enter=with_limits(RAFT_COMPACT_ENTRIES=32)) as cluster:
        yield cluster


class Absence:
    """A follower misses more than the others keep. One key has a packet `before` that, and one `after`."""

    def __init__(self, cluster):
        cluster.restore()
        self.cluster, self.leader, self.node = cluster, cluster.leader(), cluster.followers()[0]
        self.before, self.after = (sign(f"canary={when}", identity=CANARY) for when in ("before", "after"))
        self.packets = [*(sign(f"n={n}") for n in range(100)), self.after]
        self._write("PUT", self.before.path, self.before.payload)
        cluster.wait_stored([self.before])
        self._log_start = len(self.node.log())

    def _write(self, *request):
        wait_until(lambda: self.leader.request(*request).status in (200, 204), "it is stored, whoever leads")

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

    def check_whole(self):
        """The node serves everything, over HTTP and DNS, and has the others' state and no other."""
        self.cluster.wait_ready()
        self.cluster.wait_same_state()
        assert all(map(self.node.stored, self.packets))
        for packet in self.packets[::50]:
            assert self.node.resolves(packet)
            assert self.node.dig(packet.name(), tcp=True).answer
        folder = self.node.data_dir
        current = folder / (folder / "current").read_text().strip()
        wait_until(lambda: list(folder.glob("state-*")) == [current], "the old state is deleted")


def test_a_node_that_was_down_too_long_is_sent_a_snapshot(forgetful):
    away = Absence(forgetful)
    assert away.node.stop() == 0
    away.miss()
    away.start()
    away.wait_logged("snapshot_installed")
    away.check_whole()
    assert away.node.put(sign("from=snapshot")).status == 204


@pytest.mark.long
def test_dns_does_not_notice_that_the_state_is_replaced(forgetful):
    away, answers = Absence(forgetful), []
    wait_until(lambda: away.node.resolves(away.before), "the worker answers")
    workers = away.node.workers_alive()
    with meanwhile(lambda: answers.append(tuple(texts(away.node.dig(away.before.name())))), pause_s=0.01):
        with away.node.paused():
            away.miss(MEGABYTES_IN_FLIGHT)
        away.wait_logged("snapshot_installed")
        away.check_whole()
        wait_until(lambda: answers.count(away.after.texts) > 50, "the worker answers from the new state")
    assert [answer for answer, _ in itertools.groupby(answers)] == [away.before.texts, away.after.texts]
    assert away.node.workers_alive() == workers


@pytest.mark.long
def test_a_node_killed_while_it_takes_a_snapshot_has_the_old_state_or_the_new(forgetful):
    away = Absence(forgetful)
    assert away.node.stop() == 0
    away.miss(MEGABYTES_IN_FLIGHT)
    moments = [("transfer begins", 0.02), ("transfer begins", 0.1), ("received", 0.001), ("received", 0.03)]
    for event, at_most_s in (*moments, ("installed", 0)):
        away.start()
        away.wait_logged(f"snapshot {event}")
        time.sleep(random.uniform(0, at_most_s))
        away.node.kill()
        stored = away.node.tables()["packets"][CANARY.endpoint_id]
        if away.after.payload in stored:
            break
        assert away.before.payload in stored
    away.start()
    away.check_whole()
