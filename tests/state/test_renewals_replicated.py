"""Tests real nodes whose renewal journals hold entries that have not been merged yet."""

import time

import pytest

from tests.support.cli.runner import aspen
from tests.support.e2e.clients import sign
from tests.support.e2e.cluster import NodeProcess, running
from tests.support.e2e.forked import with_limits
from tests.support.e2e.renewing import SMALL_JOURNAL, Renewer, journal_rows, renewed, wait_deferring
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def batching_node(tmp_path_factory):
    with running(tmp_path_factory.mktemp("renewals"), 1, enter=with_limits(PKARR_RENEWAL_BATCH_MS=5)) as (
        node,
    ):
        wait_deferring(node)
        yield node


def pending(node):
    """Return a stored packet and its renewal, which is only in the journal."""
    first = sign("state=renewed")
    second = renewed(first)
    rows = journal_rows(node)
    assert [node.put(first).status, node.put(second).status] == [204, 204]
    assert journal_rows(node) == rows + 1
    return first, second


def test_get_returns_the_renewal(batching_node):
    _, second = pending(batching_node)
    assert batching_node.stored(second)


def test_packet_older_than_the_renewal_is_rejected(batching_node):
    first, _ = pending(batching_node)
    assert batching_node.put(first).status == 409


def test_if_match_names_the_renewal(batching_node):
    first, second = pending(batching_node)
    changed = sign("state=changed", identity=first.identity)

    def replace(packet):
        condition = {"If-Match": str(int.from_bytes(packet.payload[64:72], "big"))}
        return batching_node.request("PUT", changed.path, changed.payload, condition).status

    assert [replace(first), replace(second)] == [412, 204]


def test_backup_has_the_renewal(batching_node, tmp_path):
    _, second = pending(batching_node)
    restored = NodeProcess(7, tmp_path / "restored")
    aspen("cluster", "backup", tmp_path / "backup", "--addr", batching_node.addr)
    options = "--data-dir", restored.data_dir, "--node-id", "7", "--address", "127.0.0.1:7304"
    aspen("cluster", "restore", tmp_path / "backup", *options)
    tables = restored.tables()
    assert second.payload in tables["packets"][second.identity.endpoint_id]
    assert tables["packets_by_age"] == batching_node.tables()["packets_by_age"]


def test_worker_answers_beyond_the_first_retention(tmp_path):
    retention_s = 3
    settings = {"ASPEN_PKARR_RETENTION_SECS": str(retention_s)}
    with running(tmp_path, 1, settings=settings, enter=with_limits(PKARR_RENEWAL_BATCH_MS=100)) as (node,):
        wait_deferring(node)
        packet = sign("state=renewed")
        assert node.put(packet).status == 204
        # By then the stored time is older than the cutoff, which workers learn once a second.
        end_s = time.monotonic() + retention_s + 2
        while time.monotonic() < end_s:
            assert node.put(renewed(packet)).status == 204
        assert node.resolves(packet)
        wait_until(lambda: packet.identity.endpoint_id not in node.tables()["packets"], "the packet expires")


def test_members_with_different_journals_agree(tmp_path):
    """One member is killed, and another gets a snapshot, which has no journal."""
    limits = with_limits(**SMALL_JOURNAL, RAFT_COMPACT_ENTRIES=32)
    with running(tmp_path, 3, settings={"ASPEN_LOG_KEEP_ENTRIES": "20"}, enter=limits) as cluster:
        leader = cluster.leader()
        killed, lagging = cluster.followers()
        renewer = Renewer(leader)
        assert lagging.stop() == 0
        with renewer.running():
            behind = leader.status_field("commit_index") + 80
            wait_until(lambda: leader.status_field("commit_index") > behind, "the log has moved on", 60)
            lagging.start()
            wait_until(lambda: '"snapshot_installed"' in lagging.log(), "the snapshot is installed", 60)
            killed.kill()
            renewer.wait_for(30)
            cluster.restore()
            renewer.wait_for(10)
        cluster.wait_same_state()
        aspen("cluster", "check", "--addr", leader.addr)
        for member in cluster:
            renewer.check(member)
