"""Signs a zone: makes the RRSIG, NSEC and DNSKEY records for its other records (RFC 4035 §2).

The DNSSEC records of a name are kept apart from its own, in a second node: its NSEC, the signatures (RRSIG)
of all its RRsets, and at the apex DNSKEY, CDS and CDNSKEY. A name below a delegation has none (RFC 4035
§2.2), nor has a name without records. So the names with DNSSEC records are the NSEC chain.

`sign_zone` signs a whole zone, `resign` what a change affects. Both keep the signatures of RRsets that are
unchanged until they are due for renewal.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator
from shlex import quote
from typing import Final, Protocol
from zlib import crc32

from aspen import limits
from aspen.dns.dnssec import records
from aspen.dns.dnssec.keys import ZoneKey
from aspen.dns.dnssec.records import DNSKEY, KEY_TYPES, NSEC, RRSIG, covered, nsec_rdata, signing_tag
from aspen.dns.dnssec.rollover import Stage, ZoneKeys
from aspen.dns.text.presentation import format_rdata
from aspen.dns.wire.message import DS, NS, SOA
from aspen.dns.wire.name import label_offsets, name_to_text, relative_to
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.zone import Node, canonical_order, make_rrset, negative_ttl, soa_timers

_NOTHING: Final[Node] = {}
Before = Callable[[bytes], tuple[Node, Node]]
"""A name's own and its DNSSEC records when it was last signed."""


class ChangedZone(Protocol):
    """The records of a zone, with changes that aren't written yet."""

    @property
    def apex(self) -> bytes: ...

    def get(self, owner: bytes) -> Node:
        """Empty for a name without records."""

    def stored(self, owner: bytes) -> Node:
        """As it was when it was signed."""

    def below(self, owner: bytes) -> Iterable[bytes]:
        """The names below that have records, or had some."""


class Chain(Protocol):
    """The DNSSEC records that a zone has so far."""

    def get(self, owner: bytes) -> Node: ...

    def before(self, owner: bytes) -> bytes | None:
        """The name before this one in canonical order."""

    def after(self, owner: bytes) -> bytes | None: ...


class ZoneSigner:
    """Signs for one zone with its keys, at one moment (seconds since 1970)."""

    def __init__(self, apex: bytes, keys: ZoneKeys, now_s: int, others: Node = _NOTHING) -> None:
        """`others` are the DNSKEY, CDS and CDNSKEY records of other providers, published with our own."""
        self._apex = apex
        self._keys = keys
        self._now_s = now_s
        self._key_records = dict(keys.apex_records(apex))
        leaves = keys.ring.at(Stage.LEAVE) is not None
        for rrtype, rrset in others.items():
            if leaves and rrtype != DNSKEY:
                continue  # what asks for the deletion of the DS stands alone (RFC 8078 §4)
            ours = self._key_records.get(rrtype, RRset(limits.DNSSEC_DNSKEY_TTL_S, ()))
            self._key_records[rrtype] = make_rrset(rrtype, ours.ttl, (*ours.rdatas, *rrset.rdatas))

    def sign_name(
        self, owner: bytes, node: Node, following: bytes, nsec_ttl: int, signed: Node, dnssec: Node
    ) -> Node:
        """The DNSSEC records of a name, whose own are `node`. `following` is the next name of the chain;
        `signed` and `dnssec` are the name's own and its DNSSEC records when it was last signed."""
        at_cut = NS in node and owner != self._apex
        at_apex = owner == self._apex
        rrsets = {
            rrtype: rrset
            for rrtype, rrset in node.items()
            if (not at_cut or rrtype == DS) and not (at_apex and rrtype in KEY_TYPES)
        }
        types = {NS, *rrsets} if at_cut else set(rrsets)
        result = dict(self._key_records) if at_apex else {}
        result[NSEC] = RRset(nsec_ttl, (nsec_rdata(following, {RRSIG, *types, NSEC, *result}),))
        there = dnssec[RRSIG].rdatas if dnssec else ()
        fresh = (rrsig for rrsig in there if not is_due(rrsig, self._now_s))
        known = {(covered(rrsig), signing_tag(rrsig)): rrsig for rrsig in fresh}
        rrsigs = []
        for rrtype, rrset in (*rrsets.items(), *result.items()):
            is_same = rrset == (dnssec if rrtype in result else signed).get(rrtype)
            for key in self._keys.signers(rrtype) if at_apex else self._keys.zone_signers:
                rrsig = known.get((rrtype, key.tag)) if is_same else None
                rrsigs.append(rrsig or self._sign(key, owner, rrtype, rrset))
        # Each signature has the TTL of the RRset that it signs: the TTL is in its data.
        result[RRSIG] = RRset(0, tuple(sorted(rrsigs)))
        return result

    def _sign(self, key: ZoneKey, owner: bytes, rrtype: int, rrset: RRset) -> bytes:
        # The signatures of a name expire at its own time in each period, whenever they were made. Otherwise a
        # zone that was signed at once would always be renewed at once.
        latest_s = self._now_s + limits.DNSSEC_SIGNATURE_S
        expiration_s = latest_s - (latest_s - crc32(owner)) % limits.DNSSEC_SPREAD_S
        valid_s = self._now_s - limits.DNSSEC_INCEPTION_S, expiration_s
        fields = records.rrsig_fields(owner, rrtype, rrset.ttl, key.algorithm, key.tag, self._apex, valid_s)
        return fields + key.sign(records.signed_data(fields, owner, rrtype, rrset))


