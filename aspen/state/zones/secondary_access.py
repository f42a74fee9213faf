"""Decides which secondaries may transfer a zone, get its NOTIFY messages, and find it in the catalog.

A zone without its own transfer rules or NOTIFY targets inherits those of the catalog zone, but only for the
secondaries in its audience. Its own rules override its query ACL, as a hidden primary needs, but never its
views.

A secondary is given by its packed address and the name of its TSIG key, which is empty if it has none.
"""

from __future__ import annotations

import hashlib
from functools import cached_property, partial

import msgspec

from aspen.base.networks import is_negated, packed_address
from aspen.dns.answer.views import ViewTable
from aspen.dns.wire.name import name_from_text
from aspen.dns.wire.notification import parse_target
from aspen.dns.zones.acl import is_allowed
from aspen.dns.zones.views import ViewDefinition
from aspen.operations.zone_data import ZoneSettings
from aspen.state.zones.audiences import Audiences
from aspen.state.zones.catalog_copy import CatalogCopy
from aspen.state.zones.reader import LmdbZone, LmdbZones


class SecondaryAccess:
    """Like `Audiences`, an instance serves one request or one run of a task."""

    def __init__(self, zones: LmdbZones) -> None:
        self._zones = zones
        self._audiences = Audiences(zones)
        self._catalog = zones.catalog()
        catalog = zones.info(self._catalog or b"")
        self._inherited = ZoneSettings() if catalog is None else catalog.settings

    def may_transfer(self, settings: ZoneSettings, address: bytes, key: bytes) -> bool:
        if _has_rules(settings):
            rules = settings
            is_eligible = not settings.views or settings.exists_in(self._table.for_transfer(address, key))
        else:
            rules = self._inherited
            is_eligible = self._is_in_audience(settings, address, key)
        return is_eligible and is_allowed(rules.transfer_acl, rules.transfer_keys, address, key)

    def includes(self, settings: ZoneSettings, other: ZoneSettings) -> bool:
        """Return True if `settings` certainly admit every query and transfer that `other` admits."""
        if not (settings.enabled and other.enabled):
            return not other.enabled
        if not self._audiences.with_settings(settings).includes(self._audiences.with_settings(other)):
            return False
        if not _has_rules(other):
            return _includes_rules(settings if _has_rules(settings) else self._inherited, self._inherited)
        has_all_views = not settings.views or (bool(other.views) and set(settings.views) >= set(other.views))
        return has_all_views and _includes_rules(settings, other)

    def notify_targets(self, apex: bytes) -> tuple[str, ...]:
        """Return the secondaries to notify of a zone's changes."""
        info = self._zones.info(apex)
        if info is None:
            return ()
        settings = info.settings
        return settings.notify or tuple(filter(partial(self._may_notify, settings), self._inherited.notify))

    def copy_for(self, zone: LmdbZone, address: bytes, key: bytes) -> LmdbZone:
        """Return what a secondary gets if it transfers `zone`. Only the catalog differs from the original."""

        def is_listed(member: bytes) -> bool:
            info = self._zones.info(member)
            return info is not None and self._may_know(info.settings, address, key)

        return CatalogCopy(zone, is_listed) if zone.apex == self._catalog else zone

    def access_digest(self, settings: ZoneSettings) -> bytes:
        """Return text that changes if other secondaries may know of a zone. It is empty for a public one."""
        if self._audiences.with_settings(settings).is_public:
            return b""
        # The key of any view takes a secondary out of the view that lists its address.
        views = self._transfer_views if settings.views else {}
        rules = (settings.views, views, settings.query_acl, settings.transfer_acl, settings.transfer_keys)
        return hashlib.blake2b(msgspec.json.encode(rules), digest_size=8).hexdigest().encode()

    def _may_notify(self, settings: ZoneSettings, target_text: str) -> bool:
        if self._audiences.with_settings(settings).is_public:
            return True
        target = parse_target(target_text)
        key = b"" if target.key is None else name_from_text(target.key).lower()
        return self._may_know(settings, packed_address((target.host, target.port)), key)

    def _may_know(self, settings: ZoneSettings, address: bytes, key: bytes) -> bool:
        return self._is_in_audience(settings, address, key) or self.may_transfer(settings, address, key)

    def _is_in_audience(self, settings: ZoneSettings, address: bytes, key: bytes) -> bool:
        audience = self._audiences.with_settings(settings)
        return audience.is_public or audience.has_secondary(address, self._table.for_transfer(address, key))

    @cached_property
    def _transfer_views(self) -> dict[str, ViewDefinition]:
        """The views without their networks, which transfers ignore."""
        views = self._audiences.views
        return {name: msgspec.structs.replace(view, networks=()) for name, view in views.items()}

    @cached_property
    def _table(self) -> ViewTable:
        return ViewTable(self._transfer_views)


def _has_rules(settings: ZoneSettings) -> bool:
    return bool(settings.transfer_acl or settings.transfer_keys)


def _includes_rules(settings: ZoneSettings, other: ZoneSettings) -> bool:
    """Compare transfer rules entry by entry. Lists that exclude networks must be equal."""
    if not _has_rules(other):
        return True
    if not set(settings.transfer_keys) >= set(other.transfer_keys):
        return False
    if any(map(is_negated, settings.transfer_acl)):
        return settings.transfer_acl == other.transfer_acl
    return set(settings.transfer_acl) >= set(other.transfer_acl)
