"""Finds likely mistakes in the way that a variant combines with its zone.

`check_zone` examines the combined records as it would any zone. The warnings here need both layers.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from ipaddress import ip_network
from typing import Final, NamedTuple

from aspen.base.networks import is_negated
from aspen.dns.answer.zone_check import TARGET_OFFSETS
from aspen.dns.text.presentation import format_rdata, type_name
from aspen.dns.wire.message import AAAA, CNAME, HTTPS, NS, SVCB, A
from aspen.dns.wire.name import ROOT, name_to_text, skip_name
from aspen.dns.zones.placeholder import without_placeholder
from aspen.dns.zones.variants import (
    ABSENT,
    WHOLE_NAME,
    combine,
    dname_above,
    hidden_types,
    inherits,
    redirects,
)
from aspen.dns.zones.zone import Node, ZoneReader
from aspen.operations.findings import ZoneFinding

_OTHER_ADDRESS_TYPE: Final = {A: AAAA, AAAA: A}
_ADDRESS_HINT: Final = re.compile(r" ipv[46]hint=")
_SUBNET_PREFIX_BITS: Final = {4: 24, 6: 56}
"""For each IP version, how much of a client's address resolvers reveal (RFC 7871 §11.1)."""


class Layers(NamedTuple):
    base: ZoneReader
    own: ZoneReader
    """What the variant stores."""
    shown: ZoneReader


def check_variant(
    layers: Layers, names: Iterable[bytes], *, trusts_subnets: bool = False
) -> Iterator[ZoneFinding | None]:
    """Yield the warnings for some names, and None after each name.

    `trusts_subnets` says that some resolvers select views by EDNS Client Subnet.
    """
    for owner in names:
        own = layers.own.node(owner) or {}
        yield from _check_hints(layers, owner, own)
        if own:
            base = layers.base.node(owner) or {}
            is_apex = owner == layers.base.apex
            yield from _check_addresses(owner, base, own, is_apex)
            yield from _check_cname(owner, base, own)
            yield from _check_zone_cname(owner, base, own)
            yield from _check_dname(layers, owner, base, own)
            if trusts_subnets:
                yield from _check_negative_answers(owner, base, combine(base, own, is_apex=is_apex))
        yield None


def _warning(owner: bytes, rrtype: int | None, rule: str, reason: str) -> ZoneFinding:
    type_text = "" if rrtype is None else type_name(rrtype)
    return ZoneFinding("warning", name_to_text(owner), type_text, rule, reason)


def _check_addresses(owner: bytes, base: Node, own: Node, is_apex: bool) -> Iterator[ZoneFinding]:
    for rrtype, other in _OTHER_ADDRESS_TYPE.items():
        if other in own and rrtype in base and inherits(base, own, rrtype, is_apex=is_apex):
            reason = (
                f"{type_name(other)} differs in this view, but {type_name(rrtype)} still comes from the "
                "zone, and clients may prefer it"
            )
            yield _warning(owner, rrtype, "inherited-address", reason)


def _check_hints(layers: Layers, owner: bytes, own: Node) -> Iterator[ZoneFinding]:
    """Warn about inherited address hints for a host whose addresses differ in the view (RFC 9460 §7.3)."""
    shown = layers.shown.node(owner) or {}
    for rrtype in sorted(shown.keys() & {HTTPS, SVCB} - own.keys()):
        hinted = (
            rdata for rdata in shown[rrtype].rdatas if _ADDRESS_HINT.search(format_rdata(rrtype, rdata))
        )
        start = TARGET_OFFSETS[rrtype]
        targets = (rdata[start : skip_name(rdata, start)].lower() for rdata in hinted)
        for host in sorted({owner if target == ROOT else target for target in targets}):
            if (layers.own.node(host) or {}).keys() & {A, AAAA, CNAME}:
                reason = (
                    f"the addresses of {name_to_text(host)} differ in this view, but the {type_name(rrtype)} "
                    "record still has the zone's address hints, and clients may use them"
                )
                yield _warning(owner, rrtype, "inherited-hint", reason)


def _check_cname(owner: bytes, base: Node, own: Node) -> Iterator[ZoneFinding]:
    if CNAME in own:
        for rrtype in sorted(base.keys() - own.keys()):
            yield _warning(owner, rrtype, "hidden-by-cname", "the variant's CNAME hides the zone's records")


def _check_zone_cname(owner: bytes, base: Node, own: Node) -> Iterator[ZoneFinding]:
    """Warn if other data displaces the zone's CNAME, unless it gives the name addresses in its own way."""
    rrtypes = own.keys() - {ABSENT}
    is_deliberate = rrtypes & {A, AAAA, CNAME, NS} or hidden_types(own) & {CNAME, WHOLE_NAME}
    if CNAME in base and rrtypes and not is_deliberate and without_placeholder(own) == own:
        reason = (
            f"the variant's {type_name(min(rrtypes))} records hide the zone's CNAME, so the name has no "
            "address in this view"
        )
        yield _warning(owner, CNAME, "hidden-cname", reason)


def _check_dname(layers: Layers, owner: bytes, base: Node, own: Node) -> Iterator[ZoneFinding]:
    apex = layers.base.apex
    above = dname_above(apex, owner, layers.shown.node)
    if above is not None and own.keys() - {ABSENT}:
        yield _warning(owner, None, "below-dname", f"the DNAME at {name_to_text(above)} hides the name")
    elif redirects(own, is_apex=owner == apex) and not base and layers.base.node(owner) is not None:
        yield _warning(owner, None, "below-dname", "the variant's DNAME hides the zone's names below it")


def _check_negative_answers(owner: bytes, base: Node, shown: Node) -> Iterator[ZoneFinding]:
    rrtypes = base.keys() ^ shown.keys()
    if rrtypes:
        subject = "the name" if not (base and shown) else ", ".join(map(type_name, sorted(rrtypes)))
        reason = (
            f"{subject} exists in only some views, but resolvers share negative answers among all client "
            "subnets (RFC 7871 §7.4): each view needs its own resolver"
        )
        yield _warning(owner, None, "client-subnet", reason)


def check_inherited_alias(layers: Layers, owner: bytes, target: bytes) -> Iterator[ZoneFinding]:
    """Warn if an ALIAS of the zone has a target that the variant changes, which the ALIAS won't follow."""
    if layers.own.node(target):
        reason = (
            f"the ALIAS has the zone's addresses, although {name_to_text(target)} differs in this view: "
            "set the ALIAS in the variant too"
        )
        yield ZoneFinding("warning", name_to_text(owner), "ALIAS", "inherited-alias", reason)


def same_as_zone(owner: bytes, rrtype: int) -> ZoneFinding:
    reason = (
        f"the zone has the same {type_name(rrtype)} records at {name_to_text(owner)}, so the view inherits "
        "them and follows later changes to the zone: to override them, give them another TTL"
    )
    return _warning(owner, rrtype, "same-as-zone", reason)


def check_subnet_lengths(apex: bytes, networks: Iterable[str]) -> Iterator[ZoneFinding]:
    """Warn about a view's networks that are too small to be selected by EDNS Client Subnet."""
    for network in (ip_network(text) for text in networks if not is_negated(text)):
        bits = _SUBNET_PREFIX_BITS[network.version]
        if network.prefixlen > bits:
            reason = (
                f"resolvers usually reveal only a /{bits} of a client's address, which can't match {network}"
            )
            yield _warning(apex, None, "client-subnet", reason)
