"""What the zone routes add for a variant: how its RRsets relate to the zone, and which clients see it."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from ipaddress import ip_address

from msgspec.structs import replace

from aspen.dns.answer.views import ViewMatch, ViewTable
from aspen.dns.text.presentation import format_rdata, type_name
from aspen.dns.wire.message import ALIAS
from aspen.dns.wire.name import name_from_text, name_to_text
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.annotation import annotated_type, is_annotation
from aspen.dns.zones.placeholder import ADDRESS_TYPES, has_addresses, without_placeholder
from aspen.dns.zones.variants import (
    NO_ANNOTATION,
    WHOLE_NAME,
    hidden_types,
    pair_walks,
    rrset_state,
    with_marks,
)
from aspen.dns.zones.views import parse_address
from aspen.dns.zones.zone import Node
from aspen.errors import ZoneError
from aspen.operations.zone_data import RRsetState
from aspen.operations.zone_types import UserRRset
from aspen.state.settings import LmdbSettings
from aspen.state.zones.aliases import Alias
from aspen.state.zones.reader import LmdbZone
from aspen.state.zones.variant_reader import VariantZone
from aspen.state.zones.view_definitions import VIEW_DEFINITIONS
from aspen.zones.aliases.reader import TYPE as ALIAS_TYPE
from aspen.zones.user_zone import UserZone, annotated_rrset


def hidden_rrset(owner: bytes, rrtype: int) -> UserRRset:
    """Return an absent mark in its API form. A mark for the whole name has the type ANY."""
    type_text = "ANY" if rrtype == WHOLE_NAME else type_name(rrtype)
    return UserRRset(name_to_text(owner), type_text, ttl=0, data=(), state=RRsetState.HIDDEN)


def stored_rrsets(variant: VariantZone) -> Iterator[UserRRset]:
    """Yield what a variant stores itself, including its absent marks."""
    own = UserZone(variant.own)
    yield from own.alias_rrsets()
    for owner, node in own.reader.walk_annotated():
        yield from own.rrsets_of(owner, with_marks(node, ()))
        if owner not in own.aliases:
            yield from (hidden_rrset(owner, rrtype) for rrtype in sorted(hidden_types(node)))


class VariantListing:
    """Adds the relation to the zone to a listing of a view's records."""

    def __init__(
        self, zone: VariantZone, rrtype: int | None, *, hidden: bool, only_differences: bool
    ) -> None:
        """With `hidden`, the listing includes the zone's RRsets that the view lacks."""
        self._zone = zone
        self._own = zone.own
        self._rrtype = rrtype
        self._lists_hidden = hidden or only_differences
        self._only_differences = only_differences
        self._own_aliases = self._own.aliases()
        self._base_aliases = zone.base.aliases()

    def nodes(self, after: bytes | None) -> Iterator[tuple[bytes, Node]]:
        """Yield the names to list, with what the view shows there."""
        zone = self._zone
        if not self._lists_hidden:
            return zone.walk_annotated(after)
        base = () if self._only_differences else zone.base.walk_annotated(after)
        pairs = pair_walks(base, self._own.walk_annotated(after))
        return ((owner, zone.annotated_node(owner) if own else node) for owner, node, own in pairs)

    def describe(self, owner: bytes, shown: Iterable[UserRRset]) -> list[UserRRset]:
        """Return the RRsets to list for a name, given those that the view shows."""
        own = self._own.annotated_node(owner)
        if not own:
            inherited = () if self._only_differences else shown
            return [replace(rrset, state=RRsetState.INHERITED) for rrset in inherited]
        base = without_placeholder(self._zone.base.node(owner) or {})
        by_type = {rrset.type: rrset for rrset in shown}
        rrtypes = {*map(annotated_type, self._zone.annotated_node(owner)), *base}
        if ALIAS_TYPE not in by_type:  # The annotation belongs to an ALIAS that `describe_aliases` lists.
            rrtypes.discard(ALIAS)
        if self._only_differences:  # A mark is listed even if the zone has nothing to hide at the moment.
            marks = hidden_types(own) - ({WHOLE_NAME} if base else set())
            rrtypes |= marks - set(ADDRESS_TYPES if owner in self._own_aliases else ())
        listed = []
        for rrtype in sorted(rrtype for rrtype in rrtypes if self._rrtype in (None, rrtype)):
            state = rrset_state(base, own, rrtype, is_apex=owner == self._zone.apex)
            rrset = by_type.get(type_name(rrtype))
            if rrset is None and state is RRsetState.HIDDEN and self._lists_hidden:
                rrset = replace(hidden_rrset(owner, rrtype), ttl=base[rrtype].ttl if rrtype in base else 0)
            elif rrset is not None and rrtype not in base and rrtype not in own:  # It has only an annotation.
                state = RRsetState.ADDED if rrtype in map(annotated_type, own) else RRsetState.INHERITED
            if rrset is not None:
                listed.append(_with_state(rrset, state, rrtype, base.get(rrtype)))
        if not self._only_differences:
            return listed
        return self._differences(owner, [*listed, *self._hidden_annotations(owner, rrtypes)])

    def _hidden_annotations(self, owner: bytes, shown_types: set[int]) -> Iterator[UserRRset]:
        """Yield the RRsets that consist of an annotation in the zone, which the variant has removed."""
        for kind, rrset in sorted(self._own.annotated_node(owner).items()):
            rrtype = annotated_type(kind)
            if rrset != NO_ANNOTATION or rrtype in shown_types or self._rrtype not in (None, rrtype):
                continue
            if rrtype != ALIAS or owner not in self._base_aliases:
                yield hidden_rrset(owner, rrtype)

    def _differences(self, owner: bytes, rrsets: Iterable[UserRRset]) -> list[UserRRset]:
        """Return those of a name's RRsets that differ in any way, with the zone's annotation of each."""
        base = self._zone.base.annotated_node(owner)
        own = self._own.annotated_node(owner)
        base_annotations = {
            type_name(rrtype): annotated_rrset(owner, base, rrtype)
            for rrtype in map(annotated_type, filter(is_annotation, base))
        }
        annotated_by_variant = {type_name(annotated_type(kind)) for kind in filter(is_annotation, own)}
        differing = []
        for rrset in rrsets:
            if rrset.state is RRsetState.INHERITED and rrset.type not in annotated_by_variant:
                continue
            in_zone = base_annotations.get(rrset.type)
            if in_zone is None:
                differing.append(rrset)
            else:
                differing.append(
                    replace(rrset, zone_comments=in_zone.comments, zone_disabled=in_zone.disabled)
                )
        return differing

    def describe_aliases(self, shown: Iterable[UserRRset], name: bytes | None) -> list[UserRRset]:
        """Return the ALIAS records to list, given those that the view shows."""
        by_name = {rrset.name: rrset for rrset in shown}
        listed = []
        for owner in {**self._base_aliases, **self._own_aliases}:
            rrset = by_name.get(name_to_text(owner))
            base_alias = self._base_aliases.get(owner)
            if rrset is None:
                if base_alias is not None and self._lists_hidden and name in (None, owner):
                    hidden = UserRRset(name_to_text(owner), ALIAS_TYPE, base_alias.ttl, data=())
                    listed.append(_with_zone_alias(hidden, RRsetState.HIDDEN, base_alias))
            elif owner in self._own_aliases:
                overrides = base_alias is not None or has_addresses(self._zone.base.node(owner) or {})
                state = RRsetState.OVERRIDDEN if overrides else RRsetState.ADDED
                listed.append(_with_zone_alias(rrset, state, base_alias))
            else:
                listed.append(replace(rrset, state=RRsetState.INHERITED))
        if not self._only_differences:
            return listed
        return [each for rrset in listed for each in self._differences(name_from_text(rrset.name), [rrset])]


