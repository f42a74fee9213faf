"""Stores in the cluster's settings what the other members need to know about this one: the level of commands
that it can apply, its name and version, and where its dashboard is. The leader also raises the whole
cluster's level (`state.level`), and deletes what removed members have stored."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Final

import msgspec
import structlog

from aspen.cluster.proposer import ClusterProposer
from aspen.errors import ProposalError
from aspen.limits import CLUSTER_LEVEL_CHECK_MS, CLUSTER_LEVEL_RISE_MS
from aspen.state.level import CLUSTER_SETTING, MEMBER_SETTING, cluster_level, member_level
from aspen.state.settings import LmdbSettings, SettingDelete, SettingPut
from aspen.telemetry.logs import members_are
from aspen.tls.order_selection import WantedCertificate

DASHBOARD_SETTING: Final = "dashboard/{}"
"""The setting with the address of a member's admin listener, as configured (`0.0.0.0:8080`)."""
PROCESS_SETTING: Final = "member/{}"
"""The setting with a member's `Process`, as JSON. The first releases don't store it."""

log = structlog.get_logger("aspen.level")


class Process(msgspec.Struct, frozen=True):
    """The node that runs as a member."""

    name: str = ""
    version: str = ""
    incarnation: str = ""
    """As in its `Hello`, hexadecimal. If the member runs with another one, `version` may be outdated."""
    wants_vote: bool = False
    """Whether it takes a vote as soon as one is free. Members that don't say so are never given one."""
    certificate: WantedCertificate | None = None
    """What its ACME settings ask for."""


def process_of(settings: LmdbSettings, node_id: int) -> Process:
    """What a member has stored. Without fields if it hasn't."""
    return msgspec.json.decode(settings.get(PROCESS_SETTING.format(node_id)) or b"{}", type=Process)


class ClusterLevel:
    def __init__(self, proposer: ClusterProposer, own: int, told: Mapping[str, bytes]) -> None:
        """`own` is this member's level, `told` are its `DASHBOARD_SETTING` and `PROCESS_SETTING`."""
        self._proposer, self._consensus, self._settings = proposer, proposer.consensus, proposer.settings
        self._own, self._told = own, told

    async def look(self) -> None:
        """Propose the settings that are due. Raises `ProposalError`."""
        consensus, settings = self._consensus, self._settings
        own_id = consensus.driver.node_id
        members = [member.node_id for member in consensus.roster.members]
        if not consensus.driver.leader_id or own_id not in members:
            return
        if member_level(settings, own_id) != self._own:
            await self._proposer.propose(SettingPut(MEMBER_SETTING.format(own_id), b"%d" % self._own))
        for setting, value in self._told.items():
            if settings.get(setting.format(own_id)) != value:
                await self._proposer.propose(SettingPut(setting.format(own_id), value))
        members_are({node_id: process_of(settings, node_id).name for node_id in members})
        if not consensus.is_leader:
            return
        least = min(member_level(settings, node_id) for node_id in members)
        if least > cluster_level(settings):
            await self._proposer.propose(SettingPut(CLUSTER_SETTING, b"%d" % least))
            log.info("every member can apply newer commands", level=least)
        for setting in (MEMBER_SETTING, DASHBOARD_SETTING, PROCESS_SETTING):
            for name in settings.under(setting.format("")).keys() - set(map(setting.format, members)):
                await self._proposer.propose(SettingDelete(name))

    async def keep_looking(self) -> None:
        while True:
            pause_ms = CLUSTER_LEVEL_CHECK_MS
            try:
                await self.look()
                if cluster_level(self._settings) < self._own:
                    pause_ms = CLUSTER_LEVEL_RISE_MS
            except ProposalError as error:
                log.info("put off", reason=str(error))
            except Exception:
                log.exception("the cluster's level could not be looked at")
            await asyncio.sleep(pause_ms / 1000)
