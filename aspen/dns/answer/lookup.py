"""Finds the records that answer a query (RFC 1034 §4.3.2).

- `locate` selects the source of a name: a pkarr packet or a zone. A pkarr origin is a domain under which
  public keys are served. If the label directly below an origin is a public key, the name belongs to that
  key's packet, so the most common query costs a single read. Only if there is no packet can the origin's
  zone stand in for it (see `find_zone_of_key`). Any other name belongs to the closest enclosing zone or
  origin, possibly with synthesized records (see `layers`).
  An origin that its zone governs (see `origin`) exists only for the clients for which that zone does.
- `belongs_upstream` decides whether a name is left to a resolver, for clients that may use forwarding.
- `search` looks up a name in one zone, including wildcards (RFC 4592).
- `resolve` follows aliases across zones and packets, and collects the sections of the reply.
- `find_glue` and `find_addresses` collect the additional section.

In this module, `name` is in the letter case that the client used, and `canonical` is its lower-cased form.
Functions that take only one name state which form they expect.
"""

from __future__ import annotations

from collections.abc import Iterator
from enum import Enum
from typing import Final, NamedTuple

from aspen.base.limits import (
    DNS_CNAME_CHAIN,
    DNS_NAME_BYTES,
    DNS_TCP_MESSAGE_BYTES,
    DNS_UDP_EDNS_BYTES,
    SERVICE_SIGNED_ADDITIONAL,
)
from aspen.base.native import mypyc_attr
from aspen.base.z32 import KEY_CHARS, decode_key
from aspen.dns.answer.cluster_records import MemberRecords, PacketSource
from aspen.dns.answer.forward_rules import NO_RULES, Rule, RuleTable, hides_zone_of_same_name
from aspen.dns.answer.kv_zone import KvSource, KvSubtree
from aspen.dns.answer.layers import ServedZone, with_dnssec_records
from aspen.dns.answer.online_zone import OnlineSigningStep
from aspen.dns.answer.origin import Origin, Origins, compile_origins, with_stored_zones
from aspen.dns.answer.packet_answers import NO_SUCH_NAME, Outcome, PrecomputedAnswer, find_answer, find_any
from aspen.dns.answer.packet_zone import ZONE_BLOCK_VERSION, PacketZone
from aspen.dns.answer.rotation import Rotation
from aspen.dns.answer.service_names import Registry, ServiceNames, is_service_name
from aspen.dns.answer.settings import DnsSettings, Policy, ReplicaStatus, compile_policy
from aspen.dns.answer.validity import Reach, Validity
from aspen.dns.answer.views import NO_VIEWS, Subnet, ViewNames, ViewSource, ViewTable
from aspen.dns.dnssec.online import OnlineSigning, OnlineZone
from aspen.dns.dnssec.proofs import Proofs
from aspen.dns.dnssec.records import GENERATED_TYPES, NSEC, RRSIG, original_ttl
from aspen.dns.wire.message import (
    AAAA,
    ANY,
    CNAME,
    DNAME,
    DS,
    HTTPS,
    MX,
    NS,
    QUESTION_FIXED_BYTES,
    SOA,
    SRV,
    SVCB,
    A,
    Rcode,
    read_record,
    uncompressed_rdata,
)
from aspen.dns.wire.name import HEADER_BYTES, ROOT, label_offsets, relative_to, skip_name
from aspen.dns.wire.question_name import QuestionName
from aspen.dns.wire.rdata import COMPRESSIBLE
from aspen.dns.wire.rrset import RRset
from aspen.dns.wire.writer import RECORD_OVERHEAD_BYTES, Records, ancestor_at, to_records
from aspen.dns.zones.acl import parse_query_acl
from aspen.dns.zones.audience import audience, may_query
from aspen.dns.zones.zone import WILDCARD, Node, SearchableZone, SignedZone, ZoneReader, Zones, negative_ttl
from aspen.errors import IdentityError
from aspen.operations.zone_data import Consistency

__all__ = ["AnswerContext", "DnsSettings", "PacketLocation", "find_in_packet", "locate", "resolve", "search"]

# RRSIG and NSEC can coexist with a CNAME (RFC 4035 §2.5), so queries for them don't follow the alias.
_COEXIST_WITH_CNAME: Final = frozenset({RRSIG, NSEC})
_TARGET_OFFSETS: Final = {NS: 0, MX: 2, SRV: 6, SVCB: 2, HTTPS: 2}
"""The types that trigger additional section processing, and the offset of the host name in their RDATA.

See RFC 1035, RFC 2782 and RFC 9460 §4.1.
"""
_SVCB_TYPES: Final = frozenset({SVCB, HTTPS})
_ALIAS_MODE_PRIORITY: Final = b"\x00\x00"  # The SvcPriority of an SVCB record in AliasMode.
_STRICTNESS: Final[dict[Consistency, int]] = {"stale": 0, "consistent": 1, "leader": 2}
"""The read consistency modes, from weakest to strongest."""
_INDIRECT_TYPES: Final = GENERATED_TYPES | {ANY}
"""The query types whose answer isn't simply the name's stored RRset of that type."""
_ADDRESS_TYPES: Final = frozenset({A, AAAA})
_SERVICE_TYPES: Final = frozenset({A, AAAA, SRV})


