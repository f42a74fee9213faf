"""Golden logs that reach each limit in `aspen.base.limits.format`, and exceed it by one step.

The numbers are hard-coded, because a workload that read them would silently follow a change to a limit. Logs
whose names start with `many_` take seconds, and run with the long tests.
"""

import struct

from aspen.base.z32 import encode_key
from aspen.dns.zones.rules import ZoneRecord
from aspen.operations.zone_data import ChangeChannel
from aspen.state.kv import commands as kv
from aspen.state.packets.commands import PacketPut, PacketsExpire
from aspen.state.settings import SettingPut
from aspen.state.zones import commands as zones
from tests.support.state.golden_log import DAY_MS, Log, golden
from tests.support.state.workloads_random import payload
from tests.support.state.workloads_zones import DAY_S, dnssec_records, read_zone, stage
from tests.support.state.zone_world import CNAME, MX, ZONE, A, a, basics, n, named, soa

MIB = 1_048_576
PRIVATE_TYPE = 65_280
PAYLOAD_HEAD_BYTES = 72
APEX_POINTER = b"\xc0\x0c"
"""A compressed name in a packet: the owner of its first record."""
APEX = n(ZONE)
SETTINGS = zones.ZoneSettings()
AUTHOR = zones.Author("admin token", ChangeChannel.HTTP)


def around(bound: int) -> tuple[int, int]:
    return bound, bound + 1


# --- keys and leases ----------------------------------------------------------------------------


def set_keys(log: Log, first: int, count: int, value: bytes = b"", lease: int = 0) -> None:
    log.apply(kv.KvSet(tuple((b"k%06d" % number, value) for number in range(first, first + count)), lease))


@golden
def key_sizes(log: Log) -> None:
    log.hash_every = 0
    for size in around(500):
        log.apply(kv.KvSet(((b"k" * size, b""),)))
        log.apply(SettingPut("s" * size, b""))
    for key in (b"_system", b"_system:"):
        log.apply(kv.KvSet(((key, b""),)))
    for size in around(MIB):
        set_keys(log, 0, 1, bytes(size))
    for size in around(MIB - 2):  # with the keys and the other value, the command has 2 MiB
        log.apply(kv.KvSet(((b"a", bytes(size)), (b"b", bytes(MIB)))))
    for size in around(262_144):
        log.apply(SettingPut("s", bytes(size)))
    for count in around(100):
        set_keys(log, 0, count)
        log.apply(kv.LeaseKeepAlive(tuple(range(1, count + 1))))
    for ttl_ms in (*around(999), *around(365 * DAY_MS)):
        log.apply(kv.LeaseGrant(ttl_ms))


@golden
def large_reads_and_deletions(log: Log) -> None:
    log.hash_every = 0
    for number in range(10):
        set_keys(log, number, 1, bytes(MIB - 32))  # with its header, a stored value has 1 MiB
    for count in around(8):
        log.apply(kv.KvTxn((), tuple(kv.TxnGet(b"k%06d" % number) for number in range(count))))
    log.apply(kv.KvDeleteRange(b"", None))
    for first in range(100, 1_200, 100):
        set_keys(log, first, 100)
    log.apply(kv.KvDeleteRange(b"", None))
    lease = log.apply(kv.LeaseGrant(1_000)).lease
    for first in range(0, 1_100, 100):
        set_keys(log, first, 100, lease=lease)
    log.apply(kv.LeaseRevoke(lease))


@golden
def idempotency_keys(log: Log) -> None:
    increment = kv.KvIncrement(b"counter", 1)
    for size in around(128):
        log.apply(kv.KvOnce(b"i" * size, increment))
    for size in range(4_060, 4_100):
        log.apply(kv.KvSet(((b"k", bytes(size)),)))
        for _ in range(2):
            log.apply(kv.KvOnce(b"read %d" % size, kv.KvTxn((), (kv.TxnGet(b"k"),))))
    log.apply(kv.KvOnce(b"last", increment))
    stored_ms = log.time_ms
    log.apply(kv.KvOnce(b"last", kv.KvDelete((b"k",))))
    for age_ms in around(599_999):
        log.time_ms = stored_ms + age_ms - 1
        log.apply(kv.KvOnce(b"last", increment))


