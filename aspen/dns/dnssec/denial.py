"""Selects the NSEC or NSEC3 records that prove that a name or type doesn't exist.

Section numbers refer to RFC 4035 for NSEC (§3.1.3) and to RFC 5155 for NSEC3 (§7.2). All names in this module
are lower-cased.

An NSEC3 chain links the hashes of a zone's names. With opt-out, it may omit unsigned delegations and the
empty non-terminals that lead only to them. The proof for such a name uses the closest ancestor that has an
NSEC3.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache
from typing import Final

from aspen.dns.dnssec.nsec3 import hash_name
from aspen.dns.dnssec.records import NSEC, NSEC3
from aspen.dns.wire.name import ancestor_offsets, label_offsets, relative_to
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.zone import WILDCARD, Node, SignedZone

# This many NSEC3 hashes are cached.
_DNSSEC_HASHES: Final = 4_096

Link = tuple[bytes, Node]
"""One link of the chain: the owner of an NSEC or NSEC3 record, and that owner's DNSSEC records."""


def get_denial_builder(zone: SignedZone) -> _NsecDenial | _Nsec3Denial:
    """Return the proof builder for a zone's kind of chain. Its methods may yield the same link twice."""
    return _Nsec3Denial(zone) if zone.nsec3param else _NsecDenial(zone)


class _NsecDenial:
    """Builds proofs from an NSEC chain."""

    rrtype: int = NSEC

    def __init__(self, zone: SignedZone) -> None:
        self._zone = zone

    def encloser(self, name: bytes) -> bytes:
        """Return the closest encloser of a nonexistent name, which is its longest existing ancestor."""
        return closest_encloser(name, *self._predecessor(name))

    def prove_no_closer_match(self, name: bytes) -> Iterator[Link]:
        """Prove that no closer match exists for a name that was answered from a wildcard (§3.1.3.3)."""
        yield self._predecessor(name)

    def prove_no_data(self, name: bytes) -> Iterator[Link]:
        """Prove that a name lacks the queried type.

        The proof is the name's own NSEC, or the preceding NSEC for an empty non-terminal (§3.1.3.1). For a
        wildcard match, it is the wildcard's NSEC and the proof that no closer match exists (§3.1.3.4).
        """
        dnssec = self._zone.dnssec_node(name)
        if NSEC in dnssec:
            yield name, dnssec
            return
        previous, covering = self._predecessor(name)
        yield previous, covering
        is_empty_non_terminal = relative_to(next_name(covering[NSEC]), name) is not None
        if not is_empty_non_terminal:  # The name doesn't exist, so it was matched by a wildcard.
            wildcard = WILDCARD + closest_encloser(name, previous, covering)
            if wildcard not in (previous, name):
                yield from self.prove_no_data(wildcard)

    def prove_no_name(self, name: bytes) -> Iterator[Link]:
        """Prove that neither a name nor a matching wildcard exists (§3.1.3.2)."""
        previous, covering = self._predecessor(name)
        yield previous, covering
        yield self._predecessor(WILDCARD + closest_encloser(name, previous, covering))

    def _predecessor(self, name: bytes) -> Link:
        """Return the closest preceding name that has an NSEC.

        Names without an NSEC are skipped. They can occur in a secondary zone that was signed incorrectly.
        """
        owner, dnssec = self._zone.previous_in_chain(name)
        while NSEC not in dnssec and owner != self._zone.apex:
            owner, dnssec = self._zone.previous_in_chain(owner)
        return owner, dnssec


def next_name(nsec: RRset) -> bytes:
    """Return the Next Domain Name field of an NSEC record."""
    rdata = nsec.rdatas[0]
    name_end = label_offsets(rdata)[-1] + 1
    return rdata[:name_end]


def closest_encloser(name: bytes, previous: bytes, dnssec: Node) -> bytes:
    """Return the longest existing ancestor of a nonexistent name, given the NSEC record that covers it.

    Every existing ancestor of the name is also an ancestor of the NSEC's owner or of its next name.
    """
    neighbors = (previous, next_name(dnssec[NSEC]))
    ancestors = {neighbor[offset:] for neighbor in neighbors for offset in label_offsets(neighbor)}
    return next(name[offset:] for offset in label_offsets(name) if name[offset:] in ancestors)


# --- NSEC3 --------------------------------------------------------------------------------------


_cached_hash: Final = lru_cache(_DNSSEC_HASHES)(hash_name)
"""Most proofs of a zone need the hashes of the same enclosers and wildcards."""


class _Nsec3Denial:
    """Builds proofs from an NSEC3 chain. It has the same methods as `_NsecDenial`."""

    rrtype: int = NSEC3

    def __init__(self, zone: SignedZone) -> None:
        self._zone = zone

    def encloser(self, name: bytes) -> bytes:
        ancestors = (name[offset:] for offset in label_offsets(name)[1:])
        return next(ancestor for ancestor in ancestors if self._zone.node(ancestor) is not None)

    def prove_no_closer_match(self, name: bytes) -> Iterator[Link]:
        """Prove that no closer match exists for a name that was answered from a wildcard (§7.2.6)."""
        _, _, next_closer = self._closest_encloser_proof(name)
        yield next_closer

    def prove_no_data(self, name: bytes) -> Iterator[Link]:
        """Prove that a name lacks the queried type.

        The proof is normally the name's own NSEC3 (§7.2.3). With opt-out, an unsigned delegation may have no
        NSEC3, and the proof then shows that an opt-out range covers the name (§7.2.4, §7.2.7). For a wildcard
        match, the proof includes the wildcard's NSEC3 (§7.2.5).
        """
        link, is_match = self._find(name)
        if is_match:
            yield link
            return
        encloser, encloser_link, next_closer = self._closest_encloser_proof(name)
        yield encloser_link
        yield next_closer
        if self._zone.node(name) is None:  # The name was matched by a wildcard.
            wildcard_link, _ = self._find(WILDCARD + encloser)
            yield wildcard_link

    def prove_no_name(self, name: bytes) -> Iterator[Link]:
        """Prove that neither a name nor a matching wildcard exists (§7.2.2)."""
        encloser, encloser_link, next_closer = self._closest_encloser_proof(name)
        wildcard_link, _ = self._find(WILDCARD + encloser)
        yield encloser_link
        yield wildcard_link
        yield next_closer  # Only this link differs between siblings. `Nsec3Frame` needs it to be last.

    def _closest_encloser_proof(self, name: bytes) -> tuple[bytes, Link, Link]:
        """Return a name's closest provable encloser, and the proof for that (§7.2.1).

        The proof consists of the encloser's NSEC3 and the NSEC3 that covers the next closer name.
        """
        encloser = self._highest_missing_ancestor(name) or name
        link, _ = self._find(encloser)
        next_closer = link
        is_match = False
        while not is_match and len(encloser) > len(self._zone.apex):
            next_closer = link
            encloser = encloser[1 + encloser[0] :]
            link, is_match = self._find(encloser)
        return encloser, link, next_closer

    def _highest_missing_ancestor(self, name: bytes) -> bytes | None:
        """Find where a proof can start, so that a query with many labels doesn't cost a hash for each."""
        for offset in sorted(ancestor_offsets(name, self._zone.apex), reverse=True):
            if self._zone.node(name[offset:]) is None:
                return name[offset:]
        return None

    def _find(self, name: bytes) -> tuple[Link, bool]:
        """Return the NSEC3 that matches or covers a name's hash, and True if it is an exact match."""
        return self._zone.nsec3(_cached_hash(name, self._zone.nsec3param))
