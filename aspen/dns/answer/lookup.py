"""Finds the data for a query (RFC 1034 §4.3.2).

- `locate` selects the source. A name below a label that is a key, directly below an origin, belongs to that
  key's packet, whatever zones there are; so the most frequent query costs one read. Other names belong to the
  zone or origin with the most labels, with the `layers` that concern the name.
- `search` looks up a name in one zone, with the wildcards of RFC 4592.
- `resolve` follows aliases through all zones and packets, and collects the sections of the reply.
- `glue` and `addresses` find the additional section.
"""

from __future__ import annotations

from collections.abc import Iterator
from enum import Enum
from typing import Final, NamedTuple

from aspen.base.z32 import KEY_CHARS, decode_key
from aspen.dns.answer.cluster_records import LiveNodes, PacketSource
from aspen.dns.answer.kv_zone import KeyNames, Texts
from aspen.dns.answer.layers import ServedZone, with_dnssec_records
from aspen.dns.answer.online_zone import OnlineRound
from aspen.dns.answer.origin import Origin, Origins, compile_origins, with_zones
from aspen.dns.answer.packet_answers import NO_SUCH_NAME, Outcome, ReadyAnswer, find_answer, find_any
from aspen.dns.answer.packet_zone import ZONE_VERSION, PacketZone
from aspen.dns.answer.service_names import Registry, ServiceNames, covers
from aspen.dns.answer.settings import DnsSettings, Policy, ViewStatus, compile_policy
from aspen.dns.dnssec.online import OnlineSigning, OnlineZone
from aspen.dns.dnssec.proofs import Proofs
from aspen.dns.dnssec.records import GENERATED_TYPES, RRSIG, original_ttl
from aspen.dns.wire.message import (
    AAAA,
    ANY,
    CNAME,
    DNAME,
    DS,
    HTTPS,
    MX,
    NS,
    SOA,
    SRV,
    SVCB,
    A,
    Rcode,
    rdata_of,
    read_record,
)
from aspen.dns.wire.name import HEADER_BYTES, ROOT, label_offsets, relative_to, skip_name
from aspen.dns.wire.networks import networks
from aspen.dns.wire.rrset import RRset
from aspen.dns.wire.writer import Records, records_of
from aspen.dns.zones.zone import (
    WILDCARD,
    Consistency,
    Node,
    SearchedZone,
    SignedZone,
    ZoneReader,
    Zones,
    negative_ttl,
)
from aspen.errors import IdentityError
from aspen.limits import DNS_CNAME_CHAIN, DNS_NAME_BYTES

__all__ = ["DnsSettings", "KeySource", "View", "find_in_packet", "locate", "resolve", "search"]

# May stand beside a CNAME (RFC 4035 §2.5), so a question for them is about the alias itself.
_BESIDE_CNAME: Final = frozenset({46, 47})  # RRSIG, NSEC
_TARGET_AT: Final = {NS: 0, MX: 2, SRV: 6, SVCB: 2, HTTPS: 2}
"""Type → offset of the host name in its RDATA (RFC 1035, RFC 2782, RFC 9460 §4.1). The host's addresses are
sent along."""
_SERVICES: Final = frozenset({SVCB, HTTPS})
_STRICTNESS: Final[dict[Consistency, int]] = {"stale": 0, "consistent": 1, "leader": 2}


class View(NamedTuple):
    """The data and settings that answers are made from. Copies of a view share the parts that change."""

    records: PacketSource
    zones: Zones
    configured: Origins
    """The origins without authored zones."""
    origins: dict[bytes, Origin]
    """The current origins; call `renew` when a zone has changed."""
    policy: Policy
    status: ViewStatus
    live: LiveNodes
    online: OnlineSigning
    keys: list[KeyNames]
    """Those of the longest origin first; none unless the settings say so."""
    services: ServiceNames | None

    @classmethod
    def build(
        cls,
        records: PacketSource,
        settings: DnsSettings,
        zones: Zones,
        live: LiveNodes | None = None,
        texts: Texts | None = None,
        online: OnlineSigning | None = None,
        registry: Registry | None = None,
    ) -> View:
        """`texts` are the keys of the key-value store, `registry` has the registered services.

        Raises `ConfigError`.
        """
        origins, keys = compile_origins(settings), list[KeyNames]()
        if texts is not None and settings.kv_prefix is not None:
            for name in sorted(origins, key=len, reverse=True):
                keys.append(KeyNames(origins[name].zone, texts, settings.kv_prefix.encode()))
        current, policy = with_zones(origins, zones), compile_policy(settings)
        live, online = live or LiveNodes(), online or OnlineSigning()
        services = None if registry is None else ServiceNames(registry)
        return cls(records, zones, origins, current, policy, ViewStatus(), live, online, keys, services)

    def renew(self) -> bool:
        """Read the SOAs of the zones that have an origin's name, for this view and all its copies. Returns
        whether one has changed."""
        changed = False
        for name, origin in with_zones(self.configured, self.zones).items():
            if origin.negative_soa != self.origins[name].negative_soa:
                self.origins[name] = origin
                changed = True
        return changed


