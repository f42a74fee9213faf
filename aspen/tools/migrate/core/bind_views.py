"""Merges the translations of all of BIND's views into one `ServerDescription`.

`view_clients` translates who is in each view. This module turns the copies that the views have of a zone into
one zone and its variants:

- The default view's copy becomes the zone. Each other copy becomes a variant, unless it is the same.
- If the default view lacks the zone, it exists only in the views that have it. If their copies differ, the
  zone has only what they have in common. No view's own records can then reach a client of another view.
- A zone and its variants share their ACLs. These allow what BIND allows in any view, provided that Aspen
  serves the request from the right copy. The clients of a view that lacks a public zone are refused,
  unless BIND resolves its names for them.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import reduce
from operator import or_
from typing import NamedTuple

from msgspec.structs import replace

from aspen.dns.dnssec.keys import StoredKey
from aspen.dns.dnssec.records import DNSKEY
from aspen.dns.wire.message import NS, SOA
from aspen.dns.wire.name import label_offsets, name_from_text
from aspen.dns.zones.rules import ZoneRecord
from aspen.tools.migrate.core import content
from aspen.tools.migrate.core.access import EVERYONE, NOBODY, Access
from aspen.tools.migrate.core.access_lists import query_acl_error
from aspen.tools.migrate.core.bind import BindTranslation, BindZone, ZoneAccess
from aspen.tools.migrate.core.description import (
    KeyDescription,
    RRsetKey,
    ServerDescription,
    ViewDescription,
    ZoneDescription,
    bounded,
    is_within,
)
from aspen.tools.migrate.core.differences import differing_rrsets
from aspen.tools.migrate.core.findings import Consequence, Finding
from aspen.tools.migrate.core.view_clients import default_view, describe_views, routed_requests


class _Copy(NamedTuple):
    """A zone as one of BIND's views has it."""

    view: BindTranslation
    zone: BindZone

    @property
    def description(self) -> ZoneDescription:
        return self.zone.description

    @property
    def is_dynamic(self) -> bool:
        return bool(self.zone.access.updates)

    def shares_zone_with(self, other: _Copy) -> bool:
        """Return True if BIND has a single zone for both views, as with `in-view`."""
        return self.zone.scope.blocks[0] is other.zone.scope.blocks[0]


def merge_views(views: Sequence[BindTranslation], selected: Collection[str]) -> ServerDescription:
    """Describe a server with several views. The zones whose names are `selected` must have their records."""
    server = ServerDescription(views[0].server.address)
    server.findings += _labelled({view.name: view.server.findings for view in views})
    server.findings += _forwarding_findings(views)
    server.keys = _merge_keys(views, server.findings)
    described = describe_views(views, server.findings)
    for description in described.values():
        description.keys = tuple(key for key in description.keys if key in server.keys)
    default = default_view(views)
    server.views = [
        described[view.name]
        for view in views
        if view is not default or described[view.name].keys or view.server.forwards
    ]
    server.forwards = [
        dataclasses.replace(rule, view=described[view.name].name)
        for view in views
        for rule in view.server.forwards
    ]
    copies: dict[str, list[_Copy]] = {}
    for view in views:
        for zone in view.zones:
            if zone.description.name in selected:
                copies.setdefault(zone.description.name, []).append(_Copy(view, zone))
    for zone_copies in copies.values():
        server.zones.append(_ZoneMerger(zone_copies, views, described, server.keys).merge())
    return server


def _labelled(findings_by_view: Mapping[str, Sequence[Finding]]) -> Iterator[Finding]:
    """Yield each finding once. Unless all these views have it, it starts with the names of those that do."""
    for finding in dict.fromkeys(finding for findings in findings_by_view.values() for finding in findings):
        names = [name for name, findings in findings_by_view.items() if finding in findings]
        label = "" if len(names) == len(findings_by_view) else f"view {', '.join(names)}: "
        yield Finding(finding.consequence, label + finding.message)


