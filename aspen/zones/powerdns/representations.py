"""Zones, RRsets and keys as PowerDNS shows them. Its clients depend on the exact fields and texts."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from typing import Final

import msgspec

from aspen import __version__
from aspen.dns.dnssec.keys import ALGORITHMS, RSASHA256, Role, ZoneKey, ds_of
from aspen.dns.dnssec.records import DNSKEY
from aspen.dns.dnssec.rollover import ZoneKeys
from aspen.dns.text.presentation import format_rdata
from aspen.dns.wire.message import DS
from aspen.dns.wire.name import name_to_text
from aspen.state.zones.reader import LmdbZone, ZoneSummary
from aspen.zones.routes.types import RecordSetView, apex_of

SERVER_PATH: Final = "/api/v1/servers/localhost"
SERVER: Final = {
    "type": "Server",
    "id": "localhost",
    "daemon_type": "authoritative",
    "version": f"4.9.0-aspen-{__version__}",  # clients choose their requests by the first numbers
    "url": SERVER_PATH,
    "config_url": SERVER_PATH + "/config{/config_setting}",
    "zones_url": SERVER_PATH + "/zones{/zone}",
}
ZONE_DETAILS: Final = {
    **dict.fromkeys(("soa_edit_api", "soa_edit", "nsec3param"), ""),
    **dict.fromkeys(("nsec3narrow", "api_rectify"), False),
    **dict.fromkeys(("master_tsig_key_ids", "slave_tsig_key_ids"), ()),
}
"""What a single zone has, and a zone in a list doesn't."""
_HEXADECIMAL: Final = frozenset({"DS", "CDS", "DLV", "SSHFP", "TLSA", "SMIMEA", "ZONEMD"})
_NEEDLESS_QUOTES: Final = re.compile(r'( (?:mandatory|alpn|port|ipv[46]hint)=)"([^"\\ ;()]+)"')
_DS_DIGESTS: Final = (2, 4)


def zone_id(name: str) -> str:
    return "=2E" if name == "." else re.sub(r"[^A-Za-z0-9.-]", lambda found: f"={ord(found[0]):02X}", name)


def apex_of_id(raw_untrusted: str) -> bytes:
    """The zone in a path. Raises `HttpError`, `ZoneError.RuleBroken`."""
    return apex_of(re.sub(r"(?:=|%3[Dd])(?=[0-9A-Fa-f]{2})", "%", raw_untrusted))


def zone(of: LmdbZone | ZoneSummary, *, signed: bool, catalog: bytes | None) -> dict[str, object]:
    name, followed = name_to_text(of.apex), of.followed
    return {
        "account": "",
        "catalog": "",
        "dnssec": signed,
        "edited_serial": of.serial,
        "id": zone_id(name),
        "kind": "Slave" if followed else "Producer" if of.apex == catalog else "Native",
        "last_check": followed.state.refreshed_at_ms // 1_000 if followed else 0,
        "masters": followed.primaries if followed else (),
        "name": name,
        "notified_serial": 0,
        "serial": of.serial,
        "url": f"{SERVER_PATH}/zones/{zone_id(name)}",
    }


def content(kind: str, data: str) -> str:
    """The data of a record, from Aspen's text of it."""
    if kind in _HEXADECIMAL:
        return data.lower()
    if kind in ("SVCB", "HTTPS"):
        return _NEEDLESS_QUOTES.sub(r"\1\2", data)
    if kind == "LOC" and data.count(" ") == 8:
        return data + " 1.00m 10000.00m 10.00m"  # the default sizes (RFC 1876 §3)
    return data


def zone_json(fields: dict[str, object], rrsets: Iterable[RecordSetView], kind: str) -> Iterator[str]:
    """A zone with its RRsets, or those of one `kind`, piece by piece."""
    yield _json(fields)[:-1] + ',"rrsets":['
    comma = ""
    for each in rrsets:
        if kind and each.type != kind:
            yield ""  # so that the reader can pause
            continue
        records = [{"content": content(each.type, data), "disabled": False} for data in each.data]
        # In this order: acme.sh takes all from the name to the next `]` for the records.
        rrset = {"comments": (), "name": each.name, "records": records, "ttl": each.ttl, "type": each.type}
        yield comma + _json(rrset)
        comma = ","
    yield "]}"


def export(rrsets: Iterable[RecordSetView], *, as_json: bool) -> Iterator[str]:
    yield '{"zone":"' * as_json
    for each in rrsets:
        for data in each.data:
            line = f"{each.name}\t{each.ttl}\tIN\t{each.type}\t{content(each.type, data)}\n"
            yield _json(line)[1:-1] if as_json else line
    yield '"}' * as_json


def _json(value: object) -> str:
    return msgspec.json.encode(value).decode()


def found(name: str, rrset: RecordSetView | None) -> dict[str, object]:
    """A result of a search: a zone, or one of its records."""
    if rrset is None:
        return {"name": name, "object_type": "zone", "zone_id": zone_id(name)}
    record = {"content": content(rrset.type, *rrset.data), "disabled": False, "name": rrset.name}
    place = {"object_type": "record", "zone": name, "zone_id": zone_id(name)}
    return {**record, "ttl": rrset.ttl, "type": rrset.type, **place}


def cryptokeys(apex: bytes, keys: ZoneKeys | None) -> dict[str, dict[str, object]]:
    """By id, which is the key's tag."""
    if keys is None:
        return {}
    return {str(key.tag): _cryptokey(apex, key, keys) for key in (*keys.published, *keys.zone_signers)}


def _cryptokey(apex: bytes, key: ZoneKey, keys: ZoneKeys) -> dict[str, object]:
    dnskey = key.dnskey
    ds = [format_rdata(DS, ds_of(apex, dnskey, digest)).lower() for digest in _DS_DIGESTS]
    return {
        "type": "Cryptokey",
        "id": key.tag,
        "keytype": Role(key.role).name.lower(),
        "active": key in keys.zone_signers or key in keys.key_signers,
        "published": key in keys.published,
        "flags": int.from_bytes(dnskey[:2]),
        "dnskey": format_rdata(DNSKEY, dnskey),
        "algorithm": ALGORITHMS[key.algorithm],
        # The modulus follows the exponent and its length (RFC 3110 §2).
        "bits": 8 * len(dnskey[5 + dnskey[4] :]) if key.algorithm == RSASHA256 else 256,
        **({"ds": ds} if key.role & Role.KSK else {}),
    }
