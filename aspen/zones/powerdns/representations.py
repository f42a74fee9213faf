"""Formats zones, RRsets and keys as PowerDNS does. Its clients depend on the exact fields and values."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import msgspec

from aspen import __version__
from aspen.dns.dnssec.keys import ALGORITHMS, Role, ZoneKey, build_ds, key_bits
from aspen.dns.dnssec.records import DNSKEY
from aspen.dns.dnssec.rollover import ZoneKeys
from aspen.dns.text.presentation import format_rdata
from aspen.dns.wire.message import DS
from aspen.dns.wire.name import name_to_text
from aspen.dns.wire.tsig import TsigKey
from aspen.dns.zones import powerdns_metadata as metadata
from aspen.dns.zones.variant_name import ZoneName
from aspen.http.server.request import unquote
from aspen.operations.zone_data import ZoneSettings
from aspen.operations.zone_types import UserRRset
from aspen.state.zones.reader import LmdbZone, ZoneSummary
from aspen.zones.powerdns.comments import align_comments
from aspen.zones.routes.paths import zone_name_from_path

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
API_VERSION: Final = {"api_features": (), "server_url": "/api/v1/servers{/server}"}
_TYPES_WITH_HEX_DATA: Final = frozenset({"DS", "CDS", "DLV", "SSHFP", "TLSA", "SMIMEA", "ZONEMD"})
_NEEDLESS_QUOTES: Final = re.compile(r'( (?:mandatory|alpn|port|ipv[46]hint)=)"([^"\\ ;()]+)"')
"""Matches an SVCB parameter such as ` alpn="h2"`, whose value PowerDNS would print without the quotes."""
_DS_DIGESTS: Final = (2, 4)  # SHA-256 and SHA-384.
_LOC_SPACES_WITHOUT_SIZES: Final = 8
"""The number of spaces in LOC data that has only latitude, longitude and altitude."""


def zone_id(name: str) -> str:
    """Return a zone's ID in the PowerDNS API, which is its name with special characters escaped as `=XX`."""
    return "=2E" if name == "." else re.sub(r"[^A-Za-z0-9.-]", lambda match: f"={ord(match[0]):02X}", name)


def _to_url_escapes(raw_untrusted: str) -> str:
    """Turn PowerDNS's `=XX` escapes into URL escapes. The `=` itself may have been URL-encoded as `%3D`."""
    return re.sub(r"(?:=|%3[Dd])(?=[0-9A-Fa-f]{2})", "%", raw_untrusted)


def parse_zone_id(raw_untrusted: str) -> ZoneName:
    """Parse a zone ID from a URL path. Raises `HttpError` or `ZoneError.RuleBroken`."""
    return zone_name_from_path(_to_url_escapes(raw_untrusted))


def view_server(view: str) -> dict[str, str]:
    """Describe the server on which all zones appear as a view sees them."""
    path = f"{SERVER_PATH}..{view}"
    urls = {field: url.replace(SERVER_PATH, path) for field, url in SERVER.items() if field.endswith("url")}
    return {**SERVER, **urls, "id": f"{SERVER['id']}..{view}"}


def zone_identity(name: ZoneName, *, on_view_server: bool = False) -> dict[str, object]:
    """Return the fields that name a zone or variant. On its view's server, a variant has the zone's name."""
    text = name_to_text(name.apex) if on_view_server else str(name)
    server_path = f"{SERVER_PATH}..{name.view}" if on_view_server else SERVER_PATH
    return {"id": zone_id(text), "name": text, "url": f"{server_path}/zones/{zone_id(text)}"}


def key_name_as_sent(key_id_untrusted: str) -> str:
    """Return the name of the TSIG key with this ID, in the client's spelling. Raises `HttpError`."""
    return unquote(_to_url_escapes(key_id_untrusted)).decode(errors="replace").removesuffix(".") + "."


def parse_key_id(raw_untrusted: str) -> str:
    """Return the canonical name of the TSIG key with this ID. Raises `HttpError` or `InputError`."""
    return metadata.absolute_key_name(key_name_as_sent(raw_untrusted))


def masters(primaries: Sequence[str], settings: ZoneSettings) -> tuple[str, ...]:
    """Return the primaries without the key that `slave_tsig_key_ids` has added to them."""
    suffix = "#" + metadata.stored_value(settings, metadata.PRIMARY_KEY)
    return tuple(primary.removesuffix(suffix) for primary in primaries)


def zone_fields(zone: LmdbZone | ZoneSummary, *, signed: bool, catalog: bytes | None) -> dict[str, object]:
    name = name_to_text(zone.apex)
    settings = zone.settings
    secondary = zone.secondary_status
    if secondary:
        kind = "Slave"
    elif zone.apex == catalog:
        kind = "Producer"
    elif metadata.stored_value(settings, "kind") == "Master":
        kind = "Master"
    else:
        kind = "Native"
    return {
        "account": metadata.stored_value(settings, "account"),
        "catalog": metadata.stored_value(settings, "catalog"),
        "dnssec": signed,
        "edited_serial": zone.serial,
        "id": zone_id(name),
        "kind": kind,
        "last_check": secondary.state.refreshed_at_ms // 1_000 if secondary else 0,
        "masters": masters(secondary.primaries, settings) if secondary else (),
        "name": name,
        "notified_serial": 0,
        "serial": zone.serial,
        "url": f"{SERVER_PATH}/zones/{zone_id(name)}",
    }


