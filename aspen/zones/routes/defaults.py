"""The `/v1/zone-defaults` routes, which set the default nameservers for new zones in the whole cluster."""

from __future__ import annotations

from typing import Final

from aspen.dns.text.tokens import parse_name
from aspen.dns.wire.name import ROOT, name_to_text
from aspen.http.server.routing import Call, Router
from aspen.operations import zones
from aspen.operations.zone_types import Defaults
from aspen.state.ports import Proposer, propose_setting
from aspen.state.setting_kinds import Codec, Description, Setting
from aspen.state.settings import LmdbSettings

DEFAULT_NAMESERVERS: Final = Setting[tuple[str, ...]](
    "zone-nameservers",
    Codec(lambda names: " ".join(names).encode(), lambda encoded: tuple(encoded.decode().split())),
    audit=Description("default_nameservers", lambda names: {"name server": names}),
)


class ZoneDefaults:
    def __init__(self, proposer: Proposer, settings: LmdbSettings) -> None:
        self._proposer = proposer
        self._settings = settings

    def add_routes(self, router: Router) -> None:
        router.add({zones.DEFAULTS: self.show, zones.SET_DEFAULTS: self.set})

    def nameservers(self) -> tuple[str, ...]:
        return DEFAULT_NAMESERVERS.get(self._settings) or ()

    async def show(self, call: Call) -> Defaults:
        await call.wait_for_consistency(self._proposer)
        return Defaults(self.nameservers())

    async def set(self, _call: Call, defaults: Defaults) -> Defaults:
        names = dict.fromkeys(name_to_text(parse_name(name, ROOT).lower()) for name in defaults.nameservers)
        await propose_setting(self._proposer, DEFAULT_NAMESERVERS.put(tuple(names)))
        return Defaults(tuple(names))