def _forwarding_findings(views: Sequence[BindTranslation]) -> Iterator[Finding]:
    """Say how to replace each view's recursion. A migration can't do it, because it takes node settings."""
    recursive = [view for view in views if view.recursion_clients()]
    for view in recursive:
        clients = view.recursion_clients()
        if clients.is_most_of_internet:
            yield Finding(
                Consequence.NOT_MOVED,
                f"view {view.name}: BIND resolves names for everyone, but Aspen only for your own networks",
            )
            continue
        resolvers = ", ".join(view.forwarders()) or "your resolvers"
        yield Finding(
            view.loss_of_recursion(),
            f"view {view.name}: to keep resolving other names for its clients, add "
            f"{', '.join(clients.entries())} to each node's `forward_for`, with {resolvers} in `resolvers`",
        )
    if len({tuple(view.forwarders()) for view in recursive}) > 1:
        names = ", ".join(view.name for view in recursive)
        yield Finding(
            Consequence.NOTE,
            f"the views {names} use different forwarders, but a node has one list of `resolvers`",
        )


def _merge_keys(views: Sequence[BindTranslation], findings: list[Finding]) -> dict[str, KeyDescription]:
    """Return the keys of all views. A key has the update rules of the first view in which it may update."""
    definitions: dict[str, list[KeyDescription]] = {}
    for view in views:
        for name, key in view.server.keys.items():
            definitions.setdefault(name, []).append(key)
    keys = {}
    for name, found in definitions.items():
        if len({(key.algorithm, key.secret) for key in found}) > 1:
            findings.append(
                Finding(
                    Consequence.NOT_MOVED,
                    f"the key {name} was not moved, because the views have different keys of that name",
                )
            )
            continue
        updating = (view for view in views if view.allows_updates_with(name))
        keys[name] = next((view.server.keys[name] for view in updating), found[0])
    return keys


