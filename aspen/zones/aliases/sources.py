"""Decides from which of the cluster's zones an ALIAS may copy addresses.

An ALIAS sees the zones that its own audience sees. So a zone that overrides a foreign name in one view
doesn't capture a public ALIAS.

Copying from a zone with a narrower audience publishes private addresses. That needs an *approval*: when an
ALIAS is set, it notes the zones on the way to its target that its author may read. Whoever redirects a CNAME
on that way later gains nothing. The ALIAS's own zone needs no approval. Nor do packets and the registered
services, unless their origin's zone has `include_generated`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from aspen.dns.answer.lookup import Verdict, search
from aspen.dns.wire.message import A
from aspen.dns.wire.name import label_offsets, name_to_text
from aspen.dns.zones.zone import ZoneReader, ZoneSettings
from aspen.http.permissions import zone_resource
from aspen.limits import DNS_CNAME_CHAIN, DNS_NAME_BYTES
from aspen.state.audit.actor import actor_may_read
from aspen.state.level import ALIAS_APPROVAL_LEVEL, cluster_level
from aspen.state.settings import LmdbSettings
from aspen.state.zones.aliases import Alias
from aspen.state.zones.audiences import Audiences
from aspen.state.zones.reader import LmdbZone, LmdbZones
from aspen.state.zones.variant_reader import in_view


class AliasSources:
    """The zones as one ALIAS sees them. It implements `aspen.dns.zones.zone.Zones`."""

    def __init__(
        self,
        zones: LmdbZones,
        audiences: Audiences,
        alias: Alias,
        revealed: tuple[str, ...] | None = (),
        on_read: Callable[[bytes], None] = lambda _apex: None,
    ) -> None:
        """The `revealed` zones are seen even if they don't exist for the audience. None stands for all.

        `on_read` is called with each name at which a zone, or the lack of one, affects a result.
        """
        self._zones = zones
        self._audiences = audiences
        self._alias = alias
        self._revealed = revealed
        self._on_read = on_read
        on_read(alias.apex)
        info = zones.info(alias.apex)
        self._settings = ZoneSettings() if info is None else info.settings

    def revealing(self, zones: tuple[str, ...] | None) -> AliasSources:
        return AliasSources(self._zones, self._audiences, self._alias, zones, self._on_read)

    def find(self, name: bytes) -> LmdbZone | None:
        zone = self._zones.find(name)
        while zone is not None and not self._sees(zone):
            offsets = label_offsets(zone.apex)
            zone = self._zones.find(zone.apex[offsets[1] :]) if len(offsets) > 1 else None
        for offset in label_offsets(name):
            if zone is None or len(name) - offset >= len(zone.apex):
                self._on_read(name[offset:])
        return None if zone is None else self._in_view(zone)

    def get(self, apex: bytes) -> LmdbZone | None:
        self._on_read(apex)
        zone = self._zones.get(apex)
        return self._in_view(zone) if zone is not None and self._sees(zone) else None

    def has(self, apex: bytes) -> bool:
        return self.get(apex) is not None

    def is_private(self, zone: ZoneReader) -> bool:
        """Return True if some clients see the ALIAS, but not the zone."""
        return zone.apex != self._alias.apex and not self._is_included(zone.settings)

    def is_hidden(self, zone: ZoneReader) -> bool:
        """Return True if the zone doesn't even exist for some clients that see the ALIAS."""
        return self.is_private(zone) and not self._is_included(ZoneSettings(views=zone.settings.views))

    def is_approved(self, zone: ZoneReader) -> bool:
        return name_to_text(zone.apex) in self._alias.approved

    def chain(self) -> Iterator[tuple[bytes, LmdbZone]]:
        """Yield the target and the names to which stored records redirect it, each with its zone."""
        name = self._alias.canonical_target
        for _ in range(DNS_CNAME_CHAIN):
            zone = self.find(name) if len(name) <= DNS_NAME_BYTES else None
            if zone is None:
                return
            yield name, zone
            found = search(zone, name, A)
            if found.verdict not in (Verdict.ALIAS, Verdict.REDIRECT):
                return
            name = name[: found.owner_offset] + found.rrset.rdatas[0].lower()

    def possible_chains(self) -> list[tuple[bytes, LmdbZone]]:
        """Return the `chain` for the audience, followed by the one that leads through hidden zones too."""
        return [*self.chain(), *self.revealing(None).chain()]

    def _sees(self, zone: LmdbZone) -> bool:
        return not self.is_hidden(zone) or self._revealed is None or name_to_text(zone.apex) in self._revealed

    def _is_included(self, settings: ZoneSettings) -> bool:
        audiences = self._audiences
        return audiences.with_settings(settings).includes(
            audiences.with_settings(self._settings, self._alias.view)
        )

    def _in_view(self, zone: LmdbZone) -> LmdbZone:
        """An ALIAS in a zone that has only one view reads the other zones' variants for that view."""
        view = self._alias.view
        if not view and len(self._settings.views) == 1 and zone.apex != self._alias.apex:
            (view,) = self._settings.views
        return in_view(zone, view)


def approvals(zones: LmdbZones, audiences: Audiences, alias: Alias, old: Alias | None) -> tuple[str, ...]:
    """Return the approvals of an ALIAS that the current actor sets in place of `old`.

    With the same target, it keeps its approvals and gains only those that it needs. So importing a file
    again changes nothing, whoever does it.
    """
    if cluster_level(LmdbSettings(zones.store)) < ALIAS_APPROVAL_LEVEL:
        return ()
    if old is not None and old.canonical_target != alias.canonical_target:
        old = None
    sources = AliasSources(zones, audiences, alias)
    approved = set[str]()
    for _, zone in sources.possible_chains():
        is_wanted = zone.apex != alias.apex if old is None else sources.is_private(zone)
        if is_wanted and actor_may_read(zone_resource(zone.apex, zone.view)):
            approved.add(name_to_text(zone.apex))
    if old is not None and old.view == alias.view:
        approved.update(old.approved)
    return tuple(sorted(approved))
