"""Decides how Aspen serves a primary zone: unsigned, signed with the old server's keys, or presigned.

Aspen takes over the keys that sign the zone. Caches or the parent's DS records may depend on any other DNSKEY
record, such as a spare key or another operator's, so those stay published, as in a multi-signer zone.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Mapping
from typing import Final

from aspen.base.limits import DNSSEC_DNSKEY_TTL_S
from aspen.dns.dnssec.key_files import with_roles
from aspen.dns.dnssec.keys import (
    ALGORITHMS,
    DNSKEY_ALGORITHM_OFFSET,
    StoredKey,
    ZoneKey,
    build_ds,
    ds_matches_key,
    key_tag,
)
from aspen.dns.dnssec.nsec3 import NSEC3_OPT_OUT
from aspen.dns.dnssec.records import (
    CDNSKEY,
    CDS,
    DNSKEY,
    KEY_TYPES,
    NSEC3,
    NSEC3PARAM,
    RRSIG,
    expiration,
    rrsig_key_tag,
)
from aspen.dns.dnssec.rollover import format_utc_time
from aspen.dns.text.presentation import type_name
from aspen.dns.zones.entry_checks import ZONEMD
from aspen.dns.zones.rules import ZoneRecord
from aspen.errors import InputError
from aspen.tools.migrate.core.content import apex_rdatas, is_from_signer
from aspen.tools.migrate.core.description import ZoneDescription
from aspen.tools.migrate.core.findings import Consequence, Finding

_ALGORITHM_OFFSETS: Final = {CDS: 2, CDNSKEY: DNSKEY_ALGORITHM_OFFSET}
_NSEC3_PARAMETERS: Final = struct.Struct("!BBHB")


def can_move_keys(zone: ZoneDescription, keys: Mapping[bytes, StoredKey]) -> bool:
    """Return True if the zone is unsigned, or if Aspen can sign it with the same keys."""
    try:
        _match_keys(zone, keys)
    except InputError:
        return False
    return True


def prepare_signing(zone: ZoneDescription, keys: Mapping[bytes, StoredKey]) -> None:
    """Set the zone's keys, and remove the records that Aspen generates. Otherwise, make it presigned."""
    try:
        zone.signing_keys = _match_keys(zone, keys)
    except InputError as error:
        _keep_signatures(zone, reason=str(error))
        return
    published = [
        record for record in zone.records if record.owner == zone.apex and record.rrtype in KEY_TYPES
    ]
    if zone.signing_keys:
        _keep_other_dnskeys(zone, [record for record in published if record.rrtype == DNSKEY])
        _keep_ds_requests(zone, [record for record in published if record.rrtype != DNSKEY])
        zone.uses_nsec3 = bool(apex_rdatas(zone, NSEC3PARAM))
        zone.nsec3_changes.update(_nsec3_changes(zone))
    elif published:
        types = ", ".join(sorted({type_name(record.rrtype) for record in published}))
        message = f"its {types} records were left out, because the zone is not signed"
        zone.findings.append(Finding(Consequence.DIFFERENT_ANSWERS, message))
        zone.uncompared += (DNSKEY,)
    if apex_rdatas(zone, ZONEMD):
        message = "the ZONEMD record was left out, because any change would invalidate it"
        zone.findings.append(Finding(Consequence.DIFFERENT_ANSWERS, message))
    records = [record for record in zone.records if not is_from_signer(record, zone.apex)]
    zone.is_exact_copy &= len(records) == len(zone.records)
    zone.records = records


def _active_dnskeys(zone: ZoneDescription) -> list[bytes]:
    if zone.active_dnskeys is not None:
        return list(zone.active_dnskeys)
    dnskeys = apex_rdatas(zone, DNSKEY)
    tags = {rrsig_key_tag(record.rdata) for record in zone.records if record.rrtype == RRSIG}
    # Without signatures, the records may be the input of a signer that uses any of the keys.
    return [dnskey for dnskey in dnskeys if key_tag(dnskey) in tags] or dnskeys


def _match_keys(zone: ZoneDescription, keys: Mapping[bytes, StoredKey]) -> tuple[StoredKey, ...]:
    """Return the private keys that sign the zone. Raises `InputError` unless Aspen can sign with them."""
    active = _active_dnskeys(zone)
    if not active:
        return ()
    published = apex_rdatas(zone, DNSKEY)
    for dnskey in active:
        algorithm = dnskey[DNSKEY_ALGORITHM_OFFSET]
        if algorithm not in ALGORITHMS:
            raise InputError(f"Aspen doesn't sign with algorithm {algorithm}")
        if dnskey not in keys:
            raise InputError(f"the private key with the tag {key_tag(dnskey)} is missing or unreadable")
        if dnskey not in published:
            raise InputError(
                f"the key {key_tag(dnskey)} signs, but is not published: finish the rollover first"
            )
    if len({dnskey[DNSKEY_ALGORITHM_OFFSET] for dnskey in published}) > 1:  # RFC 4035 §2.2
        raise InputError("its DNSKEY records have several algorithms: finish the rollover first")
    return with_roles([keys[dnskey] for dnskey in active])