class AnswerContext(NamedTuple):
    """All data and settings needed to answer queries. Copies share its mutable fields.

    The views of split-horizon DNS (see `aspen.dns.answer.views`) each get such a copy, from `seen_by`. So do
    the clients that aren't inside (see `aspen.dns.answer.inside`).
    """

    packets: PacketSource
    zones: Zones
    configured_origins: Origins
    """The pkarr origins as configured, ignoring any stored zones with the same names."""
    origins: dict[bytes, Origin]
    """The pkarr origins with their current SOA records. Call `reload_origins` after a zone has changed."""
    policy: Policy
    status: ReplicaStatus
    members: MemberRecords
    online: OnlineSigning
    kv_subtrees: list[KvSubtree]
    """The `kv.<origin>` subtrees, longest origin first. Empty unless `kv_prefix` is configured."""
    services: ServiceNames | None
    rotation: Rotation
    base_zones: Zones
    """The zones without their variants, also in the copy for a view."""
    view_source: ViewSource | None = None
    """Chooses the zones that each client sees. If it is None, all clients see `zones`."""
    views: ViewNames = ()
    """The views that this copy is for."""
    forward_rules: RuleTable = NO_RULES
    is_inside: bool = True
    """False in the copy for outside clients. The cluster's own lookups are inside."""

    @classmethod
    def build(
        cls,
        records: PacketSource,
        settings: DnsSettings,
        zones: Zones,
        members: MemberRecords | None = None,
        kv_store: KvSource | None = None,
        online: OnlineSigning | None = None,
        registry: Registry | None = None,
        view_source: ViewSource | None = None,
    ) -> AnswerContext:
        """`kv_store` reads the key-value store, and `registry` reads the registered services.

        Raises `ConfigError` if the settings are invalid.
        """
        origins = compile_origins(settings)
        current = with_stored_zones(origins, zones)
        policy = compile_policy(settings)
        members = members or MemberRecords()
        online = online or OnlineSigning()
        services = None if registry is None else ServiceNames(registry)
        return cls(
            records,
            zones,
            origins,
            current,
            policy,
            ReplicaStatus(),
            members,
            online,
            _kv_subtrees(origins, kv_store, settings.kv_prefix),
            services,
            Rotation(),
            zones,
            view_source,
        )

    def with_settings(self, settings: DnsSettings, kv_store: KvSource) -> AnswerContext:
        """Return a context for the same data, with other origins and another policy."""
        origins = compile_origins(settings)
        return self._replace(
            configured_origins=origins,
            origins=with_stored_zones(origins, self.zones),
            policy=compile_policy(settings),
            kv_subtrees=_kv_subtrees(origins, kv_store, settings.kv_prefix),
        )

    def seen_by(self, views: ViewNames) -> AnswerContext:
        """Return a copy for the clients of `views`. Use it only while `view_source` holds a snapshot."""
        if self.view_source is None:
            return self
        zones = self.view_source.zones_in(views)
        rules = self.view_source.forward_rules()
        base_zones = self.view_source.zones_in(None)
        return self._replace(
            zones=zones, base_zones=base_zones, view_source=None, views=views, forward_rules=rules
        )

    def seen_from_outside(self) -> AnswerContext:
        """Return a copy without the services and the members' private addresses."""
        return self._replace(services=None, members=self.members.public, is_inside=False)

    def for_query(self, table: ViewTable, client: bytes, subnet: Subnet | None, key: bytes) -> AnswerContext:
        """Like `seen_by`, but for the client of a query. The arguments are those of `table.for_query`."""
        views = table.for_query(client, subnet, key)
        context = self.seen_by(views)
        return (
            context if self.policy.inside.has(table, views, client, subnet) else context.seen_from_outside()
        )

    def read_views(self) -> ViewTable:
        """Return the current views. They may be outdated by the time that a zone is read."""
        if self.view_source is None:
            return NO_VIEWS
        table = self.view_source.begin()
        self.view_source.end()
        return table

    def reload_origins(self) -> None:
        """Reload the origins in this context and its copies."""
        for name, origin in with_stored_zones(self.configured_origins, self.zones).items():
            old = self.origins[name]
            if (
                origin.negative_soa_wire != old.negative_soa_wire
                or origin.apex_soa != old.apex_soa
                or origin.governing_settings != old.governing_settings
            ):
                self.origins[name] = origin
                self.status.origins_version += 1


def _kv_subtrees(origins: Origins, store: KvSource | None, prefix: str | None) -> list[KvSubtree]:
    if store is None or not prefix:
        return []
    names = sorted(origins, key=len, reverse=True)
    return [KvSubtree(origins[name].zone, store, prefix.encode()) for name in names]


# --- selecting the source ---------------------------------------------------------------------------


class PacketLocation(NamedTuple):
    """The source of a pkarr name, which has the form `<relative name>.<public key>.<origin>`."""

    public_key: bytes
    origin: Origin
    key_offset: int
    """The offset of the key's label within the name."""
    origin_offset: int


def locate(context: AnswerContext, name: bytes, qtype: int) -> PacketLocation | ServedZone | None:
    """Return the source of a lower-cased name, or None if this server isn't authoritative for it."""
    origins = context.origins
    offset = 0
    key_offset = 0
    while (origin := origins.get(name[offset:])) is None or _is_hidden(context, origin):
        length = name[offset]
        if not length:
            return _locate_zone(context, name, qtype, None)
        key_offset = offset
        offset += 1 + length
    if offset > 0 and name[key_offset] == KEY_CHARS:  # The label just below the origin may be a key.
        try:
            public_key = decode_key(name[key_offset + 1 : offset])
        except IdentityError:
            pass  # The label has the length of a key but isn't one, so this is an ordinary name.
        else:
            return PacketLocation(public_key, origin, key_offset, offset)
    return _locate_zone(context, name, qtype, origin)


def _is_hidden(context: AnswerContext, origin: Origin) -> bool:
    """Return True if an origin is governed by a zone that doesn't exist for the client."""
    return origin.governing_settings is not None and not context.zones.has(origin.name)


def find_governor(context: AnswerContext, origin: Origin) -> ZoneReader | None:
    """Return the zone, if any, whose consistency mode and query ACL apply to an origin's generated names."""
    return None if origin.governing_settings is None else context.zones.get(origin.name)


def _locate_zone(context: AnswerContext, name: bytes, qtype: int, origin: Origin | None) -> ServedZone | None:
    stored = context.zones.find(name)
    if origin is not None:
        zone = _with_layers(context, name, origin, stored)
    elif stored is not None:
        zone = ServedZone(stored)
    else:
        return None
    if qtype == DS and zone.apex == name and name != ROOT:
        # The DS RRset belongs to the parent zone (RFC 4035 §3.1.4.1), so use that zone if we serve it.
        parent = locate(context, get_parent_name(name), qtype=0)
        if parent is not None and not isinstance(parent, PacketLocation):
            return parent
    return zone