@golden
def many_idempotency_keys(log: Log) -> None:
    log.hash_every = 0
    nothing = kv.KvDelete((b"k",))
    for number in range(100_001):
        log.apply(kv.KvOnce(b"%06d" % number, nothing))


@golden
def many_leases(log: Log) -> None:
    log.hash_every = 0
    for _ in range(100_001):
        log.apply(kv.LeaseGrant(1_000))
    log.apply(kv.KvOnce(b"refused", kv.KvSet(((b"k", b""),), ttl_ms=1_000)))


@golden
def many_key_changes(log: Log) -> None:
    log.hash_every = 0
    for first in range(0, 200_200, 100):
        set_keys(log, first, 100)


@golden
def many_large_values(log: Log) -> None:
    """The small changes come first, so that one command can't compact enough of them."""
    log.hash_every = 0
    set_keys(log, 0, 100)
    log.apply(kv.KvDelete((b"k000001", b"k000002")))
    for first in range(2, 1_002, 100):
        set_keys(log, first, 100)
    for _ in range(132):
        set_keys(log, 0, 1, bytes(MIB))


# --- packets ------------------------------------------------------------------------------------


@golden
def packet_sizes(log: Log) -> None:
    key = bytes(32)
    apex = encode_key(key) + "."
    empty = ZoneRecord(n(apex), PRIVATE_TYPE, 30, b"")
    room = 1_072 - len(payload(0, [empty]))
    packets = [[empty._replace(rdata=bytes(size))] for size in around(room)]
    for size in around(90):  # of a target below the key, whose name is stored relative to the key
        target = f"{'a' * 40}.{'b' * (size - 42)}.{apex}"
        packets.append([named(apex, MX, target, before=bytes(2))])
    for records in packets:
        log.apply(PacketPut(key, payload(log.next_index, records)))
    chain = [(label(link), CNAME, label(link + 1)) for link in range(10)]
    log.apply(PacketPut(key, with_records(payload(log.next_index, [empty]), chain)))
    # Each alias repeats the large RRset of its target, until the precomputed answers are full.
    long_name = (b"\x3f" + b"l" * 63) * 3 + APEX_POINTER
    long_name_pointer = (0xC000 + len(payload(0, [empty])) - PAYLOAD_HEAD_BYTES).to_bytes(2, "big")
    fan = [(long_name, PRIVATE_TYPE, b"")]
    fan += [(APEX_POINTER, MX, bytes((0, number)) + long_name_pointer) for number in range(20)]
    fan += [(label(number), CNAME, APEX_POINTER) for number in range(20)]
    log.apply(PacketPut(key, with_records(payload(log.next_index, [empty]), fan)))
    for limit in around(256):
        log.apply(PacketsExpire(0, 0, limit))


def label(number: int) -> bytes:
    """Return a compressed name of one letter below the packet's key."""
    return bytes((1, ord("a") + number)) + APEX_POINTER


def with_records(data: bytes, records: list[tuple[bytes, int, bytes]]) -> bytes:
    """Append records with compressed names to a payload that has one record."""
    count_at = PAYLOAD_HEAD_BYTES + 7
    data = data[:count_at] + bytes((1 + len(records),)) + data[count_at + 1 :]
    for owner, rrtype, rdata in records:
        data += owner + struct.pack(">HHIH", rrtype, 1, 30, len(rdata)) + rdata
    return data


@golden
def many_packet_events(log: Log) -> None:
    log.hash_every = 0
    for timestamp_us in range(100_002):
        log.apply(PacketPut(bytes(32), payload(timestamp_us, [])))


# --- zones --------------------------------------------------------------------------------------


def create(log: Log, apex: str = ZONE) -> None:
    log.apply(zones.ZoneCreate(n(apex), SETTINGS, tuple(basics(apex))))


