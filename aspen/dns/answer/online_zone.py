"""Completes answers from an origin that is signed while answering: adds signatures and proofs.

`aspen.dns.dnssec.online` makes the signatures, and may raise `CannotSign`. This module knows what there is at
the names of an origin: in its zone, and under a key.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, Protocol

from aspen.dns.answer.layers import ServedZone
from aspen.dns.answer.origin import Origin
from aspen.dns.answer.packet_answers import types_of
from aspen.dns.answer.packet_zone import ZONE_VERSION, PacketZone
from aspen.dns.dnssec.online import OnlineZone
from aspen.dns.dnssec.records import KEY_TYPES, NSEC, RRSIG
from aspen.dns.wire.message import DS, NS, SOA
from aspen.dns.wire.name import label_offsets
from aspen.dns.wire.writer import Records, records_of
from aspen.dns.zones.zone import WILDCARD, SearchedZone, negative_ttl

_NOT_UNDER_KEYS: Final = frozenset({NS, SOA, DS, RRSIG, NSEC, *KEY_TYPES, 24, 30, 50, 51})
"""Beside those: SIG, NXT, NSEC3, NSEC3PARAM. In a packet they count as not there. With a signed NSEC record,
the owner of one key could deny all others; where there are NS records, validators expect another zone."""


class _Sections(Protocol):
    """`lookup.Resolution`."""

    answer: list[Records]
    authority: list[Records]
    additional: list[Records]


class OnlineRound:
    """One round of a lookup in such an origin. Make it before the round, and let it sign afterwards."""

    def __init__(self, sections: _Sections, online: OnlineZone, name: bytes, qtype: int) -> None:
        self._sections, self._online, self._name, self._qtype = sections, online, name, qtype
        self._answers, self._authorities = len(sections.answer), len(sections.authority)

    def sign_from_zone(self, zone: ServedZone) -> None:
        """Complete what the round has found in the origin's zone."""
        sections, online, name = self._sections, self._online, self._name
        sent, authority = self._take_back()
        sections.answer += online.answer(sections.answer, sent)
        for records in authority:
            soa = (zone.node(zone.apex) or {})[SOA]
            if records.rrtype == SOA:
                if _is_cut(zone, name.lower()):
                    proof = online.no_ds(name, records.ttl)
                else:
                    proof = online.denial(name, _types_in(zone, name.lower()), records.ttl)
                self._deny(records, soa.ttl, proof)
            elif (ds := (zone.node(records.owner.lower()) or {}).get(DS)) is None:
                sections.authority += (records, *online.no_ds(records.owner, negative_ttl(soa)))
            else:
                signed = records_of(records.owner, DS, ds)
                sections.authority += (records, signed, online.signatures(signed))
        additional, sections.additional = sections.additional, []
        for records in additional:
            sections.additional.append(records)
            owner = records.owner.lower()
            above = label_offsets(owner)[: -len(label_offsets(zone.apex))]
            # Addresses below a delegation have no signature (RFC 4035 §2.2).
            if not any(_is_cut(zone, owner[offset:]) for offset in above):
                sections.additional.append(online.signatures(records))

    def sign_from_packet(self, origin: Origin, block: bytes | None, key_name: bytes) -> None:
        """Complete what it has found in the packet `block` of the key whose folded name is `key_name`."""
        sections, online, name = self._sections, self._online, self._name
        sent, authority = self._take_back()
        if sent and sent[-1].rrtype in _NOT_UNDER_KEYS:
            sent.pop()
            authority = [records_of(name[len(name) - len(origin.name) :], SOA, origin.soa)]
        sections.answer += online.answer(sections.answer, sent)
        for soa in authority:
            denied = sent[-1].rdatas[0] if sent else name
            proof = online.denial(denied, _types_under_key(block, key_name, denied.lower()), soa.ttl)
            self._deny(soa, origin.whole_soa.ttl, proof)

    def _take_back(self) -> tuple[list[Records], list[Records]]:
        """Remove and return what the round has added to the answer and authority sections."""
        answer, authority = self._sections.answer, self._sections.authority
        added = answer[self._answers :], authority[self._authorities :]
        del answer[self._answers :], authority[self._authorities :]
        return added

    def _deny(self, soa: Records, soa_ttl: int, proof: Iterable[Records]) -> None:
        """Add the SOA, whose own TTL is `soa_ttl`, and the NSEC of a name that lacks the type."""
        if self._qtype in (NSEC, RRSIG):  # each name has these: that of the proof
            self._sections.answer += [records for records in proof if records.rrtype in (self._qtype, RRSIG)]
        else:
            self._sections.authority += (soa, self._online.signatures(soa, soa_ttl), *proof)


def _is_cut(zone: ServedZone, name: bytes) -> bool:
    return name != zone.apex and NS in (zone.node(name) or ())


def _types_in(zone: SearchedZone, name: bytes) -> Iterable[int] | None:
    """The types of a folded name, or of the wildcard that stands for it (RFC 9824 §3.3); None if there is
    neither."""
    node = zone.node(name)
    for offset in label_offsets(name)[1:] if node is None else ():
        if zone.node(name[offset:]) is not None:
            return zone.node(WILDCARD + name[offset:])
    return node


def _types_under_key(block: bytes | None, key_name: bytes, name: bytes) -> Iterable[int] | None:
    if block is None:
        return None
    if block[0] == ZONE_VERSION:
        types = _types_in(PacketZone(block, key_name), name)
    else:
        types = types_of(block, name[: len(name) - len(key_name)])
    return None if types is None else [rrtype for rrtype in types if rrtype not in _NOT_UNDER_KEYS]