def _with_layers(
    context: AnswerContext, name: bytes, origin: Origin, stored: ZoneReader | None
) -> ServedZone:
    """Return the zone that serves a name under a pkarr origin, with the layers that apply to the name.

    `stored` is the closest enclosing stored zone. It is ignored if its apex is above the origin.
    """
    if stored is not None and len(stored.apex) < len(origin.name):
        stored = None
    # A stored zone at or below `kv.<origin>` takes precedence over the key-value store. So if there is a
    # stored zone, a subtree applies only if its apex is deeper, and therefore longer, than the zone's.
    min_apex_bytes = len(origin.name) if stored is None else len(stored.apex) + 1
    kv_subtree = _find_kv_subtree(context, name, min_apex_bytes)
    if kv_subtree is not None and origin.name not in context.online.zones:
        # Serve `kv.<origin>` as a separate zone, unless the origin is signed. Validators would reject a
        # separate zone there, because the origin has no delegation for it.
        zone = _configured_zone(context, kv_subtree.zone, _origin_of(context, kv_subtree))
    elif stored is None:
        zone = _configured_zone(context, origin.zone, origin)
    else:
        zone = ServedZone(stored)
    if kv_subtree is not None:
        zone.layers.append(kv_subtree.apply_layer)
        zone.reads_kv_store = True
    if zone.apex == origin.name:
        if not is_service_name(name, origin.name):
            zone.layers.append(context.members.apply_layer)
        elif context.services is not None:
            zone.layers.append(context.services.apply_layer)
            zone.reads_kv_store = True
            zone.lists_services = True
    return zone


def _configured_zone(context: AnswerContext, base: ZoneReader, origin: Origin) -> ServedZone:
    zone = ServedZone(base)
    governor = find_governor(context, origin)
    if governor is not None:
        zone.governor = governor
    return zone


def _origin_of(context: AnswerContext, subtree: KvSubtree) -> Origin:
    return context.origins[get_parent_name(subtree.apex)]


def _find_kv_subtree(context: AnswerContext, name: bytes, min_apex_bytes: int) -> KvSubtree | None:
    """Return the `kv.<origin>` subtree that contains `name`, if its apex has at least `min_apex_bytes`."""
    for subtree in context.kv_subtrees:
        contains_name = len(subtree.apex) >= min_apex_bytes and relative_to(name, subtree.apex) is not None
        if contains_name and not _is_hidden(context, _origin_of(context, subtree)):
            return subtree
    return None


def belongs_upstream(
    context: AnswerContext, source: PacketLocation | ServedZone, name: bytes, qtype: int
) -> bool:
    """Return True if a resolver must answer for a lower-cased name, although `locate` found a source.

    Names below a delegation belong upstream too, but only a search of the zone can tell (see `_Resolver`).
    """
    if isinstance(source, PacketLocation):
        return False
    if is_hidden_by_rule(context, source, name, qtype):
        return True
    if is_root_origin(context, source) and not source.lists_services:
        # The root and empty non-terminals, such as `com.` above another origin, belong to the public DNS.
        return name == ROOT or not source.node(name)
    # `locate` would have returned the parent zone if we had it. Validators need the parent's DS RRset.
    return qtype == DS and source.apex == name


def find_rule(context: AnswerContext, name: bytes, qtype: int) -> Rule | None:
    """Return the forwarding rule for a lower-cased name. A DS RRset belongs to the parent's servers."""
    return context.forward_rules.find(get_parent_name(name) if qtype == DS else name, context.views)


def is_hidden_by_rule(context: AnswerContext, zone: ServedZone, name: bytes, qtype: int) -> bool:
    """Return True if a forwarding rule is a closer match for a lower-cased name than its zone is."""
    rule = find_rule(context, name, qtype)
    if rule is None:
        return False
    if rule.suffix == zone.apex:
        return zone.apex not in context.origins and hides_zone_of_same_name(rule, zone.base.settings)
    return len(rule.suffix) > len(zone.apex)


def is_root_origin(context: AnswerContext, zone: ServedZone) -> bool:
    """Return True for the pkarr origin `.`, unless a stored root zone provides its records."""
    return zone.apex == ROOT and not context.zones.has(ROOT)


def differs_outside(context: AnswerContext, name: bytes, source: PacketLocation | ServedZone) -> bool:
    """Return True if a lower-cased name is a service's or a member's. `context` must be inside."""
    if isinstance(source, PacketLocation):
        return source.public_key in context.members.blocks
    apex = source.apex
    if apex not in context.origins:
        return False
    return (
        is_service_name(name, apex)
        or name in context.members.names(apex)
        or is_relay_name(context, source, name)
    )


def is_relay_name(context: AnswerContext, zone: ServedZone, name: bytes) -> bool:
    """Return True if a lower-cased name has the addresses of the ready members."""
    if zone.apex not in context.origins:
        return False
    return bool(context.members.addresses_at(zone.base, name, zone.base.node(name)))


def has_query_acl(zone: ZoneReader) -> bool:
    """Return True if `may_query` can refuse an unsigned query. Signed ones are never cached."""
    acl = zone.settings.query_acl
    return not parse_query_acl(acl).unsigned.admits_everybody if acl else zone.is_catalog


def get_answer_block(context: AnswerContext, public_key: bytes) -> bytes | None:
    """Return the precomputed answers for a public key (see `packet_answers`), or None if there are none.

    They come from the key's packet, or else from the cluster member that has this key.

    Raises `NetworkError` if it can't currently be determined whether the key has a packet.
    """
    block = context.packets.packet_answers(public_key)
    return context.members.blocks.get(public_key) if block is None else block


def find_zone_of_key(context: AnswerContext, origin: bytes, key_name: bytes) -> ZoneReader | None:
    """Return the origin's zone if it has records at or below the lower-cased name `<key>.<origin>`.

    They are served while the key has no packet, which only the key's holder can change.
    """
    if not context.zones.has(origin):
        return None
    zone = context.zones.find(origin)
    return None if zone is None or zone.apex != origin or zone.node(key_name) is None else zone


