"""Adds signatures and denial-of-existence proofs to an answer from a signed zone.

The answer is first built as if the zone were unsigned. `Proofs` then goes through its sections and adds the
stored DNSSEC records that belong with them. Section numbers refer to RFC 4035.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from aspen.base.limits import TTL_MAX_S
from aspen.dns.dnssec.denial import Link, get_denial_builder
from aspen.dns.dnssec.records import RRSIG, seconds_left
from aspen.dns.wire.message import DS, NS, SOA
from aspen.dns.wire.writer import Records, to_records
from aspen.dns.zones.zone import WILDCARD, Node, SignedZone


class Proofs:
    """Adds the DNSSEC records to one answer."""

    def __init__(self, zone: SignedZone, now_s: int) -> None:
        self._zone = zone
        self._denial = get_denial_builder(zone)
        self._now_s = now_s
        self.seconds_left = TTL_MAX_S
        """The time until the first of the signatures expires. It is negative if one has expired."""

    def answer(self, rrsets: Iterable[Records], authority: list[Records]) -> Iterator[Records]:
        """Yield the answer section with its signatures.

        A wildcard match also needs proof that no closer match exists (§3.1.3.3), which is appended to
        `authority`.
        """
        proven_owner = b""
        for records in rrsets:
            yield records
            owner = records.owner.lower()
            dnssec = self._zone.dnssec_node(owner)
            if dnssec:
                yield from self._signatures(records, dnssec)
                continue
            # The name has no DNSSEC records of its own, so its records may have come from a wildcard.
            dnssec = self._zone.dnssec_node(WILDCARD + self._denial.encloser(owner))
            # A CNAME synthesized from a DNAME has no signature (RFC 6672 §5.3.1).
            signatures = list(self._signatures(records, dnssec))
            yield from signatures
            # The answer to an RRSIG query isn't signed itself. Its several entries share one proof.
            if (signatures or records.rrtype == RRSIG) and owner != proven_owner:
                proven_owner = owner
                authority += self._signed_links(self._denial.prove_no_closer_match(owner))

    def authority(self, rrsets: Iterable[Records], name: bytes, *, exists: bool) -> Iterator[Records]:
        """Yield the authority section with its signatures and proofs.

        An SOA is followed by the proof that `name` or the queried type doesn't exist. The NS records of a
        delegation are followed by its DS records, or by the proof that it has none (§3.1.4).
        """
        zone = self._zone
        denial = self._denial
        for records in rrsets:
            yield records
            owner = records.owner.lower()
            if records.rrtype == SOA:
                yield from self._signatures(records, zone.dnssec_node(owner))
                links = denial.prove_no_data(name) if exists else denial.prove_no_name(name)
                # After the SOA has changed, links keep their old TTL until they are signed again. A proof
                # must not outlive the negative answer (RFC 9077 §3), and a lower TTL still validates.
                for proof in self._signed_links(links):
                    yield proof if proof.ttl <= records.ttl else proof._replace(ttl=records.ttl)
            elif records.rrtype == NS:
                ds = (zone.node(owner) or {}).get(DS)
                if ds is None:
                    yield from self._signed_links(denial.prove_no_data(owner))
                else:
                    yield to_records(records.owner, DS, ds)
                    yield from self._signatures(to_records(records.owner, DS, ds), zone.dnssec_node(owner))

    def additional(self, rrsets: Iterable[Records]) -> Iterator[Records]:
        """Yield the additional section with its signatures. Glue below a delegation has none."""
        for records in rrsets:
            yield records
            owner = records.owner.lower()
            if self._zone.node(owner) is None:  # The records came from a wildcard.
                owner = WILDCARD + self._denial.encloser(owner)
            yield from self._signatures(records, self._zone.dnssec_node(owner))

    def _signatures(self, records: Records, dnssec: Node) -> Iterator[Records]:
        """Yield the RRSIG records for an RRset, with the same owner and TTL as the RRset."""
        rrsigs = dnssec.get(RRSIG)
        if rrsigs is None:
            return
        type_prefix = records.rrtype.to_bytes(2, "big")  # RRSIG RDATA starts with the type covered.
        rdatas = tuple([rdata for rdata in rrsigs.rdatas if rdata.startswith(type_prefix)])
        if rdatas:
            for rdata in rdatas:
                self.seconds_left = min(self.seconds_left, seconds_left(rdata, self._now_s))
            yield Records(records.owner, RRSIG, records.ttl, rdatas)

    def _signed_links(self, links: Iterable[Link]) -> Iterator[Records]:
        """Yield the distinct NSEC or NSEC3 records in `links`, with their signatures."""
        rrtype = self._denial.rrtype
        for owner, dnssec in dict(links).items():
            if rrtype in dnssec:
                nsec = to_records(owner, rrtype, dnssec[rrtype])
                yield nsec
                yield from self._signatures(nsec, dnssec)
