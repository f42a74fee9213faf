"""The lookup that explains itself: it returns an answer together with the way that led to it.

It decides nothing. `lookup.resolve`, which answers real queries, notes each name that it visits and where it
has looked for it. These are the *hops*. `aspen.zones.lookup` puts them into words, and compares them
across the clients of a zone.

It sends no queries either. Where a chain leaves the cluster, the caller says which CNAME records the other
server has returned. As in `aspen.nameserver.upstream`, the lookup resumes at the first of their targets that
isn't that server's to answer.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from aspen.base import limits
from aspen.dns.answer.forward_rules import Rule
from aspen.dns.answer.layers import ServedZone
from aspen.dns.answer.lookup import (
    AnswerContext,
    PacketLocation,
    Resolution,
    Upstream,
    Visit,
    belongs_upstream,
    find_governor,
    find_rule,
    resolve,
)
from aspen.dns.answer.rotation import Rotation
from aspen.dns.zones.zone import ZoneReader
from aspen.errors import NetworkError


class OutsideName(NamedTuple):
    """A lower-cased name that other servers must be asked for."""

    name: bytes
    servers: tuple[tuple[str, int], ...] = ()
    """The servers of a forwarding rule, or nothing for the general resolvers."""


Redirects = Callable[[OutsideName], Sequence[bytes]]
"""Returns the lower-cased targets of the CNAME records in the servers' answer, as far as they are known."""


class Hop(NamedTuple):
    """One name of a chain. It holds a database reader, so it must not be kept while awaiting."""

    name: bytes
    source: PacketLocation | ServedZone | None
    """Where the cluster has looked for the name. A forwarded name has one only if a zone delegates it."""
    governor: ZoneReader | None
    """The zone whose views and query ACL apply to the source."""
    outside: OutsideName | None = None
    """Set if the name is forwarded."""
    rule: Rule | None = None
    redirects: tuple[bytes, ...] = ()
    """The names to which the other servers lead, up to and including that of the next hop."""


class Explanation(NamedTuple):
    hops: list[Hop]
    resolution: Resolution
    """The part of the answer after the chain has last returned to the cluster. Usually that is all of it."""
    error: str = ""
    """Why the lookup couldn't be completed."""

    @property
    def outside_names(self) -> tuple[OutsideName, ...]:
        return tuple(hop.outside for hop in self.hops if hop.outside is not None)


def no_redirects(_name: OutsideName) -> Sequence[bytes]:
    return ()


def explain(
    context: AnswerContext,
    name: bytes,
    qtype: int,
    redirects: Redirects = no_redirects,
    *,
    client: bytes | None = None,
    key: bytes = b"",
    upstream: Upstream = Upstream.STOP,
) -> Explanation:
    """Look up a lower-cased name. See `resolve` for the other arguments, and for the exceptions."""
    context = context._replace(rotation=Rotation())  # An explanation must not take a real client's turn.

    def look_up_locally(start: bytes) -> Explanation:
        visits: list[Visit] = []
        try:
            resolution = resolve(context, start, qtype, client, key=key, upstream=upstream, visits=visits)
        except NetworkError as error:  # The DHT lookup of a key has failed.
            return Explanation([_hop(context, *visit) for visit in visits], Resolution(), str(error))
        hops = [_hop(context, *visit) for visit in visits]
        if resolution.upstream_name:
            hops[-1] = _as_forwarded(context, hops[-1], qtype)
        return Explanation(hops, resolution)

    found = look_up_locally(name)
    while (last := found.hops[-1]).outside is not None:
        asked = found.outside_names
        if last.outside in asked[:-1] or len(asked) > limits.DNS_UPSTREAM_CROSSINGS:
            return found._replace(error="the chain of aliases is too long, or is a loop")
        for target in redirects(last.outside):
            found.hops[-1] = last = last._replace(redirects=(*last.redirects, target))
            rest = look_up_locally(target)
            if rest.hops[0].outside is None or rest.hops[0].rule != last.rule:
                found = rest._replace(hops=found.hops + rest.hops)
                break
        else:  # The rest of the chain belongs to the same servers.
            break
    return found


def _hop(context: AnswerContext, name: bytes, source: PacketLocation | ServedZone | None) -> Hop:
    if isinstance(source, PacketLocation):
        return Hop(name, source, find_governor(context, source.origin))
    return Hop(name, source, None if source is None else source.governor)


def _as_forwarded(context: AnswerContext, hop: Hop, qtype: int) -> Hop:
    rule = find_rule(context, hop.name, qtype)
    is_delegated = hop.source is not None and not belongs_upstream(context, hop.source, hop.name, qtype)
    outside = OutsideName(hop.name, () if rule is None else rule.servers)
    if is_delegated:
        return hop._replace(outside=outside, rule=rule)
    return Hop(hop.name, source=None, governor=None, outside=outside, rule=rule)