class _ZoneMerger:
    """Merges the copies of one zone."""

    def __init__(
        self,
        copies: Sequence[_Copy],
        views: Sequence[BindTranslation],
        described: Mapping[str, ViewDescription],
        keys: Mapping[str, KeyDescription],
    ) -> None:
        self._all_copies = copies
        self._views = views
        self._described = described
        self._keys = keys
        self._default = default_view(views)
        self._main = next((copy for copy in copies if copy.view is self._default), copies[-1])
        """The copy that supplies the SOA record, the DNSSEC keys and the settings that aren't merged."""
        self._findings = list(_labelled({copy.view.name: copy.description.findings for copy in copies}))
        self._errors = {copy.view.name: error for copy in copies if (error := self._error(copy))}
        self._copies = [copy for copy in copies if copy.view.name not in self._errors]
        """The copies that can be moved."""
        self._separate = [copy for copy in self._copies if self._is_separate(copy)]
        """The copies whose clients must be served from a variant."""
        self._has_common_part = bool(self._separate) and self._main.view is not self._default
        if self._has_common_part:
            self._separate = self._copies
        self._is_view_only = self._may_be_view_only()

    def merge(self) -> ZoneDescription:
        main = self._main.description
        zone = dataclasses.replace(main, findings=self._findings)
        if self._has_common_part:
            zone.records = self._common_records()
            zone.comments = {}
            zone.reference = "none"
        zone.variants = [
            self._variant(copy)
            for copy in self._all_copies
            if copy is not self._main or self._has_common_part
        ]
        serials = (copy.description.serial for copy in self._copies)
        zone.announced_serials = tuple(serial for serial in serials if serial is not None)
        zone.is_exact_copy &= not self._separate
        self._merge_settings(zone)
        if not self._is_view_only:
            self._findings += self._absence_findings()
        self._findings += self._update_findings()
        return zone

    # --- records ------------------------------------------------------------------------------

    def _is_separate(self, copy: _Copy) -> bool:
        """Return True if a copy differs from the main one, or if dynamic updates may make it differ."""
        main = self._main
        if copy.shares_zone_with(main):
            return False
        if copy.is_dynamic or main.is_dynamic or copy.description.primaries != main.description.primaries:
            return True
        return bool(differing_rrsets(copy.description.records, main.description.records))

    def _error(self, copy: _Copy) -> str:
        """Return the reason, if any, why a copy other than the main one can't be moved."""
        main = self._main.description
        own = copy.description
        if copy.shares_zone_with(self._main):
            return ""
        if own.error:
            return own.error
        if _is_signed(own) and not _is_signed(main):
            return f"it is signed, but in view {self._main.view.name} it isn't, and variants share their keys"
        if not self._is_separate(copy):
            return ""
        if own.primaries or main.primaries:
            return f"it differs from view {self._main.view.name}, and a secondary zone can't have variants"
        if main.presigned:
            return f"it differs from view {self._main.view.name}, whose DNSSEC keys can't be moved"
        return ""

    def _common_records(self) -> list[ZoneRecord]:
        """Return the RRsets that all copies have, and the two that every zone needs."""
        main = self._main.description
        differing: set[RRsetKey] = set()
        for copy in self._copies:
            differing |= differing_rrsets(copy.description.records, main.records)
        differing -= {(main.apex, SOA), (main.apex, NS)}
        return [record for record in main.records if (record.owner, record.rrtype) not in differing]

    def _variant(self, copy: _Copy) -> ZoneDescription:
        main = self._main.description
        variant = dataclasses.replace(
            copy.description,
            view=self._described[copy.view.name].name,
            error=self._errors.get(copy.view.name, ""),
            findings=[],
        )
        if variant.error:
            variant.error += ". The view's clients are refused"
            return variant
        if _signing_keys(variant) != _signing_keys(main):
            variant.findings.append(
                Finding(
                    Consequence.BOGUS if _is_signed(variant) else Consequence.NOTE,
                    f"Aspen signs it with the keys of view {self._main.view.name}, but BIND "
                    + (
                        "with others: replace the trust anchors" if _is_signed(variant) else "doesn't sign it"
                    ),
                )
            )
            variant.uncompared += (DNSKEY,)
        if variant.records and (main.apex, SOA) in differing_rrsets(variant.records, main.records):
            variant.findings.append(
                Finding(Consequence.NOTE, f"it gets the SOA record of view {self._main.view.name}")
            )
            variant.uncompared += (SOA,)
        if not main.presigned and not main.primaries:
            soa = [record for record in main.records if record.rrtype == SOA]
            own = [record for record in variant.records if not content.is_from_signer(record, main.apex)]
            variant.records = soa + [record for record in own if record.rrtype != SOA]
        variant.signing_keys = main.signing_keys
        variant.presigned = main.presigned
        return variant

    # --- access -------------------------------------------------------------------------------

    def _routed_to(self, copies: Sequence[_Copy]) -> Access:
        """Return the transfers and updates for which Aspen chooses the view of one of these copies."""
        views = (self._described[copy.view.name] for copy in copies)
        return reduce(or_, (routed_requests(view, self._described) for view in views), NOBODY)

    def _may_be_view_only(self) -> bool:
        """Return True if the zone should exist only in its views. Report it if that would break a client."""
        if self._main.view is self._default or len(self._all_copies) == len(self._views):
            return False
        if self._separate:
            return True  # Requests must select a view in any case.
        routed = self._routed_to(self._copies)
        for copy in self._copies:
            _, transfers, updates = copy.zone.access
            if self._lacking_views_answer():
                # Those answers matter more than unsigned transfers, which BIND used to allow by default.
                keys = transfers.keys()
                transfers = Access(by_key={key: transfers.addresses(key) for key in keys})
            if lost := (updates | transfers) - routed:
                self._findings.append(
                    Finding(
                        Consequence.NOTE,
                        f"it has a query ACL instead of views, because updates or transfers {lost.summary()} "
                        "select no view. To change that, require a key of `match-clients` for them",
                    )
                )
                return False
        return True

    def _admits_whole_view(self, copy: _Copy) -> bool:
        """Return True if BIND answers every query for which Aspen chooses the copy's view."""
        by_key = routed_requests(self._described[copy.view.name], self._described).by_key
        in_view = Access(copy.view.clients.unsigned, by_key)
        return not in_view - copy.zone.access.queries

    def _merge_settings(self, zone: ZoneDescription) -> None:
        queries = reduce(or_, (copy.zone.access.queries for copy in self._copies), NOBODY)
        for view in self._lacking_views():
            queries |= self._resolving_clients(view)
        transfers = self._routable("transfers", lambda copy: copy.zone.access.transfers)
        updates = self._routable("updates", self._updates)
        if self._is_view_only:
            access = ZoneAccess(*map(self._without_foreign_keys, (queries, transfers, updates)))
        else:
            queries |= self._served_alike(lambda access: access.queries)
            transfers |= self._served_alike(lambda access: access.transfers) - self._routed_to(self._separate)
            access = ZoneAccess(queries, transfers, updates)
        needs_no_acl = (
            self._is_view_only and not self._errors and all(map(self._admits_whole_view, self._copies))
        )
        (access._replace(queries=EVERYONE) if needs_no_acl else access).apply_to(zone, self._findings)
        zone.error = zone.error or query_acl_error(queries)
        if self._is_view_only:
            views = sorted(self._described[copy.view.name].name for copy in self._all_copies)
            zone.settings = replace(zone.settings, views=tuple(views))
        self._findings += self._undecided_findings(access)
        notify = [target for copy in self._copies for target in copy.description.settings.notify]
        zone.settings = replace(zone.settings, notify=bounded(notify, "notify", self._findings))
        if len({copy.description.settings.rotate_addresses for copy in self._copies}) > 1:
            self._findings.append(
                Finding(Consequence.NOTE, f"all views get the rrset-order of view {self._main.view.name}")
            )

    def _updates(self, copy: _Copy) -> Access:
        """Return who may update a copy, except for keys whose rules come from another view."""
        updates = copy.zone.access.updates
        by_key = dict(updates.by_key)
        for name in filter(updates.needs_key, updates.by_key):
            key = self._keys.get(name)
            if key is not None and key.update_rules != copy.view.server.keys[name].update_rules:
                by_key[name] &= updates.unsigned
                self._findings.append(
                    Finding(
                        Consequence.REFUSED,
                        f"view {copy.view.name}: the key {name} may not update it, because the key has other "
                        "update rules in another view",
                    )
                )
        return Access(updates.unsigned, by_key)

    def _routable(self, kind: str, allowed_in: Callable[[_Copy], Access]) -> Access:
        """Return the requests that BIND allows, and that Aspen serves from the same copy. Report the rest."""
        to_variant = {
            copy.view.name: routed_requests(self._described[copy.view.name], self._described)
            for copy in self._separate
        }
        to_zone = ~reduce(or_, to_variant.values(), NOBODY)
        if self._is_view_only:
            to_zone &= self._routed_to(self._copies)
        routable = NOBODY
        for copy in self._copies:
            allowed = allowed_in(copy)
            routed = to_variant.get(copy.view.name, to_zone)
            routable |= allowed & routed
            if refused := allowed - routed:
                self._findings.append(
                    Finding(
                        Consequence.REFUSED,
                        f"view {copy.view.name}: {kind} {refused.summary()} are refused, because they would "
                        "reach another view: give the view their key or their address with `aspen view set`, "
                        "and then allow them",
                    )
                )
        return routable

    def _without_foreign_keys(self, access: Access) -> Access:
        """Drop the exceptions for keys that select a view in which the zone doesn't exist."""
        foreign = {key for view in self._lacking_views() for key in self._described[view.name].keys}
        return Access(
            access.unsigned, {key: value for key, value in access.by_key.items() if key not in foreign}
        )

    def _served_alike(self, allowed_by: Callable[[ZoneAccess], Access]) -> Access:
        """Return the requests that get the zone's own records in every view that they may reach."""
        if all(view.clients == view.possible_clients for view in self._views):
            return NOBODY  # Each request is already accounted for by its own view.
        separate = {copy.view.name for copy in self._separate}
        allowed = {
            copy.view.name: allowed_by(copy.zone.own_access)
            for copy in self._copies
            if copy.view.name not in separate
        }
        requests = reduce(or_, (view.match.certain for view in self._views))
        for view in self._views:
            requests -= view.possible_clients - allowed.get(view.name, NOBODY)
        return requests

    def _undecided_findings(self, merged: ZoneAccess) -> Iterator[Finding]:
        """Report the requests that are refused because their view is unknown."""
        for view, zone in self._copies:
            undecided = zone.own_access.limited_to(view.possible_clients - view.clients)
            for kind, in_bind, in_aspen in zip(ZoneAccess._fields, undecided, merged, strict=True):
                if refused := in_bind - in_aspen:
                    yield view.undecided_finding(f"view {view.name}: {kind}", refused)

    # --- views that lack the zone -------------------------------------------------------------

    def _lacking_views(self) -> list[BindTranslation]:
        return [view for view in self._views if all(copy.view is not view for copy in self._all_copies)]

    def _has_parent_zone(self, view: BindTranslation) -> bool:
        apex = self._main.description.apex
        ancestors = {apex[offset:] for offset in label_offsets(apex) if offset}
        return any(zone.description.apex in ancestors for zone in view.zones)

    def _lacking_views_answer(self) -> bool:
        """Return True if a query ACL would take answers away from the clients of other views."""
        return any(
            self._has_parent_zone(view) or view.server.forwards or view.loss_of_recursion().needs_action
            for view in self._lacking_views()
        )

    def _resolving_clients(self, view: BindTranslation) -> Access:
        """Return the clients for which a view looks up a public zone like any resolver on the internet."""
        main = self._main.zone
        is_forwarded = any(
            is_within(main.description.apex, name_from_text(rule.suffix)) for rule in view.server.forwards
        )
        if (
            is_forwarded
            or self._has_parent_zone(view)
            or not main.access.queries.unsigned.is_most_of_internet
        ):
            return NOBODY
        # The resolver doesn't pass its client's key on.
        return view.recursion_access() & Access(main.own_access.queries.unsigned)

    def _absence_findings(self) -> Iterator[Finding]:
        """Report the views that lack the zone, but in which BIND doesn't simply refuse its names."""
        for view in self._lacking_views():
            is_forwarded = any(rule.suffix == self._main.description.name for rule in view.server.forwards)
            if is_forwarded or not view.clients:
                continue
            lacks_it = f"view {view.name} lacks it"
            refused = f"{lacks_it}, so its clients are refused"
            if self._has_parent_zone(view):
                yield Finding(Consequence.REFUSED, f"{refused}, but BIND answers them from a parent zone")
            elif view.recursion_clients() - self._resolving_clients(view).unsigned:
                yield Finding(view.loss_of_recursion(), f"{refused}, but BIND resolves its names for them")
            elif view.recursion_clients():
                yield Finding(
                    Consequence.NOTE, f"{lacks_it} and resolves its names, so its clients get the public zone"
                )

    # --- dynamic updates ----------------------------------------------------------------------

    def _update_findings(self) -> Iterator[Finding]:
        """Report the views that see other dynamic updates than in BIND."""
        separate = {copy.view.name for copy in self._separate}
        for copy in self._copies:
            if not copy.is_dynamic:
                continue
            name = copy.view.name
            others = [other for other in self._copies if other is not copy]
            sharing = [other.view.name for other in others if other.shares_zone_with(copy)]
            inheriting = [other.view.name for other in others if not other.shares_zone_with(copy)]
            routed = routed_requests(self._described[name], self._described)
            if copy.zone.access.updates & routed:
                only_variant = f"view {name}: updates with its keys or from its secondaries go to its variant"
                if sharing:
                    yield Finding(
                        Consequence.DIFFERENT_ANSWERS,
                        f"{only_variant}, so unlike in BIND, they don't show in view {', '.join(sharing)}",
                    )
                elif name not in separate and not self._is_view_only and copy.zone.access.transfers - routed:
                    yield Finding(
                        Consequence.DIFFERENT_ANSWERS, f"{only_variant}, so all other secondaries miss them"
                    )
            if inheriting and name not in separate:
                yield Finding(
                    Consequence.WIDER_ACCESS,
                    f"view {name}: updates will also show in view {', '.join(inheriting)}, unlike in BIND",
                )


def _is_signed(zone: ZoneDescription) -> bool:
    return bool(zone.signing_keys) or zone.presigned


def _signing_keys(zone: ZoneDescription) -> tuple[set[StoredKey], bool]:
    return set(zone.signing_keys), zone.presigned
