"""What an answer from a signed zone has beside its data: signatures, and proofs of what there isn't
(RFC 4035 §3.1).

`Proofs` goes over the sections that were made as for an unsigned zone, and adds what belongs to them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from aspen.dns.dnssec.denial import Link, denial_of
from aspen.dns.dnssec.records import RRSIG, seconds_left
from aspen.dns.wire.message import DS, NS, SOA
from aspen.dns.wire.writer import Records, records_of
from aspen.dns.zones.zone import WILDCARD, Node, SignedZone


class Proofs:
    """Completes the sections of one answer from a zone. `expired` says whether a signature had expired."""

    def __init__(self, zone: SignedZone, now_s: int) -> None:
        self._zone = zone
        self._denial = denial_of(zone)
        self._now_s = now_s
        self.expired = False

    def answer(self, sent: Iterable[Records], authority: list[Records]) -> Iterator[Records]:
        """The answer section with its signatures. What a wildcard stands for also needs a proof that nothing
        closer matches (§3.1.3.3), for the authority section."""
        for records in sent:
            yield records
            owner = records.owner.lower()
            dnssec = self._zone.dnssec_node(owner)
            if dnssec:
                yield from self._signatures(records, dnssec)
                continue
            dnssec = self._zone.dnssec_node(WILDCARD + self._denial.encloser(owner))
            # None for the CNAME that a DNAME makes (RFC 6672 §5.3.1).
            found = list(self._signatures(records, dnssec))
            if found:
                yield from found
                authority += self._links(self._denial.no_closer(owner))

    def authority(self, sent: Iterable[Records], name: bytes, *, exists: bool) -> Iterator[Records]:
        """The authority section with its signatures: with an SOA, the proof that there is no such name or
        type; with the NS of a delegation, its DS or the proof that there is none (§3.1.4)."""
        zone, denial = self._zone, self._denial
        for records in sent:
            yield records
            owner = records.owner.lower()
            if records.rrtype == SOA:
                yield from self._signatures(records, zone.dnssec_node(owner))
                yield from self._links(denial.no_data(name) if exists else denial.no_name(name))
            elif records.rrtype == NS:
                ds = (zone.node(owner) or {}).get(DS)
                if ds is None:
                    yield from self._links(denial.no_data(owner))
                else:
                    yield records_of(records.owner, DS, ds)
                    yield from self._signatures(records_of(records.owner, DS, ds), zone.dnssec_node(owner))

    def additional(self, sent: Iterable[Records]) -> Iterator[Records]:
        """The additional section with the signatures there are; addresses below a delegation have none."""
        for records in sent:
            yield records
            owner = records.owner.lower()
            if self._zone.node(owner) is None:  # a wildcard stands for it
                owner = WILDCARD + self._denial.encloser(owner)
            yield from self._signatures(records, self._zone.dnssec_node(owner))

    def _signatures(self, records: Records, dnssec: Node) -> Iterator[Records]:
        """The RRSIG records of an RRset. They are sent with its owner and TTL."""
        there = dnssec.get(RRSIG)
        if there is None:
            return
        covered = records.rrtype.to_bytes(2, "big")
        rdatas = tuple([rdata for rdata in there.rdatas if rdata.startswith(covered)])
        if rdatas:
            self.expired = self.expired or any(seconds_left(rdata, self._now_s) < 0 for rdata in rdatas)
            yield Records(records.owner, RRSIG, records.ttl, rdatas)

    def _links(self, links: Iterable[Link]) -> Iterator[Records]:
        """NSEC or NSEC3 records, each once, with their signatures."""
        rrtype = self._denial.rrtype
        for owner, dnssec in dict(links).items():
            if rrtype in dnssec:
                denying = records_of(owner, rrtype, dnssec[rrtype])
                yield denying
                yield from self._signatures(denying, dnssec)
