"""The consistency rules for the records of a zone.

The state machine checks these rules when it applies a change, so an inconsistent zone is never served:

- RDATA is well-formed for its type (RFC 1035 §3.3).
- Every owner name is inside the zone.
- A name with a CNAME has no other data (RFC 1034 §3.6.2, RFC 2181 §10.1).
- There are no names below a DNAME (RFC 6672 §2.3, §2.4).
- The apex has one SOA record and at least one NS record (RFC 1034 §4.2.1, RFC 2181 §6.1).
- The targets of NS, MX and SRV records are host names, not addresses.

**Don't change these rules or their names.** All versions must accept and reject the same commands, so add new
rules to `entry_checks` instead. The error messages may be reworded.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Mapping
from typing import Final, NamedTuple

from aspen.base.limits.format import (
    DNS_LABEL_BYTES,
    DNS_NAME_BYTES,
    TTL_MAX_S,
    ZONE_NAME_BYTES,
    ZONE_RRSET_BYTES,
)
from aspen.dns.wire.message import CNAME, DNAME, NS, SOA, is_data_type
from aspen.dns.wire.name import name_to_text, relative_to, split_labels
from aspen.dns.wire.rdata import decompress_rdata
from aspen.dns.zones.zone import Node
from aspen.errors import DnsWireError, ZoneRuleError

_ALLOWED_WITH_CNAME: Final = frozenset({CNAME, 25, 46, 47})  # KEY, RRSIG, NSEC (RFC 2181 §10.1, RFC 4034)
_SINGLETON_TYPES: Final = [(CNAME, "CNAME"), (SOA, "SOA"), (DNAME, "DNAME")]
_TARGETS: Final[Mapping[int, tuple[str, int]]] = {2: ("NS", 0), 15: ("MX", 2), 33: ("SRV", 6)}
"""For types that point to a host, the type's name and the offset of the host name in the RDATA."""
_RECORD_OVERHEAD_BYTES: Final = 12
"""The size of a record without its RDATA, if the owner name is a compression pointer."""


class ZoneRecord(NamedTuple):
    """One record of a zone. Raft commands encode it as an array of these fields."""

    owner: bytes
    """The owner name, in lower-cased wire format."""
    rrtype: int
    ttl: int
    rdata: bytes
    """The RDATA, without name compression."""


def total_bytes(records: tuple[ZoneRecord, ...]) -> int:
    """Return the size of the records' owner names and RDATA."""
    return sum(len(record.owner) + len(record.rdata) for record in records)


def check_apex(apex: bytes) -> None:
    """Check the name of a zone. Raises `ZoneRuleError`."""
    _check_name(apex, "the zone name")


def check_record(record: ZoneRecord, apex: bytes, *, lenient: bool = False) -> None:
    """Check the rules that concern a single record. Raises `ZoneRuleError`.

    `lenient` allows MX, SRV and NS records whose target is an IP address. It is used for imports and
    transfers, because other servers serve such records too. Commands in the oldest format
    are always checked strictly.
    """
    owner, rrtype, ttl, rdata = record
    _check_name(owner, "the owner name")
    if relative_to(owner, apex) is None:
        raise ZoneRuleError(
            "out-of-zone", f"the owner {name_to_text(owner)} is not in the zone {name_to_text(apex)}"
        )
    if not is_data_type(rrtype):
        raise ZoneRuleError("type", f"type {rrtype} is not a data type (RFC 6895 §3.1)")
    if not 0 <= ttl <= TTL_MAX_S:
        raise ZoneRuleError("ttl", f"the TTL must be 0 to {TTL_MAX_S} seconds (RFC 2181 §8), not {ttl}")
    try:
        uncompressed = decompress_rdata(rdata, rrtype, 0, len(rdata))
    except DnsWireError as error:
        raise ZoneRuleError("rdata", str(error)) from None
    if uncompressed != rdata:
        raise ZoneRuleError("rdata", "a name in the RDATA is compressed")
    if not lenient:
        check_target(record, apex)
    if rrtype == SOA and owner != apex:
        raise ZoneRuleError("soa", "an SOA record is allowed only at the zone apex (RFC 1035 §3.3.13)")
    if rrtype == CNAME and owner == apex:
        raise ZoneRuleError(
            "cname-at-apex",
            "a CNAME is not allowed at the zone apex, which has SOA and NS records (RFC 1912 §2.4)",
        )


