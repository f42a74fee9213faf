"""Reads the audiences of stored zones (see `aspen.dns.zones.audience`)."""

from __future__ import annotations

from functools import cached_property

from aspen.dns.zones.audience import Audience, audience
from aspen.dns.zones.variant_name import ZoneName
from aspen.dns.zones.views import ViewDefinition
from aspen.operations.zone_data import ZoneSettings
from aspen.state.settings import LmdbSettings
from aspen.state.zones.reader import LmdbZones
from aspen.state.zones.view_definitions import VIEW_DEFINITIONS


class Audiences:
    """It reads the views at most once, so create one for each request or each run of a task."""

    def __init__(self, zones: LmdbZones) -> None:
        self._zones = zones
        self._cache: dict[object, Audience] = {}

    @cached_property
    def views(self) -> dict[str, ViewDefinition]:
        return VIEW_DEFINITIONS.all(LmdbSettings(self._zones.store))

    def of(self, name: ZoneName) -> Audience:
        """Return the audience of a zone or variant. Raises `ZoneError.NotFound`."""
        return self.with_settings(self._zones.existing(name.apex).settings, name.view)

    def with_settings(self, settings: ZoneSettings, view: str = "") -> Audience:
        """Return the audience that a zone with these settings has, or its variant for `view`."""
        key = (settings.views, settings.query_acl, view)
        if key not in self._cache:
            self._cache[key] = audience(self.views if settings.views or view else {}, settings, view)
        return self._cache[key]

    def is_absent_from(self, settings: ZoneSettings, view: str) -> bool:
        """Return True if a view has clients, and a zone with these settings exists for none of them."""
        if not view or not settings.views:
            return False
        clients = self.with_settings(ZoneSettings(), view)
        served = self.with_settings(ZoneSettings(views=settings.views), view)
        return served.is_empty and not clients.is_empty