def _with_state(rrset: UserRRset, state: RRsetState, rrtype: int, base: RRset | None) -> UserRRset:
    if base is None or state is RRsetState.INHERITED:
        return replace(rrset, state=state)
    zone_data = tuple(format_rdata(rrtype, rdata) for rdata in base.rdatas)
    return replace(rrset, state=state, zone_data=zone_data, zone_ttl=base.ttl)


def _with_zone_alias(rrset: UserRRset, state: RRsetState, base: Alias | None) -> UserRRset:
    if base is None:
        return replace(rrset, state=state)
    return replace(rrset, state=state, zone_data=(base.target,), zone_ttl=base.ttl)


def match_client(
    settings: LmdbSettings, zone: LmdbZone, views: Collection[str], address_untrusted: str
) -> ViewMatch | None:
    """Return the one of `views` whose variant of the zone a client sees, if there is one.

    Raises `InputError`, or `ZoneError.NotFound` if the zone doesn't exist for the client.
    """
    address = ip_address(parse_address(address_untrusted)).packed
    matches = ViewTable(VIEW_DEFINITIONS.all(settings)).matches(address)
    if not zone.settings.exists_in(tuple(match.view for match in matches)):
        reason = f"{name_to_text(zone.apex)} doesn't exist for {ip_address(address)}"
        raise ZoneError.NotFound(f"{reason}, only in {' and '.join(zone.settings.views)}")
    return next((match for match in matches if match.view in views), None)
