"""Checks that a zone's settings and the views fit together.

The two are separate lists. A zone's rules admit a server, but only a view's key or secondary gives its
transfers and updates a view. If the lists drift apart, updates become public or stop working.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from ipaddress import ip_address
from typing import Final, NamedTuple

from aspen.base.networks import networks
from aspen.dns.answer.zone_check import ZoneFinding
from aspen.dns.wire.name import name_from_text, name_to_text
from aspen.dns.zones.audience import Audience
from aspen.dns.zones.update_rules import has_self_rule
from aspen.dns.zones.variant_name import ZoneName
from aspen.dns.zones.zone import ZoneSettings
from aspen.state.settings import LmdbSettings
from aspen.state.zones.audiences import Audiences
from aspen.state.zones.tsig_keys import TsigKeys
from aspen.zones.review.peers import Peer, allowed_peers, key_holder, notified_peers
from aspen.zones.review.subject import Subject

_ACME_LABEL: Final = "_acme-challenge."

# --- updates ------------------------------------------------------------------------------------


def _updaters(subject: Subject, settings: ZoneSettings) -> Iterator[Peer]:
    yield from allowed_peers(settings.update_acl, settings.update_keys)
    if settings.update_self or settings.update_selfsub:
        for key in TsigKeys(LmdbSettings(subject.zones.store)).all():
            if has_self_rule(settings, subject.zone.apex, key.name):
                yield key_holder(name_to_text(key.name))


def _is_for_acme(subject: Subject, peer: Peer) -> bool:
    """Return True for a key that may change only ACME challenges, which have to be public."""
    key = TsigKeys(LmdbSettings(subject.zones.store)).get(name_from_text(peer.key)) if peer.key else None
    rules = () if key is None else key.update_rules
    return all(name.startswith(_ACME_LABEL) for name in rules or [peer.key])


def _public_updates(subject: Subject, peer: Peer) -> ZoneFinding:
    summary = f"updates by {peer.description} select no view, so they change the zone for all of its clients"
    option = "--key" if peer.key else "--key or --secondary"
    advice = f": to keep them private, add the sender to a view with {option} of `aspen view set`"
    return subject.warning("public-updates", summary, advice)


def check_updaters(subject: Subject) -> Iterator[ZoneFinding | None]:
    """Report the updaters that change the zone itself, although they may be meant for one of its variants."""
    zone = subject.zone
    variants = [
        each.view for each in zone.variants if subject.reader.may_read(ZoneName(zone.apex, each.view))
    ]
    if zone.view or zone.settings.views or not variants:
        return
    views = subject.audiences.views
    inside = [networks(views[name].networks) for name in variants if name in views]
    for peer in _updaters(subject, zone.settings):
        addresses = peer.selected_views(views).get("")
        if (
            addresses
            and (peer.key or any(map(addresses.overlaps, inside)))
            and not _is_for_acme(subject, peer)
        ):
            yield _public_updates(subject, peer)
        yield None


# --- zones that exist only in some views --------------------------------------------------------


def _selects_zone(subject: Subject, peer: Peer) -> bool:
    return subject.zone.settings.exists_in(tuple(peer.selected_views(subject.audiences.views)))


def check_views_exist(subject: Subject) -> Iterator[ZoneFinding]:
    """Report the views that were deleted before the zone was restored."""
    if subject.zone.view:
        return
    for name in subject.zone.settings.views:
        if name not in subject.audiences.views:
            summary = f"the zone's view {name} no longer exists, so it gives the zone no clients"
            advice = f": create it with `aspen view set {name}`, or change the zone's --view"
            yield subject.warning("missing-view", summary, advice)


def check_rules_select_view(subject: Subject) -> Iterator[ZoneFinding | None]:
    settings = subject.zone.settings
    if subject.zone.view or not settings.views:
        return
    requests = {
        "transfers": allowed_peers(settings.transfer_acl, settings.transfer_keys),
        "updates": _updaters(subject, settings),
    }
    advice = f": add the sender with --key or --secondary of `aspen view set {settings.views[0]}`"
    for kind, peers in requests.items():
        for peer in peers:
            summary = f"{kind} by {peer.description} select none of the zone's views, so they get NOTAUTH"
            yield None if _selects_zone(subject, peer) else subject.warning("no-view", summary, advice)


def check_notify_targets(subject: Subject) -> Iterator[ZoneFinding]:
    settings = subject.zone.settings
    if subject.zone.view or not settings.views:
        return
    for peer in notified_peers(settings):
        if not _selects_zone(subject, peer):
            summary = (
                f"the NOTIFY target {peer.description} selects none of the zone's views, so it may be a "
                "server that shouldn't learn the zone's name: add a view's key, or make it a view's secondary"
            )
            yield subject.warning("no-view", summary)


def check_secondaries_can_query(subject: Subject) -> Iterator[ZoneFinding]:
    """Report the secondaries that can transfer the zone, but not check its serial."""
    names = subject.zone.settings.views
    if subject.zone.view or not names or not subject.reader.may_read_views:
        return
    views = subject.audiences.views
    clients = subject.audiences.with_settings(ZoneSettings(views=names)).addresses
    for name in filter(views.__contains__, names):
        for address in views[name].secondaries:
            if ip_address(address).packed not in clients:
                summary = (
                    f"the secondary {address} is outside the networks of the view {name}, so its unsigned "
                    "SOA queries don't find the zone: add it to those networks, or give it a key of the view"
                )
                yield subject.warning("secondary-outside-view", summary)


def check_variant_is_seen(subject: Subject) -> Iterator[ZoneFinding]:
    view = subject.zone.view
    if not view or not subject.audience.is_empty:
        return
    clients = subject.audiences.with_settings(ZoneSettings(), view)
    if not clients.is_empty:  # A view without any clients is still being set up.
        summary = f"no client of the view {view} may see the zone, so the variant is never served"
        yield subject.warning("unseen-variant", summary, ": change the zone's --view or --query-acl")


# --- the catalog --------------------------------------------------------------------------------


def check_catalog(subject: Subject) -> Iterator[ZoneFinding | None]:
    """Report a private zone that the catalog withholds from secondaries, or for the catalog, all of them."""
    apex = subject.zones.catalog()
    catalog = subject.zones.info(apex or b"")
    if apex is None or catalog is None or subject.zone.view or not subject.reader.may_read(ZoneName(apex)):
        return
    members = {subject.zone.apex: subject.zone.settings}
    if subject.zone.apex == apex:
        members = {name: info.settings for name, info in subject.zones.infos().items() if name != apex}
    for member, settings in members.items():
        if subject.audiences.with_settings(settings).is_public or not subject.reader.may_read(
            ZoneName(member)
        ):
            continue
        if left_out := _left_out(subject.audiences, catalog.settings, settings):
            name = name_to_text(member)
            summary = (
                f"{name} is private, so the catalog withholds it from {left_out.description}. If that "
                "secondary should have the zone, the zone's views and query ACL must admit it"
            )
            yield subject.warning("not-in-catalog", summary, _advice_to_admit(name, settings))
        yield None


def _advice_to_admit(name: str, settings: ZoneSettings) -> str:
    lists = []
    if settings.views:
        lists.append(f"--key or --secondary of `aspen view set {settings.views[0]}`")
    if settings.query_acl:
        lists.append(f"--query-acl of `aspen zone configure {name}`")
    return f": include it in {' and in '.join(lists)}"


def _left_out(audiences: Audiences, catalog: ZoneSettings, member: ZoneSettings) -> Peer | None:
    """Return a secondary that doesn't get a member, unless the operator has evidently chosen others."""
    if member.transfer_acl or member.transfer_keys or not member.enabled:
        return None
    peers = [*notified_peers(catalog), *allowed_peers(catalog.transfer_acl, catalog.transfer_keys)]
    audience = audiences.with_settings(member)
    outside = [peer for peer in peers if not peer.is_in(audience, audiences.views)]
    serves_view = bool(member.views) and len(outside) < len(peers)
    return outside[0] if outside and not serves_view else None