def additions(records: list[ZoneRecord]) -> tuple[zones.RecordUpdate, ...]:
    return tuple(zones.RecordUpdate(zones.ChangeKind.ADD, *each) for each in records)


def add(log: Log, records: list[ZoneRecord], strict: bool = False) -> None:
    log.apply(zones.ZoneUpdate(APEX, (), additions(records), strict))


def hosts(count: int) -> list[ZoneRecord]:
    return [ZoneRecord(b"\x06h%05d" % number + APEX, A, 300, bytes(4)) for number in range(count)]


def filler(size: int, label: str = "big") -> list[ZoneRecord]:
    """Return records with `size` bytes of owners and RDATA in all, and at most 50,000 at each name."""
    records = []
    while size:
        owner = n(f"{label}{len(records):03}.{ZONE}")
        rdata = bytes(min(size, 50_000) - len(owner))
        records.append(ZoneRecord(owner, PRIVATE_TYPE, 300, rdata))
        size -= len(owner) + len(rdata)
    return records


@golden
def record_sizes(log: Log) -> None:
    log.hash_every = 0
    create(log)
    for size in around(63):
        add(log, [ZoneRecord(bytes((size,)) + b"l" * size + APEX, A, 300, bytes(4))])
    for size in around(49):  # the name has 255 and 256 bytes
        owner = (b"\x3f" + b"l" * 63) * 3 + bytes((size,)) + b"l" * size + APEX
        add(log, [ZoneRecord(owner, A, 300, bytes(4))])
    for ttl in (*around(59), *around(604_800), *around(2**31 - 1)):
        for strict in (True, False):
            add(log, [a(f"ttl{ttl}.{ZONE}", ttl=ttl)], strict)
    for size in around(64_000 - 12):
        add(log, [ZoneRecord(n(f"rrset{size}.{ZONE}"), PRIVATE_TYPE, 300, bytes(size))])
    for number in range(17):  # the last one takes the name beyond 1 MiB
        add(log, [ZoneRecord(n(f"node.{ZONE}"), PRIVATE_TYPE + number, 300, bytes(63_000))])
    for size in around(MIB):
        add(log, filler(size))
    for count in around(10_000):
        add(log, hosts(1) * count)
    for count in around(64):
        log.apply(zones.ZoneConfigure(APEX, zones.ZoneSettings(notify=("192.0.2.1",) * count)))
    for size in around(255):
        log.apply(zones.ZoneConfigure(APEX, zones.ZoneSettings(update_keys=("k" * size,))))


def import_zone(log: Log, records: list[ZoneRecord]) -> None:
    stage_id = log.next_index.to_bytes(16, "big")
    starts = range(0, len(records), 1_000)
    for sequence, start in enumerate(starts):
        log.apply(zones.ZoneStage(stage_id, APEX, sequence, tuple(records[start : start + 1_000])))
    log.apply(zones.ZoneActivate(stage_id, len(starts)))


@golden
def import_sizes(log: Log) -> None:
    log.hash_every = 4
    for count in (2_497, 2_497, 2_498):  # the old and the new zone have 5,000 records, then 5,001
        import_zone(log, basics(ZONE) + hosts(count))
    for names in around(2_000):
        log.apply(zones.ZoneCollect(names))


@golden
def abandoned_imports(log: Log) -> None:
    for count in around(1_000):
        log.apply(zones.ZoneStage(b"%016d" % count, APEX, 0, tuple(hosts(count))))
    for size in around(262_144):
        log.apply(zones.ZoneStage(b"%016d" % size, APEX, 0, tuple(filler(size))))
    started_ms = log.time_ms
    for number in range(15):
        log.apply(zones.ZoneStage(b"%016d" % number, APEX, 0, ()))
    log.time_ms = started_ms + 300_000
    for _ in range(5):  # each ends one more import
        log.apply(zones.ZoneCollect(1))


