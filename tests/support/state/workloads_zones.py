"""Golden logs of signed, presigned and secondary zones, and of their history.

These commands are valid for only one state, so each is built from the current zone, as a node would build it.
Some are then corrupted with a stale serial, a lost record or chunk, or a signature from a wrong clock.
"""

import hashlib
import struct
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from msgspec.structs import replace

from aspen.dns.zones.rules import ZoneRecord
from aspen.operations.zone_data import ChangeChannel
from aspen.state.settings import SettingDelete, SettingPut
from aspen.state.zones import commands as zones
from aspen.state.zones.content import walk_content
from aspen.state.zones.history import HistoryTable
from aspen.state.zones.tables import ZoneTables
from tests.support.state.golden_log import DAY_MS, Dice, Log, golden
from tests.support.state.workloads_random import APEXES, LABELS, NSEC, changes, record
from tests.support.state.zone_world import MX, NS, SOA, TXT, A, basics, n, soa

DS = 43
RRSIG = 46
DNSKEY = 48
NSEC3 = 50
NSEC3PARAM = 51
NSEC3_PARAMETERS = bytes((1, 0, 0, 0, 0))
DAY_S = DAY_MS // 1_000
WAYS = [ChangeChannel(name) for name in ("http", "powerdns", "dyndns", "update", "transfer", "python")]
Records = Sequence[ZoneRecord]


class Zone(NamedTuple):
    """A stored zone. The default values represent a zone that doesn't exist."""

    apex: str
    zone_id: int = 0
    serial: int = 0
    records: Records = ()
    dnssec: Records = ()
    uses_nsec3: bool = False
    is_secondary: bool = False


def read_zone(log: Log, apex: str) -> Zone:
    with log.store.read() as txn:
        tables = ZoneTables(log.store, txn)
        info = tables.info(n(apex))
        if info is None:
            return Zone(apex)
        contents = [
            [
                ZoneRecord(relative + n(apex), rrtype, rrset.ttl, rdata)
                for relative, node in walk_content(txn, tables.rrsets, content_id)
                for rrtype, rrset in sorted(node.items())
                for rdata in rrset.rdatas
            ]
            for content_id in info.content_ids
        ]
        dnssec = [each for content in contents[1:] for each in content]
        serial = tables.serial(info.zone_id)
        return Zone(
            apex, info.zone_id, serial, contents[0], dnssec, bool(info.nsec3_id), bool(info.primaries)
        )


def rrsigs(apex: str, records: Records, inception_s: int, expiration_s: int) -> list[ZoneRecord]:
    """Return an RRSIG for each RRset. `apply` checks only their form, so a hash serves as the signature."""
    rrsets = defaultdict(list)
    for each in records:
        rrsets[each.owner, each.rrtype].append(each)
    made = []
    for (owner, rrtype), rrset in rrsets.items():
        fields = struct.pack(">HBBIIIH", rrtype, 13, 2, rrset[0].ttl, expiration_s, inception_s, 1)
        signature = hashlib.sha256(b"".join(sorted(each.rdata for each in rrset))).digest()
        made.append(ZoneRecord(owner, RRSIG, 0, fields + n(apex) + signature))
    return made


def dnssec_records(apex: str, records: Records, valid_s: tuple[int, int], nsec3: bool = False) -> Records:
    """Return the key, the denial records and the signatures of a zone."""
    owners = sorted({each.owner for each in records})
    made = [ZoneRecord(n(apex), DNSKEY, 3_600, bytes((1, 1, 3, 13)) + bytes(64))]
    if nsec3:
        made.append(ZoneRecord(n(apex), NSEC3PARAM, 0, NSEC3_PARAMETERS))
    for owner, following in zip(owners, owners[1:] + owners[:1], strict=True):
        if nsec3:
            hashed = n(f"{hashlib.sha256(owner).hexdigest()[:32]}.{apex}")
            next_hash = hashlib.sha256(following).digest()[:20]
            made.append(ZoneRecord(hashed, NSEC3, 300, NSEC3_PARAMETERS + b"\x14" + next_hash))
        else:
            made.append(ZoneRecord(owner, NSEC, 300, following + b"\x00\x01\x40"))
    cuts = {each.owner for each in records if each.rrtype == NS} - {n(apex)}
    authoritative = [each for each in records if each.owner not in cuts or each.rrtype == DS]
    return made + rrsigs(apex, authoritative + made, *valid_s)


def is_nsec3(one: ZoneRecord) -> bool:
    return one.rrtype == NSEC3 or (one.rrtype == RRSIG and one.rdata[:2] == NSEC3.to_bytes(2, "big"))


