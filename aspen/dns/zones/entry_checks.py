"""Checks for records that are about to be added to a zone.

The checks in `aspen.dns.zones.rules` run in the state machine and can never change, because all versions must
apply a command identically. Checks that were introduced later therefore live in this module. They run before
a command is proposed, and do not apply to records that a zone already contains.
"""

from __future__ import annotations

from typing import Final

from aspen.dns.text.presentation import check_rdata, type_name
from aspen.dns.wire.message import DS, NS
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone import WILDCARD
from aspen.errors import ZoneRuleError, with_advice

SIGNED: Final = "signed"
"""The ID of the error that is reported when a user tries to add DNSSEC records, which Aspen generates."""
DNSSEC_TYPES: Final = frozenset({46, 47, 48, 50, 51})
"""RRSIG, NSEC, DNSKEY, NSEC3, NSEC3PARAM."""
_SIGNED_ZONE_HINT: Final = (
    "Import the zone with --presigned to keep its signatures, or with --drop-dnssec to sign it here with "
    "its existing key"
)
REVERSE_SUFFIX: Final = b"\4arpa\0"
"""The suffix of reverse zones."""
ZONEMD: Final = 63
_DNSKEY: Final = 48


def check_entry(record: ZoneRecord, apex: bytes, *, is_edit: bool = False) -> None:
    """Check that a record in wire format may be added to a zone. Raises `ZoneRuleError`.

    This validates both its data and its placement.
    """
    check_rdata(record.rrtype, record.rdata)
    check_placement(record, apex, is_edit=is_edit)


def check_placement(record: ZoneRecord, apex: bytes, *, is_edit: bool = False) -> None:
    """Check that a record's type is allowed at its owner name. Raises `ZoneRuleError`.

    Unlike `check_entry`, this doesn't validate the record's data. That is enough for a record that was parsed
    from text, because the parser has already validated its data.

    `is_edit` is True if the record is added to an existing zone rather than imported with a whole zone. An
    edit may add another DNS provider's DNSKEY record at the apex, but may not add a ZONEMD record there.
    """
    owner, rrtype, _, _ = record
    is_provider_key = is_edit and rrtype == _DNSKEY and owner == apex
    if rrtype in DNSSEC_TYPES and not is_provider_key:
        raise ZoneRuleError(
            SIGNED,
            with_advice(
                f"{type_name(rrtype)} is a DNSSEC record, which Aspen generates itself",
                f". {_SIGNED_ZONE_HINT}",
            ),
        )
    if rrtype == ZONEMD and owner == apex and is_edit:
        raise ZoneRuleError(
            "zonemd", "a ZONEMD digest would become invalid with the next change to the zone (RFC 8976)"
        )
    if rrtype == DS and owner == apex:
        raise ZoneRuleError("ds-at-apex", "a zone's DS record belongs in its parent zone (RFC 4035 §2.4)")
    if rrtype == NS and owner.startswith(WILDCARD):
        raise ZoneRuleError("ns-at-wildcard", "a wildcard can't be delegated (RFC 4592 §4.2)")