# --- which source -----------------------------------------------------------------------------------


class KeySource(NamedTuple):
    """A name below a key, which the key's packet answers."""

    public_key: bytes
    origin: Origin
    key_offset: int
    """The offset of the key's label. The part before it is the relative name."""
    origin_offset: int


def locate(view: View, name: bytes, qtype: int) -> KeySource | ServedZone | None:
    """The source of a folded wire name; None if this server isn't authoritative for it."""
    origins = view.origins
    offset = key_offset = 0
    while (origin := origins.get(name[offset:])) is None:
        length = name[offset]
        if not length:
            return _zone_of(view, name, qtype, None)
        key_offset = offset
        offset += 1 + length
    if offset and name[key_offset] == KEY_CHARS:
        try:
            public_key = decode_key(name[key_offset + 1 : offset])
        except IdentityError:
            pass  # 52 characters, but not a key: an ordinary name
        else:
            return KeySource(public_key, origin, key_offset, offset)
    return _zone_of(view, name, qtype, origin)


def _zone_of(view: View, name: bytes, qtype: int, origin: Origin | None) -> ServedZone | None:
    own = view.zones.find(name)
    if origin is not None:
        found = _with_layers(view, name, origin, own)
    elif own is not None:
        found = ServedZone(own)
    else:
        return None
    if qtype == DS and found.apex == name and len(name) > 1:
        # DS belongs to the parent's side of a cut (RFC 4035 §3.1.4.1); if we hold it, it answers.
        parent = locate(view, parent_of(name), 0)
        if parent is not None and not isinstance(parent, KeySource):
            return parent
    return found


def _with_layers(view: View, name: bytes, origin: Origin, own: ZoneReader | None) -> ServedZone:
    """The zone of a name under an origin. `own` is its authored zone, which counts unless it lies above."""
    if own is not None and len(own.apex) < len(origin.name):
        own = None
    keys = _keys_of(view, name, len(origin.name) if own is None else len(own.apex) + 1)
    if keys is not None and origin.name not in view.online.zones:
        own = keys.zone  # in a signed origin, this zone would need a delegation
    zone = ServedZone(origin.zone if own is None else own)
    if keys is not None:
        zone.layers.append(keys.over)
        zone.reads_keys = True
    if zone.apex == origin.name:
        if not covers(name, origin.name):
            zone.layers.append(view.live.over)
        elif view.services is not None:
            zone.layers.append(view.services.over)
            zone.reads_keys = zone.takes_turns = True
    return zone


def _keys_of(view: View, name: bytes, shortest: int) -> KeyNames | None:
    """The keys that a name stands for, if their apex has at least `shortest` octets."""
    for keys in view.keys:
        if len(keys.apex) >= shortest and relative_to(name, keys.apex) is not None:
            return keys
    return None


def packet_of(view: View, public_key: bytes) -> bytes | None:
    """The prepared answers of a key's packet, or of the node with this key. Raises `NetworkError`."""
    block = view.records.packet_answers(public_key)
    return view.live.blocks.get(public_key) if block is None else block


def find_in_packet(block: bytes | None, source: KeySource, name: bytes, qtype: int) -> ReadyAnswer | None:
    """The prepared answer of a key's packet for a folded name and a type; None if the packet is stored as a
    small zone."""
    if block is None:
        return NO_SUCH_NAME
    if block[0] == ZONE_VERSION:
        return None
    relative = name[: source.key_offset]
    if qtype == ANY:
        return find_any(block, relative)
    return find_answer(block, relative, 0 if qtype == NS else qtype)  # see `PacketZone`


