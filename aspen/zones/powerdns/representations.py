"""Formats zones, RRsets and keys as PowerDNS does. Its clients depend on the exact fields and values."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Final

import msgspec

from aspen import __version__
from aspen.dns.dnssec.keys import ALGORITHMS, Role, ZoneKey, build_ds, key_bits
from aspen.dns.dnssec.records import DNSKEY
from aspen.dns.dnssec.rollover import ZoneKeys
from aspen.dns.text.presentation import format_rdata
from aspen.dns.wire.message import DS
from aspen.dns.wire.name import name_to_text
from aspen.state.zones.reader import LmdbZone, ZoneSummary
from aspen.zones.routes.types import RecordSetView, apex_from_path

SERVER_PATH: Final = "/api/v1/servers/localhost"
SERVER: Final = {
    "type": "Server",
    "id": "localhost",
    "daemon_type": "authoritative",
    "version": f"4.9.0-aspen-{__version__}",  # Clients select API features by the leading version number.
    "url": SERVER_PATH,
    "config_url": SERVER_PATH + "/config{/config_setting}",
    "zones_url": SERVER_PATH + "/zones{/zone}",
}
ZONE_DETAILS: Final = {
    **dict.fromkeys(("soa_edit_api", "soa_edit", "nsec3param"), ""),
    **dict.fromkeys(("nsec3narrow", "api_rectify"), False),
    **dict.fromkeys(("master_tsig_key_ids", "slave_tsig_key_ids"), ()),
}
"""The fields that are returned for a single zone, but not in a list of zones."""
_TYPES_WITH_HEX_DATA: Final = frozenset({"DS", "CDS", "DLV", "SSHFP", "TLSA", "SMIMEA", "ZONEMD"})
_NEEDLESS_QUOTES: Final = re.compile(r'( (?:mandatory|alpn|port|ipv[46]hint)=)"([^"\\ ;()]+)"')
"""Matches an SVCB parameter such as ` alpn="h2"`, whose value PowerDNS would print without the quotes."""
_DS_DIGESTS: Final = (2, 4)  # SHA-256 and SHA-384.
_LOC_SPACES_WITHOUT_SIZES: Final = 8
"""The number of spaces in LOC data that has only latitude, longitude and altitude."""


def zone_id(name: str) -> str:
    """Return a zone's ID in the PowerDNS API, which is its name with special characters escaped as `=XX`."""
    return "=2E" if name == "." else re.sub(r"[^A-Za-z0-9.-]", lambda match: f"={ord(match[0]):02X}", name)


def parse_zone_id(raw_untrusted: str) -> bytes:
    """Parse a zone ID from a URL path. Raises `HttpError` or `ZoneError.RuleBroken`."""
    # Turn PowerDNS's `=XX` escapes into URL escapes. The `=` itself may have been URL-encoded as `%3D`.
    return apex_from_path(re.sub(r"(?:=|%3[Dd])(?=[0-9A-Fa-f]{2})", "%", raw_untrusted))


def zone_fields(zone: LmdbZone | ZoneSummary, *, signed: bool, catalog: bytes | None) -> dict[str, object]:
    name = name_to_text(zone.apex)
    secondary = zone.secondary_status
    if secondary:
        kind = "Slave"
    elif zone.apex == catalog:
        kind = "Producer"
    else:
        kind = "Native"
    return {
        "account": "",
        "catalog": "",
        "dnssec": signed,
        "edited_serial": zone.serial,
        "id": zone_id(name),
        "kind": kind,
        "last_check": secondary.state.refreshed_at_ms // 1_000 if secondary else 0,
        "masters": secondary.primaries if secondary else (),
        "name": name,
        "notified_serial": 0,
        "serial": zone.serial,
        "url": f"{SERVER_PATH}/zones/{zone_id(name)}",
    }


def record_content(type_text: str, data: str) -> str:
    """Convert record data from Aspen's presentation format to PowerDNS's."""
    if type_text in _TYPES_WITH_HEX_DATA:
        return data.lower()
    if type_text in ("SVCB", "HTTPS"):
        return _NEEDLESS_QUOTES.sub(r"\1\2", data)
    if type_text == "LOC" and data.count(" ") == _LOC_SPACES_WITHOUT_SIZES:
        return data + " 1.00m 10000.00m 10.00m"  # Add the default size and precisions (RFC 1876 §3).
    return data


def zone_json(fields: dict[str, object], rrsets: Iterable[RecordSetView], type_text: str) -> Iterator[str]:
    """Yield the JSON of a zone in chunks, with all of its RRsets or only those of type `type_text`."""
    yield _json(fields).removesuffix("}") + ',"rrsets":['
    separator = ""
    for rrset in rrsets:
        if type_text and rrset.type != type_text:
            yield ""  # An empty piece lets the caller yield to the event loop.
            continue
        records = [{"content": record_content(rrset.type, data), "disabled": False} for data in rrset.data]
        # The field order matters. The acme.sh client doesn't parse the JSON, but takes the text from the name
        # to the next `]` as the records.
        entry = {"comments": (), "name": rrset.name, "records": records, "ttl": rrset.ttl, "type": rrset.type}
        yield separator + _json(entry)
        separator = ","
    yield "]}"


def export(rrsets: Iterable[RecordSetView], *, as_json: bool) -> Iterator[str]:
    """Yield a zone export in chunks, as plain text or as a string inside a JSON object."""
    yield '{"zone":"' if as_json else ""
    for rrset in rrsets:
        for data in rrset.data:
            line = f"{rrset.name}\t{rrset.ttl}\tIN\t{rrset.type}\t{record_content(rrset.type, data)}\n"
            yield _json(line)[1:-1] if as_json else line  # The slice removes the quotes around the string.
    yield '"}' if as_json else ""


def _json(value: object) -> str:
    return msgspec.json.encode(value).decode()


def search_result(name: str, rrset: RecordSetView | None) -> dict[str, object]:
    """Format one search result: a zone, or one of its records."""
    if rrset is None:
        return {"name": name, "object_type": "zone", "zone_id": zone_id(name)}
    record = {"content": record_content(rrset.type, *rrset.data), "disabled": False, "name": rrset.name}
    location = {"object_type": "record", "zone": name, "zone_id": zone_id(name)}
    return {**record, "ttl": rrset.ttl, "type": rrset.type, **location}


def cryptokeys(apex: bytes, keys: ZoneKeys | None) -> dict[str, dict[str, object]]:
    """Return a zone's keys by ID. The ID is the key tag."""
    if keys is None:
        return {}
    return {str(key.tag): _cryptokey(apex, key, keys) for key in (*keys.published, *keys.zone_signers)}


def _cryptokey(apex: bytes, key: ZoneKey, keys: ZoneKeys) -> dict[str, object]:
    dnskey = key.dnskey
    ds = [format_rdata(DS, build_ds(apex, dnskey, digest)).lower() for digest in _DS_DIGESTS]
    fields: dict[str, object] = {
        "type": "Cryptokey",
        "id": key.tag,
        "keytype": Role(key.role).name.lower(),
        "active": key in keys.zone_signers or key in keys.key_signers,
        "published": key in keys.published,
        "flags": int.from_bytes(dnskey[:2]),
        "dnskey": format_rdata(DNSKEY, dnskey),
        "algorithm": ALGORITHMS[key.algorithm],
        "bits": key_bits(key),
    }
    if key.role & Role.KSK:
        fields["ds"] = ds
    return fields
