"""A log of the released version gives the state that the released version made of it, byte for byte.

Members of two versions apply the same entries, and a node applies again what it finds in its log. So the
digests below, made by the released version, must never change: whoever sees one differ has changed `apply`.
"""

import hashlib
import random
from contextlib import suppress
from itertools import product

import pytest
from one_member import OneMember
from zone_world import CNAME, DNAME, MX, NS, SOA, TXT, A, basics, n, soa

from aspen.dns.wire.rdata import read_rdata
from aspen.dns.zones.rules import ZoneRecord
from aspen.errors import DnsWireError
from aspen.identity import Identity
from aspen.state.checkpoint import hash_state
from aspen.state.kv import commands as kv
from aspen.state.packets.commands import PacketDelete, PacketPut, PacketsExpire
from aspen.state.settings import SettingDelete, SettingPut
from aspen.state.zones import commands as zones

COMMANDS = 1_500
APEXES = ("example.com.", "sub.example.com.", "example.net.")
LABELS = ("", "a.", "b.", "a.b.", "*.", "x.a.b.", "host.", "\\000z.")
SRV, NSEC, HTTPS = 33, 47, 65


class Dice:
    """Choices that depend on the seed alone: `random()` is the one method whose values are promised."""

    def __init__(self, seed):
        self._random = random.Random(seed).random

    def below(self, end):
        return int(self._random() * end)

    def one_of(self, things):
        return things[self.below(len(things))]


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
    rrtype = dice.one_of((A, A, A, TXT, TXT, MX, NS, CNAME, DNAME, SOA, SRV, NSEC, HTTPS, 28, 1_000, 65_280))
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
            parts, given = 1 + dice.below(2), settings if dice.below(2) else None
            return zones.ZoneActivate(stage, parts, given, dice.below(4) > 0)
        case 7:
            return zones.ZoneAbandon(stage) if dice.below(3) == 0 else zones.ZoneCollect(1 + dice.below(5))
    wanted = (prerequisite(dice, apex),) if dice.below(5) == 0 else ()
    return zones.ZoneUpdate(n(apex), wanted, tuple(changes(dice, apex)), dice.below(2) == 0)


def key_command(dice, index):
    keys = tuple(b"k%d" % dice.below(20) for _ in range(1 + dice.below(4)))
    lease, value = max(1, index - dice.below(12)), b"%d" % dice.below(1_000)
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
            target, comparison = dice.one_of(tuple(kv.CompareTarget)), dice.one_of(tuple(kv.Comparison))
            compare = kv.Compare(keys[0], target, comparison, index, value)
            put, delete = kv.TxnPut(b"t1", value, lease * dice.below(2)), kv.TxnDelete(b"k1")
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


def told(result):
    """What became of a command, without the words for people."""
    if not isinstance(result, zones.ZoneResult):
        return type(result).__name__
    return repr((result.status.value, result.serial, result.changed, result.at, result.rule, result.rcode))


@pytest.mark.parametrize(
    ("seed", "state", "results"),
    [
        (1, "5d4f329fbf7ef63823ae738299088b3e", "24f6c5222390edec4758e3b1949de54d"),
        (2, "c1eff32f817fee2a3d8ecd718d5c48ad", "5244a712449d1133c403f50cfa1e7788"),
        (3, "268c828586a06b847e44723281457410", "0915040476ab395794f781eb0b4458b5"),
        (4, "3285702234bc72804f711e42ad028739", "b49b7eabd3a0a08624e17d524e05f177"),
        (5, "15c8dc7fd37945d1333f24f217970e48", "e31cfa0fc12f0c63f04988e63f5c1b98"),
        (6, "a9fe619cd15d56c88b4db4459905392c", "0f8f5a6034cd8459f1d6b33e6c9a29f3"),
    ],
)
def test_a_log_gives_the_state_of_the_released_version(seed, state, results):
    dice, member, outcomes = Dice(seed), OneMember(), hashlib.sha256()
    for index in range(1, COMMANDS + 1):
        make = (zone_command, zone_command, key_command, other_command)[dice.below(4)]
        member.time_ms += 1
        outcomes.update(told(member.apply(make(dice, index))).encode())
    with member.store.read() as txn:
        digest = hash_state(txn, member.store.tables)
    assert (digest.hex()[:32], outcomes.hexdigest()[:32]) == (state, results)


def test_the_table_of_record_types_is_that_of_the_released_version():
    """`apply` uses it for every type, and the commands above have only some of them."""
    digest = hashlib.blake2b(digest_size=8)
    for rrtype, pattern, size in product(range(260), (b"\0", b"\1\0\0"), range(30)):
        with suppress(DnsWireError):
            digest.update(repr((rrtype, read_rdata((pattern * size)[:size], rrtype, 0, size))).encode())
    assert digest.hexdigest() == "342c82ef7354246a"
