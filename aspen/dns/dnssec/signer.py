"""Signs a zone by generating its RRSIG and DNSKEY records and its denial chain (RFC 4035 §2).

A *node* is a mapping from record type to RRset. Each owner has one node for its ordinary records, and a
second one for its DNSSEC records: its link of the chain (see `aspen.dns.dnssec.chains`), the RRSIGs of all
its RRsets and, at the apex, DNSKEY, CDS and CDNSKEY. Names below a delegation have no DNSSEC records, and no
links (RFC 4035 §2.2).

`sign_zone` signs a whole zone, and `aspen.dns.dnssec.resign` signs only the names that a change affects. Both
reuse the signatures of unchanged RRsets until they are due for renewal.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from shlex import quote
from typing import Final
from zlib import crc32

from aspen.base import limits
from aspen.dns.dnssec import records
from aspen.dns.dnssec.chains import NameEntry, denial_chain
from aspen.dns.dnssec.keys import ZoneKey
from aspen.dns.dnssec.nsec3 import nsec3_iterations
from aspen.dns.dnssec.records import DNSKEY, KEY_TYPES, RRSIG, rrsig_key_tag, type_covered
from aspen.dns.dnssec.rollover import Stage, ZoneKeys
from aspen.dns.text.presentation import format_rdata
from aspen.dns.wire.message import DS, NS, SOA
from aspen.dns.wire.name import name_to_text, relative_to
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.zone import Node, make_rrset, negative_ttl, soa_timers
from aspen.errors import Message, with_advice

_EMPTY_NODE: Final[Node] = {}
PreviousRecords = Callable[[bytes], tuple[Node, Node]]
"""Returns a name's ordinary records and DNSSEC records as they were when the name was last signed."""


class ZoneSigner:
    """Signs the names of one zone with its keys, as of the Unix time `now_s`."""

    def __init__(
        self,
        apex: bytes,
        keys: ZoneKeys,
        now_s: int,
        foreign_keys: Node = _EMPTY_NODE,
        nsec3param: bytes = b"",
    ) -> None:
        """`foreign_keys` has other providers' DNSKEY, CDS and CDNSKEY records, to publish alongside ours."""
        self.chain = denial_chain(apex, nsec3param)
        self._apex = apex
        self._keys = keys
        self._now_s = now_s
        self._foreign_keys = foreign_keys
        self._nsec3param = nsec3param
        self._shared: PreviousRecords | None = None
        self._apex_records = {**keys.apex_records(apex), **self.chain.apex_records}
        is_going_unsigned = keys.ring.rollover_at(Stage.LEAVE) is not None
        for rrtype, rrset in foreign_keys.items():
            if is_going_unsigned and rrtype != DNSKEY:
                continue  # A request to delete the DS must be the only record in its RRset (RFC 8078 §4).
            our_rrset = self._apex_records.get(rrtype, RRset(limits.DNSSEC_DNSKEY_TTL_S, ()))
            rdatas = (*our_rrset.rdatas, *rrset.rdatas)
            self._apex_records[rrtype] = make_rrset(rrtype, our_rrset.ttl, rdatas)

    def sharing_with(self, zone: PreviousRecords) -> ZoneSigner:
        """Return a signer for a variant of the zone. It copies the zone's signatures for equal RRsets."""
        signer = ZoneSigner(self._apex, self._keys, self._now_s, self._foreign_keys, self._nsec3param)
        signer._shared = zone
        return signer

    def bitmap(self, name: bytes, node: Node) -> bytes:
        """Return the type bitmap for a name whose ordinary records are `node`."""
        if name == self._apex:
            return self.chain.bitmap({*self._rrsets_to_sign(name, node), *self._apex_records}, at_cut=False)
        return self.chain.bitmap(self._rrsets_to_sign(name, node), at_cut=NS in node)

    def _rrsets_to_sign(self, name: bytes, node: Node) -> Node:
        if name == self._apex:  # The key RRsets come from `_apex_records` instead.
            return {rrtype: rrset for rrtype, rrset in node.items() if rrtype not in KEY_TYPES}
        if NS in node:
            return {DS: node[DS]} if DS in node else _EMPTY_NODE
        return node

    def sign_owner(
        self, owner: bytes, node: Node, link: RRset | None, old_node: Node, old_dnssec: Node
    ) -> Node:
        """Return the DNSSEC records of an owner, given its ordinary records and its link. There may be none.

        `old_node` and `old_dnssec` are the owner's records from when it was last signed, whose signatures are
        reused where possible.
        """
        at_apex = owner == self._apex
        rrsets = self._rrsets_to_sign(owner, node)
        dnssec = dict(self._apex_records) if at_apex else {}
        if link is not None:
            dnssec[self.chain.rrtype] = link
        if not rrsets and not dnssec:
            return _EMPTY_NODE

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
    """Yield the DNSSEC records of a zone by owner. `nodes` must be in canonical order.

    An owner without any is yielded too, so that the caller regains control after each name.
    """
    link_ttl = 0
    for owner, node, rdata in signer.chain.link_all(_authoritative_names(apex, nodes, signer)):
        if owner == apex:  # It comes first.
            link_ttl = negative_ttl(node[SOA])  # RFC 9077
        link = None if rdata is None else RRset(link_ttl, (rdata,))
        old_node, old_dnssec = previous_records(owner) if previous_records else (_EMPTY_NODE, _EMPTY_NODE)
        yield owner, signer.sign_owner(owner, node, link, old_node, old_dnssec)


def _authoritative_names(
    apex: bytes, nodes: Iterable[tuple[bytes, Node]], signer: ZoneSigner
) -> Iterator[NameEntry]:
    cut: bytes | None = None
    for name, node in nodes:
        if cut is None or relative_to(name, cut) is None:
            cut = name if NS in node and name != apex else None
            yield name, node, signer.bitmap(name, node)


def with_safe_expire(rdata: bytes) -> bytes:
    """Return SOA RDATA with EXPIRE set to a time that signatures are sure to outlast (RFC 6781 §4.4.1).

    An isolated secondary must stop serving the zone before its signatures expire. If it served expired
    signatures, resolvers would treat the zone as bogus. If it stops, they just try another server.
    """
    # The RDATA ends with EXPIRE and MINIMUM, which have four bytes each.
    return rdata[:-8] + limits.DNSSEC_EXPIRE_S.to_bytes(4, "big") + rdata[-4:]


def check_iterations(apex: bytes, nsec3param: bytes, *, is_signed_by_aspen: bool) -> Message | None:
    """Return a warning if a zone uses NSEC3 with extra iterations. `nsec3param` is empty for NSEC."""
    if not nsec3param or not nsec3_iterations(nsec3param):
        return None
    command = f"aspen zone secure {quote(name_to_text(apex))} --nsec3param '1 0 0 -'"
    return with_advice(
        f"the NSEC3 iteration count is {nsec3_iterations(nsec3param)} instead of 0, so resolvers may treat "
        "the zone as unsigned or reject its answers (RFC 9276 §3)",
        f": run `{command}`" if is_signed_by_aspen else ": change it on the server that signs the zone",
    )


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
