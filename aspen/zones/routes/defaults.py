"""The name servers of new zones whose authors name none: `/v1/zone-defaults`, a setting of the cluster."""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

from aspen.dns.text.tokens import parse_name
from aspen.dns.wire.name import ROOT, name_to_text
from aspen.http.server.routing import Call, Router
from aspen.limits import ZONE_SETTING_ENTRIES
from aspen.operations import zones
from aspen.state.ports import Proposer, propose_setting
from aspen.state.settings import LmdbSettings, SettingPut

_SETTING: Final = "zone-nameservers"


class Defaults(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    nameservers: Annotated[tuple[str, ...], msgspec.Meta(max_length=ZONE_SETTING_ENTRIES)]
    """Full names."""


class ZoneDefaults:
    def __init__(self, proposer: Proposer, settings: LmdbSettings) -> None:
        self._proposer = proposer
        self._settings = settings

    def add_routes(self, router: Router) -> None:
        router.add({zones.DEFAULTS: self.show, zones.SET_DEFAULTS: self.set})

    def nameservers(self) -> tuple[str, ...]:
        return tuple((self._settings.get(_SETTING) or b"").decode().split())

    async def show(self, call: Call) -> Defaults:
        await call.fresh(self._proposer)
        return Defaults(self.nameservers())

    async def set(self, _call: Call, wanted: Defaults) -> Defaults:
        names = dict.fromkeys(name_to_text(parse_name(each, ROOT).lower()) for each in wanted.nameservers)
        await propose_setting(self._proposer, SettingPut(_SETTING, " ".join(names).encode()))
        return Defaults(tuple(names))
