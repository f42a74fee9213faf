"""Prepares the content of a zone: its records, its DNSSEC keys, and the addresses of its name servers."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from ipaddress import ip_address
from typing import Final

from aspen.base.limits import ZONE_TTL_DEFAULT_S
from aspen.dns.dnssec.key_files import read_key
from aspen.dns.dnssec.keys import (
    RSA_ALGORITHMS,
    Role,
    StoredKey,
    ZoneKey,
)
from aspen.dns.dnssec.records import KEY_TYPES, NSEC, NSEC3, NSEC3PARAM, RRSIG
from aspen.dns.formats.zone_reader import ZoneFileReader
from aspen.dns.wire.message import AAAA, ALIAS, NS, SOA, A
from aspen.dns.wire.name import label_offsets, name_from_text, name_to_text, read_name
from aspen.dns.zones.entry_checks import ZONEMD
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone_file import ZoneFileAnnotation
from aspen.errors import InputError, MasterFileError
from aspen.operations.zone_data import RecordChange
from aspen.tools.migrate.core.description import ZoneDescription
from aspen.tools.migrate.core.findings import Consequence, Finding

_BIND_SIGNING_STATE: Final = 65_534
"""The private type in which BIND records its progress in signing a zone."""
_SIGNER_TYPES: Final = frozenset({RRSIG, NSEC, NSEC3, NSEC3PARAM})
_SIGNER_APEX_TYPES: Final = KEY_TYPES | {ZONEMD, _BIND_SIGNING_STATE}

POWERDNS_ALIAS: Final = 65_401
POWERDNS_TYPES: Final = {POWERDNS_ALIAS: "ALIAS", 65_402: "LUA"}
"""The private types as which PowerDNS transfers the records that it evaluates itself."""

PrivateKeys = dict[bytes, StoredKey]
"""DNSSEC keys by the data of their DNSKEY record."""


def is_from_signer(record: ZoneRecord, apex: bytes) -> bool:
    """Return True for a record that servers generate, so that it differs between them."""
    return record.rrtype in _SIGNER_TYPES or (record.owner == apex and record.rrtype in _SIGNER_APEX_TYPES)


def apex_rdatas(zone: ZoneDescription, rrtype: int) -> list[bytes]:
    return [record.rdata for record in zone.records if record.rrtype == rrtype and record.owner == zone.apex]


def read_zone_file(apex: bytes, text_untrusted: bytes) -> list[ZoneRecord]:
    """Parse a zone file, including its ALIAS records. Raises `MasterFileError`."""

    def fail(error: MasterFileError) -> None:
        raise error

    aliases: list[RecordChange] = []
    reader = ZoneFileReader(apex, ZONE_TTL_DEFAULT_S, fail)
    reader.aliases = aliases
    records = [entry.record for entry in (*reader.feed(text_untrusted), *reader.finish())]
    for alias in aliases:
        owner = name_from_text(alias.name).lower()
        records.append(ZoneRecord(owner, ALIAS, alias.ttl or 0, name_from_text(alias.data[0])))
    return records


def read_comments(zone: ZoneDescription, text_untrusted: bytes) -> None:
    """Give a zone the comments that a zone file has on its RRsets. Raises `MasterFileError`."""
    annotations: list[ZoneFileAnnotation] = []
    # The records come from the old server, so lines that only it understands can be skipped here.
    reader = ZoneFileReader(zone.apex, ZONE_TTL_DEFAULT_S, on_error=lambda _error: None)
    reader.annotations = annotations
    list(reader.feed(text_untrusted))
    list(reader.finish())
    if any("\ufffd" in comment.content for each in annotations for comment in each.comments):
        zone.findings.append(Finding(Consequence.NOTE, "comments that are not UTF-8 lose characters"))
    served = {
        (record.owner, record.rrtype) for record in zone.records if not is_from_signer(record, zone.apex)
    }
    for annotation in annotations:
        rrset = (annotation.record.owner, annotation.record.rrtype)
        if rrset in served:
            for comment in annotation.comments:
                zone.comments.setdefault(rrset, []).append(comment)
                zone.commented_rdatas.setdefault(rrset, []).append(annotation.record.rdata)


def external_aliases(zone: ZoneDescription, apexes: Collection[bytes]) -> Iterator[str]:
    """Yield the names of the ALIAS records whose target is in none of these zones."""
    for owner, rrtype, _, target in zone.records:
        if rrtype == ALIAS and not any(target[offset:].lower() in apexes for offset in label_offsets(target)):
            yield name_to_text(owner)


# --- DNSSEC -------------------------------------------------------------------------------------


def _read_private_key(text: str) -> PrivateKeys:
    """Return the key in a private key file, under each DNSKEY record that it can have. Raises `InputError`.

    The file doesn't tell whether it is a KSK or a ZSK. If it is an RSA key in PEM, it doesn't tell the
    algorithm either.
    """
    key = read_key(text)
    algorithms = RSA_ALGORITHMS if key.algorithm in RSA_ALGORITHMS else (key.algorithm,)
    variants = [StoredKey(key.secret, number, role) for number in algorithms for role in (Role.KSK, Role.ZSK)]
    return {ZoneKey(variant).dnskey: variant for variant in variants}


def read_private_keys(texts: Iterable[str]) -> PrivateKeys:
    """Return the supported keys in these files. `prepare_signing` reports those that are missing."""
    keys: PrivateKeys = {}
    for text in texts:
        with suppress(InputError):
            keys |= _read_private_key(text)
    return keys


# --- name servers -------------------------------------------------------------------------------


def name_servers(zone: ZoneDescription) -> list[bytes]:
    return sorted(rdata.lower() for rdata in apex_rdatas(zone, NS))


def primary_name_server(zone: ZoneDescription) -> bytes | None:
    """Return the MNAME of the zone's SOA record."""
    return next((read_name(soa, 0)[0].lower() for soa in apex_rdatas(zone, SOA)), None)


def known_addresses(zones: Collection[ZoneDescription], hosts: Collection[bytes]) -> dict[bytes, list[str]]:
    """Return the addresses that these zones have for the hosts."""
    addresses: dict[bytes, set[str]] = {}
    for record in (record for zone in zones for record in zone.records):
        if record.rrtype in (A, AAAA) and record.owner in hosts:
            addresses.setdefault(record.owner, set()).add(str(ip_address(record.rdata)))
    return {host: sorted(texts) for host, texts in addresses.items()}


def addresses_of(
    hosts: Iterable[bytes], addresses: Mapping[bytes, Sequence[str]], findings: list[Finding]
) -> Iterator[str]:
    """Yield the addresses of name servers, and report those that have none."""
    for host in hosts:
        if not addresses.get(host):
            findings.append(
                Finding(
                    Consequence.UNCHECKED,
                    f"the name server {name_to_text(host)} has no address, so it is not a secondary",
                )
            )
        yield from addresses.get(host, ())