def find_in_packet(block: bytes | None, relative: bytes, qtype: int) -> PrecomputedAnswer | None:
    """Look up the lower-cased labels before a public key in its packet's answer block.

    Return None if the packet has no precomputed answers and must be searched as a `PacketZone`.
    """
    if block is None:
        return NO_SUCH_NAME
    if block[0] == ZONE_BLOCK_VERSION:
        return None
    if qtype == ANY:
        return find_any(block, relative)
    # NS records in packets are never served (see `PacketZone`). So look up type 0 instead, under which the
    # block stores the answer for any type that the name doesn't have.
    return find_answer(block, relative, 0 if qtype == NS else qtype)


def get_parent_name(name: bytes) -> bytes:
    """Return a name without its first label. The root is its own parent."""
    return name[1 + name[0] :] if name != ROOT else name


# --- searching one zone -----------------------------------------------------------------------------


class Verdict(Enum):
    DATA = 1
    """The queried RRset exists."""
    ALIAS = 2
    """The name has a CNAME instead of the queried type."""
    REDIRECT = 3
    """An ancestor of the name has a DNAME."""
    REFERRAL = 4
    """The name is at or below a zone cut."""
    NODATA = 5
    """The name exists but has no records of the queried type."""
    NXDOMAIN = 6


_NO_RRSET: Final = RRset(0, ())


@mypyc_attr(acyclic=True, free_list_len=1)
class SearchResult:
    """The result of `search`. `rrtype` and `rrset` have no meaning for NODATA and NXDOMAIN."""

    def __init__(
        self, verdict: Verdict, owner_offset: int = 0, rrtype: int = 0, rrset: RRset = _NO_RRSET
    ) -> None:
        self.verdict = verdict
        self.owner_offset = owner_offset
        """The offset of the RRset's owner within the queried name.

        It is nonzero only for a DNAME or zone cut above the name. For a wildcard match it is 0, because the
        queried name becomes the owner (RFC 4592 §3.3.1).
        """
        self.rrtype = rrtype
        self.rrset = rrset
        self.is_missing = False
        """True if the name doesn't exist, so that the result is NXDOMAIN or comes from a wildcard."""


def search(zone: SearchableZone, name: bytes, qtype: int) -> SearchResult:
    """Look up a lower-cased name in the zone that contains it.

    The search descends from the apex one label at a time and stops early in three cases:

    - A zone cut results in a referral (RFC 1034 §4.3.2, step 3b).
    - A DNAME above the name redirects it (RFC 6672 §3.2).
    - A name that doesn't exist matches the wildcard of its closest encloser, or else results in NXDOMAIN
      (RFC 4592 §3.3). An empty non-terminal counts as an existing name, so a wildcard further up doesn't
      apply to it or to the names below it (RFC 4592 §2.2).
    """
    apex_offset = len(name) - len(zone.apex)
    node: Node = {}
    encloser = zone.apex
    for offset in reversed(label_offsets(name)):
        if offset > apex_offset:
            continue
        owner = name[offset:]
        child = zone.node(owner)
        if child is None:
            wildcard = zone.node(WILDCARD + encloser)
            result = SearchResult(Verdict.NXDOMAIN) if wildcard is None else _match(wildcard, qtype)
            result.is_missing = True
            return result
        node = child
        encloser = owner
        is_cut = NS in node and offset != apex_offset
        is_above_name = offset > 0
        # At the cut itself, the parent is authoritative only for DS (RFC 4035 §3.1.4.1).
        if is_cut and (is_above_name or qtype != DS):
            return SearchResult(Verdict.REFERRAL, offset, NS, node[NS])
        if is_above_name and DNAME in node:
            return SearchResult(Verdict.REDIRECT, offset, DNAME, node[DNAME])
    return _match(node, qtype)


def _match(node: Node, qtype: int) -> SearchResult:
    rrset = node.get(qtype)
    if rrset is not None:
        return SearchResult(Verdict.DATA, 0, qtype, rrset)
    if not node:
        return SearchResult(Verdict.NODATA)
    if qtype == ANY:  # Answer with a single RRset (RFC 8482 §4.1).
        lowest_type = min(node)
        return SearchResult(Verdict.DATA, 0, lowest_type, node[lowest_type])
    alias = node.get(CNAME)
    if alias is None or qtype in _COEXIST_WITH_CNAME:
        return SearchResult(Verdict.NODATA)
    return SearchResult(Verdict.ALIAS, 0, CNAME, alias)


# --- the additional section -------------------------------------------------------------------------


# The additional section carries the addresses of the hosts named in an answer (RFC 1034 §4.3.2, step 6). They
# are optional, except for the glue of nameservers below a zone cut. A client can't follow the referral
# without that glue, so TC is set if it doesn't fit (RFC 9471 §3).


def _target_hosts(owner: bytes, rrtype: int, rrset: RRset) -> Iterator[bytes]:
    """Yield the distinct host names in an RRset, in their original letter case."""
    offset = _TARGET_OFFSETS.get(rrtype)
    if offset is None:
        return
    seen = set()
    for rdata in rrset.rdatas:
        host = rdata[offset : skip_name(rdata, offset)] if rrtype in _SVCB_TYPES else rdata[offset:]
        if host == ROOT and rrtype in _SVCB_TYPES and rdata[:2] != _ALIAS_MODE_PRIORITY:
            host = owner  # In ServiceMode, "." means the owner name (RFC 9460 §2.5.2).
        if host != ROOT and host.lower() not in seen:
            seen.add(host.lower())
            yield host


def find_glue(zone: SearchableZone, cut: bytes, servers: RRset) -> tuple[list[Records], list[Records]]:
    """Return the required and the optional address records for a referral to the lower-cased name `cut`.

    Addresses are required for nameservers at or below the cut.
    """
    required: list[Records] = []
    optional: list[Records] = []
    for host in _target_hosts(cut, NS, servers):
        canonical = host.lower()
        section = optional if relative_to(canonical, cut) is None else required
        section.extend(_host_records(zone, host, canonical))
    return required, optional


def find_addresses(zone: SearchableZone, owner: bytes, rrtype: int, rrset: RRset) -> list[Records]:
    """Return the zone's address records for the hosts named in an RRset.

    For SVCB and HTTPS, the target's records of the same type are included as well (RFC 9460 §4.1).
    """
    records: list[Records] = []
    rrtypes = (A, AAAA, rrtype) if rrtype in _SVCB_TYPES else (A, AAAA)
    for host in _target_hosts(owner, rrtype, rrset):
        canonical = host.lower()
        # If the target is the owner itself, its SVCB or HTTPS records are already in the answer.
        host_types = (A, AAAA) if canonical == owner.lower() else rrtypes
        records.extend(_host_records(zone, host, canonical, host_types))
    return records


