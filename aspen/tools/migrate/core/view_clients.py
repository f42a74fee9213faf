"""Translates the `match-clients` of BIND's views into the networks, keys and secondaries of Aspen's views.

BIND takes the first view that matches, and Aspen the longest network. Each view therefore gets exactly the
addresses that reach it in BIND, after negations and earlier views. These sets don't overlap, so the two rules
agree. The view that has most of the internet is the *default view*. Its version of a zone becomes the zone
itself, so it needs networks only if it has forwarding rules.

BIND also chooses the view of a transfer or an update by its address, but Aspen only by a key or a listed
secondary. `routed_requests` tells which of these requests reach a view, so that the others can be refused.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from ipaddress import ip_network
from itertools import count
from typing import Final

from aspen.base.limits import DNS_LABEL_BYTES
from aspen.base.networks import is_negated
from aspen.dns.wire.notification import parse_target
from aspen.tools.migrate.core.access import EVERYWHERE, NOWHERE, Access, Addresses
from aspen.tools.migrate.core.bind import BindTranslation
from aspen.tools.migrate.core.description import ViewDescription, key_of
from aspen.tools.migrate.core.findings import Consequence, Finding

# If BIND lets at most this many adjacent addresses transfer or update a view, they become its secondaries.
_MIGRATE_SECONDARY_NETWORK_ADDRESSES: Final = 8

_INVALID_IN_NAME: Final = re.compile(r"[^a-z0-9_-]+")
_NUMBER_CHARS: Final = 4
"""The room for a suffix such as `-2`, which makes a name unique."""


def default_view(views: Sequence[BindTranslation]) -> BindTranslation | None:
    return next((view for view in views if view.clients.unsigned.is_most_of_internet), None)


def describe_views(views: Sequence[BindTranslation], findings: list[Finding]) -> dict[str, ViewDescription]:
    """Return Aspen's view for each of BIND's, by BIND's name."""
    default = default_view(views)
    keys = _assign_keys(views, findings)
    described: dict[str, ViewDescription] = {}
    for view in views:
        name = _unique_name(view.name, {other.name for other in described.values()})
        description = ViewDescription(name, keys=tuple(keys[view.name]))
        if view is not default or view.server.forwards:
            description.networks = _networks(view.clients.unsigned, described.values())
        if view is not default:
            candidates = dict.fromkeys(_secondaries(view, description.keys))
            description.secondaries = tuple(host for host in candidates if _always_gets(host, view, keys))
        if name != view.name.lower():
            findings.append(Finding(Consequence.NOTE, f"view {view.name} is called {name} in Aspen"))
        described[view.name] = description
    return described


def _networks(clients: Addresses, others: Collection[ViewDescription]) -> tuple[str, ...]:
    """Return a view's networks. Two views can't list the same one, even if their exceptions differ."""
    taken = {entry for other in others for entry in other.networks if not is_negated(entry)}
    entries = clients.entries()
    return tuple(entries if taken.isdisjoint(entries) else clients.networks())


def _unique_name(text: str, taken: Collection[str]) -> str:
    name = _INVALID_IN_NAME.sub("-", text.lower()).strip("_-")[: DNS_LABEL_BYTES - _NUMBER_CHARS] or "view"
    if name not in taken:
        return name
    return next(candidate for number in count(2) if (candidate := f"{name}-{number}") not in taken)


def _assign_keys(views: Sequence[BindTranslation], findings: list[Finding]) -> dict[str, list[str]]:
    """Return the keys of each view. In Aspen, a key selects the same view from every address."""
    assigned: dict[str, list[str]] = {view.name: [] for view in views}
    for key in sorted({key for view in views for key in view.clients.by_key}):
        if all(view.clients.addresses(key) == view.clients.unsigned for view in views):
            continue  # The address alone decides.
        chosen = next((view for view in views if view.clients.addresses(key).is_most_of_internet), None)
        if chosen is None or not chosen.clients.needs_key(key):
            findings.append(
                Finding(
                    Consequence.REFUSED,
                    f"the key {key} selects no view, because in BIND that also depends on the address",
                )
            )
            continue
        if chosen is default_view(views) and chosen.allows_updates_with(key):
            # If a view had the key, its updates would go to a variant that no unsigned query reaches.
            findings.append(
                Finding(
                    Consequence.REFUSED,
                    f"the key {key} selects no view, so that it updates the zones themselves. Unlike in "
                    "BIND, queries with this key get the view of their address",
                )
            )
            continue
        assigned[chosen.name].append(key)
        if exceptions := ~chosen.clients.addresses(key):
            findings.append(
                Finding(
                    Consequence.WIDER_ACCESS,
                    f"the key {key} selects view {chosen.name} from every address, but in BIND not from "
                    f"{exceptions.summary()}",
                )
            )
    return assigned


def _secondaries(view: BindTranslation, view_keys: Collection[str]) -> Iterator[str]:
    """Yield the single machines among a view's clients that BIND notifies, or lets transfer or update.

    A machine that uses one of the view's keys is left out, because the key already selects the view.
    """
    for zone in view.zones:
        notified = (parse_target(entry).host for entry in zone.also_notify if key_of(entry) not in view_keys)
        yield from (host for host in notified if host in view.clients.unsigned)
        own = zone.own_access
        for access, listed in ((zone.access.transfers, own.transfers), (zone.access.updates, own.updates)):
            for key in (None, *(key for key in access.by_key if key not in view_keys)):
                # The pieces into which an earlier view cuts a network don't count as single machines.
                hosts = _single_machines(listed.addresses(key) & view.match.certain.unsigned)
                allowed = access.addresses(key) & view.clients.unsigned
                yield from (host for host in hosts if host in allowed)


def _single_machines(addresses: Addresses) -> Iterator[str]:
    for part in addresses.split():
        if part.size <= _MIGRATE_SECONDARY_NETWORK_ADDRESSES:
            yield from (str(host) for text in part.networks() for host in ip_network(text))


def _always_gets(host: str, view: BindTranslation, assigned_keys: Mapping[str, Collection[str]]) -> bool:
    """Return False if a key that selects no view in Aspen takes a machine to another view in BIND.

    As a secondary of `view`, the machine would get that view with this key too, and might publish it.
    """
    unassigned = set(view.clients.by_key).difference(*assigned_keys.values())
    return all(host in view.clients.addresses(key) for key in unassigned)


def routed_requests(view: ViewDescription, views: Mapping[str, ViewDescription]) -> Access:
    """Return the transfers and updates for which Aspen chooses `view`, which is one of `views`."""
    all_keys = (key for other in views.values() for key in other.keys)
    by_key = {key: EVERYWHERE if key in view.keys else NOWHERE for key in all_keys}
    return Access(Addresses.parse_all(view.secondaries), by_key)
