"""The cluster setting that names the catalog zone which this cluster publishes (RFC 9432)."""

from __future__ import annotations

from typing import Final

from aspen.dns.wire.name import name_to_text
from aspen.state.setting_kinds import RAW, Description, Setting

CATALOG_APEX: Final = Setting[bytes](
    "catalog-zone",
    RAW,
    audit=Description("catalog", lambda apex: {"zone": name_to_text(apex)}, apex=lambda apex: apex),
)
