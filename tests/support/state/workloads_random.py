"""Golden logs of random commands: the types of level 1, and those for packets."""

import struct

from aspen.base.z32 import encode_key
from aspen.dns.zones.rules import ZoneRecord
from aspen.identity import Identity
from aspen.state.commands import Checkpoint, CheckpointReport
from aspen.state.kv import commands as kv
from aspen.state.packets.commands import PacketDelete, PacketPut, PacketReplace, PacketsExpire, PacketsPut
from aspen.state.settings import SettingDelete, SettingPut
from aspen.state.zones import commands as zones
from tests.support.state.golden_log import Dice, Log, golden
from tests.support.state.zone_world import CNAME, DNAME, MX, NS, SOA, TXT, A, basics, n, soa

COMMANDS = 1_500
APEXES = ("example.com.", "sub.example.com.", "example.net.")
LABELS = ("", "a.", "b.", "a.b.", "*.", "x.a.b.", "host.", "\\000z.")
AAAA = 28
SRV = 33
NSEC = 47
HTTPS = 65


def rdata(dice, rrtype, apex):
    target = n(dice.one_of(LABELS[1:4]) + apex)
    if dice.below(3) == 0:
        target = target.upper()  # another spelling of the same record, but for types that keep their case
    number = dice.below(12)
    if rrtype == A:
        return bytes((192, 0, 2, number)) if dice.below(30) else b"\x01"
    if rrtype == SOA:
        return soa(apex, 1 + dice.below(40)).rdata
    forms = dict.fromkeys((NS, CNAME, DNAME), target) | {
        MX: bytes((0, number % 3)) + target,
        TXT: bytes((2, 97 + number, 65 + number)),
        SRV: bytes((0, 1, 0, 1, 0, number)) + target,
        NSEC: target + b"\x00\x01\x40",
        HTTPS: bytes((0, 1)) + target,
    }
    return forms.get(rrtype, bytes((number,)) * (number % 4))


def record(dice, apex):
    owner = n(dice.one_of(LABELS) + (apex if dice.below(40) else "example.org."))
    rrtype = dice.one_of(
        (A, A, A, TXT, TXT, MX, NS, CNAME, DNAME, SOA, SRV, NSEC, HTTPS, AAAA, 1_000, 65_280)
    )
    return ZoneRecord(owner, rrtype, dice.one_of((0, 60, 300, 300, 300, 3_600)), rdata(dice, rrtype, apex))


def changes(dice, apex):
    for _ in range(1 + dice.below(12)):
        one = record(dice, apex)
        match dice.below(8):
            case 0:
                yield zones.RecordUpdate(zones.ChangeKind.DELETE_RRSET, one.owner, one.rrtype)
            case 1:
                yield zones.RecordUpdate(zones.ChangeKind.DELETE_NAME, one.owner)
            case 2 | 3:
                yield zones.RecordUpdate(zones.ChangeKind.DELETE_RECORD, one.owner, one.rrtype, 0, one.rdata)
            case _:
                yield zones.RecordUpdate(zones.ChangeKind.ADD, *one)


def prerequisite(dice, apex):
    one = record(dice, apex)
    kind = dice.one_of(tuple(zones.PrerequisiteKind))
    rdatas = (one.rdata,) if kind == zones.PrerequisiteKind.RRSET_IS else ()
    return zones.Prerequisite(kind, one.owner, one.rrtype, rdatas)


def zone_command(dice, index):
    apex = dice.one_of(APEXES)
    settings = zones.ZoneSettings(default_ttl_s=300 + dice.below(3), notify=("192.0.2.1",) * dice.below(2))
    stage = bytes((dice.below(3),)) * 16
    match dice.below(36):
        case 0 | 1:
            more = tuple(record(dice, apex) for _ in range(dice.below(3)))
            return zones.ZoneCreate(n(apex), settings, (*basics(apex), *more))
        case 2:
            return zones.ZoneDelete(n(apex)) if dice.below(6) == 0 else zones.ZoneConfigure(n(apex), settings)
        case 3 | 4:
            first = tuple(basics(apex, index)) if dice.below(4) else ()
            more = tuple(record(dice, apex) for _ in range(dice.below(4)))
            return zones.ZoneStage(stage, n(apex), dice.below(2), (*first, *more))
        case 5 | 6:
            parts = 1 + dice.below(2)
            given = settings if dice.below(2) else None
            return zones.ZoneActivate(stage, parts, given, dice.below(4) > 0)
        case 7:
            return zones.ZoneAbandon(stage) if dice.below(3) == 0 else zones.ZoneCollect(1 + dice.below(5))
    wanted = (prerequisite(dice, apex),) if dice.below(5) == 0 else ()
    return zones.ZoneUpdate(n(apex), wanted, tuple(changes(dice, apex)), dice.below(2) == 0)


