"""The line that marks an export as private, so that it isn't published by mistake.

A variant's export has `;aspen-view VIEW`. If the zone exists only in some views, the line is
`;aspen-view only VIEW,VIEW`. For a zone that has only a query ACL, it is `ACL_MARKER`. That line lists no
networks, so that the file still fits the zone after its ACL has changed.
"""

from __future__ import annotations

from typing import Final

from aspen.dns.zones.acl import parse_query_acl
from aspen.operations.zone_data import ZoneSettings

MARKER_PREFIX: Final = ";aspen-view "
ACL_MARKER: Final = MARKER_PREFIX + "by query ACL"
_ONLY: Final = "only "


def export_marker(settings: ZoneSettings, view: str) -> str:
    """Return the line for a zone or its variant, or an empty string if it needs none."""
    if settings.views:
        return f"{MARKER_PREFIX}{_ONLY}{view or ','.join(settings.views)}\n"
    if view:
        return f"{MARKER_PREFIX}{view}\n"
    return "" if parse_query_acl(settings.query_acl).unsigned.admits_everybody else f"{ACL_MARKER}\n"


def marked_views(line_untrusted: str) -> tuple[tuple[str, ...], bool]:
    """Return the views that a line names, and whether the export is that of a variant."""
    text = line_untrusted.removeprefix(MARKER_PREFIX).strip()
    return tuple(text.removeprefix(_ONLY).split(",")), not text.startswith(_ONLY)