@golden
def ixfr_journal(log: Log) -> None:
    log.hash_every = 500
    create(log)
    for number in range(1_002):
        add(log, [a(f"www.{ZONE}", ttl=number)])
        log.apply(zones.ZoneConfigure(APEX, zones.ZoneSettings(default_ttl_s=number)))
    for number in range(5):
        add(log, filler(MIB, f"big{number}-"))
    log.hash_every = 1
    add(log, [a(f"www.{ZONE}")])
    owners = [each.owner for number in range(5) for each in filler(MIB, f"big{number}-")]
    deletions = tuple(zones.RecordUpdate(zones.ChangeKind.DELETE_NAME, owner) for owner in owners)
    log.apply(zones.ZoneUpdate(APEX, (), deletions))  # this diff alone exceeds the journal


@golden
def many_zones(log: Log) -> None:
    log.hash_every = 0
    soa_and_ns = basics(ZONE)[:2]
    for number in range(10_001):
        apex = b"\x05%05d\x00" % number
        records = tuple(each._replace(owner=apex) for each in soa_and_ns)
        log.apply(zones.ZoneCreate(apex, SETTINGS, records))


def presign(log: Log, records: list[ZoneRecord]) -> None:
    """Serve the records as a presigned zone. Only the apex has signatures; `apply` checks no others."""
    signatures = stage(log, ZONE, dnssec_records(ZONE, records[:2], (0, 30 * DAY_S)))
    log.apply(zones.ZonePresigned(APEX, stage(log, ZONE, records), signatures))


def step(zone_id: int, serial: int, added: list[ZoneRecord], keys: bytes = b"") -> zones.ZoneSignedDiff:
    return zones.ZoneSignedDiff(
        APEX, zone_id, serial, (soa(ZONE, serial),), (soa(ZONE, serial + 1), *added), keys
    )


@golden
def signed_sizes(log: Log) -> None:
    log.hash_every = 4
    for serial, count in enumerate(
        (2_497, 2_497, 2_498), start=1
    ):  # twice the larger zone: 5,000, then 5,002
        presign(log, basics(ZONE, serial) + hosts(count))
    log.hash_every = 0
    zone_id = read_zone(log, ZONE).zone_id
    soa_bytes = 2 * (len(APEX) + len(soa(ZONE).rdata))
    for size in reversed(around(3 * MIB)):
        log.apply(step(zone_id, 3, filler(size - soa_bytes)))
    for size in reversed(around(262_144)):
        log.apply(step(zone_id, 4, [], keys=bytes(size)))
    for size in around(400):
        log.apply(zones.ZoneSecondaryStatus(APEX, zone_id, error="e" * size))


@golden
def many_signed_changes(log: Log) -> None:
    """With 20,000 records, a signed zone keeps 1,200 diffs of 5,120,000 bytes."""
    log.hash_every = 0
    presign(log, basics(ZONE) + hosts(19_997))
    zone_id = read_zone(log, ZONE).zone_id
    for serial in range(1, 1_203):
        log.apply(step(zone_id, serial, []))
    log.hash_every = 1
    log.apply(step(zone_id, 1_203, filler(2_500_000, "first")))
    log.apply(step(zone_id, 1_204, filler(2_500_000, "second")))


@golden
def history_sizes(log: Log) -> None:
    log.hash_every = 0
    create(log)
    for size in around(2_048):
        edit = zones.ZoneEdit(APEX, additions([a(f"www.{ZONE}", ttl=size)]))
        log.apply(zones.ZoneAttributed(edit, zones.Author("a" * size, ChangeChannel.UPDATE)))
    for size in reversed(around(3 * MIB)):
        log.apply(zones.ZoneAttributed(zones.ZoneEdit(APEX, additions(filler(size))), AUTHOR))
    for count in (2_600, 2_601):  # too large for a diff, so the history keeps the replaced content
        staged = stage(log, ZONE, basics(ZONE) + hosts(count))
        log.apply(zones.ZoneAttributed(zones.ZoneActivate(staged.stage_id, staged.chunks), AUTHOR))
    log.apply(zones.ZoneRestore(APEX, 4))
    log.apply(zones.ZoneCollect())
