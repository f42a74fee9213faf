"""Withholds the addresses that may be dead, while the node is behind its cluster (see `aspen.cluster.lag`).

An RRset is *volatile* if the cluster changes it when a server fails:

- The A, AAAA and SRV records of a service are volatile.
- So are the addresses of an ALIAS, unless the client can get the same ones from ordinary records at the
  target. That includes external targets, whose owners may have failed over too.

An empty RRset counts as well, because a server may have recovered. A query fails if its answer ends with a
volatile RRset. In the additional section, such RRsets are just omitted.

Targets are looked up with the client's own views and permissions. A target in a zone that is private to
others therefore looks like an external one, and the outcome reveals nothing about that zone.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from aspen.base.limits import DNS_CNAME_CHAIN
from aspen.dns.answer.layers import ServedZone
from aspen.dns.answer.lookup import AnswerContext, Resolution, get_parent_name, locate, resolve
from aspen.dns.dnssec.records import RRSIG
from aspen.dns.wire.message import AAAA, CNAME, SOA, SRV, A, Rcode
from aspen.dns.wire.writer import Records
from aspen.dns.zones.audience import may_query
from aspen.dns.zones.zone import WILDCARD, AliasRecord, ZoneReader
from aspen.errors import NetworkError

_VOLATILE_TYPES: Final = frozenset({A, AAAA, SRV})


class _Found(NamedTuple):
    """The records, if any, that a lookup has found at a lower-cased name."""

    name: bytes
    rrtype: int
    rdatas: frozenset[bytes]

    @classmethod
    def of(cls, records: Records) -> _Found:
        return cls(records.owner.lower(), records.rrtype, frozenset(records.rdatas))


class Withholding:
    """Examines the resolution of one query, from `client` with the TSIG key `key`."""

    def __init__(self, context: AnswerContext, resolution: Resolution, client: bytes, key: bytes) -> None:
        self._context = context
        self._resolution = resolution
        self._client = client
        self._key = key

    def must_fail(self, name: bytes, qtype: int) -> bool:
        """Return True if the answer for a lower-cased name ends with a volatile RRset."""
        found = _end_of_answer(self._resolution, name, qtype)
        return found is not None and self._is_volatile(found)

    def trim_additional(self) -> None:
        """Remove the volatile RRsets from the additional section."""
        kept: list[Records] = []
        is_volatile = False
        for records in self._resolution.additional:
            if records.rrtype != RRSIG:  # Signatures directly follow their RRset, and share its fate.
                is_volatile = self._is_volatile(_Found.of(records))
            if not is_volatile:
                kept.append(records)
        self._resolution.additional = kept

    def _is_volatile(self, found: _Found) -> bool:
        if found.rrtype not in _VOLATILE_TYPES:
            return False
        for _ in range(DNS_CNAME_CHAIN):
            zone = locate(self._context, found.name, found.rrtype)
            if not isinstance(zone, ServedZone):
                return False
            owner = matching_owner(zone, found.name)
            if zone.lists_services and not zone.base.node(owner):  # Stored records take precedence.
                return True
            alias = None if found.rrtype == SRV else self._find_alias(zone.base, owner, found)
            if alias is None:
                return False
            self._resolution.validity.forbid_reuse()  # From here on, the outcome depends on the client.
            if not may_query(zone.base, self._client, self._key):
                return False  # The records are the parent's glue for a private zone.
            at_target = self._look_up(alias.canonical_target, found.rrtype)
            if at_target is None or at_target.rdatas != found.rdatas:
                return True
            found = at_target
        return True

    def _find_alias(self, zone: ZoneReader, owner: bytes, found: _Found) -> AliasRecord | None:
        """Return the ALIAS, if any, that has produced the addresses."""
        alias = zone.alias(owner)
        if alias is not None or not self._context.views:
            return alias
        # A variant that overrides one address family hides the ALIAS, but still inherits the other family.
        base = self._context.base_zones.get(zone.apex)
        if base is None:
            return None
        rrset = (base.node(owner) or {}).get(found.rrtype)
        is_inherited = rrset is not None and frozenset(rrset.rdatas) == found.rdatas
        return base.alias(owner) if is_inherited else None

    def _look_up(self, name: bytes, rrtype: int) -> _Found | None:
        """Return what the client would find at a name, or None if this node has no such name for it."""
        try:
            resolution = resolve(self._context, name, rrtype, self._client, key=self._key)
        except NetworkError:  # The name belongs to a pkarr key, and the DHT lookup has failed.
            return None
        return _end_of_answer(resolution, name, rrtype) if resolution.rcode is Rcode.NOERROR else None


def _end_of_answer(resolution: Resolution, name: bytes, qtype: int) -> _Found | None:
    """Return the RRset of a volatile type, or the negative answer, with which a chain of CNAMEs ends."""
    for records in resolution.answer:
        if records.rrtype in _VOLATILE_TYPES:
            return _Found.of(records)
        if records.rrtype == CNAME:
            name = records.rdatas[0].lower()
    is_negative = any(records.rrtype == SOA for records in resolution.authority)
    return _Found(name, qtype, frozenset()) if is_negative else None


def matching_owner(zone: ServedZone, name: bytes) -> bytes:
    """Return a name if it exists, or else the wildcard that would match it (RFC 4592 §3.3.1)."""
    encloser = name
    while encloser != zone.apex and zone.node(encloser) is None:
        encloser = get_parent_name(encloser)
    return name if encloser == name else WILDCARD + encloser