def check_node(
    owner: bytes, node: Node, apex: bytes, *, complete: bool = True, lenient: bool = False
) -> None:
    """Check the rules that concern all RRsets of one name. Raises `ZoneRuleError`.

    Pass `complete=False` if more records will follow, so that the apex may still lack its SOA and NS records.
    `lenient` allows DNAME and NS at the same name, because zones from other servers may contain both.
    """
    if CNAME in node and not _ALLOWED_WITH_CNAME.issuperset(node):
        raise ZoneRuleError(
            "cname-alone",
            f"{name_to_text(owner)} is an alias (CNAME), so it can't have other records (RFC 1034 §3.6.2)",
        )
    for rrtype, name in _SINGLETON_TYPES:
        if rrtype in node and len(node[rrtype].rdatas) > 1:
            raise ZoneRuleError(
                f"one-{name.lower()}",
                f"{name_to_text(owner)} has {len(node[rrtype].rdatas)} {name} records, "
                "but only one is allowed",
            )
    if not lenient:
        check_delegation(owner, node, apex)
    for rrtype in node:
        rrset = node[rrtype]
        size = _RECORD_OVERHEAD_BYTES * len(rrset.rdatas) + sum(len(rdata) for rdata in rrset.rdatas)
        if size > ZONE_RRSET_BYTES:
            raise ZoneRuleError(
                "rrset-size",
                f"the RRset of type {rrtype} at {name_to_text(owner)} is {size} bytes; "
                f"at most {ZONE_RRSET_BYTES} fit in a response",
            )
    if owner == apex and complete and SOA not in node:
        raise ZoneRuleError("soa", f"the zone {name_to_text(apex)} has no SOA record at its apex")
    if owner == apex and complete and NS not in node:
        raise ZoneRuleError(
            "ns", f"the zone {name_to_text(apex)} has no NS records at its apex (RFC 1034 §4.2.1)"
        )


def check_delegation(owner: bytes, node: Node, apex: bytes) -> None:
    """Reject a DNAME at a delegation, where resolvers would never see it. Raises `ZoneRuleError`."""
    if DNAME in node and NS in node and owner != apex:
        raise ZoneRuleError(
            "dname-and-ns", f"{name_to_text(owner)} can't have both DNAME and NS records (RFC 6672 §2.3)"
        )


def below_dname_error(owner: bytes, dname_owner: bytes) -> ZoneRuleError:
    """Return the error for a name that is below a DNAME."""
    return ZoneRuleError(
        "below-dname",
        f"{name_to_text(owner)} is not allowed below the DNAME at {name_to_text(dname_owner)} "
        "(RFC 6672 §2.4)",
    )


def _check_name(name: bytes, description: str) -> None:
    """Check that `name` is exactly one uncompressed, lower-cased name in wire format."""
    offset = 0
    size = len(name)
    while offset < size and 0 < name[offset] <= DNS_LABEL_BYTES:
        offset += 1 + name[offset]
    ends_with_root_label = offset == size - 1 and name[offset] == 0
    if not ends_with_root_label:
        raise ZoneRuleError("name", f"{description} is not a valid domain name")
    if size > DNS_NAME_BYTES:
        raise ZoneRuleError("name", f"{description} is longer than {ZONE_NAME_BYTES} characters")
    if name != name.lower():
        raise ZoneRuleError("name", f"{description} must be lowercase")


def check_target(record: ZoneRecord, apex: bytes) -> None:
    """Reject a record such as `MX 10 192.0.2.1`, whose target is an address. Raises `ZoneRuleError`."""
    if record.rrtype not in _TARGETS:
        return
    type_name, start = _TARGETS[record.rrtype]
    target = record.rdata[start:]
    may_be_address = target[1:2].isdigit() or ord(":") in target
    if not may_be_address:
        return
    labels = split_labels(target)
    # An IPv4 address parses as four labels, followed by the root or, if it had no trailing dot, the apex.
    # An IPv6 address parses as a single label.
    first_four = b".".join(labels[:4]).decode("latin-1")
    suffix = target[sum(1 + len(label) for label in labels[:4]) :].lower()
    address = ""
    if len(labels) >= 4 and (suffix in (b"\x00", apex)) and _is_address(first_four):
        address = first_four
    elif labels and b":" in labels[0] and _is_address(labels[0].decode("latin-1")):
        address = labels[0].decode("latin-1")
    if address:
        raise ZoneRuleError(
            "target-address",
            f"the {type_name} target is the address {address}; it must be the name of a host "
            f"that has A or AAAA records",
        )


def _is_address(text: str) -> bool:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True
