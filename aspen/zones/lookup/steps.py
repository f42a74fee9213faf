"""Describes the steps that lead to one client's answer.

They name zones, views and forwarding rules, so they are only for those who may read all zones. They say
nothing that needs another permission: neither the values of the node's settings, nor anything about a
service, a packet or a key that isn't in the answer. The resolvers are named only if they are passed in.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from aspen.dns.answer.client_subnet import echoed_subnet
from aspen.dns.answer.explain import Hop, OutsideName, explain
from aspen.dns.answer.layers import ServedZone
from aspen.dns.answer.lookup import (
    AnswerContext,
    PacketLocation,
    Upstream,
    Verdict,
    differs_outside,
    find_rule,
    find_zone_of_key,
    has_query_acl,
    is_hidden_by_rule,
    is_relay_name,
    search,
)
from aspen.dns.answer.withholding import matching_owner
from aspen.dns.wire.message import (
    ANY,
    CLASS_ANY,
    CLASS_IN,
    CNAME,
    META_QTYPES,
    NXNAME,
    parse_query,
    read_records,
    uncompressed_rdata,
)
from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.audience import may_query
from aspen.dns.zones.placeholder import ADDRESS_TYPES
from aspen.dns.zones.variant_name import ZoneName
from aspen.dns.zones.variants import inherits
from aspen.identity import format_address
from aspen.nameserver.forward import may_ask_upstream
from aspen.operations.views import LookupStep, StepKind
from aspen.state.zones.variant_reader import VariantZone

_Described = Iterator[tuple[StepKind, str, str]]
"""The kind, the subject and the text of each step."""


def describe_query(
    served: AnswerContext, query: bytes, client: bytes, key: bytes, reply: bytes, resolvers: Sequence[str]
) -> list[LookupStep]:
    """Return the steps for a valid query. `reply` shows what other servers have said. Raises `UnknownKey`."""
    source = served.view_source
    assert source is not None  # A node always has one.
    subnet = echoed_subnet(reply)
    table = source.begin()
    try:
        context = served.for_query(table, client, subnet, key)
        narrator = _Narrator(context, served, parse_query(query).qtype, client, key, resolvers)
        return list(narrator.steps(query, reply))
    finally:
        source.end()


def _at(name: bytes, described: _Described) -> Iterator[LookupStep]:
    return (LookupStep(kind, name_to_text(name), subject, text) for kind, subject, text in described)


class _Narrator(NamedTuple):
    context: AnswerContext
    served: AnswerContext
    """The same data, including what the client doesn't see."""
    qtype: int
    client: bytes
    key: bytes
    resolvers: Sequence[str]

    def steps(self, message: bytes, reply: bytes) -> Iterator[LookupStep]:
        def redirects(outside: OutsideName) -> list[bytes]:
            if self.qtype in (CNAME, ANY):  # For these types, the alias itself is the answer.
                return []
            links = {
                record.owner.lower(): uncompressed_rdata(reply, record).lower()
                for record in read_records(reply, sections=1)
                if record.rrtype == CNAME
            }
            chain = [outside.name]
            while chain[-1] in links:
                chain.append(links.pop(chain[-1]))  # Removing the link ends a loop.
            return chain[1:]

        query = parse_query(message)
        name = name_to_text(query.name)
        policy = self.context.policy
        yield from _at(query.name, self._views())
        if policy.allowed_clients is not None and self.client not in policy.allowed_clients:
            yield LookupStep("acl", name, "", "the node's query ACL refuses the client")
            return
        if query.qclass not in (CLASS_IN, CLASS_ANY) or self.qtype in (*META_QTYPES, NXNAME):
            yield LookupStep("unanswered", name, "", "no zone is consulted for this class or type")
            return
        may_forward = (
            not self.key and query.qclass == CLASS_IN and may_ask_upstream(policy, message, self.client)
        )
        upstream = Upstream.STOP if may_forward else Upstream.IGNORE
        found = explain(
            self.context,
            query.name,
            self.qtype,
            redirects,
            client=self.client,
            key=self.key,
            upstream=upstream,
        )
        for hop in found.hops:
            yield from _at(hop.name, self._in_cluster(hop))
            if hop.outside is not None:
                yield from _forwarding(hop, self.resolvers)
        if found.error:
            yield LookupStep("unanswered", name_to_text(found.hops[-1].name), "", found.error)

    def _views(self) -> _Described:
        if not self.context.views:
            yield "view", "", "the client is in no view"
        for position, view in enumerate(self.context.views):
            yield "view", view, f"the client is {'also ' if position else ''}in the view {view}"

    def _in_cluster(self, hop: Hop) -> _Described:
        name = name_to_text(hop.name)
        source = hop.source
        yield from self._unseen_zone(hop.name)
        if hop.outside is None:
            yield from self._unused_rule(hop)
        if source is None:
            if hop.outside is None:
                text = f"{name} is in none of the client's zones, and isn't forwarded"
                forwarded_clients = self.context.policy.upstream_clients
                if forwarded_clients is None or self.client not in forwarded_clients:
                    text += ", because the client isn't in dns_server.forward_for"
                yield "unanswered", "", text
            return
        if isinstance(source, PacketLocation):
            packet = name_to_text(hop.name[source.key_offset :])
            yield "packet", packet, f"{name} is looked up in the packet of its public key"
            if find_zone_of_key(self.context, source.origin.name, hop.name[source.key_offset :]) is not None:
                apex = name_to_text(source.origin.name)
                yield "zone", apex, f"while the key has no packet, the zone {apex} answers in its place"
        else:
            apex = name_to_text(source.apex)
            yield "zone", apex, f"{name} is in the zone {apex}"
            if source.base.expired:
                yield "unanswered", apex, "the secondary zone has expired"
                return
        governor = hop.governor
        if governor is not None:
            apex = name_to_text(governor.apex)
            if not may_query(governor, self.client, self.key):
                yield "acl", apex, f"the query ACL of {apex} refuses the client"
                return
            if has_query_acl(governor):
                yield "acl", apex, f"the query ACL of {apex} admits the client"
        if not self.context.is_inside and differs_outside(self.served, hop.name, source):
            reason = "the client isn't in a private network, a view of its own, or dns_server.forward_for"
            yield "acl", "", f"services and the members' private addresses are hidden, because {reason}"
        if isinstance(source, ServedZone):
            yield from self._in_zone(source, hop.name)

    def _unseen_zone(self, name: bytes) -> _Described:
        zone = self.context.base_zones.find(name)
        if zone is not None and not self.context.zones.has(zone.apex):
            apex = name_to_text(zone.apex)
            views = ", ".join(zone.settings.views)
            yield "view", "", f"the zone {apex} is skipped, because it exists only in other views ({views})"

    def _unused_rule(self, hop: Hop) -> _Described:
        """Name the rule that would forward the name for a client with recursion."""
        rule = find_rule(self.context, hop.name, self.qtype)
        if rule is None or isinstance(hop.source, PacketLocation):
            return
        if hop.source is None or is_hidden_by_rule(self.context, hop.source, hop.name, self.qtype):
            suffix = name_to_text(rule.suffix)
            reason = "it is only for unsigned, recursive queries from the clients in forward_for"
            yield "acl", "", f"the rule for {suffix} is skipped, because {reason}"

    def _in_zone(self, zone: ServedZone, name: bytes) -> _Described:
        result = search(zone, name, self.qtype)
        is_cut = result.verdict in (Verdict.REFERRAL, Verdict.REDIRECT)
        owner = name[result.owner_offset :] if is_cut else matching_owner(zone, name)
        if result.verdict is Verdict.NXDOMAIN:
            owner = name
        place = name_to_text(owner)
        if isinstance(zone.base, VariantZone):
            yield from _variant(zone.base, owner, result.rrtype or self.qtype)
        if owner != name and not is_cut:
            yield "wildcard", place, f"the name matches the wildcard {place}"
        if zone.lists_services and not zone.base.node(owner):
            yield "service", place, "the answer comes from the registered services"
        elif zone.reads_kv_store and not zone.base.node(owner):
            yield "kv", place, "the answer comes from the key-value store"
        elif (result.rrtype or self.qtype) in ADDRESS_TYPES and is_relay_name(self.context, zone, owner):
            yield "members", place, "the addresses are those of the members that are ready"

        if result.verdict is Verdict.REFERRAL:
            yield "delegation", place, f"{place} is delegated to other servers"
        elif result.verdict is Verdict.REDIRECT:
            target = name_to_text(result.rrset.rdatas[0])
            yield "dname", target, f"the DNAME at {place} leads to {target}"
        elif result.verdict is Verdict.ALIAS:
            target = name_to_text(result.rrset.rdatas[0])
            yield "cname", target, f"a CNAME leads to {target}"
        elif (result.rrtype or self.qtype) in ADDRESS_TYPES and (alias := zone.base.alias(owner)):
            target = name_to_text(alias.canonical_target)
            yield "alias", target, f"an ALIAS copies the addresses of {target}"