def diff(old: Iterable[ZoneRecord], new: Iterable[ZoneRecord]) -> tuple[Records, Records]:
    """Return the removed and the added records."""
    before = set(old)
    after = set(new)
    return tuple(sorted(before - after)), tuple(sorted(after - before))


def with_serial(apex: str, records: Records, serial: int) -> list[ZoneRecord]:
    return [soa(apex, serial), *(each for each in records if each.rrtype != SOA)]


def stage(
    log: Log, apex: str, records: Records, chunk_records: int = 1_000, chunk_type: type = zones.ZoneChunk
) -> zones.StagedContent:
    stage_id = log.next_index.to_bytes(16, "big")
    starts = range(0, len(records), chunk_records)
    for sequence, start in enumerate(starts):
        log.apply(chunk_type(stage_id, n(apex), sequence, tuple(records[start : start + chunk_records])))
    return zones.StagedContent(stage_id, len(starts))


class ZoneWorkload:
    """Each method that accepts a `Zone` stages any chunks needed, and returns a command for that zone."""

    def __init__(self, log: Log, seed: int) -> None:
        self.log = log
        self.dice = Dice(seed)
        log.hash_every = 10
        log.time_ms = 20_000 * DAY_MS

    def run(self, rounds: int) -> None:
        for _ in range(rounds):
            zone = read_zone(self.log, self.dice.one_of(APEXES))
            self.submit(zone, self.dice.one_of(self.choices(zone))(zone))
            if self.dice.one_in(5):
                self.log.time_ms += self.dice.one_of((400_000, 400_000, 400_000, DAY_MS, -5_000))
                self.log.apply(zones.ZoneCollect(1 + self.dice.below(60)))

    def submit(self, zone: Zone, command: Any) -> None:
        self.log.apply(command)

    def choices(self, zone: Zone) -> list[Any]:
        """List the commands to choose from. They usually suit the zone, but are sometimes arbitrary."""
        whole = [self.create, self.activate, self.presigned, self.follow, self.delete]
        if self.dice.one_in(5):
            return [
                *whole,
                self.edit,
                self.update,
                self.sign,
                self.step,
                self.unsign,
                self.refresh,
                self.notice,
            ]
        if zone.is_secondary:
            return [*[self.refresh] * 5, self.notice, self.notice, self.follow, self.set_primaries]
        if zone.dnssec:
            return [*[self.step] * 6, self.step_with_child, self.sign, self.unsign, self.presigned]
        if zone.zone_id:
            return [self.edit, self.edit, self.edit, self.update, self.activate, self.sign, self.delete]
        return whole

    # --- parts of commands --------------------------------------------------------------------

    def next_records(self, zone: Zone) -> Records:
        """The zone's next version, which mostly obeys the rules."""
        dice = self.dice
        required = basics(zone.apex)
        records = [each for each in zone.records or required if each in required or not dice.one_in(6)]
        for _ in range(dice.below(4)):
            owner = n(dice.one_of(LABELS[1:]) + zone.apex)
            number = dice.below(4)
            rdatas = {A: bytes((192, 0, 2, number)), TXT: bytes((1, 65 + number)), DS: bytes((number,)) * 36}
            rdatas |= {NS: n("ns.example.org."), MX: bytes((0, number)) + n("192.0.2.1.")}
            rrtype = dice.one_of((A, A, A, A, TXT, TXT, TXT, NS, DS, MX))
            records.append(ZoneRecord(owner, rrtype, 300, rdatas[rrtype]))
        if dice.one_in(8):
            records.append(record(dice, zone.apex))
        serial = zone.serial + dice.one_of((0, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 7, 2**31 - 1))
        return with_serial(zone.apex, list(dict.fromkeys(records)), serial % 2**32)

    def signatures(self, zone: Zone, records: Records, nsec3: bool = False) -> Records:
        now_s = self.log.time_ms // 1_000
        today_s = now_s - now_s % DAY_S
        valid_s = (today_s - 3_600, today_s + 21 * DAY_S)
        if self.dice.one_in(6):
            margin_s = self.dice.one_of((-1, 0, 1))
            valid_s = self.dice.one_of(((now_s + margin_s, valid_s[1]), (today_s, now_s + DAY_S + margin_s)))
        return dnssec_records(zone.apex, records, valid_s, nsec3)

    def difference(self, old: Records, new: Records) -> tuple[Records, Records]:
        removed, added = diff(old, new)
        match self.dice.below(30):
            case 0:
                removed = removed[:-1]
            case 1:
                added = added[:-1]
            case 2:
                removed += added[-1:]
            case 3:
                added += tuple(old[-1:])
            case 4:
                added = tuple(
                    each._replace(rdata=each.rdata.replace(b"example", b"foreign")) for each in added
                )
        return removed, added

    def stage(self, zone: Zone, records: Records) -> zones.StagedContent:
        staged = stage(self.log, zone.apex, records, self.dice.one_of((4, 1_000, 1_000)))
        return replace(staged, chunks=staged.chunks + 1) if self.dice.one_in(30) else staged

    def stage_from_primary(self, zone: Zone, signed: bool) -> zones.StagedZone:
        records = self.next_records(zone)
        if not signed:
            return zones.StagedZone(self.stage(zone, records))
        dnssec = self.signatures(zone, records, nsec3=self.dice.one_in(2))
        if self.dice.one_in(8):
            dnssec = dnssec[1:]  # the primary is still signing
        chain = [each for each in dnssec if is_nsec3(each)]
        return zones.StagedZone(
            self.stage(zone, records),
            self.stage(zone, [each for each in dnssec if not is_nsec3(each)]),
            self.stage(zone, chain) if chain else None,
            NSEC3_PARAMETERS if chain else b"",
            expires_s=self.log.time_ms // 1_000 + 7 * DAY_S,
        )

    def version(self, zone: Zone) -> tuple[bytes, int, int]:
        """The apex, id and serial that a command is made for; sometimes they are stale."""
        zone_id = zone.zone_id + self.dice.one_in(40)
        serial = zone.serial + self.dice.one_in(20)
        return n(zone.apex), zone_id, serial

    def settings(self) -> zones.ZoneSettings | None:
        return zones.ZoneSettings(default_ttl_s=60 + self.dice.below(9)) if self.dice.one_in(3) else None

    def keys(self) -> bytes:
        return b"encrypted keys %d" % self.log.next_index if self.dice.one_in(2) else b""

    # --- commands -----------------------------------------------------------------------------

    def create(self, zone: Zone) -> zones.ZoneCreate:
        return zones.ZoneCreate(n(zone.apex), zones.ZoneSettings(), tuple(basics(zone.apex)))

    def delete(self, zone: Zone) -> zones.ZoneDelete:
        return zones.ZoneDelete(n(zone.apex))

    def activate(self, zone: Zone) -> zones.ZoneActivate:
        records = self.next_records(zone)
        other_ttl = [records[-1]._replace(ttl=60)] if self.dice.one_in(3) else []
        staged = self.stage(zone, [*records, *other_ttl])
        return zones.ZoneActivate(staged.stage_id, staged.chunks, self.settings(), not self.dice.one_in(6))

    def edit(self, zone: Zone) -> zones.ZoneEdit:
        wanted = list(changes(self.dice, zone.apex))[: self.dice.below(4)]
        if self.dice.one_in(2):
            wanted = [replace(each, ttl=zones.UNSPECIFIED_TTL) for each in wanted]
        return zones.ZoneEdit(n(zone.apex), tuple(wanted))

    def update(self, zone: Zone) -> zones.ZoneUpdate:
        return zones.ZoneUpdate(n(zone.apex), (), tuple(changes(self.dice, zone.apex))[:2])

    def sign(self, zone: Zone) -> zones.ZoneSign:
        imported = self.dice.one_in(3) or not zone.records
        records = self.next_records(zone) if imported else zone.records
        dnssec = self.signatures(zone, records)
        moved = with_serial(zone.apex, records, (zone.serial + 1) % 2**32)
        removed, added = self.difference([*records, *dnssec], [*moved, *self.signatures(zone, moved)])
        content = self.stage(zone, records) if imported else None
        signatures = self.stage(zone, dnssec)
        version = self.version(zone)
        return zones.ZoneSign(*version, signatures, removed, added, self.keys(), content, self.settings())

    def step(self, zone: Zone) -> zones.ZoneSignedDiff:
        records = self.next_records(zone)
        dnssec = self.signatures(zone, records, zone.uses_nsec3)
        removed, added = self.difference([*zone.records, *zone.dnssec], [*records, *dnssec])
        return zones.ZoneSignedDiff(*self.version(zone), removed, added, self.keys())

    def step_with_child(self, zone: Zone) -> zones.ZoneSignedDiff:
        child = read_zone(self.log, "child." + zone.apex)
        make = self.dice.one_of((self.create, self.activate, self.delete))
        return replace(self.step(zone), child=make(child))

    def unsign(self, zone: Zone) -> zones.ZoneUnsign:
        return zones.ZoneUnsign(n(zone.apex), self.dice.one_of((0, zone.serial, zone.serial + 1)))

    def presigned(self, zone: Zone) -> zones.ZonePresigned:
        sent = self.stage_from_primary(zone, signed=True)
        contents = (sent.records, sent.signatures, sent.expires_s, sent.nsec3, sent.nsec3param)
        return zones.ZonePresigned(n(zone.apex), *contents, self.settings(), not self.dice.one_in(6))

    def follow(self, zone: Zone) -> zones.ZoneSetPrimaries:
        content = self.stage_from_primary(zone, signed=self.dice.one_in(2))
        return zones.ZoneSetPrimaries(n(zone.apex), ("192.0.2.53#key",), content, not self.dice.one_in(3))

    def set_primaries(self, zone: Zone) -> zones.ZoneSetPrimaries:
        return zones.ZoneSetPrimaries(
            n(zone.apex), ("192.0.2.54", "192.0.2.55")[: self.dice.one_of((0, 0, 1, 2))]
        )

    def refresh(self, zone: Zone) -> zones.ZoneRefresh:
        unchanged = zones.ZoneRefresh(*self.version(zone), notify_count=self.dice.below(3))
        signed = bool(zone.dnssec) != self.dice.one_in(6)
        match self.dice.below(5):
            case 0:
                return unchanged
            case 1:
                return replace(unchanged, content=self.stage_from_primary(zone, signed))
        records = self.next_records(zone)
        dnssec = self.signatures(zone, records, zone.uses_nsec3 != self.dice.one_in(12)) if signed else ()
        removed, added = self.difference([*zone.records, *zone.dnssec], [*records, *dnssec])
        return replace(unchanged, removed=removed, added=added)

    def notice(self, zone: Zone) -> zones.ZoneSecondaryStatus:
        apex, zone_id, _ = self.version(zone)
        error = self.dice.one_of(("", "the primary refused"))
        return zones.ZoneSecondaryStatus(apex, zone_id, self.dice.one_in(2), self.dice.one_in(2), error)


