"""The cluster settings that define views (see `aspen.dns.zones.views`)."""

from __future__ import annotations

from typing import Final

from aspen.dns.zones.views import ViewDefinition
from aspen.state.setting_kinds import Description, Properties, SettingKind, json_codec


def _describe_view(view: ViewDefinition) -> Properties:
    return {"networks": view.networks, "keys": view.keys, "secondaries": view.secondaries}


VIEW_DEFINITIONS: Final = SettingKind(
    "view/", json_codec(ViewDefinition), audit=Description("view", _describe_view)
)
