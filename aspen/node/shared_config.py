"""Keeps a node's configuration in step with the shared settings, and serves `/v1/config`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Final

import msgspec
import structlog

from aspen import limits
from aspen.base.files import DECODE_ERRORS
from aspen.base.replies import AwaitedReplies
from aspen.base.tasks import Tasks, wait_at_most
from aspen.cluster.config_changes import IsMember, change_config, config_warnings
from aspen.config import ClusterBootstrapConfig, describe_type, setting_types
from aspen.config.shared import Values, shareable_settings, shareable_values
from aspen.config.values import Sharing
from aspen.dns.wire.name import name_from_text, name_to_text
from aspen.http.server.listeners import HttpServer
from aspen.http.server.routing import Call
from aspen.node.base import NodeBase, Part
from aspen.node.member_frames import MemberFrames
from aspen.node.network import Network
from aspen.node.status import Reachability
from aspen.operations.config import (
    CHANGE_CONFIG,
    CONFIG,
    ClusterConfig,
    ConfigChange,
    ConfigMember,
    SettingState,
    SharedSetting,
)
from aspen.problems import codes
from aspen.problems.report import Observation
from aspen.state.level import SHARED_SETTINGS_LEVEL, member_level
from aspen.state.member_config import Needs

log = structlog.get_logger("aspen.node")

_FRAME: Final = b"\xc1shared-config"
"""The prefix of this module's frames. No Raft message starts with 0xc1."""


class _Request(msgspec.Struct, frozen=True, tag="request"):
    request_id: int
    applied_index: int
    """The member answers once it has applied this much of the log."""


class _Report(msgspec.Struct, frozen=True):
    states: dict[str, SettingState] = {}
    error: str = ""


class _Reply(msgspec.Struct, frozen=True, tag="reply"):
    request_id: int
    report: _Report


_DECODER: Final[msgspec.json.Decoder[_Request | _Reply]] = msgspec.json.Decoder(_Request | _Reply)
_SILENT: Final = _Report(error="it didn't answer")
_BEHIND: Final = _Report(error="it hasn't caught up with the cluster")
_OLDER: Final = _Report(error="it runs an older version")