def parent_of(name: bytes) -> bytes:
    """The name without its first label; the root is its own parent."""
    return name[1 + name[0] :] if name != ROOT else name


# --- one zone ---------------------------------------------------------------------------------------


# From the apex down, label by label: a zone cut ends the search with a referral (RFC 1034 §4.3.2 3b), a DNAME
# above the name with a new name (RFC 6672 §3.2), a name that does not exist with the wildcard of its closest
# encloser or with NXDOMAIN (RFC 4592 §3.3). Empty non-terminals exist, so they are closest enclosers and
# block wildcards above them (RFC 4592 §2.2).


class Verdict(Enum):
    DATA = 1
    """The RRset asked for."""
    ALIAS = 2
    """A CNAME instead of it."""
    REDIRECT = 3
    """A DNAME above the name."""
    REFERRAL = 4
    """A zone cut above the name, or at it."""
    NODATA = 5
    """The name exists, the type doesn't."""
    NXDOMAIN = 6


class SearchResult(NamedTuple):
    """The result of `search`. `rrtype` and `rrset` have no meaning for NODATA and NXDOMAIN."""

    verdict: Verdict
    owner_offset: int = 0
    """The offset of the RRset's owner in the name: 0, except for a DNAME or zone cut above it. The RRset of a
    wildcard has 0, because the queried name becomes its owner (RFC 4592 §3.3.1)."""
    rrtype: int = 0
    rrset: RRset = RRset(0, ())


_NODATA: Final = SearchResult(Verdict.NODATA)
_NXDOMAIN: Final = SearchResult(Verdict.NXDOMAIN)


def search(zone: SearchedZone, name: bytes, qtype: int) -> SearchResult:
    """Look up a folded wire name in its zone."""
    apex_offset = len(name) - len(zone.apex)
    node: Node = {}
    encloser = zone.apex
    for offset in reversed(label_offsets(name)):
        if offset > apex_offset:
            continue
        owner = name[offset:]
        below = zone.node(owner)
        if below is None:
            wildcard = zone.node(WILDCARD + encloser)
            return _NXDOMAIN if wildcard is None else _match(wildcard, qtype)
        node, encloser = below, owner
        # The parent answers for DS at the cut, and for nothing else (RFC 4035 §3.1.4.1).
        if NS in node and offset != apex_offset and (offset or qtype != DS):
            return SearchResult(Verdict.REFERRAL, offset, NS, node[NS])
        if offset and DNAME in node:
            return SearchResult(Verdict.REDIRECT, offset, DNAME, node[DNAME])
    return _match(node, qtype)


def _match(node: Node, qtype: int) -> SearchResult:
    rrset = node.get(qtype)
    if rrset is not None:
        return SearchResult(Verdict.DATA, 0, qtype, rrset)
    if not node:
        return _NODATA
    if qtype == ANY:  # one RRset, RFC 8482 §4.1
        lowest = min(node)
        return SearchResult(Verdict.DATA, 0, lowest, node[lowest])
    alias = node.get(CNAME)
    if alias is None or qtype in _BESIDE_CNAME:
        return _NODATA
    return SearchResult(Verdict.ALIAS, 0, CNAME, alias)


# --- the additional section -------------------------------------------------------------------------


# Addresses of the hosts in an answer (RFC 1034 §4.3.2 step 6). The glue of a referral is required: without
# the addresses of nameservers below the cut, no client could follow it. If it doesn't fit, TC is set (RFC
# 9471 §3). All other addresses are omitted if there is no room.


def targets(owner: bytes, rrtype: int, rrset: RRset) -> Iterator[bytes]:
    """The host names in an RRset, each once, in the record's case."""
    at = _TARGET_AT.get(rrtype)
    if at is None:
        return
    seen = set()
    for rdata in rrset.rdatas:
        host = rdata[at : skip_name(rdata, at)] if rrtype in _SERVICES else rdata[at:]
        if host == ROOT and rrtype in _SERVICES and rdata[:2] != b"\x00\x00":
            host = owner  # service mode: the owner itself, RFC 9460 §2.5.2
        if host != ROOT and host.lower() not in seen:
            seen.add(host.lower())
            yield host


