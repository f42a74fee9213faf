"""The line that marks an export as private, so that it isn't published by mistake.

A variant's export has `;aspen-view VIEW`. If the zone exists only in some views, the line is
`;aspen-view only VIEW,VIEW`. Older versions take both for a variant's, and refuse to import it into a zone.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, NamedTuple

from aspen.dns.zones.audience import audience
from aspen.dns.zones.variant_name import ZoneName
from aspen.dns.zones.views import ViewDefinition
from aspen.dns.zones.zone import ZoneSettings
from aspen.errors import Message, ZoneRuleError
from aspen.limits.format import DNS_LABEL_BYTES

MARKER_PREFIX: Final = ";aspen-view "
_ONLY: Final = "only "
_RULE: Final = "variants"


def export_marker(settings: ZoneSettings, view: str) -> str:
    """Return the line for a zone or its variant, or an empty string if it needs none."""
    if settings.views:
        return f"{MARKER_PREFIX}{_ONLY}{view or ','.join(settings.views)}\n"
    return f"{MARKER_PREFIX}{view}\n" if view else ""


class Destination(NamedTuple):
    """The zone or variant that gets the records of a file."""

    name: ZoneName
    settings: ZoneSettings
    views: Mapping[str, ViewDefinition]

    def check_marker(self, line_untrusted: str) -> str:
        """Return a warning, or an empty string if the records stay private. Raises `ZoneRuleError`."""
        text = line_untrusted.removeprefix(MARKER_PREFIX).strip()
        is_variant = not text.startswith(_ONLY)
        names = tuple(text.removeprefix(_ONLY).split(","))
        source = audience(self.views, ZoneSettings(views=names))
        if source.includes(audience(self.views, self.settings, self.name.view)):
            return ""
        view = names[0][:DNS_LABEL_BYTES]
        kind = "a variant" if is_variant else "a private zone"
        problem = f"these records were exported from {kind}, and {self.name} would show them to other clients"
        if is_variant and self.name.view:
            return problem
        if is_variant:
            remedy = advice = f"use {ZoneName(self.name.apex, view)}"
        else:
            remedy = f"limit the zone to the view {view}"
            advice = f"give the zone --view {view}"
        reason = f"{problem}: {advice}, or add --publish"
        raise ZoneRuleError(
            _RULE, Message(reason, f"{problem}: {remedy}, or remove this line to publish them")
        )
