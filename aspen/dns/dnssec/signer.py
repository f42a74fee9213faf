"""Signs a zone by generating its RRSIG, NSEC and DNSKEY records (RFC 4035 §2).

A *node* is a mapping from record type to RRset. Each name has one node for its ordinary records, and a second
one for its DNSSEC records: its NSEC, the RRSIGs of all its RRsets and, at the apex, DNSKEY, CDS and CDNSKEY.
Empty non-terminals and names below a delegation have no DNSSEC records (RFC 4035 §2.2). All other names form
the NSEC chain.

`sign_zone` signs a whole zone, and `resign` signs only the names that a change affects. Both reuse the
signatures of unchanged RRsets until they are due for renewal.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator
from copy import copy
from shlex import quote
from typing import Final, Protocol
from zlib import crc32

from aspen import limits
from aspen.dns.dnssec import records
from aspen.dns.dnssec.keys import ZoneKey
from aspen.dns.dnssec.records import DNSKEY, KEY_TYPES, NSEC, RRSIG, nsec_rdata, rrsig_key_tag, type_covered
from aspen.dns.dnssec.rollover import Stage, ZoneKeys
from aspen.dns.text.presentation import format_rdata
from aspen.dns.wire.message import DS, NS, SOA
from aspen.dns.wire.name import ancestor_offsets, name_to_text, relative_to
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.zone import Node, canonical_order, make_rrset, negative_ttl, soa_timers
from aspen.errors import Message, with_advice

_EMPTY_NODE: Final[Node] = {}
PreviousRecords = Callable[[bytes], tuple[Node, Node]]
"""Returns a name's ordinary records and DNSSEC records as they were when the name was last signed."""


class ChangedZone(Protocol):
    """The records of a zone, including changes that haven't been committed yet."""

    @property
    def apex(self) -> bytes: ...

    def get(self, owner: bytes) -> Node:
        """Return the records of a name after the changes. The result is empty if there are none."""

    def stored(self, owner: bytes) -> Node:
        """Return the records of a name as they were when it was last signed."""

    def below(self, owner: bytes) -> Iterable[bytes]:
        """Return the descendants of a name that have records before or after the changes."""


class Chain(Protocol):
    """The existing DNSSEC records of a zone."""

    def get(self, owner: bytes) -> Node: ...

    def before(self, owner: bytes) -> bytes | None:
        """Return the preceding name in canonical order."""

    def after(self, owner: bytes) -> bytes | None: ...


