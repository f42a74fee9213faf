"""The golden log for lease checkpoints."""

from aspen.state.kv import commands as kv
from tests.support.state.golden_log import Log, golden


@golden
def lease_checkpoints(log: Log) -> None:
    lease = log.apply(kv.LeaseGrant(5_000)).lease
    for spent_ms in (0, 2_000, 1_000, 5_000, 5_001):
        log.apply(kv.LeaseCheckpoint(((lease, lease, spent_ms), (999, 999, spent_ms))))
    log.apply(kv.KvSet(((b"a", b""),), lease))  # This keeps the checkpoint.
    log.apply(kv.LeaseKeepAlive((lease,)))
    log.apply(kv.LeaseCheckpoint(((lease, lease, 1_000),)))  # The lease has been renewed since.
    other = log.apply(kv.KvSet(((b"b", b""),), ttl_ms=5_000)).lease
    log.apply(kv.LeaseCheckpoint(((other, other, 1_000),)))
    log.apply(kv.LeaseExpire(((other, other),)))
    for count in (0, 100, 101):
        log.apply(kv.LeaseCheckpoint(count * ((lease, lease, 1),)))
    log.apply(kv.LeaseCheckpoint(((lease, lease, -1),)))