def is_due(rrsig: bytes, now_s: int) -> bool:
    """Whether a signature must be replaced: it expires soon, or a clock that was ahead has postdated it."""
    expires_soon = records.seconds_left(rrsig, now_s) < limits.DNSSEC_REFRESH_S + limits.DNSSEC_AHEAD_S
    return expires_soon or records.seconds_valid(rrsig, now_s) < 0


def sign_zone(
    apex: bytes, nodes: Iterable[tuple[bytes, Node]], signer: ZoneSigner, before: Before | None = None
) -> Iterator[tuple[bytes, Node]]:
    """The DNSSEC records of each name of a zone, whose `nodes` come in canonical order."""
    before = before or (lambda _: (_NOTHING, _NOTHING))
    cut: bytes | None = None
    last: tuple[bytes, Node] | None = None
    nsec_ttl = 0
    for owner, node in nodes:
        if cut is not None and relative_to(owner, cut) is not None:
            continue
        cut = owner if NS in node and owner != apex else None
        if last is None:
            nsec_ttl = negative_ttl(node[SOA])  # RFC 9077
        else:
            yield last[0], signer.sign_name(*last, owner, nsec_ttl, *before(last[0]))
        last = owner, node
    if last is not None:
        yield last[0], signer.sign_name(*last, apex, nsec_ttl, *before(last[0]))


def resign(
    zone: ChangedZone, chain: Chain, changed: Iterable[bytes], signer: ZoneSigner
) -> dict[bytes, Node]:
    """The new DNSSEC records by name, after these names have changed or their signatures are due. Empty for a
    name that leaves the chain."""
    apex = zone.apex
    touched = {apex}  # the serial moves with every change
    for owner in changed:
        touched.add(owner)
        if owner != apex and (NS in zone.stored(owner)) != (NS in zone.get(owner)):
            touched.update(zone.below(owner))
    present = {owner for owner in touched if zone.get(owner) and not _below_cut(zone, owner)}
    known = {owner for owner in touched if chain.get(owner)}
    gone = known - present
    new = sorted(present - known, key=canonical_order)
    new_keys = [canonical_order(owner) for owner in new]
    previous: dict[bytes, bytes | None] = {}
    for owner in sorted({*new, *gone}, key=canonical_order):
        name = chain.before(owner)
        previous[owner] = previous[name] if name in gone else name
    relinked = present | {name for name in previous.values() if name is not None}

    def following(owner: bytes) -> bytes:
        name = chain.after(owner)
        while name in gone:
            name = chain.after(name)
        place = bisect_right(new_keys, canonical_order(owner))
        if place < len(new) and (name is None or new_keys[place] < canonical_order(name)):
            return new[place]
        return apex if name is None else name

    nsec_ttl = negative_ttl(zone.get(apex)[SOA])
    dnssec: dict[bytes, Node] = dict.fromkeys(gone, _NOTHING)
    for owner in relinked:
        dnssec[owner] = signer.sign_name(
            owner, zone.get(owner), following(owner), nsec_ttl, zone.stored(owner), chain.get(owner)
        )
    return dnssec


def _below_cut(zone: ChangedZone, owner: bytes) -> bool:
    depth = len(label_offsets(zone.apex))
    above = label_offsets(owner)[1:-depth]
    return any(NS in zone.get(owner[offset:]) for offset in above)


def fitting_soa(rdata: bytes) -> bytes:
    """An SOA's RDATA with an EXPIRE that signatures outlast (RFC 6781 §4.4.1). A secondary that is cut off
    has to stop in time: resolvers refuse expired signatures, but ask another server if it has no answer."""
    return rdata[:-8] + limits.DNSSEC_EXPIRE_S.to_bytes(4, "big") + rdata[-4:]


def expire_fault(apex: bytes, soa: RRset) -> str:
    """Says that EXPIRE is too long, and which command shortens it; empty if it isn't."""
    (rdata,) = soa.rdatas
    *_, expire_s = soa_timers(rdata)
    if expire_s <= limits.DNSSEC_EXPIRE_S:
        return ""
    name, data = quote(name_to_text(apex)), quote(format_rdata(SOA, fitting_soa(rdata)))
    return (
        f"the SOA's EXPIRE is {expire_s} seconds, but signatures last {limits.DNSSEC_EXPIRE_S} for a "
        f"secondary that is cut off: `aspen record set --zone {name} @ SOA {data} --ttl {soa.ttl}`"
    )