# --- what only a comparison reveals -------------------------------------------------------------


class EarlierAccess(NamedTuple):
    """The zones' settings and the views before a change."""

    settings: Mapping[bytes, ZoneSettings]
    audiences: Audiences

    def check_audience(self, subject: Subject) -> Iterator[ZoneFinding]:
        old = self.settings.get(subject.zone.apex)
        if old is None:
            return
        earlier = self.audiences.with_settings(old, subject.zone.view)
        has_new_servers = earlier.views is not None and bool(
            _servers(subject.audience, subject.audiences) - _servers(earlier, self.audiences)
        )
        if earlier.includes(subject.audience) and not has_new_servers:
            return
        clients = "everyone" if subject.audience.addresses.admits_everybody else "more clients than before"
        yield subject.warning("wider-audience", f"the private records are now visible to {clients}")

    def check_updaters(self, subject: Subject) -> Iterator[ZoneFinding | None]:
        """Report the updaters that have left a view, or that join a zone whose updaters use one.

        The zone needn't have a variant, because only the first update creates it.
        """
        zone = subject.zone
        old = self.settings.get(zone.apex)
        if old is None or zone.view or zone.settings.views:
            return
        earlier = {
            peer.description: peer.selected_views(self.audiences.views) for peer in _updaters(subject, old)
        }
        used_views = {view for selected in earlier.values() for view in selected if view}
        if not any(subject.reader.may_read(ZoneName(zone.apex, view)) for view in used_views):
            return
        for peer in _updaters(subject, zone.settings):
            public = peer.selected_views(subject.audiences.views).get("")
            public_before = earlier.get(peer.description, {}).get("")
            if (
                public
                and not (public_before and public_before.includes(public))
                and not _is_for_acme(subject, peer)
            ):
                yield _public_updates(subject, peer)
            yield None


def _servers(audience: Audience, audiences: Audiences) -> set[str]:
    """Describe the keys and secondaries of an audience's views."""
    return {server for name in audience.views or () for server in audiences.views[name].transfer_selectors()}
