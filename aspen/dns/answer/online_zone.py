"""Adds signatures and denial proofs to answers from a pkarr origin that uses online signing.

This module decides which records need signing and which types exist at a name, both in the origin's zone and
in packets. `aspen.dns.dnssec.online` creates the signatures, and may raise `CannotSign`.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, Protocol

from aspen.dns.answer.layers import ServedZone
from aspen.dns.answer.origin import Origin
from aspen.dns.answer.packet_answers import list_types
from aspen.dns.answer.packet_zone import ZONE_BLOCK_VERSION, PacketZone
from aspen.dns.dnssec.online import OnlineZone
from aspen.dns.dnssec.records import KEY_TYPES, NSEC, RRSIG
from aspen.dns.wire.message import DS, NS, SOA
from aspen.dns.wire.name import ancestor_offsets, label_offsets
from aspen.dns.wire.writer import Records, ancestor_at, to_records
from aspen.dns.zones.zone import WILDCARD, SearchableZone, negative_ttl

_HIDDEN_PACKET_TYPES: Final = frozenset({NS, SOA, DS, RRSIG, NSEC, *KEY_TYPES, 24, 30, 50, 51})
"""Types that a signed origin treats as absent from packets. The numbers are SIG, NXT, NSEC3 and NSEC3PARAM.

Signing an NSEC record from a packet would let the owner of one key deny the existence of all other keys.
Serving NS records would make validators expect a separate zone.
"""


class _Sections(Protocol):
    """The part of `lookup.Resolution` that this module uses."""

    answer: list[Records]
    authority: list[Records]
    additional: list[Records]


class OnlineSigningStep:
    """Signs the records that one resolution step, a lookup in a single zone or packet, adds to a reply.

    Create this object before the step, so that it can note the section lengths. Call `sign_from_zone` or
    `sign_from_packet` after the step.
    """

    def __init__(self, sections: _Sections, online: OnlineZone, name: bytes, qtype: int) -> None:
        self._sections = sections
        self._online = online
        self._name = name
        self._qtype = qtype
        self._answer_start = len(sections.answer)
        self._authority_start = len(sections.authority)

    def sign_from_zone(self, zone: ServedZone) -> None:
        """Sign the records that the step found in the origin's zone."""
        sections = self._sections
        online = self._online
        name = self._name
        answer, authority = self._pop_new_records()
        sections.answer += online.sign_answer(sections.answer, answer)
        for records in authority:
            soa = (zone.node(zone.apex) or {})[SOA]
            if records.rrtype == SOA:
                # A negative answer.
                if _is_cut(zone, name.lower()):
                    proof = online.prove_no_ds(name, records.ttl)
                else:
                    proof = online.prove_denial(name, _types_in_zone(zone, name.lower()), records.ttl)
                self._add_denial(records, soa.ttl, proof)
            elif (ds := (zone.node(records.owner.lower()) or {}).get(DS)) is None:
                # A referral to an unsigned zone.
                sections.authority += (records, *online.prove_no_ds(records.owner, negative_ttl(soa)))
            else:
                # A referral to a signed zone.
                ds_records = to_records(records.owner, DS, ds)
                sections.authority += (records, ds_records, online.signatures(ds_records))
        additional = sections.additional
        sections.additional = []
        for records in additional:
            sections.additional.append(records)
            owner = records.owner.lower()
            # Addresses at or below a delegation have no signature (RFC 4035 §2.2).
            is_glue = _is_cut(zone, owner) or any(
                _is_cut(zone, owner[offset:]) for offset in ancestor_offsets(owner, zone.apex)
            )
            if not is_glue:
                sections.additional.append(online.signatures(records))

    def sign_from_packet(self, origin: Origin, block: bytes | None, key_name: bytes) -> None:
        """Sign the records that the step found in a packet. `key_name` is `<key>.<origin>` in lower case."""
        sections = self._sections
        online = self._online
        name = self._name
        answer, authority = self._pop_new_records()
        if answer and answer[-1].rrtype in _HIDDEN_PACKET_TYPES:
            # Turn the answer into NODATA.
            answer.pop()
            soa_owner = ancestor_at(name, len(name) - len(origin.name))
            authority = [to_records(soa_owner, SOA, origin.soa)]
        sections.answer += online.sign_answer(sections.answer, answer)
        for soa in authority:
            # After a CNAME chain, the negative answer is about the chain's last target.
            denied_name = answer[-1].rdatas[0] if answer else name
            proof = online.prove_denial(
                denied_name, _types_in_packet(block, key_name, denied_name.lower()), soa.ttl
            )
            self._add_denial(soa, origin.apex_soa.ttl, proof)

    def _pop_new_records(self) -> tuple[list[Records], list[Records]]:
        """Remove and return the records that the step added to the answer and authority sections."""
        answer = self._sections.answer[self._answer_start :]
        authority = self._sections.authority[self._authority_start :]
        del self._sections.answer[self._answer_start :]
        del self._sections.authority[self._authority_start :]
        return answer, authority

    def _add_denial(self, soa: Records, soa_ttl: int, proof: Iterable[Records]) -> None:
        """Add the signed SOA and the NSEC proof of a negative answer. `soa_ttl` is the SOA's original TTL."""
        if self._qtype in (NSEC, RRSIG):
            # With compact denial, every name has an NSEC and an RRSIG record. A query for either type
            # therefore gets a positive answer, which consists of the records of the proof.
            self._sections.answer += [records for records in proof if records.rrtype in (self._qtype, RRSIG)]
        else:
            self._sections.authority += (soa, self._online.signatures(soa, soa_ttl), *proof)


def _is_cut(zone: ServedZone, name: bytes) -> bool:
    return name != zone.apex and NS in (zone.node(name) or ())


def _types_in_zone(zone: SearchableZone, name: bytes) -> Iterable[int] | None:
    """Return the types at a lower-cased name or at its matching wildcard (RFC 9824 §3.3).

    Return None if neither exists.
    """
    node = zone.node(name)
    if node is not None:
        return node
    for offset in label_offsets(name)[1:]:
        if zone.node(name[offset:]) is not None:
            return zone.node(WILDCARD + name[offset:])
    return None


def _types_in_packet(block: bytes | None, key_name: bytes, name: bytes) -> Iterable[int] | None:
    if block is None:
        return None
    if block[0] == ZONE_BLOCK_VERSION:
        types = _types_in_zone(PacketZone(block, key_name), name)
    else:
        relative_name = name[: len(name) - len(key_name)]
        types = list_types(block, relative_name)
    return None if types is None else [rrtype for rrtype in types if rrtype not in _HIDDEN_PACKET_TYPES]