class ZoneSigner:
    """Signs the names of one zone with its keys, as of the Unix time `now_s`."""

    def __init__(self, apex: bytes, keys: ZoneKeys, now_s: int, foreign_keys: Node = _EMPTY_NODE) -> None:
        """`foreign_keys` has other providers' DNSKEY, CDS and CDNSKEY records, to publish alongside ours."""
        self._apex = apex
        self._keys = keys
        self._now_s = now_s
        self._shared: PreviousRecords | None = None
        self._key_records = dict(keys.apex_records(apex))
        is_going_unsigned = keys.ring.rollover_at(Stage.LEAVE) is not None
        for rrtype, rrset in foreign_keys.items():
            if is_going_unsigned and rrtype != DNSKEY:
                continue  # A request to delete the DS must be the only record in its RRset (RFC 8078 §4).
            our_rrset = self._key_records.get(rrtype, RRset(limits.DNSSEC_DNSKEY_TTL_S, ()))
            self._key_records[rrtype] = make_rrset(rrtype, our_rrset.ttl, (*our_rrset.rdatas, *rrset.rdatas))

    def sharing_with(self, zone: PreviousRecords) -> ZoneSigner:
        """Return a signer for a variant of the zone. It copies the zone's signatures for equal RRsets."""
        signer = copy(self)
        signer._shared = zone
        return signer

    def sign_name(
        self, owner: bytes, node: Node, next_owner: bytes, nsec_ttl: int, old_node: Node, old_dnssec: Node
    ) -> Node:
        """Return the DNSSEC records for a name whose ordinary records are `node`.

        `next_owner` is the next name in the NSEC chain. `old_node` and `old_dnssec` are the name's records
        from when it was last signed, whose signatures are reused where possible.
        """
        at_cut = NS in node and owner != self._apex
        at_apex = owner == self._apex
        # At a delegation, only DS is signed. At the apex, the key RRsets come from `_key_records` instead.
        rrsets = {
            rrtype: rrset
            for rrtype, rrset in node.items()
            if (not at_cut or rrtype == DS) and not (at_apex and rrtype in KEY_TYPES)
        }
        bitmap_types = {NS, *rrsets} if at_cut else set(rrsets)
        dnssec = dict(self._key_records) if at_apex else {}
        dnssec[NSEC] = RRset(nsec_ttl, (nsec_rdata(next_owner, {RRSIG, *bitmap_types, NSEC, *dnssec}),))

        old_rrsigs = old_dnssec[RRSIG].rdatas if old_dnssec else ()
        fresh_rrsigs = (rrsig for rrsig in old_rrsigs if not needs_renewal(rrsig, self._now_s))
        reusable = {(type_covered(rrsig), rrsig_key_tag(rrsig)): rrsig for rrsig in fresh_rrsigs}
        shared_node, shared_dnssec = self._shared(owner) if self._shared else (_EMPTY_NODE, _EMPTY_NODE)
        shared_rrsigs = shared_dnssec[RRSIG].rdatas if shared_dnssec else ()
        rrsigs = []
        for rrtype, rrset in (*rrsets.items(), *dnssec.items()):
            if shared_rrsigs and rrset == (shared_dnssec if rrtype in dnssec else shared_node).get(rrtype):
                copied = [rrsig for rrsig in shared_rrsigs if type_covered(rrsig) == rrtype]
                rrsigs += copied
                if copied:  # The zone has none if the name is a delegation there, but not in the variant.
                    continue
            old_rrsets = old_dnssec if rrtype in dnssec else old_node
            is_unchanged = rrset == old_rrsets.get(rrtype)
            keys = self._keys.signers(rrtype) if at_apex else self._keys.zone_signers
            for key in keys:
                rrsig = reusable.get((rrtype, key.tag)) if is_unchanged else None
                rrsigs.append(rrsig or self._sign(key, owner, rrtype, rrset))
        # The TTL here is a placeholder. Each RRSIG is served with the original TTL in its RDATA.
        dnssec[RRSIG] = RRset(0, tuple(sorted(rrsigs)))
        return dnssec

    def _sign(self, key: ZoneKey, owner: bytes, rrtype: int, rrset: RRset) -> bytes:
        # Stagger expiration times by a hash of the name. Otherwise, all signatures of a zone that was signed
        # in one go would always be due for renewal at the same time.
        latest_s = self._now_s + limits.DNSSEC_SIGNATURE_S
        expiration_s = latest_s - (latest_s - crc32(owner)) % limits.DNSSEC_SPREAD_S
        validity_s = self._now_s - limits.DNSSEC_INCEPTION_S, expiration_s
        fields = records.rrsig_fields(
            owner, rrtype, rrset.ttl, key.algorithm, key.tag, self._apex, validity_s
        )
        return fields + key.sign(records.signed_data(fields, owner, rrtype, rrset))


def needs_renewal(rrsig: bytes, now_s: int) -> bool:
    """Return True if a signature expires soon, or isn't valid yet because the signer's clock was ahead."""
    expires_soon = records.seconds_left(rrsig, now_s) < limits.DNSSEC_REFRESH_S + limits.DNSSEC_RENEW_AHEAD_S
    return expires_soon or records.seconds_since_inception(rrsig, now_s) < 0


def sign_zone(
    apex: bytes,
    nodes: Iterable[tuple[bytes, Node]],
    signer: ZoneSigner,
    previous_records: PreviousRecords | None = None,
) -> Iterator[tuple[bytes, Node]]:
    """Yield the DNSSEC records for each name of a zone. `nodes` must be in canonical order."""

    def sign(owner: bytes, node: Node, next_owner: bytes) -> tuple[bytes, Node]:
        old_node, old_dnssec = previous_records(owner) if previous_records else (_EMPTY_NODE, _EMPTY_NODE)
        return owner, signer.sign_name(owner, node, next_owner, nsec_ttl, old_node, old_dnssec)

    cut: bytes | None = None
    # A name can only be signed once its successor in the chain is known.
    pending: tuple[bytes, Node] | None = None
    nsec_ttl = 0
    for owner, node in nodes:
        if cut is not None and relative_to(owner, cut) is not None:
            continue
        cut = owner if NS in node and owner != apex else None
        if pending is None:  # The first name is the apex.
            nsec_ttl = negative_ttl(node[SOA])  # RFC 9077
        else:
            yield sign(*pending, next_owner=owner)
        pending = (owner, node)
    if pending is not None:
        yield sign(*pending, next_owner=apex)


