"""The *source* of a zone or variant: what users have written there, without what the cluster derives from it.

A variant's source is what it stores, so it includes absent marks, and RRsets that equal the zone's. In the
nodes of this module, an ALIAS is an RRset like any other.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from msgspec.structs import replace

from aspen.dns.text.presentation import format_rdata, parse_rdata, type_name, type_number
from aspen.dns.text.tokens import split_words
from aspen.dns.wire.message import ALIAS, CNAME, NS, SOA
from aspen.dns.wire.name import ROOT, name_to_text
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.annotation import (
    ANNOTATION,
    Annotation,
    StoredComment,
    annotated_type,
    is_annotation,
    read_annotation,
    record_id,
)
from aspen.dns.zones.placeholder import ADDRESS_TYPES, has_addresses, without_derived_records
from aspen.dns.zones.rules import check_node
from aspen.dns.zones.variants import ABSENT, hidden_types, is_valid_mark, with_marks
from aspen.dns.zones.zone import Node, make_rrset
from aspen.errors import ZoneRuleError
from aspen.operations.zone_data import RRsetKey, SourceComment, SourceRRset

_APEX_KEY_TYPES: Final = frozenset(map(type_number, ("DNSKEY", "CDS", "CDNSKEY")))


def rrtype_of(rrset: SourceRRset) -> int:
    return ALIAS if rrset.type == "ALIAS" else type_number(rrset.type)


RRsets = Mapping[RRsetKey, SourceRRset]


def by_key(rrsets: Iterable[SourceRRset]) -> dict[RRsetKey, SourceRRset]:
    return {rrset.key: rrset for rrset in rrsets}


def is_same(first: SourceRRset | None, second: SourceRRset | None) -> bool:
    """Compare two RRsets, apart from the SOA serial, approvals, and the places of records and comments."""
    if first == second or first is None or second is None:
        return first == second
    return _comparable(first) == _comparable(second)


def _comparable(rrset: SourceRRset) -> object:
    data = {with_serial(text, 0) for text in rrset.data} if rrset.type == "SOA" else set(rrset.data)
    ttl = rrset.ttl if rrset.data or rrset.disabled else 0
    return ttl, data, set(rrset.disabled), {each.comment for each in rrset.comments}


def with_serial(soa: str, serial: int) -> str:
    primary, mailbox, _, *timers = soa.split()
    return " ".join((primary, mailbox, str(serial), *timers))


def without_records(rrsets: RRsets, others: RRsets) -> dict[RRsetKey, SourceRRset]:
    """Return `rrsets` without the served records of `others`.

    Disabled records have the TTL of the served ones, so if only they remain, it is that of `others`.
    """
    remaining = dict(rrsets)
    for key in rrsets.keys() & others.keys():
        rrset = remaining.pop(key)
        data = tuple(text for text in rrset.data if text not in others[key].data)
        if data or rrset.disabled or rrset.comments:
            remaining[key] = replace(rrset, data=data, ttl=rrset.ttl if data else others[key].ttl)
    return remaining


def without_alias_effects(node: Node) -> Node:
    """If a name has an ALIAS, remove its addresses, and the marks with which a variant hides the zone's."""
    if ALIAS not in node:
        return node
    return with_marks(without_derived_records(node), hidden_types(node).difference(ADDRESS_TYPES))


def from_node(owner: bytes, node: Node) -> Iterator[SourceRRset]:
    name = name_to_text(owner)
    for rrtype in sorted(set(map(annotated_type, node))):
        annotation = read_annotation(node, rrtype)
        served = node[rrtype].rdatas if rrtype in node else ()
        texts = {rdata: format_rdata(rrtype, rdata) for rdata in (*served, *annotation.disabled)}
        by_id = {record_id(rdata): text for rdata, text in texts.items()} if annotation.comments else {}
        if texts or annotation.comments:
            yield SourceRRset(
                name,
                type_name(rrtype),
                annotation.ttl,
                tuple(texts[rdata] for rdata in served),
                tuple(texts[rdata] for rdata in annotation.disabled),
                tuple(
                    SourceComment(each.comment, by_id.get(each.record_id, "")) for each in annotation.comments
                ),
            )


def to_node(rrsets: Iterable[SourceRRset]) -> dict[int, RRset]:
    """Parse the RRsets of one name. Raises `InputError`."""
    node = {}
    for rrset in rrsets:
        rrtype = rrtype_of(rrset)
        syntax = CNAME if rrtype == ALIAS else rrtype
        texts = (*rrset.data, *rrset.disabled)
        rdatas = {text: parse_rdata(syntax, split_words(text), ROOT, stored=True) for text in texts}
        if rrset.data:
            node[rrtype] = make_rrset(syntax, rrset.ttl, (rdatas[text] for text in rrset.data))
        comments = [
            StoredComment(each.comment, record_id(rdatas[each.record]) if each.record in rdatas else b"")
            for each in rrset.comments
        ]
        if encoded := Annotation(comments, [rdatas[text] for text in rrset.disabled], rrset.ttl).encode():
            node[rrtype | ANNOTATION] = RRset(0, (encoded,))
    return node


def check_source_node(owner: bytes, node: Node, apex: bytes, *, is_variant: bool) -> None:
    """Check the rules that concern all RRsets of one name. Raises `ZoneRuleError`."""
    name = name_to_text(owner)
    if ALIAS in node and (len(node[ALIAS].rdatas) > 1 or has_addresses(node)):
        raise ZoneRuleError("alias", f"{name} has an ALIAS, so it can't have addresses or another ALIAS")
    records = {rrtype: rrset for rrtype, rrset in node.items() if not is_annotation(rrtype)}
    check_node(owner, records, apex, complete=not is_variant, lenient=True)
    if not is_variant:
        return
    if SOA in node:
        raise ZoneRuleError(
            "soa", "a variant shares the SOA of its zone: list only what differs from the zone"
        )
    if ABSENT in node and not all(map(is_valid_mark, node[ABSENT].rdatas)):
        raise ZoneRuleError(
            "rdata", f"the data of {type_name(ABSENT)} must be a type in two octets, or empty"
        )
    if owner == apex and not hidden_types(node).isdisjoint((SOA, NS)):
        raise ZoneRuleError("soa", "a variant can't hide the SOA or all NS records of its zone")
    if owner == apex and not _APEX_KEY_TYPES.isdisjoint(node):
        raise ZoneRuleError("signed", "a variant shares the DNSSEC data of its zone")
