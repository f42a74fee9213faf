"""A rollback may lose the renewal that followed a checkpoint, so leases restart with their full TTL."""

from aspen.api import KvClient
from aspen.state.kv.commands import LeaseCheckpoint
from tests.support.cli.runner import aspen
from tests.support.real_node import node_in_thread, url_of
from tests.support.state.state_member import Member
from tests.support.state.stores import opened


def spent_ms(data_dir, lease: int) -> int:
    with opened(data_dir) as store:
        return Member(store).lease(lease).spent_ms


def test_restore_clears_checkpoints(tmp_path):
    backup = tmp_path / "backup"
    with node_in_thread(tmp_path / "old") as thread:
        node = thread.node
        lease = thread.run(KvClient(node).grant(60_000)).lease
        thread.run(node.proposer.propose(LeaseCheckpoint(((lease, lease, 30_000),))))
        aspen("cluster", "backup", backup, "--addr", url_of(node))
    member = ("--node-id", "1", "--address", "127.0.0.1:7300")
    aspen("cluster", "restore", backup, "--data-dir", tmp_path / "new", *member)
    assert spent_ms(tmp_path / "old", lease) == 30_000
    assert spent_ms(tmp_path / "new", lease) == 0
