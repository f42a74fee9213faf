"""Additional rules for records that enter a zone: valid data for the type, a valid place, no DNSSEC records.

`rules` is part of the replicated format, because members of all versions must apply a change alike. Rules
that were added later are here. They are checked before a command is proposed, and don't concern records that
a zone already has.
"""

from __future__ import annotations

from typing import Final

from aspen.dns.text.presentation import check_rdata, type_name
from aspen.dns.wire.message import DS, NS
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone import WILDCARD
from aspen.errors import ZoneRuleError

SIGNED: Final = "signed"
"""The name of the rule that DNSSEC records break."""
SIGNED_TYPES: Final = frozenset({46, 47, 48, 50, 51})
"""RRSIG, NSEC, DNSKEY, NSEC3, NSEC3PARAM."""
IMPORT_SIGNED: Final = (
    "Aspen makes its own. Import the zone with --presigned to serve it as it is signed, or with "
    "--drop-dnssec to sign it here with its key"
)
PTR: Final = 12
REVERSE: Final = b"\4arpa\0"
"""The end of zones whose PTR records name the hosts of addresses."""
ZONEMD: Final = 63
_DNSKEY: Final = 48


def check_entry(record: ZoneRecord, apex: bytes, *, changes: bool = False) -> None:
    """Check a record in wire form. Raises `ZoneRuleError`."""
    check_rdata(record.rrtype, record.rdata)
    check_place(record, apex, changes=changes)


def check_place(record: ZoneRecord, apex: bytes, *, changes: bool = False) -> None:
    """Check a record whose data was read from text, which has checked the data. A record that `changes` a
    zone may be the DNSKEY of another provider. Raises `ZoneRuleError`."""
    owner, rrtype, _, _ = record
    if rrtype in SIGNED_TYPES and not (changes and rrtype == _DNSKEY and owner == apex):
        raise ZoneRuleError(SIGNED, f"{type_name(rrtype)} is of a signed zone, and {IMPORT_SIGNED}")
    if rrtype == ZONEMD and owner == apex and changes:
        raise ZoneRuleError(
            "zonemd", "the digest of a zone that is changed here would soon be wrong (RFC 8976)"
        )
    if rrtype == DS and owner == apex:
        raise ZoneRuleError("ds-at-apex", "the DS of a zone belongs to its parent zone (RFC 4035 §2.4)")
    if rrtype == NS and owner.startswith(WILDCARD):
        raise ZoneRuleError("ns-at-wildcard", "a wildcard can't be delegated (RFC 4592 §4.2)")