def glue(zone: SearchedZone, cut: bytes, servers: RRset) -> tuple[list[Records], list[Records]]:
    """The zone's addresses for a referral to `cut` (folded): first those of nameservers at or below the cut,
    which are required, then those of others, which are optional."""
    needed: list[Records] = []
    optional: list[Records] = []
    for host in targets(cut, NS, servers):
        folded = host.lower()
        into = optional if relative_to(folded, cut) is None else needed
        into.extend(_addresses_at(zone, host, folded))
    return needed, optional


def addresses(zone: SearchedZone, owner: bytes, rrtype: int, rrset: RRset) -> list[Records]:
    """The zone's addresses of the hosts in an answer, and for SVCB and HTTPS also records of the same type
    (RFC 9460 §4.1)."""
    found: list[Records] = []
    wanted = (A, AAAA, rrtype) if rrtype in _SERVICES else (A, AAAA)
    for host in targets(owner, rrtype, rrset):
        folded = host.lower()
        found.extend(_addresses_at(zone, host, folded, wanted if folded != owner.lower() else (A, AAAA)))
    return found


def _addresses_at(
    zone: SearchedZone, host: bytes, folded: bytes, wanted: tuple[int, ...] = (A, AAAA)
) -> Iterator[Records]:
    if relative_to(folded, zone.apex) is None:
        return
    node = zone.node(folded)
    for rrtype in wanted:
        if node is not None:
            if rrtype in node:
                yield records_of(host, rrtype, node[rrtype])
        elif (finding := search(zone, folded, rrtype)).verdict is Verdict.DATA:
            yield records_of(host, rrtype, finding.rrset)


# --- aliases ----------------------------------------------------------------------------------------


# Each CNAME (RFC 1034 §4.3.2) and DNAME (RFC 6672 §3.2) restarts the search with a new name. A round is one
# `search` in the zone of the current name, or one read of its packet, and adds what it finds to the answer
# section. The last round ends with data, a negative answer (RFC 2308), a referral, a name for which this
# server isn't authoritative, a name that was seen before, or after `DNS_CNAME_CHAIN` aliases. Its response
# code is that of the reply (RFC 6604 §3).


class Resolution:
    """The sections of a reply."""

    def __init__(self) -> None:
        self.answer: list[Records] = []
        self.authority: list[Records] = []
        self.glue: list[Records] = []
        """Additional records that a referral requires."""
        self.additional: list[Records] = []
        self.rcode = Rcode.NOERROR
        self.authoritative = True
        """Whether this server is authoritative for the first name (RFC 1034 §4.1.1: AA)."""
        self.compact = False
        """Whether it is from an origin that is signed while answering (RFC 9824)."""
        self.expired = False
        """Whether one of the signatures has expired."""
        self.forbidden = False
        """Whether the zone of the first name refuses this client."""
        self.consistency: Consistency = "stale"
        """The strictest consistency of the zones that were read."""
        self.shared = True
        """Whether the answer is the same for all clients."""
        self.zone_expired = False
        """Whether the zone of the first name can't be served."""


def resolve(
    view: View, qname: bytes, qtype: int, client: bytes, *, dnssec_ok: bool = False, compact_ok: bool = False
) -> Resolution:
    """Answer a query for a wire name, in the client's case. `locate` must have a source for it. Raises
    `CannotSign`."""
    resolver = _Resolver(view, qtype, client, dnssec_ok, compact_ok)
    resolver.run(qname)
    return resolver.resolution


