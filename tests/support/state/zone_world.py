"""A state machine with zones on either type of store, and shorthands for records."""

import ipaddress
from collections import Counter
from collections.abc import Iterable
from typing import Any

from aspen.cluster.duties import ZoneGarbageCollection
from aspen.dns.wire.name import name_from_text
from aspen.dns.wire.rdata import canonical_rdata
from aspen.dns.zones.rules import ZoneRecord
from aspen.operations.zone_data import ZoneSettings
from aspen.state.commands import Command
from aspen.state.zone_cost import check_zone_cost
from aspen.state.zones import commands as c
from aspen.state.zones.commands import ChangeKind, RecordUpdate
from aspen.state.zones.content import Content
from aspen.state.zones.reader import LmdbZone, SharedSnapshotZones
from tests.support.state.one_member import OneMember

A = 1
NS = 2
CNAME = 5
SOA = 6
MX = 15
TXT = 16
SRV = 33
DNAME = 39
ZONE = "example.com."
WWW = "www.example.com."
NEW = "new.example.com."
STAGE = b"s" * 16


def n(text: str) -> bytes:
    return name_from_text(text).lower()


def a(owner: str, address: str = "192.0.2.1", ttl: int = 300) -> ZoneRecord:
    return ZoneRecord(n(owner), A, ttl, ipaddress.IPv4Address(address).packed)


def txt(owner: str, text: str, ttl: int = 300) -> ZoneRecord:
    return ZoneRecord(n(owner), TXT, ttl, bytes((len(text),)) + text.encode())


def named(owner: str, rrtype: int, target: str, ttl: int = 300, before: bytes = b"") -> ZoneRecord:
    return ZoneRecord(n(owner), rrtype, ttl, before + name_from_text(target))


def soa(apex: str, serial: int = 1, ttl: int = 3_600) -> ZoneRecord:
    numbers = b"".join(number.to_bytes(4, "big") for number in (serial, 7_200, 900, 1_209_600, 300))
    return ZoneRecord(n(apex), SOA, ttl, n("ns1." + apex) + n("hostmaster." + apex) + numbers)


def basics(apex: str, serial: int = 1) -> list[ZoneRecord]:
    return [soa(apex, serial), named(apex, NS, "ns1." + apex), a("ns1." + apex, "192.0.2.53")]


def add(record: ZoneRecord) -> RecordUpdate:
    return RecordUpdate(ChangeKind.ADD, *record)


def remove(record: ZoneRecord) -> RecordUpdate:
    return RecordUpdate(ChangeKind.DELETE_RECORD, record.owner, record.rrtype, 0, record.rdata)


def delete(owner: str, rrtype: int = 0) -> RecordUpdate:
    """Build the deletion of an RRset, or of every record at the name if no type is given."""
    return RecordUpdate(ChangeKind.DELETE_RRSET if rrtype else ChangeKind.DELETE_NAME, n(owner), rrtype)


class ZoneMember(OneMember):
    """One member's state machine and its readers."""

    def do(self, command: Command) -> Any:
        """Advance the clock slightly and apply the command."""
        self.time_ms += 1
        return self.apply(command)

    def create(self, apex: str, *records: ZoneRecord, serial: int = 1, settings: Any = None) -> Any:
        return self.do(c.ZoneCreate(n(apex), settings or ZoneSettings(), (*basics(apex, serial), *records)))

    def update(self, apex: str, *changes: RecordUpdate, strict: bool = True, prerequisites: Any = ()) -> Any:
        return self.do(c.ZoneUpdate(n(apex), tuple(prerequisites), changes, strict))

    def stage(self, stage_id: bytes, apex: str, chunks: Iterable[Iterable[ZoneRecord]]) -> list[Any]:
        return [self.do(c.ZoneStage(stage_id, n(apex), at, tuple(chunk))) for at, chunk in enumerate(chunks)]

    def bring_in(self, apex: str, *records: ZoneRecord) -> Any:
        assert self.stage(b"i" * 16, apex, [records])[0].status == "done"
        return self.do(c.ZoneActivate(b"i" * 16, 1))

    def admit(self, command: Command) -> None:
        """Run the checks that a node runs before it proposes, raising the same errors."""
        check_zone_cost(self.store, command)

    async def tidy_up(self) -> bool:
        """Run the leader's once-a-second cleanup, and return True if more work remains."""
        return await ZoneGarbageCollection(self, self.zones).run(self.time_ms, 0)

    def moment(self) -> SharedSnapshotZones:
        """Provide the zones as a DNS worker reads them."""
        return SharedSnapshotZones(self.store)

    def zone(self, apex: str) -> LmdbZone:
        zone = self.zones.get(n(apex))
        assert zone is not None
        return zone

    def node(self, owner: str) -> Any:
        """Return the records of `ZONE` at a name."""
        return self.zone(ZONE).node(n(owner))

    def records(self, apex: str) -> set[tuple[bytes, int, int, bytes]]:
        """All records but the SOA."""
        rrsets = [(owner, *typed) for owner, node in self.zone(apex).walk() for typed in node.items()]
        return {(owner, t, ttl, rdata) for owner, t, (ttl, rdatas) in rrsets if t != SOA for rdata in rdatas}


def count_work(monkeypatch: Any) -> Counter[str]:
    """Start counting the `records` that are examined and the `names` that are read from the store."""
    counts: Counter[str] = Counter()

    def count(name: str, path: str, function: Any) -> None:
        monkeypatch.setattr(path, lambda *arguments: counts.update([name]) or function(*arguments))

    for module in ("edit", "update"):
        count("records", f"aspen.state.zones.{module}.canonical_rdata", canonical_rdata)
    count("names", "aspen.state.zones.content.Content.get", Content.get)
    return counts