def resign(
    zone: ChangedZone, chain: Chain, changed: Iterable[bytes], signer: ZoneSigner
) -> dict[bytes, Node]:
    """Re-sign the `changed` names, which were modified or are due for renewal, and repair the NSEC chain.

    Return the new DNSSEC records by name. A name that leaves the chain maps to an empty node.
    """
    apex = zone.apex
    affected = {apex}  # Every change increments the serial.
    for owner in changed:
        affected.add(owner)
        # Adding or removing a delegation hides or exposes all names below it.
        if owner != apex and (NS in zone.stored(owner)) != (NS in zone.get(owner)):
            affected.update(zone.below(owner))

    in_new_chain = {owner for owner in affected if zone.get(owner) and not _is_below_cut(zone, owner)}
    in_old_chain = {owner for owner in affected if chain.get(owner)}
    removed = in_old_chain - in_new_chain
    added = sorted(in_new_chain - in_old_chain, key=canonical_order)
    added_sort_keys = [canonical_order(owner) for owner in added]

    # The closest remaining predecessor of each added or removed name needs a new NSEC, too.
    predecessors: dict[bytes, bytes | None] = {}
    for owner in sorted({*added, *removed}, key=canonical_order):
        name = chain.before(owner)
        # If the predecessor is being removed too, its own predecessor has already been determined.
        predecessors[owner] = predecessors[name] if name in removed else name
    to_sign = in_new_chain | {name for name in predecessors.values() if name is not None}

    def successor(owner: bytes) -> bytes:
        """Return the next name in the new chain, which is either a remaining name or an added one."""
        name = chain.after(owner)
        while name in removed:
            name = chain.after(name)
        index = bisect_right(added_sort_keys, canonical_order(owner))
        if index < len(added) and (name is None or added_sort_keys[index] < canonical_order(name)):
            return added[index]
        return apex if name is None else name

    nsec_ttl = negative_ttl(zone.get(apex)[SOA])
    dnssec: dict[bytes, Node] = dict.fromkeys(removed, _EMPTY_NODE)
    for owner in to_sign:
        dnssec[owner] = signer.sign_name(
            owner, zone.get(owner), successor(owner), nsec_ttl, zone.stored(owner), chain.get(owner)
        )
    return dnssec


def _is_below_cut(zone: ChangedZone, owner: bytes) -> bool:
    return any(NS in zone.get(owner[offset:]) for offset in ancestor_offsets(owner, zone.apex))


def with_safe_expire(rdata: bytes) -> bytes:
    """Return SOA RDATA with EXPIRE set to a time that signatures are sure to outlast (RFC 6781 §4.4.1).

    An isolated secondary must stop serving the zone before its signatures expire. If it served expired
    signatures, resolvers would treat the zone as bogus. If it stops, they just try another server.
    """
    # The RDATA ends with EXPIRE and MINIMUM, which have four bytes each.
    return rdata[:-8] + limits.DNSSEC_EXPIRE_S.to_bytes(4, "big") + rdata[-4:]


def check_soa_expire(apex: bytes, soa: RRset) -> Message | None:
    """Return a warning with a command to fix it if the SOA's EXPIRE is too long, or else None."""
    (rdata,) = soa.rdatas
    *_, expire_s = soa_timers(rdata)
    if expire_s <= limits.DNSSEC_EXPIRE_S:
        return None
    name = quote(name_to_text(apex))
    data = quote(format_rdata(SOA, with_safe_expire(rdata)))
    return with_advice(
        f"the SOA's EXPIRE is {expire_s} seconds, but signatures may last only {limits.DNSSEC_EXPIRE_S} on "
        f"an isolated secondary",
        f": `aspen record set --zone {name} @ SOA {data} --ttl {soa.ttl}`",
    )
