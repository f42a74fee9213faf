"""Signs answers while answering (RFC 4470), for names that exist only then: published keys under an origin,
the cluster's nodes, and keys of the key-value store.

What doesn't exist is denied compactly (RFC 9824): by one NSEC record for the very name. It denies no other
name, so a key that is published a second later is found at once.

Signatures are valid for two days and replaced every day, for each name at another time. They depend on the
name, its data and the day only, so all nodes send the same ones.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple
from zlib import crc32

from aspen.dns.dnssec.records import NSEC, RRSIG, nsec_rdata, rrsig_fields, signed_data
from aspen.dns.wire.message import AAAA, CNAME, DNAME, NS, NXNAME, TXT, A
from aspen.dns.wire.name import relative_to
from aspen.dns.wire.rrset import RRset
from aspen.dns.wire.writer import Records, records_of
from aspen.dns.zones.zone import Node, ZoneReader, make_rrset
from aspen.errors import CannotSign
from aspen.limits import (
    DNS_LABEL_BYTES,
    DNS_NAME_BYTES,
    DNSSEC_INCEPTION_S,
    DNSSEC_ONLINE_CACHE,
    DNSSEC_ONLINE_PER_S,
    DNSSEC_ONLINE_S,
    DNSSEC_ONLINE_STEP_S,
)

if TYPE_CHECKING:  # the import takes time and memory, which processes without signed origins do without
    from aspen.dns.dnssec.rollover import ZoneKeys

_WITHOUT_NAMES: Final = frozenset({A, AAAA, TXT})
"""Frequent types whose data has one spelling."""


class _Signatures(NamedTuple):
    """The RRSIG records of an RRset, and when they are sent."""

    since_s: int
    until_s: int
    rdatas: tuple[bytes, ...]


_Key = tuple[bytes, int, RRset]


class OnlineSigning:
    """The origins that are signed while answering, and the signatures made so far. All copies of a view share
    this object."""

    def __init__(self, cache: int = DNSSEC_ONLINE_CACHE, per_s: int = DNSSEC_ONLINE_PER_S) -> None:
        """`cache` is the number of signatures that are kept, `per_s` that of new ones by datagram."""
        self.zones: dict[bytes, OnlineZone] = {}
        """By the origin's folded name."""
        self.signed = 0
        """New signatures."""
        self.delayed = 0
        """Answers that weren't sent by UDP because there were too many new signatures."""
        self.until_s = 0
        """When the first signature of the last answer is replaced."""
        self._cache, self._per_s = cache, per_s
        self._now_s = 0
        self._is_limited = False
        self._left = 0
        # What is used again moves to the recent ones. When these are many, the earlier ones are dropped.
        self._recent: dict[_Key, _Signatures] = {}
        self._earlier: dict[_Key, _Signatures] = {}

    def replace(self, keys: Mapping[bytes, ZoneKeys | None]) -> None:
        """Sign for these origins from now on. None stands for keys that this process doesn't have yet."""
        self.zones = {apex: OnlineZone(apex, found, self) for apex, found in keys.items()}
        self._recent, self._earlier = {}, {}

    def without_keys(self) -> list[bytes]:
        """The origins whose keys this process doesn't have."""
        return [apex for apex, zone in self.zones.items() if zone.keys is None]

    def begin(self, now_s: int, *, is_limited: bool) -> None:
        """The next answer is made at this time (seconds since 1970). `is_limited` if it is sent by datagram:
        clients can give false addresses there."""
        if now_s != self._now_s:
            self._now_s, self._left = now_s, self._per_s
        self._is_limited = is_limited
        self.until_s = now_s + DNSSEC_ONLINE_STEP_S

    def rrsigs(
        self, apex: bytes, keys: ZoneKeys | None, owner: bytes, rrtype: int, rrset: RRset
    ) -> tuple[bytes, ...]:
        """The RRSIG records of a folded owner's RRset. Raises `CannotSign`."""
        if rrtype not in _WITHOUT_NAMES or len(rrset.rdatas) > 1:  # answers may rotate
            rrset = make_rrset(rrtype, rrset.ttl, rrset.rdatas)
        key = owner, rrtype, rrset
        found = self._recent.get(key)
        if found is None:
            found = self._earlier.get(key)
            if found is not None:
                self._keep(key, found)
        if found is None or not found.since_s <= self._now_s < found.until_s:
            found = self._sign(apex, keys, owner, rrtype, rrset)
            self._keep(key, found)
        self.until_s = min(self.until_s, found.until_s)
        return found.rdatas

    def _keep(self, key: _Key, signatures: _Signatures) -> None:
        if len(self._recent) >= self._cache // 2:
            self._recent, self._earlier = {}, self._recent
        self._recent[key] = signatures

    def _sign(
        self, apex: bytes, keys: ZoneKeys | None, owner: bytes, rrtype: int, rrset: RRset
    ) -> _Signatures:
        now_s = self._now_s
        if keys is None or not now_s:
            raise CannotSign("this process doesn't have the key that signs the origin")
        if self._is_limited:
            if self._left <= 0:
                self.delayed += 1
                raise CannotSign("too many new signatures in this second")
            self._left -= 1
        self.signed += 1
        since_s = now_s - (now_s + crc32(owner)) % DNSSEC_ONLINE_STEP_S
        valid_s = since_s - DNSSEC_INCEPTION_S, since_s + DNSSEC_ONLINE_S
        rdatas = []
        for key in keys.signers(rrtype):
            fields = rrsig_fields(owner, rrtype, rrset.ttl, key.algorithm, key.tag, apex, valid_s)
            rdatas.append(fields + key.sign(signed_data(fields, owner, rrtype, rrset)))
        return _Signatures(since_s, since_s + DNSSEC_ONLINE_STEP_S, tuple(rdatas))


