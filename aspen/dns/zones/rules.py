"""The rules for the records of a zone that an operator writes.

The state machine checks them when it applies a change, so that an inconsistent zone is never served: RDATA
fits its type (RFC 1035 §3.3), owners are inside the zone, a CNAME is alone at its name (RFC 1034 §3.6.2, RFC
2181 §10.1), there is nothing below a DNAME (RFC 6672 §2.3, §2.4), there are one SOA and at least one NS at
the apex (RFC 1034 §4.2.1, RFC 2181 §6.1), and targets are names, not addresses.

**Don't change these rules.** They are part of the replicated format: members of all versions must decide
alike. New rules belong into `entry_checks`.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Mapping
from typing import Final, NamedTuple

from aspen.dns.wire.message import CNAME, DNAME, NS, SOA, is_data_type
from aspen.dns.wire.name import labels_of, name_to_text, relative_to
from aspen.dns.wire.rdata import read_rdata
from aspen.dns.zones.zone import Node
from aspen.errors import DnsWireError, ZoneRuleError
from aspen.limits.format import DNS_LABEL_BYTES, DNS_NAME_BYTES, TTL_MAX_S, ZONE_NAME_BYTES, ZONE_RRSET_BYTES

_BESIDE_CNAME: Final = frozenset({CNAME, 25, 46, 47})  # KEY, RRSIG, NSEC: RFC 2181 §10.1, RFC 4034
_TARGETS: Final[Mapping[int, tuple[str, int]]] = {2: ("NS", 0), 15: ("MX", 2), 33: ("SRV", 6)}
"""Type → its name, and where in the RDATA the name of a host begins."""
_RECORD_BYTES: Final = 12  # of a record beside its RDATA, the owner being a pointer


class ZoneRecord(NamedTuple):
    """One record of a zone. Commands contain it as an array of these fields."""

    owner: bytes
    """Wire name in lower case."""
    rrtype: int
    ttl: int
    rdata: bytes
    """Uncompressed."""


def check_apex(apex: bytes) -> None:
    """Check the name of a zone. Raises `ZoneRuleError`."""
    _check_name(apex, "the zone's name")


def check_record(record: ZoneRecord, apex: bytes, *, lenient: bool = False) -> None:
    """Check one record by itself. Raises `ZoneRuleError`.

    `lenient`: commands of level 1 refuse MX, SRV and NS that name an address, and NS beside a DNAME. Later
    ones take them from files and other servers, which serve them, too.
    """
    owner, rrtype, ttl, rdata = record
    _check_name(owner, "the owner")
    if relative_to(owner, apex) is None:
        raise ZoneRuleError(
            "out-of-zone", f"the owner {name_to_text(owner)} is not in the zone {name_to_text(apex)}"
        )
    if not is_data_type(rrtype):
        raise ZoneRuleError("type", f"type {rrtype} is no type of data (RFC 6895 §3.1)")
    if not 0 <= ttl <= TTL_MAX_S:
        raise ZoneRuleError("ttl", f"a TTL is 0 to {TTL_MAX_S} seconds (RFC 2181 §8), not {ttl}")
    try:
        fields = read_rdata(rdata, rrtype, 0, len(rdata))
        whole = b"".join(octets for _, octets in fields)
    except DnsWireError as error:
        raise ZoneRuleError("rdata", str(error)) from None
    if whole != rdata:
        raise ZoneRuleError("rdata", "a name in the RDATA is compressed")
    if rrtype in _TARGETS and not lenient:
        check_target(record, apex)
    if rrtype == SOA and owner != apex:
        raise ZoneRuleError("soa", "an SOA stands at the apex of its zone only (RFC 1035 §3.3.13)")
    if rrtype == CNAME and owner == apex:
        raise ZoneRuleError(
            "cname-at-apex", "the apex has SOA and NS, so it can't be an alias (RFC 1912 §2.4)"
        )


def check_node(
    owner: bytes, node: Node, apex: bytes, *, complete: bool = True, lenient: bool = False
) -> None:
    """Check the RRsets of one name together. Raises `ZoneRuleError`.

    If it isn't `complete`, more records follow, and the apex may still lack SOA and NS. `lenient` as for
    `check_record`.
    """
    if CNAME in node and not _BESIDE_CNAME.issuperset(node):
        raise ZoneRuleError(
            "cname-alone", f"{name_to_text(owner)} is an alias, which has no other data (RFC 1034 §3.6.2)"
        )
    for single, name in ((CNAME, "CNAME"), (SOA, "SOA"), (DNAME, "DNAME")):
        if single in node and len(node[single].rdatas) > 1:
            raise ZoneRuleError(
                f"one-{name.lower()}", f"{name_to_text(owner)} has {len(node[single].rdatas)} {name} records"
            )
    if not lenient:
        check_delegation(owner, node, apex)
    for rrtype, rrset in node.items():
        size = _RECORD_BYTES * len(rrset.rdatas) + sum(map(len, rrset.rdatas))
        if size > ZONE_RRSET_BYTES:
            raise ZoneRuleError(
                "rrset-size",
                f"the RRset of type {rrtype} at {name_to_text(owner)} takes {size} bytes; "
                f"at most {ZONE_RRSET_BYTES} fit into an answer",
            )
    if owner == apex and complete and SOA not in node:
        raise ZoneRuleError("soa", f"the zone {name_to_text(apex)} has no SOA at its apex")
    if owner == apex and complete and NS not in node:
        raise ZoneRuleError("ns", f"the zone {name_to_text(apex)} has no NS at its apex (RFC 1034 §4.2.1)")


def check_delegation(owner: bytes, node: Node, apex: bytes) -> None:
    """Refuse a DNAME at a delegation, where no resolver sees it. Raises `ZoneRuleError`."""
    if DNAME in node and NS in node and owner != apex:
        raise ZoneRuleError("dname-and-ns", f"{name_to_text(owner)} has both DNAME and NS (RFC 6672 §2.3)")


def dname_above(owner: bytes, dname_owner: bytes) -> ZoneRuleError:
    """The error for a name under one that has a DNAME."""
    return ZoneRuleError(
        "below-dname",
        f"{name_to_text(owner)} lies below {name_to_text(dname_owner)}, which has a DNAME (RFC 6672 §2.4)",
    )


def _check_name(name: bytes, what: str) -> None:
    """`name` must be exactly one uncompressed wire name in lower case."""
    offset, size = 0, len(name)
    while offset < size and 0 < name[offset] <= DNS_LABEL_BYTES:
        offset += 1 + name[offset]
    if offset != size - 1 or name[offset]:
        raise ZoneRuleError("name", f"{what} is not a domain name")
    if size > DNS_NAME_BYTES:
        raise ZoneRuleError("name", f"{what} is longer than {ZONE_NAME_BYTES} characters")
    if name != name.lower():
        raise ZoneRuleError("name", f"{what} is not in lower case")


def check_target(record: ZoneRecord, apex: bytes) -> None:
    """Refuse addresses as targets: `MX 10 192.0.2.1` names a host. Raises `ZoneRuleError`."""
    if record.rrtype not in _TARGETS:
        return
    kind, start = _TARGETS[record.rrtype]
    target = record.rdata[start:]
    labels = labels_of(target)
    first_four = b".".join(labels[:4]).decode("latin-1")
    rest = target[sum(1 + len(label) for label in labels[:4]) :].lower()
    address = ""
    if len(labels) >= 4 and (rest in (b"\x00", apex)) and _is_address(first_four):
        address = first_four
    elif labels and b":" in labels[0] and _is_address(labels[0].decode("latin-1")):
        address = labels[0].decode("latin-1")
    if address:
        raise ZoneRuleError(
            "target-address",
            f"the target of {kind} is the address {address}; it must be the name of a host "
            f"that has A or AAAA records",
        )


def _is_address(text: str) -> bool:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True
