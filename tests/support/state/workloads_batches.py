"""The golden log for writes that share a log entry."""

from aspen.state.kv import commands as kv
from aspen.state.kv.validation import may_share
from tests.support.state.golden_log import Dice, Log, golden
from tests.support.state.workloads_random import key_command


@golden
def shared_entries(log: Log) -> None:
    dice = Dice(11)
    for _ in range(200):
        commands = [key_command(dice, log.next_index) for _ in range(1 + dice.below(12))]
        log.apply(kv.KvBatch(tuple(filter(may_share, commands))))
        log.apply(key_command(dice, log.next_index))
        log.time_ms += dice.below(20_000)  # so that idempotency keys expire


@golden
def shared_entry_limits(log: Log) -> None:
    put = kv.KvSet(((b"k", b""),))
    for count in (0, 1, 128, 129):
        log.apply(kv.KvBatch(count * (put,)))
    half = kv.KvSet(((b"k", bytes(1_048_575)),))
    for last in (put, kv.KvDelete((b"k",)), kv.KvIncrement(b"n", 1), kv.KvTxn((), (kv.TxnGet(b"n"),))):
        for size in (1_048_574, 1_048_575):
            log.apply(
                kv.KvBatch((half, kv.KvOnce(b"%d" % log.next_index, kv.KvSet(((b"k", bytes(size)),))), last))
            )
    with_ttl = kv.KvSet(((b"k", b""),), ttl_ms=5_000)
    log.apply(kv.KvBatch((put, with_ttl)))
    log.apply(kv.KvBatch((put, kv.KvSet(((b"", b""),)))))
    for inner in (with_ttl, kv.KvDeleteRange(b"", None), kv.LeaseGrant(5_000), kv.LeaseRevoke(1)):
        log.apply(kv.KvBatch((put, kv.KvOnce(b"once", inner))))
