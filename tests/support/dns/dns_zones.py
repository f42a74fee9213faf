"""Builds test zones from zone file text, parsed by dnspython."""

from collections.abc import Iterable

import dns.name
import dns.zonefile

from aspen.dns.formats.zone_reader import ZoneFileReader
from aspen.dns.wire.name import label_offsets, name_from_text
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone import MemoryZone, ZoneReader
from aspen.dns.zones.zone_file import ZoneFileRecord
from aspen.operations.zone_data import ZoneSettings
from aspen.state.zones.commands import ZoneConfigure, ZoneCreate

SOA_AND_NS = """
@ 3600 SOA ns1 hostmaster 1 7200 900 1209600 300
@ 3600 NS ns1
ns1 3600 A 192.0.2.53
"""


wire = name_from_text


def zone_from_text(apex: str, text: str, **settings) -> MemoryZone:
    """Build a zone from `text`. The apex SOA and NS records are added from `SOA_AND_NS`."""
    options = {"origin": dns.name.from_text(apex), "relativize": False, "default_ttl": 300}
    rrsets = dns.zonefile.read_rrsets(SOA_AND_NS + text, rdclass="IN", **options)
    records = [
        (rrset.name.to_wire() or b"", int(rrset.rdtype), int(rrset.ttl), rdata.to_wire() or b"")
        for rrset in rrsets
        for rdata in rrset
    ]
    return zone_of(apex, records, ZoneSettings(**settings))


def raising(error: Exception) -> None:
    raise error


def read_master_file(data: bytes, origin: bytes, default_ttl_s: int = 3_600) -> list[ZoneFileRecord]:
    reader = ZoneFileReader(origin, default_ttl_s, raising)
    return [*reader.feed(data), *reader.finish()]


def zone_of(apex: str, records: Iterable[tuple], settings: ZoneSettings | None = None) -> MemoryZone:
    return MemoryZone(wire(apex), records, settings)


def creation(apex: str, text: str, **settings) -> ZoneCreate:
    return ZoneCreate(wire(apex), ZoneSettings(**settings), records_in(zone_from_text(apex, text)))


def configuration(apex: str, **settings) -> ZoneConfigure:
    return ZoneConfigure(wire(apex), ZoneSettings(**settings))


class MemoryZones:
    """An in-memory implementation of `Zones`."""

    def __init__(self, zones: Iterable[ZoneReader] = ()) -> None:
        self._zones = {zone.apex: zone for zone in zones}

    def find(self, name: bytes) -> ZoneReader | None:
        for offset in label_offsets(name):
            zone = self._zones.get(name[offset:])
            if zone is not None and zone.settings.enabled:
                return zone
        return None

    def get(self, apex: bytes) -> ZoneReader | None:
        return self._zones.get(apex)

    def has(self, apex: bytes) -> bool:
        return apex in self._zones


def records_in(zone: ZoneReader) -> tuple[ZoneRecord, ...]:
    return tuple(
        ZoneRecord(owner, rrtype, rrset.ttl, rdata)
        for owner, node in zone.walk()
        for rrtype, rrset in node.items()
        for rdata in rrset.rdatas
    )
