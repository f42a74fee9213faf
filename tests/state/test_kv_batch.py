"""Writes that share a log entry behave as if each had its own."""

import pytest

from aspen.base import limits
from aspen.state.commands import Rejected, encode_command
from aspen.state.kv import commands as kv
from aspen.state.kv.validation import may_share
from aspen.state.state_hash import hash_state
from tests.support.state.golden_log import Dice
from tests.support.state.state_member import Member
from tests.support.state.workloads_random import key_command

PUT = kv.KvSet(((b"key", b"value"),))
WITH_TTL = kv.KvSet(((b"key", b"value"),), ttl_ms=5_000)


def state_of(member):
    with member.store.read() as txn:
        return hash_state(txn, member.store.tables)


@pytest.mark.parametrize("seed", range(8))
def test_batch_equals_its_commands_in_order(monkeypatch, seed):
    monkeypatch.setattr("aspen.base.limits.format.KV_HISTORY_EVENTS", 1 + 10 * seed)
    monkeypatch.setattr("aspen.base.limits.format.KV_REQUESTS", 4 + 4 * seed)
    dice = Dice(seed)
    together, apart = Member(), Member()
    for _ in range(100):
        commands = [key_command(dice, together.index) for _ in range(dice.below(20))]
        shared = (PUT, *filter(may_share, commands))
        results = together.apply(kv.KvBatch(shared)).results
        assert results == tuple(map(apart.apply, shared))
        apart.index = together.index  # Leases take their IDs from it.
        for command in commands:
            if not may_share(command):
                assert together.apply(command) == apart.apply(command)
        assert state_of(together) == state_of(apart)
        together.time_ms = apart.time_ms = together.time_ms + dice.below(100_000)


@pytest.mark.parametrize(
    "command",
    [
        WITH_TTL,
        kv.KvOnce(b"id", WITH_TTL),
        kv.KvOnce(b"id", kv.KvDeleteRange(b"", None)),
        kv.KvOnce(b"id", kv.LeaseGrant(5_000)),
        kv.KvOnce(b"id", kv.LeaseKeepAlive((1,))),
        kv.KvOnce(b"id", kv.LeaseRevoke(1)),
    ],
)
def test_batch_is_rejected_whole_if_a_command_needs_its_own_entry(command):
    member = Member()
    assert not may_share(command)
    assert isinstance(member.apply(kv.KvBatch((PUT, command))), Rejected)
    assert member.keys() == []


def test_largest_batch_fits_into_a_log_entry():
    most = 2**64 - 1
    parts = 3 * limits.KV_BATCH_KEYS * limits.KV_BATCH_COMMANDS
    keys = [bytes([number]) * (limits.KV_COMMAND_BYTES // parts) for number in range(limits.KV_BATCH_KEYS)]
    compares = tuple(kv.Compare(key, kv.CompareTarget.LEASE, kv.Comparison.LESS, most) for key in keys)
    puts = tuple(kv.TxnPut(key, b"", most) for key in keys)
    once = kv.KvOnce(bytes(limits.KV_REQUEST_ID_BYTES), kv.KvTxn(compares, puts, puts))
    batch = kv.KvBatch(limits.KV_BATCH_COMMANDS * (once,))
    assert isinstance(Member().apply(batch), kv.KvBatchResult)
    assert len(encode_command(batch)) < 0.9 * limits.RAFT_ENTRY_BYTES