def _variant(zone: VariantZone, owner: bytes, rrtype: int) -> _Described:
    variant = str(ZoneName(zone.apex, zone.view))
    own = zone.own.node(owner) or {}
    is_inherited = inherits(zone.base.node(owner) or {}, own, rrtype, is_apex=owner == zone.apex)
    effect = "doesn't change" if is_inherited else "overrides"
    yield "variant", variant, f"the client sees the variant {variant}, which {effect} these records"


def _forwarding(hop: Hop, resolvers: Sequence[str]) -> Iterator[LookupStep]:
    name = name_to_text(hop.name)
    if hop.rule is None:
        addresses = f" ({', '.join(resolvers)})" if resolvers else ""
        yield LookupStep("resolver", name, "", f"{name} is forwarded to the node's resolvers{addresses}")
    else:
        suffix = name_to_text(hop.rule.suffix)
        servers = ", ".join(map(format_address, hop.rule.servers))
        in_view = f" in the view {hop.rule.view}" if hop.rule.view else ""
        yield LookupStep("rule", name, suffix, f"the rule for {suffix}{in_view} forwards {name} to {servers}")
    for target in map(name_to_text, hop.redirects):
        yield LookupStep("cname", name, target, f"their answer has a CNAME that leads to {target}")
        name = target
