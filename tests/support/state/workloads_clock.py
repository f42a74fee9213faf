"""The golden log of `ClockRewind`."""

from aspen.state.commands import ClockRewind
from aspen.state.kv import commands as kv
from aspen.state.packets.commands import PacketPut
from aspen.state.zones import commands as zones
from tests.support.state.golden_log import DAY_MS, Log, golden
from tests.support.state.workloads_random import payload
from tests.support.state.workloads_zones import stage
from tests.support.state.zone_world import ZONE, a, basics, n


def write_timestamps(log: Log, apex: str, numbers: range) -> None:
    """Store each kind of timestamp: those of packets, tombstones, idempotency keys, imports and refreshes."""
    records = [a(apex)]
    for number in numbers:
        log.apply(PacketPut(b"%032d" % number, payload(1, records)))
        log.apply(kv.KvOnce(b"%d" % number, kv.KvIncrement(b"counter", 1)))
    log.apply(PacketPut(b"%032d" % -numbers.stop, payload(1, [])))
    log.apply(
        zones.ZoneSetPrimaries(n(apex), ("192.0.2.53",), zones.StagedZone(stage(log, apex, basics(apex))))
    )
    stage(log, apex, records)


@golden
def clock_rewind(log: Log) -> None:
    log.hash_every = 0
    write_timestamps(log, ZONE, range(2))
    right_ms = log.time_ms
    log.time_ms += 30 * DAY_MS
    write_timestamps(log, "example.net.", range(2, 1_004))  # more than one command clamps
    log.hash_every = 1
    log.time_ms = right_ms
    log.apply(kv.KvOnce(b"before the rewind", kv.KvIncrement(b"counter", 1)))
    for _ in range(3):
        log.apply(ClockRewind())
    log.apply(kv.KvOnce(b"after the rewind", kv.KvIncrement(b"counter", 1)))
