"""Determines which addresses the target of an ALIAS has, from the replica and the leader's lookups."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from aspen import limits
from aspen.dns.answer.lookup import AnswerContext, PacketLocation, Resolution, get_parent_name, locate
from aspen.dns.server.dht_fallback import UnknownKey
from aspen.dns.wire.message import CNAME, A, Rcode
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.placeholder import ADDRESS_TYPES
from aspen.dns.zones.zone import make_rrset
from aspen.errors import InputError, NetworkError
from aspen.state.zones.aliases import Alias
from aspen.state.zones.reader import LmdbZone
from aspen.zones.aliases.reader import resolve_locally, resolve_unchecked, with_hidden_target
from aspen.zones.aliases.targets import Lookup

_NO_ADDRESSES: Final = RRset(0, ())
_NO_TTL_LIMIT: Final = 2**32

Lookups = Callable[[bytes], Lookup | None]
"""Returns the latest lookup of an external name, if there is one."""


class Resolved(NamedTuple):
    addresses: Mapping[int, RRset]
    """The target's addresses by type, with the highest TTL that they may get. Unknown types are missing."""
    error: str = ""
    external_name: bytes = b""
    """The name to ask a resolver for, or empty if the target is local."""
    external_chain: tuple[bytes, ...] = ()
    """The targets of the CNAME records in the resolver's answer."""
    answered_by: tuple[bytes, bytes] | None = None
    """The apex and the owner name that the addresses come from, if they are in the cluster."""
    is_hidden: bool = False
    """True if the target is in a zone that doesn't exist for the alias's audience."""


UNKNOWN: Final = Resolved({})


def resolve_target(
    context: AnswerContext, alias: Alias, lookups: Lookups | None, previous: Resolved
) -> Resolved:
    """`lookups` is None if this node doesn't follow external targets."""
    target = alias.canonical_target
    try:
        hidden = with_hidden_target(context, alias)
        if hidden is not None and _exists_only_privately(context, target, lookups, previous):
            return _resolve(hidden, target, lookups)._replace(is_hidden=True)
        return _resolve(context, target, lookups)
    except UnknownKey:
        return Resolved({}, "the cluster has no packet for its key")
    except (InputError, NetworkError) as error:
        return Resolved({}, str(error))


def _exists_only_privately(
    context: AnswerContext, target: bytes, lookups: Lookups | None, previous: Resolved
) -> bool:
    """Return True if the alias's audience finds nothing at the target, so no hidden zone overrides it."""
    resolution = resolve_locally(context, target, A)
    if not resolution.upstream_name:
        return resolution.rcode == Rcode.NXDOMAIN
    if lookups is None:
        return True
    lookup = lookups(resolution.upstream_name)
    if lookup is None:
        return False  # Only the leader can tell, and what a former leader knew may be out of date.
    if lookup.error:
        return previous.is_hidden  # A resolver's failure changes nothing.
    return not lookup.chain and not any(lookup.addresses.values())


def _resolve(context: AnswerContext, target: bytes, lookups: Lookups | None) -> Resolved:
    addresses = {}
    for rrtype in ADDRESS_TYPES:
        resolution = resolve_locally(context, target, rrtype)
        if resolution.upstream_name:
            return _resolve_external(context, resolution.upstream_name, lookups)
        if resolution.zone_expired:
            return Resolved({}, "the target is in a secondary zone that has expired")
        if resolution.rcode not in (Rcode.NOERROR, Rcode.NXDOMAIN):
            return Resolved({}, f"a query for the target fails with {resolution.rcode.name}")
        addresses[rrtype] = _local_addresses(resolution, rrtype)
    redirects = [records.rdatas[0].lower() for records in resolution.answer if records.rrtype == CNAME]
    return Resolved(addresses, answered_by=_answering_owner(context, redirects[-1] if redirects else target))


def _resolve_external(context: AnswerContext, name: bytes, lookups: Lookups | None) -> Resolved:
    lookup = None if lookups is None else lookups(name)
    if lookup is None:
        return Resolved({}, external_name=name)
    answered_by = None
    if lookup.chain and not resolve_unchecked(context, lookup.chain[-1], A).upstream_name:
        answered_by = _answering_owner(context, lookup.chain[-1])
    return Resolved(_external_addresses(context, lookup), lookup.error, name, lookup.chain, answered_by)


def _answering_owner(context: AnswerContext, name: bytes) -> tuple[bytes, bytes]:
    """Return the apex and the owner name that answer for `name`. The owner may be a wildcard (RFC 4592)."""
    zone = locate(context, name, A)
    if zone is None or isinstance(zone, PacketLocation):
        return b"", name  # No zone answers for the name, so it can't be an alias.
    if zone.node(name) is not None:
        return zone.apex, name
    while name != zone.apex and zone.node(name) is None:
        name = get_parent_name(name)
    # `name` is now the closest existing ancestor. Prepend the label `*`, in wire format.
    return zone.apex, b"\x01*" + name


def _external_addresses(context: AnswerContext, lookup: Lookup) -> dict[int, RRset]:
    """Return the addresses of an external target, by record type.

    Its CNAME records may lead back into a zone that has variants. The resolver has then seen the view of its
    own address, which must not end up in another view, so the rest of the chain is resolved here.
    """
    for name in lookup.chain:
        zone = context.zones.find(name)
        if not isinstance(zone, LmdbZone) or not zone.variants:
            continue
        resolutions = {rrtype: resolve_locally(context, name, rrtype) for rrtype in lookup.addresses}
        if not any(resolution.upstream_name for resolution in resolutions.values()):
            return {rrtype: _local_addresses(found, rrtype) for rrtype, found in resolutions.items()}
    return {rrtype: RRset(_NO_TTL_LIMIT, rdatas) for rrtype, rdatas in lookup.addresses.items()}


def _local_addresses(resolution: Resolution, rrtype: int) -> RRset:
    """Return the addresses of a local target, which may be an empty RRset."""
    rrsets = [records for records in resolution.answer if records.rrtype == rrtype]
    if not rrsets:
        return _NO_ADDRESSES
    ttl = min(records.ttl for records in resolution.answer)
    addresses = make_rrset(rrtype, ttl, (rdata for records in rrsets for rdata in records.rdatas))
    if resolution.service_type:
        # The addresses are sorted, so the choice doesn't change with the rotation.
        return RRset(ttl, addresses.rdatas[: limits.ALIAS_SERVICE_ADDRESSES])
    return addresses
