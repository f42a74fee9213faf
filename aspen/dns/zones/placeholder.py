"""The placeholder record that keeps a name in its zone while the name's ALIAS has no addresses.

A name without records doesn't exist, so queries for it would get NXDOMAIN or match a wildcard (RFC 4592).
With the placeholder they get NODATA, from secondaries too. It is a HINFO record, which has no effect on
clients, and which RFC 8482 §4.2 uses in a similar way.

The placeholder is there even if the name has other records, so that those can be deleted at any time.
"""

from __future__ import annotations

from typing import Final

from aspen.base.limits import ALIAS_TTL_S
from aspen.dns.wire.message import AAAA, A
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone import Node

HINFO: Final = 13
PLACEHOLDER: Final = b"\x0cno addresses\x00"
"""The RDATA of `HINFO "no addresses" ""`."""
ADDRESS_TYPES: Final = (A, AAAA)


def placeholder_record(owner: bytes) -> ZoneRecord:
    return ZoneRecord(owner, HINFO, ALIAS_TTL_S, PLACEHOLDER)


def is_placeholder(record: ZoneRecord) -> bool:
    return record.rrtype == HINFO and record.rdata == PLACEHOLDER


def has_placeholder(node: Node) -> bool:
    return HINFO in node and PLACEHOLDER in node[HINFO].rdatas


def has_addresses(node: Node) -> bool:
    return any(node[rrtype].rdatas for rrtype in ADDRESS_TYPES if rrtype in node)


def without_placeholder(node: Node) -> Node:
    if not has_placeholder(node):
        return node
    remaining = {rrtype: rrset for rrtype, rrset in node.items() if rrtype != HINFO}
    ttl, rdatas = node[HINFO]
    if len(rdatas) > 1:
        remaining[HINFO] = RRset(ttl, tuple(rdata for rdata in rdatas if rdata != PLACEHOLDER))
    return remaining


def needs_placeholder(apex: bytes, owner: bytes, node: Node) -> bool:
    """Return True if a name that has an ALIAS and these records must have the placeholder.

    The apex always exists. A user's own HINFO record serves as well as the placeholder.
    """
    return owner != apex and not has_addresses(node) and HINFO not in without_placeholder(node)


def without_derived_records(node: Node) -> Node:
    """Remove the records that the cluster maintains at a name with an ALIAS."""
    return {
        rrtype: rrset for rrtype, rrset in without_placeholder(node).items() if rrtype not in ADDRESS_TYPES
    }


def unchanged_addresses(owner: bytes, old: Node, new: Node) -> list[ZoneRecord]:
    """Return the address records that two versions of a name have in common."""
    records: list[ZoneRecord] = []
    for rrtype in ADDRESS_TYPES:
        if rrtype in old and rrtype in new and old[rrtype].ttl == new[rrtype].ttl:
            common = set(old[rrtype].rdatas).intersection(new[rrtype].rdatas)
            records += [ZoneRecord(owner, rrtype, old[rrtype].ttl, rdata) for rdata in sorted(common)]
    return records