class _Resolver:
    def __init__(self, view: View, qtype: int, client: bytes, dnssec_ok: bool, compact_ok: bool) -> None:
        self.resolution = Resolution()
        self._dnssec_ok, self._compact_ok = dnssec_ok, compact_ok
        self._reads_dnssec = dnssec_ok or qtype in GENERATED_TYPES
        """Whether the answer may contain DNSSEC records."""
        self._online: dict[bytes, OnlineZone] = view.online.zones if self._reads_dnssec else {}
        self._view = view
        self._qtype = qtype
        self._client = client
        self._seen: set[bytes] = set()
        """Names that were looked up, folded."""
        self._said: set[tuple[bytes, int]] = set()
        """Owners and types from zones in the answer section."""
        self._aliases = 0

    def run(self, qname: bytes) -> None:
        name: bytes | None = qname
        while name is not None:
            folded = name.lower()
            if folded in self._seen or self._aliases >= DNS_CNAME_CHAIN:
                return
            self._seen.add(folded)
            source = locate(self._view, folded, self._qtype)
            if source is None or (self._aliases and self._is_outside(source, folded)):
                return
            if isinstance(source, KeySource):
                name = self._ask_key(source, name, folded)
            elif not self._may_read(source):
                return
            elif (online := self._online.get(source.apex)) is not None:
                name = self._ask_online(source, online, name, folded)
            elif self._reads_dnssec and (signed := source.own.signed) is not None:
                name = self._ask_signed_zone(source, signed, name, folded)
            else:
                name = self._ask_zone(source, name, folded)

    def _is_outside(self, source: KeySource | ServedZone, name: bytes) -> bool:
        """Whether an alias leads out of what this server holds. An origin `.` is for public keys without a
        suffix; all other names there are the internet's."""
        if isinstance(source, KeySource) or source.apex != ROOT or self._view.zones.has(ROOT):
            return False
        return source.node(name) is None

    def _may_read(self, zone: ServedZone) -> bool:
        """Apply the zone's settings to the answer. False if they refuse the client."""
        resolution, settings = self.resolution, zone.own.settings
        if _STRICTNESS[settings.consistency] > _STRICTNESS[resolution.consistency]:
            resolution.consistency = settings.consistency
        if zone.takes_turns:
            resolution.shared = False
        if zone.own.expired:
            resolution.zone_expired = not self._aliases
            return False
        if not settings.query_acl:
            return True
        resolution.shared = False
        if self._client in networks(settings.query_acl):
            return True
        if not self._aliases:
            resolution.forbidden, resolution.authoritative = True, False
            resolution.rcode = Rcode.REFUSED
        return False

    def _ask_signed_zone(
        self, zone: ServedZone, signed: SignedZone, name: bytes, folded: bytes
    ) -> bytes | None:
        """One round in a signed zone (RFC 4035 §3.1)."""
        resolution = self.resolution
        answer, authority = len(resolution.answer), len(resolution.authority)
        if self._qtype in GENERATED_TYPES:
            zone.layers = [with_dnssec_records]  # alone: the others have no signatures
        following = self._ask_zone(zone, name, folded)
        if self._qtype == RRSIG:  # each has the TTL of the RRset that it covers (RFC 4034 §3)
            resolution.answer[answer:] = [
                Records(each.owner, RRSIG, original_ttl(rrsig), (rrsig,))
                for each in resolution.answer[answer:]
                for rrsig in each.rdatas
            ]
        if self._dnssec_ok:
            proofs = Proofs(signed, self._view.status.now_s)
            sent = resolution.authority[authority:]
            del resolution.authority[authority:]
            resolution.answer[answer:] = proofs.answer(resolution.answer[answer:], resolution.authority)
            exists = resolution.rcode is not Rcode.NXDOMAIN
            resolution.authority += proofs.authority(sent, folded, exists=exists)
            resolution.additional = list(proofs.additional(resolution.additional))
            resolution.expired = resolution.expired or proofs.expired
        return following

    def _ask_online(self, zone: ServedZone, online: OnlineZone, name: bytes, folded: bytes) -> bytes | None:
        """One round in the zone of an origin that is signed while answering."""
        this_round = OnlineRound(self.resolution, online, name, self._qtype)
        zone.layers.append(online.over)
        following = self._ask_zone(zone, name, folded)
        if self._dnssec_ok:
            this_round.sign_from_zone(zone)
            self._make_compact()
        return following

    def _ask_key(self, source: KeySource, name: bytes, folded: bytes) -> bytes | None:
        """One round under a key."""
        block = packet_of(self._view, source.public_key)
        online = self._online.get(source.origin.name)
        if online is None:
            return self._ask_packet(source, block, name, folded, name[source.key_offset :])
        this_round = OnlineRound(self.resolution, online, name, self._qtype)
        key_name = folded[source.key_offset :]
        following = self._ask_packet(source, block, name, folded, key_name)
        if self._dnssec_ok:
            this_round.sign_from_packet(source.origin, block, key_name)
            self._make_compact()
        return following

    def _make_compact(self) -> None:
        """Only a client that asks for it is told NXDOMAIN beside a compact denial (RFC 9824 §5.1)."""
        self.resolution.compact = True
        if not self._compact_ok and self.resolution.rcode is Rcode.NXDOMAIN:
            self.resolution.rcode = Rcode.NOERROR

    def _ask_zone(
        self, zone: SearchedZone, name: bytes, folded: bytes, origin: Origin | None = None
    ) -> bytes | None:
        """One round in a zone, or in a packet that is stored as a zone. Returns the next name, if there is
        one."""
        resolution = self.resolution
        finding = search(zone, folded, self._qtype)
        rrset = finding.rrset
        owner = name[finding.owner_offset :]
        if finding.verdict is Verdict.REFERRAL:
            self._refer(zone, owner, finding)
            return None
        if finding.verdict in (Verdict.NODATA, Verdict.NXDOMAIN):
            if origin is not None:
                self._deny(origin.name, origin.soa, name)
            elif (soa := (zone.node(zone.apex) or {}).get(SOA)) is not None:
                self._deny(zone.apex, RRset(negative_ttl(soa), soa.rdatas), name)
            if finding.verdict is Verdict.NXDOMAIN:
                resolution.rcode = Rcode.NXDOMAIN
            return None
        if (folded[finding.owner_offset :], finding.rrtype) not in self._said:  # a DNAME may be met twice
            self._said.add((folded[finding.owner_offset :], finding.rrtype))
            resolution.answer.append(records_of(owner, finding.rrtype, rrset))
        if finding.verdict is Verdict.DATA:
            if origin is None and not self._view.policy.minimal:
                resolution.additional = addresses(zone, owner, finding.rrtype, rrset)
            return None
        self._aliases += 1
        if finding.verdict is Verdict.ALIAS:
            return rrset.rdatas[0]
        target = name[: finding.owner_offset] + rrset.rdatas[0]
        if len(target) > DNS_NAME_BYTES:
            resolution.rcode = Rcode.YXDOMAIN  # RFC 6672 §2.2
            return None
        resolution.answer.append(Records(name, CNAME, rrset.ttl, (target,)))
        return target if self._qtype != CNAME else None  # the CNAME asked for is found

    def _refer(self, zone: SearchedZone, owner: bytes, finding: SearchResult) -> None:
        resolution = self.resolution
        if not self._aliases:
            resolution.authoritative = False
        resolution.authority.append(records_of(owner, finding.rrtype, finding.rrset))
        resolution.glue, optional = glue(zone, owner.lower(), finding.rrset)
        if not self._view.policy.minimal:
            resolution.additional = optional

    def _deny(self, apex: bytes, soa: RRset, name: bytes) -> None:
        """End with a negative answer: add the SOA (RFC 2308 §2), with its owner in the case of the name."""
        owner = name[len(name) - len(apex) :]
        self.resolution.authority.append(records_of(owner, SOA, soa))

    def _ask_packet(
        self, source: KeySource, block: bytes | None, name: bytes, folded: bytes, key_name: bytes
    ) -> bytes | None:
        """One round in a packet. Returns the next name if an alias leads out of the packet. `key_name` is the
        key's name as data is to have it that can't be compressed."""
        resolution = self.resolution
        found = find_in_packet(block, source, folded, self._qtype)
        if found is None:
            assert block is not None  # for the type checker
            return self._ask_zone(PacketZone(block, key_name), name, folded, source.origin)
        outcome = found.outcome
        last = b""
        for records in expand(found, name):
            resolution.answer.append(records)
            if records.rrtype == CNAME and self._qtype != CNAME:
                self._aliases += 1
                self._seen.add(records.owner.lower())
                (last,) = records.rdatas
        if outcome in (Outcome.NODATA, Outcome.NXDOMAIN):
            self._deny(source.origin.name, source.origin.soa, name)
            if outcome is Outcome.NXDOMAIN:
                resolution.rcode = Rcode.NXDOMAIN
        return last if outcome is Outcome.CNAME else None


def expand(answer: ReadyAnswer, name: bytes) -> list[Records]:
    """The records of a prepared answer for a wire name, uncompressed, by RRset."""
    message = bytes(HEADER_BYTES) + name + bytes(4) + answer.records  # a question has type and class
    offset = len(message) - len(answer.records)
    gathered: dict[tuple[bytes, int], tuple[int, list[bytes]]] = {}
    for _ in range(answer.record_count):
        record = read_record(message, offset)
        offset = record.rdata_end
        rdatas = gathered.setdefault((record.owner, record.rrtype), (record.ttl, []))[1]
        rdatas.append(rdata_of(message, record))
    return [Records(owner, rrtype, ttl, tuple(rdatas)) for (owner, rrtype), (ttl, rdatas) in gathered.items()]