def key_command(dice, index):
    keys = tuple(b"k%d" % dice.below(20) for _ in range(1 + dice.below(4)))
    lease = max(1, index - dice.below(12))
    value = b"%d" % dice.below(1_000)
    match dice.below(12):
        case 0 | 1:
            return kv.KvSet(tuple((key, value) for key in keys), ttl_ms=5_000 * dice.below(2))
        case 2:
            return kv.KvSet(((keys[0], value),), lease=lease)
        case 3:
            return kv.KvDelete(keys)
        case 4:
            return kv.KvDeleteRange(min(keys), max(keys) if dice.below(2) else None)
        case 5:
            target = dice.one_of(tuple(kv.CompareTarget))
            comparison = dice.one_of(tuple(kv.Comparison))
            compare = kv.Compare(keys[0], target, comparison, index, value)
            put = kv.TxnPut(b"t1", value, lease * dice.below(2))
            delete = kv.TxnDelete(b"k1")
            return kv.KvTxn((compare,), (put, kv.TxnGet(keys[0])), (delete, put))
        case 6:
            return kv.KvIncrement(keys[0], dice.below(9) - 4)
        case 7:
            return kv.LeaseGrant(5_000)
        case 8:
            return kv.LeaseKeepAlive((lease,))
        case 9:
            return kv.LeaseRevoke(lease)
        case 10:
            return kv.LeaseExpire(((lease, lease),))
    return kv.KvOnce(b"once%d" % dice.below(30), kv.KvSet(((keys[0], value),)))


def other_command(dice, index):
    identity = Identity.from_seed(bytes((dice.below(6),)) * 32)
    match dice.below(8):
        case 0:
            return PacketDelete(identity.endpoint_id)
        case 1:
            times = 1_000_000 + dice.below(index), 1_000_000 + dice.below(index)
            return PacketsExpire(*times, 1 + dice.below(3))
        case 2:
            return SettingPut(f"s{dice.below(4)}", b"%d" % dice.below(9), dice.below(2) == 0)
        case 3:
            return SettingDelete(f"s{dice.below(4)}")
    owner = b"\x34" + identity.z32.encode() + b"\0"
    answer = owner + bytes.fromhex("001000010000001e0002") + bytes((1, 97 + dice.below(20)))
    count = 1 if dice.below(5) else 0
    message = bytes((0, 0, 0x84, 0, 0, 0, 0, count, 0, 0, 0, 0)) + answer * count
    timestamp_us = 900_000_000 + 1_000 * dice.below(2 * index + 2)
    return PacketPut(identity.endpoint_id, bytes(64) + timestamp_us.to_bytes(8, "big") + message)


def mixed_commands(log: Log, seed: int) -> None:
    dice = Dice(seed)
    for _ in range(COMMANDS):
        make = dice.one_of((zone_command, zone_command, key_command, other_command))
        log.apply(make(dice, log.next_index))


@golden
def first_level(log: Log) -> None:
    log.hash_every = 50
    for seed in range(1, 5):
        mixed_commands(log, seed)
        log.time_ms -= 200  # the next leader's clock is behind


@golden
def state_hash_checks(log: Log) -> None:
    checkpoint = log.apply(Checkpoint())
    for size in (31, 32, 33):
        log.apply(CheckpointReport(checkpoint.index, 1, bytes(size)))


def payload(timestamp_us: int, records: list[ZoneRecord]) -> bytes:
    """Return a payload whose signature only distinguishes packets, since `apply` doesn't verify it."""
    message = bytes((0, 0, 0x84, 0, 0, 0, 0, len(records), 0, 0, 0, 0))
    for owner, rrtype, ttl, data in records:
        message += owner + struct.pack(">HHIH", rrtype, 1, ttl, len(data)) + data
    timestamp = timestamp_us.to_bytes(8, "big")
    return timestamp * 8 + timestamp + message


def packet(dice: Dice, index: int) -> tuple[bytes, bytes]:
    """Return a key and a payload with aliases, wildcards and names in RDATA, for the precomputed answers."""
    key = bytes((dice.below(8),)) * 32
    candidates = [record(dice, encode_key(key) + ".") for _ in range(dice.below(6))]
    records = [each for each in candidates if is_well_formed(each)]
    return key, payload(1_000 * (index + dice.below(20)), records)


def is_well_formed(one: ZoneRecord) -> bool:
    address_bytes = {A: 4, AAAA: 16}
    return one.rrtype not in address_bytes or len(one.rdata) == address_bytes[one.rrtype]


def packet_upkeep(dice: Dice, log: Log) -> PacketDelete | PacketsExpire:
    if dice.one_in(2):
        return PacketDelete(bytes((dice.below(8),)) * 32)
    return PacketsExpire(log.time_ms - dice.below(30), log.time_ms - dice.below(30), 1 + dice.below(3))


@golden
def packet_answers(log: Log) -> None:
    dice = Dice(1)
    for index in range(600):
        unless_after_us = 1_000 * index if dice.one_in(4) else None
        put = PacketPut(*packet(dice, index), unless_after_us)
        for _ in range(1 + dice.one_in(8)):
            log.apply(put)
        if dice.one_in(8):
            log.apply(packet_upkeep(dice, log))


@golden
def packet_batches_and_swaps(log: Log) -> None:
    dice = Dice(2)
    signatures: dict[bytes, bytes] = {}
    for index in range(300):
        batch = tuple(packet(dice, index) for _ in range(dice.below(4)))
        log.apply(PacketsPut(batch))
        signatures.update((key, data[:64]) for key, data in batch)
        key, data = packet(dice, index)
        swap = PacketReplace(key, data, b"" if dice.one_in(3) else signatures.get(key, bytes(64)))
        for _ in range(1 + dice.one_in(4)):
            log.apply(swap)
        if dice.one_in(4):
            log.apply(packet_upkeep(dice, log))
    for count in (256, 257):
        log.apply(PacketsPut(tuple(packet(dice, 400) for _ in range(count))))