def _may_target_itself(zone: SearchableZone, match: SearchResult) -> bool:
    """Return True if a wildcard's SVCB or HTTPS record has a target that the same wildcard may match."""
    if match.rrtype not in _SVCB_TYPES:
        return False
    hosts = [host.lower() for host in _target_hosts(ROOT, match.rrtype, match.rrset)]
    return any(relative_to(host, zone.apex) is not None and zone.node(host) is None for host in hosts)


def _host_records(
    zone: SearchableZone, host: bytes, canonical: bytes, rrtypes: tuple[int, ...] = (A, AAAA)
) -> Iterator[Records]:
    if relative_to(canonical, zone.apex) is None:
        return
    node = zone.node(canonical)
    for rrtype in rrtypes:
        if node is not None:
            if rrtype in node:
                yield to_records(host, rrtype, node[rrtype])
        else:  # The host may still match a wildcard.
            result = search(zone, canonical, rrtype)
            if result.verdict is Verdict.DATA:
                yield to_records(host, rrtype, result.rrset)


# --- following aliases ------------------------------------------------------------------------------


# Resolution proceeds in steps. Each step looks up the current name in one zone or packet and appends the
# result to the reply. A CNAME (RFC 1034 §4.3.2) or DNAME (RFC 6672 §3.2) starts another step with a new name.
#
# Resolution ends with data, a negative answer (RFC 2308) or a referral. It also ends at a name for which this
# server isn't authoritative, at an alias loop, or after `DNS_CNAME_CHAIN` aliases. The last step determines
# the response code (RFC 6604 §3).


class Upstream(Enum):
    """What to do at a name that a resolver could answer."""

    IGNORE = 0
    """Nothing, because this query can't be forwarded."""
    STOP = 1
    """Stop, and report the name in `Resolution.upstream_name`."""


class Resolution:
    """The sections and status of a reply, before it is serialized."""

    def __init__(self) -> None:
        self.answer: list[Records] = []
        self.authority: list[Records] = []
        self.glue: list[Records] = []
        """Additional records that a referral requires."""
        self.additional: list[Records] = []
        self.rcode = Rcode.NOERROR
        self.authoritative = True
        """The AA flag, which is set if this server is authoritative for the queried name."""
        self.uses_compact_denial = False
        """True if the answer uses online signing with compact denial of existence (RFC 9824)."""
        self.signature_expired = False
        """True if a signature in the answer has expired."""
        self.forbidden = False
        """True if the client is denied by the ACL of the zone that contains the queried name."""
        self.consistency: Consistency = "stale"
        """The strictest read consistency mode among the zones that were read."""
        self.validity = Validity()
        self.service_type = 0
        """The type of the RRset that lists the instances of a service, or 0 if the answer has none."""
        self.zone_expired = False
        """True if the queried name is in a secondary zone that has expired."""
        self.upstream_name = b""
        """The lower-cased name that is left for a resolver to answer, or empty if the answer is complete."""


Visit = tuple[bytes, PacketLocation | ServedZone | None]
"""A lower-cased name of a chain, and what `locate` has found for it."""


def resolve(
    context: AnswerContext,
    qname: bytes,
    qtype: int,
    client: bytes | None,
    *,
    key: bytes = b"",
    dnssec_ok: bool = False,
    compact_ok: bool = False,
    limit: int = DNS_TCP_MESSAGE_BYTES,
    upstream: Upstream = Upstream.IGNORE,
    visits: list[Visit] | None = None,
    source: PacketLocation | ServedZone | None = None,
) -> Resolution:
    """Resolve `qname`, which is in the client's letter case.

    `source` is what `locate` has found for the name, if the caller has already asked. `limit` is the maximum
    size of the reply. It matters only if the reply is certain to be truncated.

    `client` and `key`, the TSIG key of the query, are checked against the zones' ACLs. The cluster's own
    lookups pass None as the client, and skip that check.

    Each name that is looked up is appended to `visits`, for `aspen.dns.answer.explain`.

    Raises `CannotSign` if online signing fails.
    """
    resolver = _Resolver(context, qtype, client, key, dnssec_ok, compact_ok, limit, upstream)
    resolver.run(qname, source, visits)
    return resolver.resolution