class HistoryWorkload(ZoneWorkload):
    """Gives most commands an author, restores deleted zones, and trims the history."""

    def submit(self, zone: Zone, command: Any) -> None:
        dice = self.dice
        if isinstance(command, zones.AttributableCommand) and not dice.one_in(8):
            author = zones.Author(f"token {dice.below(3)}", dice.one_of(WAYS))
            serial = zone.serial + dice.one_in(3) if dice.one_in(5) else None
            command = zones.ZoneAttributed(command, author, serial, *self.aliases(zone))
        self.log.apply(command)

    def choices(self, zone: Zone) -> list[Any]:
        if not zone.zone_id and self.dice.one_in(2):
            return [self.restore]
        if self.dice.one_in(6):
            return [self.delete, self.delete, self.forget, self.restore]
        return super().choices(zone)

    def aliases(self, zone: Zone) -> tuple[tuple[SettingPut | SettingDelete, ...], Records]:
        """Return changes of ALIAS records, and the addresses that they displace."""
        name = f"alias/{zone.apex} www.{zone.apex}"
        match self.dice.below(6):
            case 0:
                return (SettingDelete(name),), ()
            case 1:
                value = b'{"target":"example.org.","ttl":%d}' % self.dice.below(2)
                return (SettingPut(name, value),), tuple(zone.records[-1:])
        return (), ()

    def next_number(self, zone: Zone) -> int:
        with self.log.store.read() as txn:
            return HistoryTable(self.log.store, txn).span(n(zone.apex)).end

    def restore(self, zone: Zone) -> zones.ZoneRestore:
        back = self.dice.one_of((1, 1, 1, 2, 3))
        return zones.ZoneRestore(n(zone.apex), self.next_number(zone) - back)

    def forget(self, zone: Zone) -> zones.ZoneTrimHistory:
        end = self.next_number(zone)
        apex = n(self.dice.one_of(("", "", "", "child.")) + zone.apex)
        return zones.ZoneTrimHistory(
            apex, max(0, end - self.dice.below(12)), max(0, end - self.dice.below(6))
        )


@golden
def signed_and_secondary_zones(log: Log) -> None:
    ZoneWorkload(log, seed=1).run(1_000)


@golden
def zone_history(log: Log) -> None:
    HistoryWorkload(log, seed=2).run(1_000)