class SharedConfig(Part):
    """This part precedes those that serve clients, so that it sees the initial sync end before they do."""

    def __init__(
        self,
        node: NodeBase,
        network: Network,
        reachability: Callable[[], Reachability],
        is_member: IsMember,
        needs: Callable[[], Needs],
    ) -> None:
        super().__init__(node)
        self._reachability = reachability
        self._is_member = is_member
        self._needs = needs
        self._frames = MemberFrames(network, _FRAME)
        self._replies: AwaitedReplies[_Report] = AwaitedReplies()
        self._tasks = Tasks()
        self._progressed = asyncio.Event()

    async def start(self) -> None:
        self._frames.receiver = self._receive

    async def close(self) -> None:
        self._frames.receiver = None
        await self._tasks.stop()

    def routes(self, http: HttpServer) -> None:
        http.router.add({CONFIG: self._show, CHANGE_CONFIG: self._change})

    def on_progress(self) -> None:
        self._progressed.set()

    def on_settings_changed(self) -> None:
        if not self.node.early_start.initial_sync.is_pending:
            self._follow_replica()

    def _follow_replica(self) -> None:
        live = self.node.live_config
        if live.refresh():
            self.node.follow_config()
            log.info(
                "shared_settings_changed",
                shared=list(live.shared_values),
                waits_for_restart=live.awaiting_restart,
            )

    async def other_problems(self) -> list[Observation]:
        live = self.node.live_config
        problems = []
        if live.errors:
            problems.append(Observation(codes.SETTING_UNUSABLE, ", ".join(live.errors)))
        if live.awaiting_restart:
            problems.append(Observation(codes.RESTART_PENDING, ", ".join(live.awaiting_restart)))
        return problems

    async def _show(self, call: Call) -> ClusterConfig:
        return await self.gather()

    async def _change(self, call: Call, body: ConfigChange) -> ClusterConfig:
        used_origins = sorted(self._needs().origins)
        names = await change_config(self.node.proposer, self.node.settings, body, self._is_member)
        changed = await self.gather(names)
        changed.warnings.extend(_lost_origin_warnings(used_origins, changed))
        return changed

    async def gather(self, names: Collection[str] = ()) -> ClusterConfig:
        """Ask all members for the named settings, or for all. This needs no quorum."""
        node = self.node
        reachability = Reachability() if node.consensus.removed else self._reachability()
        members = dict(sorted({node.node_id: "", **reachability.names}.items()))
        answers = await asyncio.gather(*(self._ask(node_id, reachability) for node_id in members))
        reports = dict(zip(members, answers, strict=True))
        shared = node.live_config.shared_values
        defaults = shareable_values(ClusterBootstrapConfig())
        return ClusterConfig(
            [_describe(name, defaults, shared, reports) for name in names or sorted(defaults)],
            [ConfigMember(node_id, name, reports[node_id].error) for node_id, name in members.items()],
            config_warnings(shared),
        )

    async def _ask(self, node_id: int, reachability: Reachability) -> _Report:
        node = self.node
        index = node.consensus.driver.applied_index
        if node_id == node.node_id:
            return await self._own_report(index)
        if node_id in reachability.unreachable:
            return _SILENT
        if member_level(node.settings, node_id) < SHARED_SETTINGS_LEVEL:
            return _OLDER
        report = await self._replies.ask(
            node_id,
            lambda request_id: self._frames.send(node_id, msgspec.json.encode(_Request(request_id, index))),
            limits.SHARED_SETTINGS_MEMBER_TIMEOUT_MS,
        )
        return report or _SILENT

    async def _own_report(self, index: int) -> _Report:
        if not await wait_at_most(self._catch_up(index), limits.SHARED_SETTINGS_CATCH_UP_MS):
            return _BEHIND
        self._follow_replica()
        return _Report(self.node.live_config.states())

    async def _catch_up(self, index: int) -> None:
        while self.node.consensus.driver.applied_index < index:
            self._progressed.clear()
            await self._progressed.wait()

    def _receive(self, node_id: int, frame_untrusted: bytes) -> None:
        try:
            message = _DECODER.decode(frame_untrusted)
        except DECODE_ERRORS as error:
            log.debug("config_frame_malformed", node_id=node_id, reason=str(error))
            return
        if isinstance(message, _Reply):
            self._replies.deliver(node_id, message.request_id, message.report)
        else:
            self._tasks.start(self._reply(node_id, message))

    async def _reply(self, node_id: int, request: _Request) -> None:
        report = await self._own_report(request.applied_index)
        self._frames.send(node_id, msgspec.json.encode(_Reply(request.request_id, report)))


def _lost_origin_warnings(used_origins: Collection[bytes], changed: ClusterConfig) -> Iterator[str]:
    states = {setting.name: setting.members for setting in changed.settings}.get("dns_server.origins")
    if not states:
        return
    served = {name_from_text(origin) for state in states for origin in state.value}
    for origin in used_origins:
        if origin not in served:
            text = name_to_text(origin).rstrip(".") or "."
            yield (
                f"{text} is no longer an origin, so failover names that point below it stop failing over, "
                "and other ALIAS records may lose their addresses: add it to dns_server.origins again "
                "until you have changed their targets"
            )


def _describe(name: str, defaults: Values, shared: Values, reports: Mapping[int, _Report]) -> SharedSetting:
    return SharedSetting(
        name=name,
        type=describe_type(setting_types()[name]),
        default=defaults[name],
        is_shared=name in shared,
        value=shared.get(name),
        needs_restart=shareable_settings()[name] is Sharing.AT_START,
        members=[
            msgspec.structs.replace(report.states[name], node_id=node_id)
            for node_id, report in reports.items()
            if name in report.states
        ],
    )