class _Resolver:
    def __init__(
        self,
        context: AnswerContext,
        qtype: int,
        client: bytes | None,
        key: bytes,
        dnssec_ok: bool,
        compact_ok: bool,
        limit: int,
        upstream: Upstream,
    ) -> None:
        self.resolution = Resolution()
        self._validity = self.resolution.validity
        self._dnssec_ok = dnssec_ok
        self._compact_ok = compact_ok
        self._reads_dnssec = dnssec_ok or qtype in GENERATED_TYPES
        """True if the answer may contain DNSSEC records."""
        self._online_zones: dict[bytes, OnlineZone] = context.online.zones if self._reads_dnssec else {}
        self._context = context
        self._qtype = qtype
        self._client = client
        self._key = key
        self._upstream = upstream
        self._seen: set[bytes] = set()
        """The lower-cased names looked up so far, for loop detection."""
        self._answered: set[tuple[bytes, int]] = set()
        """The owner and type of each RRset that a zone has contributed to the answer section."""
        self._alias_count = 0
        self._first_apex = b""
        """The zone of the queried name."""
        self._limit = limit
        self._lists_services = False
        """True if the zone of the current step includes the registered services."""
        self._rotates_addresses = False
        """True if the zone of the current step has the setting `rotate_addresses`."""
        self._is_oversized = False
        """True if a service's records alone exceed the limit, leaving no room for addresses or signatures."""

    def run(
        self, qname: bytes, source: PacketLocation | ServedZone | None, visits: list[Visit] | None
    ) -> None:
        name: bytes | None = qname
        while name is not None:
            canonical = name.lower()
            if canonical in self._seen or self._alias_count >= DNS_CNAME_CHAIN:
                self._validity.limit_to_name()
                return
            self._seen.add(canonical)
            if source is None or name is not qname:
                source = locate(self._context, canonical, self._qtype)
            self._depend_on(source, canonical)
            if visits is not None:
                visits.append((canonical, source))
            if self._upstream is Upstream.STOP and self._stops_at(source, canonical):
                return
            if source is None or (self._alias_count and self._is_outside(source, canonical)):
                return
            if isinstance(source, PacketLocation):
                name = self._resolve_pkarr(source, name, canonical)
            elif not self._enter_zone(source):
                return
            elif (online := self._online_zones.get(source.apex)) is not None:
                name = self._resolve_in_online_zone(source, online, name, canonical)
            elif self._reads_dnssec and (signed := source.base.signed) is not None:
                name = self._resolve_in_signed_zone(source, signed, name, canonical)
            else:
                name = self._resolve_in_zone(source, name, canonical)

    def _depend_on(self, source: PacketLocation | ServedZone | None, canonical: bytes) -> None:
        validity = self._validity
        if source is None:
            validity.add_apex(ROOT)
        elif isinstance(source, PacketLocation):
            validity.add_apex(source.origin.name)
        else:
            validity.add_apex(source.apex)
            if self._qtype == DS and canonical == source.apex:  # A new parent zone would answer instead.
                validity.add_apex(ROOT)

    def _stops_at(self, source: PacketLocation | ServedZone | None, canonical: bytes) -> bool:
        """Return True if the next name of the chain is left for a resolver, and report it."""
        if source is not None and self._is_held(source, canonical):
            return False
        self._validity.forbid_reuse()
        self.resolution.upstream_name = canonical
        if self._alias_count == 0:
            self.resolution.authoritative = False
        return True

    def _is_held(self, source: PacketLocation | ServedZone, canonical: bytes) -> bool:
        """Return True if our answer for a name is final, even for a client that may use forwarding."""
        if isinstance(source, PacketLocation):
            return True
        if belongs_upstream(self._context, source, canonical, self._qtype):
            return False
        result = search(source, canonical, self._qtype)
        if result.verdict is not Verdict.REFERRAL or not self._may_forward_below(source, canonical, result):
            return True
        # A client that asks for recursion doesn't follow referrals. The zone's settings still apply.
        return not self._enter_zone(source)

    def _may_forward_below(self, zone: ServedZone, canonical: bytes, referral: SearchResult) -> bool:
        """Return False if a general resolver would learn a name below a private delegation."""
        rule = find_rule(self._context, canonical, self._qtype)
        if rule is not None and rule.suffix != ROOT:
            return True
        base = self._context.base_zones.get(zone.apex)
        if base is None or not audience({}, base.settings).is_public:
            return False
        public = search(ServedZone(base), canonical, self._qtype)
        is_same_cut = public.verdict is Verdict.REFERRAL and public.owner_offset == referral.owner_offset
        return is_same_cut and public.rrset == referral.rrset  # Otherwise, the delegation is a variant's.

    def _is_outside(self, source: PacketLocation | ServedZone, name: bytes) -> bool:
        """Return True if an alias target is outside this server's data, although `locate` found a source.

        This happens with the pkarr origin `.`, which exists only to serve public keys without a suffix. All
        other names under it belong to the public DNS.
        """
        if isinstance(source, PacketLocation) or not is_root_origin(self._context, source):
            return False
        return source.node(name) is None

    def _enter_zone(self, zone: ServedZone) -> bool:
        """Apply a zone's consistency mode and ACL, and return True if the zone may be searched.

        An expired zone or a denied client is an error only for the queried name. For an alias target, it just
        ends the chain.
        """
        resolution = self.resolution
        self._require_consistency(zone.governor)
        self._lists_services = zone.lists_services
        self._rotates_addresses = zone.base.settings.rotate_addresses
        if zone.base.expired:
            resolution.zone_expired = self._alias_count == 0
            return False
        return self._apply_acl(zone.governor)

    def _require_consistency(self, zone: ZoneReader) -> None:
        consistency = zone.settings.consistency
        if consistency != "stale" and _STRICTNESS[consistency] > _STRICTNESS[self.resolution.consistency]:
            self._validity.forbid_reuse()
            self.resolution.consistency = consistency

    def _apply_acl(self, zone: ZoneReader) -> bool:
        """Return True if a zone's query ACL admits the client."""
        if self._client is None or not (self._key or has_query_acl(zone)):
            return True
        resolution = self.resolution
        is_admitted = may_query(zone, self._client, self._key)
        if is_admitted and zone.settings.query_acl:
            self._validity.limit_to_clients(parse_query_acl(zone.settings.query_acl).unsigned)
        else:
            self._validity.forbid_reuse()
        if is_admitted:
            return True
        if self._alias_count == 0:
            resolution.forbidden = True
            resolution.authoritative = False
            resolution.rcode = Rcode.REFUSED
        return False

    def _resolve_in_signed_zone(
        self, zone: ServedZone, signed: SignedZone, name: bytes, canonical: bytes
    ) -> bytes | None:
        """Like `_resolve_in_zone`, but also add stored signatures and proofs (RFC 4035 §3.1)."""
        resolution = self.resolution
        answer_start = len(resolution.answer)
        authority_start = len(resolution.authority)
        if self._qtype in GENERATED_TYPES:
            # Drop the other layers, because synthesized records have no signatures.
            zone.layers = [with_dnssec_records]
        is_first_step = self._alias_count == 0
        next_name = self._resolve_in_zone(zone, name, canonical)
        if self._qtype == RRSIG:
            resolution.answer[answer_start:] = _split_rrsigs(resolution.answer[answer_start:])
        if self._dnssec_ok:
            proofs = Proofs(signed, self._context.status.now_s)
            new_authority = resolution.authority[authority_start:]
            del resolution.authority[authority_start:]
            new_answer = resolution.answer[answer_start:]
            resolution.answer[answer_start:] = proofs.answer(new_answer, resolution.authority)
            exists = resolution.rcode is not Rcode.NXDOMAIN
            resolution.authority += proofs.authority(new_authority, canonical, exists=exists)
            resolution.additional = list(proofs.additional(resolution.additional))
            resolution.signature_expired = resolution.signature_expired or proofs.seconds_left < 0
            self._validity.expire_at(self._context.status.now_s + proofs.seconds_left + 1)
            if is_first_step:
                self._limit_reach_to_proof()
        return next_name

    def _limit_reach_to_proof(self) -> None:
        """Narrow the reach to the names that have the same proof. That of a referral is about its cut."""
        validity = self._validity
        if validity.reach is Reach.NO_DATA:
            validity.reach = Reach.NAME
        elif validity.reach is Reach.MISSING and self.resolution.authoritative:
            validity.reach = Reach.GAP

    def _resolve_in_online_zone(
        self, zone: ServedZone, online: OnlineZone, name: bytes, canonical: bytes
    ) -> bytes | None:
        """Like `_resolve_in_zone`, but for the zone of a pkarr origin that uses online signing."""
        step = OnlineSigningStep(self.resolution, online, name, self._qtype)
        zone.layers.append(online.apply_layer)
        next_name = self._resolve_in_zone(zone, name, canonical)
        if self._dnssec_ok and not self._is_oversized:
            if zone.lists_services:
                del self.resolution.additional[SERVICE_SIGNED_ADDITIONAL:]
            step.sign_from_zone(zone)
            self._use_compact_denial()
        return next_name

    def _resolve_pkarr(self, source: PacketLocation, name: bytes, canonical: bytes) -> bytes | None:
        """Perform one step for a pkarr name, and sign the result if its origin uses online signing."""
        governor = find_governor(self._context, source.origin)
        if governor is not None:
            self._require_consistency(governor)
            if not self._apply_acl(governor):  # This comes first, so a denied client causes no DHT lookup.
                return None
        block = get_answer_block(self._context, source.public_key)
        online = self._online_zones.get(source.origin.name)
        key_name = canonical[source.key_offset :]
        zone = find_zone_of_key(self._context, source.origin.name, key_name) if block is None else None
        if zone is not None:
            return self._resolve_below_key(ServedZone(zone), source.origin, online, name, canonical)
        if online is None:
            return self._resolve_in_packet(source, block, name, canonical, name[source.key_offset :])
        step = OnlineSigningStep(self.resolution, online, name, self._qtype)
        next_name = self._resolve_in_packet(source, block, name, canonical, key_name)
        if self._dnssec_ok:
            step.sign_from_packet(source.origin, block, key_name)
            self._use_compact_denial()
        return next_name

    def _resolve_below_key(
        self, zone: ServedZone, origin: Origin, online: OnlineZone | None, name: bytes, canonical: bytes
    ) -> bytes | None:
        """Perform one step in the zone that stands in for a key's packet."""
        self._validity.limit_to_name()
        if not self._enter_zone(zone):
            return None
        if online is None or not self._dnssec_ok:
            return self._resolve_in_zone(zone, name, canonical, origin)
        step = OnlineSigningStep(self.resolution, online, name, self._qtype)
        next_name = self._resolve_in_zone(zone, name, canonical, origin)
        step.sign_from_zone(zone)
        self._use_compact_denial()
        return next_name

    def _use_compact_denial(self) -> None:
        """Switch to compact denial, which reports NXDOMAIN only to clients that opt in (RFC 9824 §5.1)."""
        self.resolution.uses_compact_denial = True
        self._validity.limit_to_name()
        self._validity.expire_at(self._context.online.renewal_due_s)
        if not self._compact_ok and self.resolution.rcode is Rcode.NXDOMAIN:
            self.resolution.rcode = Rcode.NOERROR

    def _resolve_in_zone(
        self, zone: SearchableZone, name: bytes, canonical: bytes, origin: Origin | None = None
    ) -> bytes | None:
        """Perform one step in a zone, and return the next name to look up, if any.

        `origin` is set for a name under a public key. Negative answers then use the origin's SOA.
        """
        resolution = self.resolution
        result = search(zone, canonical, self._qtype)
        rrset = result.rrset
        owner = ancestor_at(name, result.owner_offset)
        if origin is None and self._alias_count == 0:
            self._first_apex = zone.apex
            self._validity.widen(self._reach_of(zone, result))
        elif result.is_missing and zone.apex == self._first_apex:
            self._validity.limit_to_name()  # For a query for this very name, the chain might be a loop.
        if result.verdict is Verdict.REFERRAL:
            self._add_referral(zone, owner, result)
            return None
        if result.verdict in (Verdict.NODATA, Verdict.NXDOMAIN):
            if origin is not None:
                self._add_negative_soa(origin.name, origin.soa, name)
            elif (soa := (zone.node(zone.apex) or {}).get(SOA)) is not None:
                self._add_negative_soa(zone.apex, RRset(negative_ttl(soa), soa.rdatas), name)
            if result.verdict is Verdict.NXDOMAIN:
                resolution.rcode = Rcode.NXDOMAIN
            return None
        if origin is None and (self._lists_services or self._rotates_addresses):
            rrset = self._order_records(result.rrtype, rrset)
        rrset_key = (canonical[result.owner_offset :], result.rrtype)
        if rrset_key not in self._answered:  # A chain can pass through the same DNAME twice.
            self._answered.add(rrset_key)
            resolution.answer.append(to_records(owner, result.rrtype, rrset))
        if result.verdict is Verdict.DATA:
            if origin is None and not self._context.policy.minimal_responses and not self._is_oversized:
                # These don't rotate, so that one cached reply serves every order of the answer.
                resolution.additional = find_addresses(zone, owner, result.rrtype, result.rrset)
            return None
        self._alias_count += 1
        if result.verdict is Verdict.ALIAS:
            return rrset.rdatas[0]
        # The result is a DNAME. Replace the suffix of the name, and synthesize a CNAME.
        self._validity.copies_case |= type(name) is QuestionName
        target = name[: result.owner_offset] + rrset.rdatas[0]
        if len(target) > DNS_NAME_BYTES:
            resolution.rcode = Rcode.YXDOMAIN  # RFC 6672 §2.2
            return None
        resolution.answer.append(Records(name, CNAME, rrset.ttl, (target,)))
        # The synthesized CNAME is the final answer to a CNAME query.
        return target if self._qtype != CNAME else None

    def _reach_of(self, zone: SearchableZone, result: SearchResult) -> Reach:
        """Return the names for which the first step has the same result, before any signatures are added."""
        verdict = result.verdict
        if self._upstream is Upstream.STOP and (verdict is Verdict.REFERRAL or zone.apex == ROOT):
            return Reach.NAME  # `_is_held` decides about each of these names.
        if verdict is Verdict.REFERRAL:
            return Reach.MISSING if result.owner_offset else Reach.NAME
        if result.is_missing:
            return Reach.NAME if _may_target_itself(zone, result) else Reach.MISSING
        qtype = self._qtype
        if verdict is Verdict.NODATA:
            return Reach.NAME if qtype in _INDIRECT_TYPES else Reach.NO_DATA
        if verdict is not Verdict.DATA or qtype in COMPRESSIBLE or qtype in _TARGET_OFFSETS:
            return Reach.NAME
        return Reach.NAME if qtype in _INDIRECT_TYPES else Reach.STORED

    def _order_records(self, rrtype: int, rrset: RRset) -> RRset:
        """Return an RRset for the answer section, rotated if it lists instances or rotating addresses."""
        rdatas = rrset.rdatas
        is_service = self._lists_services and rrtype in _SERVICE_TYPES
        if len(rdatas) == 1 or not (is_service or (self._rotates_addresses and rrtype in _ADDRESS_TYPES)):
            return rrset
        is_oversized = len(rdatas) * RECORD_OVERHEAD_BYTES + sum(map(len, rdatas)) > self._limit
        if is_service:
            self.resolution.service_type = rrtype
            self._is_oversized = is_oversized
            if is_oversized and self._limit > DNS_UDP_EDNS_BYTES:
                return rrset  # A load balancer uses this truncated reply, and needs a stable set of servers.
        elif is_oversized:
            return rrset  # The reply will have none of the records, so it can still be cached.
        first = self._context.rotation.next_index(len(rdatas))
        self._validity.turns = len(rdatas)
        self._validity.turn = first
        return RRset(rrset.ttl, rdatas[first:] + rdatas[:first])

    def _add_referral(self, zone: SearchableZone, owner: bytes, result: SearchResult) -> None:
        resolution = self.resolution
        if self._alias_count == 0:  # The AA flag refers to the queried name, not to an alias target.
            resolution.authoritative = False
        resolution.authority.append(to_records(owner, result.rrtype, result.rrset))
        resolution.glue, optional = find_glue(zone, owner.lower(), result.rrset)
        if not self._context.policy.minimal_responses:
            resolution.additional = optional

    def _add_negative_soa(self, apex: bytes, soa: RRset, name: bytes) -> None:
        """Add the SOA of a negative answer (RFC 2308 §2). Its owner takes its letter case from `name`."""
        owner = ancestor_at(name, len(name) - len(apex))
        self.resolution.authority.append(to_records(owner, SOA, soa))

    def _resolve_in_packet(
        self, source: PacketLocation, block: bytes | None, name: bytes, canonical: bytes, key_name: bytes
    ) -> bytes | None:
        """Perform one step in a packet, and return the next name if an alias points outside the packet.

        `key_name` is `<key>.<origin>`. Its letter case is used for names in RDATA that can't be compressed.
        """
        resolution = self.resolution
        stored = find_in_packet(block, canonical[: source.key_offset], self._qtype)
        if stored is None:
            assert block is not None  # For the type checker.
            next_name = self._resolve_in_zone(PacketZone(block, key_name), name, canonical, source.origin)
            self._note_copied_case(name, source)
            return next_name
        if self._alias_count == 0 and stored.outcome is not Outcome.CNAME:
            self._validity.widen(Reach.PACKETS)
        outcome = stored.outcome
        last_target = b""
        for records in _expand_answer(stored, name):
            resolution.answer.append(records)
            if records.rrtype == CNAME and self._qtype != CNAME:
                self._alias_count += 1
                self._seen.add(records.owner.lower())
                (last_target,) = records.rdatas
        if outcome in (Outcome.NODATA, Outcome.NXDOMAIN):
            self._add_negative_soa(source.origin.name, source.origin.soa, name)
            if outcome is Outcome.NXDOMAIN:
                resolution.rcode = Rcode.NXDOMAIN
        self._note_copied_case(name, source)
        return last_target if outcome is Outcome.CNAME else None

    def _note_copied_case(self, name: bytes, source: PacketLocation) -> None:
        """Note if RDATA has a name under the packet's own key, which is completed from the question."""
        if type(name) is QuestionName:
            key_name = name[source.key_offset :]
            rdatas = [rdata for records in self.resolution.answer for rdata in records.rdatas]
            self._validity.copies_case |= any(key_name in rdata for rdata in rdatas)