class OnlineZone:
    """Signs the sections of answers from one origin. Each method may raise `CannotSign`."""

    def __init__(self, apex: bytes, keys: ZoneKeys | None, signing: OnlineSigning) -> None:
        self.apex = apex
        self.keys = keys
        self._signing = signing
        self._own_records: Node = {} if keys is None else keys.apex_records(apex)

    def over(self, own: ZoneReader, owner: bytes, node: Node | None) -> Node | None:
        """A layer with the records of the keys, at the apex."""
        return node if owner != self.apex else {**(node or {}), **self._own_records}

    def signatures(self, records: Records, ttl: int | None = None) -> Records:
        """The RRSIG records of an RRset. `ttl` is its own TTL, if it is sent with a lower one."""
        rrset = RRset(records.ttl if ttl is None else ttl, records.rdatas)
        rdatas = self._signing.rrsigs(self.apex, self.keys, records.owner.lower(), records.rrtype, rrset)
        return Records(records.owner, RRSIG, records.ttl, rdatas)

    def answer(self, before: Sequence[Records], sent: Iterable[Records]) -> Iterator[Records]:
        """The answer section with signatures. `before` is what it has already. The CNAME that a DNAME makes
        has no signature (RFC 6672 §5.3.1)."""
        dnames = [records.owner.lower() for records in before if records.rrtype == DNAME]
        for records in sent:
            yield records
            if records.rrtype == DNAME:
                dnames.append(records.owner.lower())
            elif records.rrtype == CNAME and any(relative_to(records.owner.lower(), each) for each in dnames):
                continue
            yield self.signatures(records)

    def denial(self, name: bytes, types: Iterable[int] | None, ttl: int) -> Iterator[Records]:
        """The NSEC of a name (RFC 9824 §3.1, §3.2). `types` are those it has; None if it doesn't exist."""
        listed = (RRSIG, NSEC, NXNAME) if types is None else (RRSIG, NSEC, *types)
        yield from self._nsec(name, next_name(name.lower(), self.apex), listed, ttl)

    def no_ds(self, cut: bytes, ttl: int) -> Iterator[Records]:
        """The proof that a delegation is unsigned. It covers no name below (§3.4)."""
        yield from self._nsec(cut, next_sibling(cut.lower(), self.apex), (NS, RRSIG, NSEC), ttl)

    def _nsec(self, owner: bytes, following: bytes, types: Iterable[int], ttl: int) -> Iterator[Records]:
        nsec = records_of(owner, NSEC, RRset(ttl, (nsec_rdata(following, types),)))
        yield nsec
        yield self.signatures(nsec)


def next_name(name: bytes, apex: bytes) -> bytes:
    """The name directly after a folded one in canonical order (RFC 4470 §4)."""
    below = b"\x01\x00" + name
    return below if len(below) <= DNS_NAME_BYTES else next_sibling(name, apex)


def next_sibling(name: bytes, apex: bytes) -> bytes:
    """The first name after a folded one and all below it; the apex after the last of the zone."""
    if len(name) <= len(apex):
        return apex
    end = 1 + name[0]
    label, above = name[1:end], name[end:]
    if len(label) < DNS_LABEL_BYTES and len(name) < DNS_NAME_BYTES:
        return bytes((len(label) + 1,)) + label + b"\x00" + above
    label = label.rstrip(b"\xff")
    if not label:
        return next_sibling(above, apex)
    last = label[-1] + 1
    if last == ord("A"):  # capitals are sorted as small letters
        last = ord("Z") + 1
    return bytes((len(label),)) + label[:-1] + bytes((last,)) + above