def zone_details(settings: ZoneSettings, nsec3param: str) -> dict[str, object]:
    """Return the fields that are shown for a single zone, but not in a list of zones."""
    values = metadata.read_metadata(settings)

    def key_ids(kind: str) -> list[str]:
        return [zone_id(name.removesuffix(".") + ".") for name in values.get(kind, ())]

    return {
        "api_rectify": metadata.stored_value(settings, metadata.API_RECTIFY) == "1",
        "master_tsig_key_ids": key_ids(metadata.TRANSFER_KEYS),
        "nsec3narrow": False,
        "nsec3param": nsec3param,
        "slave_tsig_key_ids": key_ids(metadata.PRIMARY_KEY),
        "soa_edit": metadata.stored_value(settings, metadata.SOA_EDIT),
        "soa_edit_api": metadata.stored_value(settings, metadata.SOA_EDIT_API),
    }


def tsig_key(key: TsigKey, *, with_secret: bool) -> dict[str, object]:
    name = name_to_text(key.name)
    return {
        "algorithm": key.algorithm.text,
        "id": zone_id(name),
        "key": key.secret if with_secret else "",
        "name": name.removesuffix("."),
        "type": "TSIGKey",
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


def content_as_sent(rrset: UserRRset, data: str) -> str:
    """Return a record's data in the text in which a client has sent it, if that is known."""
    return rrset.as_sent.get(data) or record_content(rrset.type, data)


def _contents(rrset: UserRRset, *, with_disabled: bool = True) -> dict[str, str]:
    """Map the data of each record to its text in a response."""
    listed = rrset.data + rrset.disabled if with_disabled else rrset.data
    return {data: content_as_sent(rrset, data) for data in listed}


def zone_json(
    zone: LmdbZone, fields: dict[str, object], rrsets: Iterable[UserRRset | None], *, with_disabled: bool
) -> Iterator[str]:
    """Yield the JSON of a zone in chunks. None stands for an RRset that a filter has excluded."""
    yield to_json(fields).removesuffix("}") + ', "rrsets": ['
    separator = ""
    for rrset in rrsets:
        contents = {} if rrset is None else _contents(rrset, with_disabled=with_disabled)
        if rrset is None or not (contents or rrset.comments):
            yield ""  # An empty piece lets the caller yield to the event loop.
            continue
        ordered_data, ordered_comments = align_comments(zone, rrset, contents)
        disabled = set(rrset.disabled)
        records = [{"content": contents[data], "disabled": data in disabled} for data in ordered_data]
        comments = [
            {"account": comment.account, "content": comment.content, "modified_at": comment.modified_at}
            for comment in ordered_comments
        ]
        # The field order matters. The acme.sh client doesn't parse the JSON, but takes the text from the name
        # to the next `]` as the records.
        entry = {
            "comments": comments,
            "name": rrset.name,
            "records": records,
            "ttl": rrset.ttl,
            "type": rrset.type,
        }
        yield separator + to_json(entry)
        separator = ", "
    yield "]}"


def export(rrsets: Iterable[UserRRset], marker: str, *, as_json: bool) -> Iterator[str]:
    """Yield a zone export in chunks, as plain text or as a string inside a JSON object."""
    yield '{"zone": "' if as_json else ""
    for line in _export_lines(rrsets, marker):
        yield to_json(line)[1:-1] if as_json else line  # The slice removes the quotes around the string.
    yield '"}' if as_json else ""


def _export_lines(rrsets: Iterable[UserRRset], marker: str) -> Iterator[str]:
    if marker:
        yield marker
    for rrset in rrsets:
        for data in rrset.data:
            yield f"{rrset.name}\t{rrset.ttl}\tIN\t{rrset.type}\t{record_content(rrset.type, data)}\n"


def to_json(value: object) -> str:
    """Encode JSON with a space after commas and colons, at which shell scripts cut PowerDNS's responses."""
    return msgspec.json.format(msgspec.json.encode(value), indent=0).decode()


def search_result(name: str, rrset: UserRRset | None) -> dict[str, object]:
    """Format one search result: a zone, or one of its records or comments."""
    if rrset is None:
        return {"name": name, "object_type": "zone", "zone_id": zone_id(name)}
    location = {"type": rrset.type, "zone": name, "zone_id": zone_id(name)}
    if rrset.comments:
        return {
            "content": rrset.comments[0].content,
            "name": rrset.name,
            "object_type": "comment",
            **location,
        }
    (content,) = _contents(rrset).values()
    record = {"content": content, "disabled": bool(rrset.disabled)}
    return {**record, "name": rrset.name, "object_type": "record", "ttl": rrset.ttl, **location}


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