def _split_rrsigs(answer: list[Records]) -> Iterator[Records]:
    """Give each RRSIG the TTL of the RRset that it covers (RFC 4034 §3). The answer may also have a DNAME."""
    for records in answer:
        if records.rrtype == RRSIG:
            for rrsig in records.rdatas:
                yield Records(records.owner, RRSIG, original_ttl(rrsig), (rrsig,))
        else:
            yield records


def _expand_answer(answer: PrecomputedAnswer, name: bytes) -> list[Records]:
    """Decompress a precomputed answer for `name`, and group its records into RRsets."""
    # The compression pointers refer to the question, so rebuild a message around the records.
    message = bytes(HEADER_BYTES) + name + bytes(QUESTION_FIXED_BYTES) + answer.records
    offset = len(message) - len(answer.records)
    rrsets: dict[tuple[bytes, int], tuple[int, list[bytes]]] = {}
    for _ in range(answer.record_count):
        record = read_record(message, offset)
        offset = record.rdata_end
        owner = name if record.owner == name else record.owner  # `name` may be a `QuestionName`.
        _, rdatas = rrsets.setdefault((owner, record.rrtype), (record.ttl, []))
        rdatas.append(uncompressed_rdata(message, record))
    return [Records(owner, rrtype, ttl, tuple(rdatas)) for (owner, rrtype), (ttl, rdatas) in rrsets.items()]
