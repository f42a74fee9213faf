"""Which NSEC or NSEC3 records prove that a name or type doesn't exist (RFC 4035 §3.1.3, RFC 5155 §7.2).

The names of an NSEC3 chain are hashes of the zone's names. With opt-out, unsigned delegations may be missing
from it, and names that lead to nothing else. Then the proof is about the nearest name above with an NSEC3.

Names are folded.
"""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Generator, Iterator
from functools import lru_cache

from aspen.dns.dnssec.records import NSEC, NSEC3
from aspen.dns.wire.name import label_offsets, relative_to
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.zone import WILDCARD, Node, SignedZone
from aspen.limits import DNSSEC_HASHES

Link = tuple[bytes, Node]
"""The owner of an NSEC or NSEC3, and its DNSSEC records."""


def denial_of(zone: SignedZone) -> _NsecDenial | _HashedDenial:
    """The proofs of a zone; both kinds have the same methods. A record may come twice."""
    return _HashedDenial(zone) if zone.nsec3param else _NsecDenial(zone)


class _NsecDenial:
    rrtype: int = NSEC

    def __init__(self, zone: SignedZone) -> None:
        self._zone = zone

    def encloser(self, name: bytes) -> bytes:
        """The longest existing name above one that doesn't exist."""
        return closest_encloser(name, *self._before(name))

    def no_closer(self, name: bytes) -> Iterator[Link]:
        """§3.1.3.3: nothing is closer to a name than the wildcard that stands for it."""
        yield self._before(name)

    def no_data(self, name: bytes) -> Iterator[Link]:
        """A name lacks the type. §3.1.3.1: its NSEC, or the one before an empty non-terminal; §3.1.3.4: if
        only a wildcard matches, its NSEC and the proof that nothing closer does."""
        dnssec = self._zone.dnssec_node(name)
        if NSEC in dnssec:
            yield name, dnssec
            return
        before, covering = self._before(name)
        yield before, covering
        if relative_to(next_name(covering[NSEC]), name) is None:
            wildcard = WILDCARD + closest_encloser(name, before, covering)
            if wildcard not in (before, name):
                yield from self.no_data(wildcard)

    def no_name(self, name: bytes) -> Iterator[Link]:
        """§3.1.3.2: neither a name exists nor a wildcard for it."""
        before, covering = self._before(name)
        yield before, covering
        yield self._before(WILDCARD + closest_encloser(name, before, covering))

    def _before(self, name: bytes) -> Link:
        """The previous name with an NSEC. Those of a followed zone may lack where its primary has a fault."""
        link = self._zone.previous_in_chain(name)
        while NSEC not in link[1] and link[0] != self._zone.apex:
            link = self._zone.previous_in_chain(link[0])
        return link


def next_name(nsec: RRset) -> bytes:
    rdata = nsec.rdatas[0]
    return rdata[: label_offsets(rdata)[-1] + 1]


def closest_encloser(name: bytes, before: bytes, dnssec: Node) -> bytes:
    """The longest existing name above one that doesn't exist. The NSEC that covers that one tells: whatever
    exists above it is also above one of the NSEC's two names."""
    above = {each[offset:] for each in (before, next_name(dnssec[NSEC])) for offset in label_offsets(each)}
    return next(name[offset:] for offset in label_offsets(name) if name[offset:] in above)


# --- NSEC3 --------------------------------------------------------------------------------------


def iterations_of(nsec3param: bytes) -> int:
    return nsec3param[2] << 8 | nsec3param[3]


@lru_cache(DNSSEC_HASHES)
def hash_name(name: bytes, nsec3param: bytes) -> bytes:
    """The label of a name's NSEC3, without its length (RFC 5155 §5), in lower case."""
    salt = nsec3param[5:]
    digest = hashlib.sha1(name + salt, usedforsecurity=False).digest()
    for _ in range(iterations_of(nsec3param)):
        digest = hashlib.sha1(digest + salt, usedforsecurity=False).digest()
    return base64.b32hexencode(digest).lower()


class _HashedDenial:
    rrtype: int = NSEC3

    def __init__(self, zone: SignedZone) -> None:
        self._zone = zone

    def encloser(self, name: bytes) -> bytes:
        above = (name[offset:] for offset in label_offsets(name)[1:])
        return next(each for each in above if self._zone.node(each) is not None)

    def no_closer(self, name: bytes) -> Iterator[Link]:
        """§7.2.6."""
        *_, closer = self._below_encloser(name)
        yield closer

    def no_data(self, name: bytes) -> Iterator[Link]:
        """§7.2.3: the NSEC3 of the name; §7.2.4, §7.2.7: with opt-out, the proof that it may be an unsigned
        delegation; §7.2.5: that of a wildcard."""
        link, has_name = self._find(name)
        if has_name:
            yield link
            return
        encloser = yield from self._below_encloser(name)
        if self._zone.node(name) is None:
            yield self._find(WILDCARD + encloser)[0]

    def no_name(self, name: bytes) -> Iterator[Link]:
        """§7.2.2."""
        encloser = yield from self._below_encloser(name)
        yield self._find(WILDCARD + encloser)[0]

    def _below_encloser(self, name: bytes) -> Generator[Link, None, bytes]:
        """§7.2.1: the nearest name above with an NSEC3, which is returned, and the one that covers the next
        name below it."""
        closer = self._find(name)[0]
        for offset in label_offsets(name)[1:]:
            above = name[offset:]
            link, has_name = self._find(above)
            if has_name or above == self._zone.apex:
                yield link
                yield closer
                return above
            closer = link
        return name

    def _find(self, name: bytes) -> tuple[Link, bool]:
        """The NSEC3 of a name, or the one that covers its hash, and whether it is the name's own."""
        return self._zone.nsec3(hash_name(name, self._zone.nsec3param))
