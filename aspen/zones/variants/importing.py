"""What differs for an import into a variant.

A file with an SOA is the whole view, and any other its differences.
"""

from __future__ import annotations

from typing import Literal

from aspen.dns.wire.message import SOA
from aspen.dns.zones.diff import is_same_soa
from aspen.dns.zones.variant_name import ZoneName
from aspen.errors import ZoneError
from aspen.operations.findings import ZoneFinding, file_warning
from aspen.state.zones.reader import LmdbZones
from aspen.state.zones.variant_reader import VariantsOfView, ZonesInView
from aspen.state.zones.variant_table import NOT_OUR_ZONE
from aspen.zones.draft.proposing import check_result
from aspen.zones.draft.staging import Upload
from aspen.zones.variants.stage import require_view

ImportScope = Literal["view", "differences"]


def check_variant_import(zones: LmdbZones, name: ZoneName, *, has_keys_or_settings: bool) -> None:
    """Reject an import before it is uploaded. Raises `ZoneError`."""
    if has_keys_or_settings:
        raise ZoneError.RuleBroken("a variant shares the keys and settings of its zone", rule="variants")
    require_view(zones, *name)
    with zones.existing(name.apex) as zone:
        if zone.primaries or zone.presigned is not None:
            check_result(NOT_OUR_ZONE)  # Always raises the `ZoneError` for this failed result.


def find_import_scope(
    zones: LmdbZones, name: ZoneName, upload: Upload
) -> tuple[LmdbZones, ImportScope | None, list[ZoneFinding]]:
    """Return a reader for what the staged records replace, the scope of the import, and warnings."""
    if not name.view:
        return zones, None, []
    staged = zones.staged(upload.staged.stage_id, name.apex) or {}
    if SOA not in staged:
        return VariantsOfView(zones, name.view), "differences", []
    with zones.existing(name.apex) as zone:
        soa = (zone.node(name.apex) or {})[SOA]
    warnings = []
    if not is_same_soa(staged[SOA], soa):
        warnings.append(file_warning(0, "the file's SOA was skipped, because a variant shares its zone's"))
    return ZonesInView(zones, name.view), "view", warnings
