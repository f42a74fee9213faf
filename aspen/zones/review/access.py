"""Checks that a zone's settings and the views fit together.

The two are separate lists. A zone's rules admit a server, but only a view's key or secondary gives its
transfers and updates a view. If the lists drift apart, those stop working.
"""

from __future__ import annotations

from collections.abc import Iterator
from ipaddress import ip_address

from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.update_rules import has_self_rule
from aspen.dns.zones.variant_name import ZoneName
from aspen.operations.findings import ZoneFinding
from aspen.operations.zone_data import ZoneSettings
from aspen.state.settings import LmdbSettings
from aspen.state.zones.audiences import Audiences
from aspen.state.zones.tsig_keys import TsigKeys
from aspen.zones.review.peers import Peer, allowed_peers, key_holder, notified_peers
from aspen.zones.review.subject import Subject

# --- zones that exist only in some views --------------------------------------------------------


def _updaters(subject: Subject, settings: ZoneSettings) -> Iterator[Peer]:
    yield from allowed_peers(settings.update_acl, settings.update_keys)
    if (settings.update_self or settings.update_selfsub) and subject.reader.may_list_keys:
        for key in TsigKeys(LmdbSettings(subject.zones.store)).all():
            if has_self_rule(settings, subject.zone.apex, key.name):
                yield key_holder(name_to_text(key.name))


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