def _keep_signatures(zone: ZoneDescription, reason: str) -> None:
    if not apex_rdatas(zone, RRSIG):
        zone.error = f"its DNSSEC keys can't be moved ({reason}), and its signatures can't be transferred"
        return
    zone.presigned = True
    expires_s = min(expiration(record.rdata) for record in zone.records if record.rrtype == RRSIG)
    message = (
        f"its DNSSEC keys can't be moved ({reason}), so it is read-only and keeps the old signatures. It "
        f"stops validating on {format_utc_time(expires_s)}: fix the cause and migrate again before then"
    )
    zone.findings.append(Finding(Consequence.BOGUS, message))


def _keep_other_dnskeys(zone: ZoneDescription, dnskeys: list[ZoneRecord]) -> None:
    own = {ZoneKey(key).dnskey for key in zone.signing_keys}
    others = [record for record in dnskeys if record.rdata not in own]
    zone.key_records += others
    for record in others:
        message = (
            f"the key {key_tag(record.rdata)} stays published, but Aspen will never sign with it. If it is "
            "a spare key, delete its DNSKEY record before the next rollover"
        )
        zone.findings.append(Finding(Consequence.NOTE, message))
    if (ttl_s := dnskeys[0].ttl) != DNSSEC_DNSKEY_TTL_S:
        message = f"the TTL of its DNSKEY records changes from {ttl_s} to {DNSSEC_DNSKEY_TTL_S} seconds"
        zone.findings.append(Finding(Consequence.NOTE, message))


def _keep_ds_requests(zone: ZoneDescription, requests: list[ZoneRecord]) -> None:
    """Keep the CDS and CDNSKEY records, so that there is no gap until Aspen publishes its own."""
    if any(record.rdata[_ALGORITHM_OFFSETS[record.rrtype]] == 0 for record in requests):  # RFC 8078 §4
        message = (
            "its CDS or CDNSKEY record asks the parent to remove the DS record, but Aspen's will ask to keep "
            "it: run `aspen zone unsecure` to repeat the request"
        )
        zone.findings.append(Finding(Consequence.DIFFERENT_ANSWERS, message))
        return
    if missing := sorted({CDS, CDNSKEY} - {record.rrtype for record in requests}):
        message = (
            f"Aspen will add {' and '.join(map(type_name, missing))} records, which ask the parent for a DS "
            "record of the signing key"
        )
        if zone.key_records:
            advice = "if another key needs its DS record too, add such records for it"
            zone.findings.append(Finding(Consequence.UNCHECKED, f"{message} alone: {advice}"))
        else:
            zone.findings.append(Finding(Consequence.NOTE, message))
    kept = [_with_own_digest(zone, record) for record in requests]
    if kept != requests:
        zone.findings.append(Finding(Consequence.NOTE, "the digest in its CDS records changes to SHA-256"))
    zone.key_records += dict.fromkeys(kept)


def _with_own_digest(zone: ZoneDescription, record: ZoneRecord) -> ZoneRecord:
    """Write the CDS record of a moved key as Aspen does. In any other form, it would outlive the key."""
    for key in map(ZoneKey, zone.signing_keys):
        if record.rrtype == CDS and ds_matches_key(record.rdata, zone.apex, key.dnskey):
            return record._replace(rdata=build_ds(zone.apex, key.dnskey))
    return record


def _nsec3_changes(zone: ZoneDescription) -> Iterator[str]:
    """Describe how the zone's parameters differ from those of RFC 9276, which a migrated zone gets."""
    # Both types start with the same fields (RFC 5155 §3.2), but only NSEC3 records are served with flags.
    rdatas = (record.rdata for record in zone.records if record.rrtype in (NSEC3, NSEC3PARAM))
    for _, flags, iterations, salt_bytes in set(map(_NSEC3_PARAMETERS.unpack_from, rdatas)):
        if salt_bytes:
            yield "the salt is removed"
        if iterations:
            yield f"the extra iterations go from {iterations} to 0"
        if flags & NSEC3_OPT_OUT:
            yield "opt-out is turned off"
