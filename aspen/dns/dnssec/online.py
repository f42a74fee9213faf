"""Online signing (RFC 4470) for pkarr origins.

The names under an origin (public keys, cluster members and the key-value store) are synthesized at query
time, so they can't be signed in advance. Their signatures are created on demand and cached.

Negative answers use compact denial of existence (RFC 9824), which is a single NSEC record for the queried
name. Resolvers may reuse a cached NSEC to deny every name that it covers. This NSEC covers no other names, so
it can't hide a different key that is published a moment later.

Signatures are valid for two days and are renewed daily, at a time of day that depends on the name. A
signature depends only on the name, its data and the day, so all nodes produce the same one.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from hashlib import sha256
from typing import TYPE_CHECKING, Final, NamedTuple
from zlib import crc32

from aspen.base.limits import DNS_LABEL_BYTES, DNS_NAME_BYTES, DNSSEC_INCEPTION_S, DNSSEC_ONLINE_PER_S
from aspen.dns.dnssec.records import NSEC, RRSIG, nsec_rdata, rrsig_fields, signed_data
from aspen.dns.wire.message import AAAA, CNAME, DNAME, NS, NXNAME, TXT, A
from aspen.dns.wire.name import relative_to
from aspen.dns.wire.rrset import RRset
from aspen.dns.wire.writer import Records, to_records
from aspen.dns.zones.zone import Node, ZoneReader, make_rrset
from aspen.errors import CannotSign

if TYPE_CHECKING:  # Processes without signed origins shouldn't pay for this import.
    from aspen.dns.dnssec.rollover import ZoneKeys

# Each process caches this many online signatures, which use at most 25 MB.
_DNSSEC_ONLINE_CACHE: Final = 32_768
# That cache identifies an RRset with more records than this by its hash, instead of keeping the records.
_DNSSEC_ONLINE_CACHE_RECORDS: Final = 16

# An online signature is valid for `DNSSEC_ONLINE_S`, and is replaced after `DNSSEC_ONLINE_STEP_S`.
DNSSEC_ONLINE_S: Final = 2 * 86_400
DNSSEC_ONLINE_STEP_S: Final = 86_400


_TYPES_WITHOUT_NAMES: Final = frozenset({A, AAAA, TXT})
"""Common types whose RDATA contains no names and is therefore already in canonical form."""


class _Signatures(NamedTuple):
    """The RRSIG records of an RRset, and the period in which they are served."""

    since_s: int
    until_s: int
    rdatas: tuple[bytes, ...]


_CacheKey = tuple[bytes, int, RRset | bytes]
"""The owner, the type, and the RRset or its hash."""


class OnlineSigning:
    """The origins that use online signing, and their signature cache. It is shared by all answers."""

    def __init__(self, cache: int = _DNSSEC_ONLINE_CACHE, per_s: int = DNSSEC_ONLINE_PER_S) -> None:
        """`cache` is the number of cached signatures. `per_s` limits new signatures per second for UDP."""
        self.zones: dict[bytes, OnlineZone] = {}
        """The signed origins, by lower-cased name."""
        self.signed_count = 0
        """The number of RRsets signed so far."""
        self.rate_limited_count = 0
        """The number of UDP answers that were truncated because of the signing rate limit."""
        self.renewal_due_s = 0
        """The earliest time at which a signature in the last answer is due for renewal."""
        self._cache_size = cache
        self._per_s = per_s
        self._now_s = 0
        self._is_rate_limited = False
        """True if the signing rate limit applies to the current answer."""
        self._remaining_budget = 0
        # Two generations approximate an LRU cache. A hit in the older one is copied to the recent one. When
        # the recent generation is full, it replaces the older one.
        self._recent: dict[_CacheKey, _Signatures] = {}
        self._older: dict[_CacheKey, _Signatures] = {}

    def replace(self, keys: Mapping[bytes, ZoneKeys | None]) -> None:
        """Set the signed origins and their keys. An origin maps to None until its keys have been received."""
        self.zones = {apex: OnlineZone(apex, zone_keys, self) for apex, zone_keys in keys.items()}
        self._recent = {}
        self._older = {}

    def without_keys(self) -> list[bytes]:
        """Return the signed origins for which this process has no keys."""
        return [apex for apex, zone in self.zones.items() if zone.keys is None]

    def begin_answer(self, now_s: int, *, is_limited: bool) -> None:
        """Start a new answer at the Unix time `now_s`.

        `is_limited` selects whether the signing rate limit applies to this answer. Set it for UDP, where
        source addresses can be spoofed.
        """
        if now_s != self._now_s:
            self._now_s = now_s
            self._remaining_budget = self._per_s
        self._is_rate_limited = is_limited
        self.renewal_due_s = now_s + DNSSEC_ONLINE_STEP_S

    def rrsigs(
        self, apex: bytes, keys: ZoneKeys | None, owner: bytes, rrtype: int, rrset: RRset
    ) -> tuple[bytes, ...]:
        """Return the RRSIG RDATA for an RRset at a lower-cased owner. Raises `CannotSign`."""
        # Canonicalize the RRset, so that rotated answers share a cache entry and are signed in sorted order.
        if rrtype not in _TYPES_WITHOUT_NAMES or len(rrset.rdatas) > 1:
            rrset = make_rrset(rrtype, rrset.ttl, rrset.rdatas)
        identity: RRset | bytes = rrset
        if len(rrset.rdatas) > _DNSSEC_ONLINE_CACHE_RECORDS:
            identity = sha256(signed_data(b"", owner, rrtype, rrset)).digest()
        key: _CacheKey = (owner, rrtype, identity)
        signatures = self._recent.get(key)
        if signatures is None:
            signatures = self._older.get(key)
            if signatures is not None:
                self._store(key, signatures)
        if signatures is None or not signatures.since_s <= self._now_s < signatures.until_s:
            signatures = self._sign(apex, keys, owner, rrtype, rrset)
            self._store(key, signatures)
        self.renewal_due_s = min(self.renewal_due_s, signatures.until_s)
        return signatures.rdatas

    def _store(self, key: _CacheKey, signatures: _Signatures) -> None:
        if len(self._recent) >= self._cache_size // 2:
            self._older = self._recent
            self._recent = {}
        self._recent[key] = signatures

    def _sign(
        self, apex: bytes, keys: ZoneKeys | None, owner: bytes, rrtype: int, rrset: RRset
    ) -> _Signatures:
        now_s = self._now_s
        if keys is None or not now_s:  # The time is 0 until the clock has first been read.
            raise CannotSign("this process doesn't have the origin's signing key")
        if self._is_rate_limited:
            if self._remaining_budget <= 0:
                self.rate_limited_count += 1
                raise CannotSign("the rate limit for new signatures was exceeded")
            self._remaining_budget -= 1
        self.signed_count += 1
        # A signature is renewed every DNSSEC_ONLINE_STEP_S. Hashing the name spreads renewals over the day.
        since_s = now_s - (now_s + crc32(owner)) % DNSSEC_ONLINE_STEP_S
        # The signature is backdated by DNSSEC_INCEPTION_S, and expires DNSSEC_ONLINE_S after `since_s`.
        validity_s = since_s - DNSSEC_INCEPTION_S, since_s + DNSSEC_ONLINE_S
        rdatas = []
        for key in keys.signers(rrtype):
            fields = rrsig_fields(owner, rrtype, rrset.ttl, key.algorithm, key.tag, apex, validity_s)
            rdatas.append(fields + key.sign(signed_data(fields, owner, rrtype, rrset)))
        return _Signatures(since_s, since_s + DNSSEC_ONLINE_STEP_S, tuple(rdatas))


class OnlineZone:
    """Signs the answers from one origin. Any method may raise `CannotSign`."""

    def __init__(self, apex: bytes, keys: ZoneKeys | None, signing: OnlineSigning) -> None:
        self.apex = apex
        self.keys = keys
        self._signing = signing
        self._key_records: Node = {} if keys is None else keys.apex_records(apex)

    def apply_layer(self, zone: ZoneReader, owner: bytes, node: Node | None) -> Node | None:
        """Return `node`, with the DNSKEY, CDS and CDNSKEY records added if `owner` is the apex.

        This method is used as an `aspen.dns.answer.layers.Layer`.
        """
        return node if owner != self.apex else {**(node or {}), **self._key_records}

    def signatures(self, records: Records, ttl: int | None = None) -> Records:
        """Return the RRSIG records for an RRset. Pass its original `ttl` if it is served with a lower one."""
        rrset = RRset(records.ttl if ttl is None else ttl, records.rdatas)
        rdatas = self._signing.rrsigs(self.apex, self.keys, records.owner.lower(), records.rrtype, rrset)
        return Records(records.owner, RRSIG, records.ttl, rdatas)

    def sign_answer(self, preceding: Sequence[Records], rrsets: Iterable[Records]) -> Iterator[Records]:
        """Yield `rrsets` with their signatures. `preceding` is the part of the answer section before them.

        A CNAME synthesized from a DNAME is not signed (RFC 6672 §5.3.1).
        """
        dnames = [records.owner.lower() for records in preceding if records.rrtype == DNAME]
        for records in rrsets:
            yield records
            if records.rrtype == DNAME:
                dnames.append(records.owner.lower())
            elif records.rrtype == CNAME:
                is_synthesized = any(relative_to(records.owner.lower(), dname) for dname in dnames)
                if is_synthesized:
                    continue
            yield self.signatures(records)

    def prove_denial(self, name: bytes, types: Iterable[int] | None, ttl: int) -> Iterator[Records]:
        """Yield the signed NSEC for a name with the given `types` (RFC 9824 §3.1, §3.2).

        Pass None if the name doesn't exist.
        """
        bitmap_types = (RRSIG, NSEC, NXNAME) if types is None else (RRSIG, NSEC, *types)
        yield from self._nsec(name, next_name(name.lower(), self.apex), bitmap_types, ttl)

    def prove_no_ds(self, cut: bytes, ttl: int) -> Iterator[Records]:
        """Yield the signed NSEC that proves that a delegation has no DS (RFC 9824 §3.4).

        Its next name skips all names below the delegation.
        """
        yield from self._nsec(cut, next_sibling(cut.lower(), self.apex), (NS, RRSIG, NSEC), ttl)

    def _nsec(self, owner: bytes, successor: bytes, types: Iterable[int], ttl: int) -> Iterator[Records]:
        nsec = to_records(owner, NSEC, RRset(ttl, (nsec_rdata(successor, types),)))
        yield nsec
        yield self.signatures(nsec)


def next_name(name: bytes, apex: bytes) -> bytes:
    """Return the immediate successor of a lower-cased name in canonical order (RFC 4470 §4)."""
    first_child = b"\x01\x00" + name
    return first_child if len(first_child) <= DNS_NAME_BYTES else next_sibling(name, apex)


def next_sibling(name: bytes, apex: bytes) -> bytes:
    """Return the first name after a lower-cased name and all its descendants, wrapping around to the apex."""
    if len(name) <= len(apex):
        return apex
    end = 1 + name[0]
    label = name[1:end]
    parent = name[end:]
    if len(label) < DNS_LABEL_BYTES and len(name) < DNS_NAME_BYTES:
        return bytes((len(label) + 1,)) + label + b"\x00" + parent  # Append a zero byte to the label.
    # The label can't grow, so increment its last byte, carrying if necessary.
    label = label.rstrip(b"\xff")
    if not label:
        return next_sibling(parent, apex)
    last = label[-1] + 1
    if last == ord("A"):  # Capital letters sort as lower-case letters, so skip them.
        last = ord("Z") + 1
    return bytes((len(label),)) + label[:-1] + bytes((last,)) + parent
