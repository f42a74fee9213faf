"""Admin routes that show the cluster and change it: `/v1/cluster/…`, `/v1/peers` and `/cluster-ticket`.

Bodies are JSON objects. The answer to a change is the cluster's status after it, as this node sees it. Every
member accepts changes, not only the leader. After the error `outcome_unknown` the change may have been made,
after all others it was not.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from typing import Annotated, Protocol
from urllib.parse import urlsplit

import msgspec
import structlog
from aiohttp import web

from aspen import errors, limits
from aspen.base.aliases import DEPRECATED, fill_old_fields
from aspen.http.server.admin_access import host_of
from aspen.http.server.connection import exchange_of, streaming
from aspen.http.server.request import bad_query
from aspen.http.server.routing import Call, Router
from aspen.http.server.service import StreamSignal
from aspen.identity import Address, parse_endpoint_id
from aspen.operations import OCTETS
from aspen.operations import admin as declared
from aspen.operations.registry import TargetGroup
from aspen.telemetry.profiler import Profile

log = structlog.get_logger("aspen.http")

Targets = list[TargetGroup]
NodeId = Annotated[int, msgspec.Meta(ge=1, le=limits.RAFT_NODE_ID)]
TimeoutMs = Annotated[int, msgspec.Meta(ge=0, le=limits.CONTROL_MAX_MS)]
Founder = tuple[int, bytes, tuple[Address, ...]]
"""Node id, endpoint id and addresses."""


class MemberStatus(msgspec.Struct, frozen=True):
    node_id: int
    endpoint_id: str
    """z-base-32."""
    role: str
    """`voter` or `learner`."""
    addresses: tuple[str, ...]
    """`host:port` of its QUIC endpoint."""
    reachable: bool = True
    """Whether the node asked receives messages from it."""
    dashboard: str = ""
    """URL of its dashboard; empty if only its own machine can reach it."""
    name: str = ""
    """The setting `node_name`, or its host's name. Empty if it has never run a version after 0.1.0."""
    version: str = ""
    """The version it runs, or ran when it was last heard. Empty if that is 0.1.0, or not known yet."""
    disk_fault: str = ""
    """`full` or `stalled` while it reports that it can't write to its disk; otherwise empty."""
    diverged: bool = False
    """Whether its data differed from that of the majority in the latest state hash check."""
    heard: Annotated[bool, DEPRECATED] = True

    def __post_init__(self) -> None:
        fill_old_fields(self, heard="reachable")


class DnsStatus(msgspec.Struct, frozen=True):
    """Where this node answers DNS."""

    origins: tuple[str, ...]
    port: int
    host: str


class Replacement(msgspec.Struct, frozen=True):
    """A voter that is unreachable or has a disk fault. The leader replaces it after `replace_after_secs`."""

    node_id: int
    by: int
    """The learner that gets its vote; 0 while none waits for one."""
    at_s: int
    """Unix time."""
    says: Annotated[str, DEPRECATED] = ""
    # This struct is also stored in a setting, whose format has no `message`. UNSET is not encoded.
    message: str | msgspec.UnsetType = msgspec.UNSET
    """The plan as a sentence."""


class ClusterStatus(msgspec.Struct, frozen=True):
    """One node's view of the cluster."""

    node_id: int
    endpoint_id: str
    cluster_id: str
    """Hexadecimal; empty before the node belongs to a cluster."""
    role: str
    """`leader`, `follower`, `candidate`, `pre_candidate`; `removed` if it is no member any more."""
    leader_id: int
    """0 if none is known."""
    term: int
    commit_index: int
    applied_index: int
    last_contact_ms: int
    """Milliseconds since the last message from a leader: 0 on the leader, -1 if there was none."""
    version: str
    members: tuple[MemberStatus, ...]
    refusals: dict[str, int]
    """Peers this node refused since it started, by reason."""
    dns: DnsStatus | None = None
    """None if DNS is switched off."""
    voters_reachable: int = 0
    """Voters that the node asked receives messages from, itself included."""
    failure_tolerance: int = 0
    """Failure tolerance: how many more voters may fail before writes stop; if negative, how many are missing
    for writes. Voters with a disk fault count as failed."""
    quorum_summary: str = ""
    """The same in words."""
    replacement: Replacement | None = None
    old_data_dir: str = ""
    """Folder with the data that this node had before it was removed and joined anew; empty without one."""
    voters_heard: Annotated[int, DEPRECATED] = 0
    losses_borne: Annotated[int, DEPRECATED] = 0
    outlook: Annotated[str, DEPRECATED] = ""
    former_data: Annotated[str, DEPRECATED] = ""

    def __post_init__(self) -> None:
        fill_old_fields(
            self,
            voters_heard="voters_reachable",
            losses_borne="failure_tolerance",
            outlook="quorum_summary",
            former_data="old_data_dir",
        )


def add_status(router: Router, status: Callable[[], ClusterStatus]) -> None:
    async def get(call: Call) -> ClusterStatus:
        return status()

    async def targets(call: Call) -> Targets:
        now, groups = status(), []
        for member in now.members:
            # The dashboard and `/metrics` have the same listener.
            own = host_of(call.request) if member.node_id == now.node_id else ""
            if target := urlsplit(member.dashboard).netloc or own:
                labels = {"node_id": str(member.node_id), "name": member.name, "role": member.role}
                groups.append(TargetGroup((target,), {f"__meta_aspen_{key}": labels[key] for key in labels}))
        return groups

    router.add({declared.STATUS: get, declared.TARGETS: targets})


# --- changes --------------------------------------------------------------------------------


class MemberCheck(msgspec.Struct, frozen=True):
    node_id: int
    state: str
    """`alike`, `differs` or `silent`."""
    hash: str | None
    """Hexadecimal; None if the member did not answer in time."""
    reached: bool = True
    """Whether the node asked has a connection with it."""


class CheckReport(msgspec.Struct, frozen=True):
    """The hashes of the members' states at one log index."""

    index: int
    consistent: bool
    """Whether all members answered with the same hash."""
    members: tuple[MemberCheck, ...]
    alike: Annotated[bool, DEPRECATED] = False

    def __post_init__(self) -> None:
        fill_old_fields(self, alike="consistent")


class ClusterControl(Protocol):
    """Makes changes. Each method raises a kind of `ControlPlaneError`."""

    async def found(self, members: Sequence[Founder]) -> None: ...

    async def add_learner(
        self, node_id: int, endpoint_id: bytes, addresses: tuple[Address, ...], timeout_ms: int = ...
    ) -> None: ...

    async def promote(self, node_id: int, timeout_ms: int = ...) -> None: ...

    async def remove(self, node_id: int, timeout_ms: int = ...) -> None: ...

    async def change_membership(self, voters: frozenset[int], timeout_ms: int = ...) -> None: ...

    async def transfer_leader(self, to: int, timeout_ms: int = ...) -> None: ...


class LocalNode(Protocol):
    """Operations on the node asked."""

    def founder(self) -> Founder: ...

    async def compact(self) -> int:
        """Compact the log now, and return its first index."""
        ...

    async def check(self, timeout_ms: int, index: int = 0) -> CheckReport:
        """Compare the state of all members. An `index` continues an earlier comparison."""
        ...


class _Member(msgspec.Struct, forbid_unknown_fields=True):
    node_id: NodeId
    endpoint_id: str
    """z-base-32 or hexadecimal."""
    addresses: list[str] = []
    """`host:port`, of its QUIC endpoint."""

    def read(self) -> Founder:
        try:
            endpoint_id = parse_endpoint_id(self.endpoint_id)
        except errors.IdentityError as error:
            raise errors.HttpError(400, "invalid_request", f"node {self.node_id}: {error}") from None
        return self.node_id, endpoint_id, tuple(map(_address, self.addresses))


class _Init(msgspec.Struct, forbid_unknown_fields=True):
    members: list[_Member] = []
    """The other founding members."""


class _AddLearner(_Member, forbid_unknown_fields=True):
    timeout_ms: TimeoutMs = limits.CONTROL_MS


class _OneNode(msgspec.Struct, forbid_unknown_fields=True):
    node_id: NodeId
    timeout_ms: TimeoutMs = limits.CONTROL_MS


class _Voters(msgspec.Struct, forbid_unknown_fields=True):
    members: list[NodeId]
    timeout_ms: TimeoutMs = limits.CONTROL_MS


class _Nothing(msgspec.Struct, forbid_unknown_fields=True):
    timeout_ms: TimeoutMs = limits.CHECKPOINT_MS


class _Check(_Nothing, forbid_unknown_fields=True):
    index: Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)] = 0
    """From an earlier answer: wait for the members that hadn't sent their hash."""


class _Cut(msgspec.Struct):
    node_id: int
    applied_index: int
    first_index: int
    """The first index of the log."""


def add_control(
    router: Router, control: ClusterControl, node: LocalNode, status: Callable[[], ClusterStatus]
) -> None:
    async def init(call: Call, body: _Init) -> ClusterStatus:
        """Found a cluster of this node and the `members` named."""
        others = [member.read() for member in body.members]
        own = node.founder()
        try:
            await control.found([own, *(member for member in others if member[:2] != own[:2])])
        except errors.ControlPlaneError.Timeout as error:
            raise errors.ControlPlaneError.OutcomeUnknown(str(error)) from None  # founding goes on
        return status()

    async def add_learner(call: Call, body: _AddLearner) -> ClusterStatus:
        await control.add_learner(*body.read(), body.timeout_ms)
        return status()

    async def promote(call: Call, body: _OneNode) -> ClusterStatus:
        await control.promote(body.node_id, body.timeout_ms)
        return status()

    async def remove(call: Call, body: _OneNode) -> ClusterStatus:
        await control.remove(body.node_id, body.timeout_ms)
        return status()

    async def transfer_leader(call: Call, body: _OneNode) -> ClusterStatus:
        await control.transfer_leader(body.node_id, body.timeout_ms)
        return status()

    async def change_membership(call: Call, body: _Voters) -> ClusterStatus:
        await control.change_membership(frozenset(body.members), body.timeout_ms)
        return status()

    async def snapshot(call: Call, _body: _Nothing) -> _Cut:
        first_index = await node.compact()
        now = status()
        return _Cut(now.node_id, now.applied_index, first_index)

    async def check(call: Call, body: _Check) -> CheckReport:
        return await node.check(body.timeout_ms, body.index)

    router.add({declared.INIT: init, declared.ADD_LEARNER: add_learner, declared.PROMOTE: promote})
    router.add({declared.REMOVE: remove, declared.CHANGE_MEMBERSHIP: change_membership})
    router.add(
        {declared.TRANSFER_LEADER: transfer_leader, declared.SNAPSHOT: snapshot, declared.CHECK: check}
    )


def _address(text_untrusted: str) -> Address:
    host, _, port = text_untrusted.rpartition(":")
    if not host or not (port.isascii() and port.isdigit()) or not 0 < int(port) < 65_536:
        raise errors.HttpError(400, "invalid_request", f"not a host:port address: {text_untrusted[:80]!r}")
    return host.strip("[]"), int(port)


class Rotated(msgspec.Struct, frozen=True):
    """The members accept the node's next key. The node now restarts with it."""

    node_id: int
    old_endpoint_id: str
    """z-base-32."""
    new_endpoint_id: str
    was: Annotated[str, DEPRECATED] = ""
    becomes: Annotated[str, DEPRECATED] = ""

    def __post_init__(self) -> None:
        fill_old_fields(self, was="old_endpoint_id", becomes="new_endpoint_id")


class _Rotate(msgspec.Struct, forbid_unknown_fields=True):
    timeout_ms: TimeoutMs = limits.CONTROL_MS


def add_rotation(router: Router, rotate: Callable[[int], Awaitable[Rotated]]) -> None:
    """`rotate` has so many milliseconds. It raises a kind of `ControlPlaneError`."""

    async def post(call: Call, wanted: _Rotate) -> Rotated:
        return await rotate(wanted.timeout_ms)

    router.add({declared.ROTATE: post})


class PeerAddress(msgspec.Struct, frozen=True):
    address: str
    """`host:port`."""
    source: str
    """The most trusted of `sources`."""
    sources: tuple[str, ...]
    """`connected`, `inbound`, `manual`, `membership`, `gossip`, …"""
    age_ms: int
    """Since a source last named it."""


class PeerConnection(msgspec.Struct, frozen=True):
    protocol: str
    dialled: bool
    """By this node rather than by the peer."""
    address: str
    """`host:port`, or the URL of the relay."""
    rtt_ms: float
    age_ms: int
    tcp: bool = False
    """Whether this node's Raft messages go over a TCP connection beside it."""


class PeerStatus(msgspec.Struct, frozen=True):
    """A node other than this one."""

    endpoint_id: str
    """z-base-32."""
    node_id: int
    """0 if it is unknown, or the node has none yet."""
    member: bool
    path: str
    """`direct`; `relay` if all connections go through one; `none` without a connection."""
    addresses: tuple[PeerAddress, ...]
    connections: tuple[PeerConnection, ...]
    announced_ms_ago: int
    """Since its last announcement by gossip; -1 if there is none."""


class PeersStatus(msgspec.Struct, frozen=True):
    endpoint_id: str
    """This node's."""
    neighbours: int
    """Nodes that this one exchanges gossip with."""
    refused: dict[str, int]
    """Rejected announcements by reason."""
    peers: tuple[PeerStatus, ...]


class TicketAnswer(msgspec.Struct, frozen=True):
    ticket: str
    """It names the cluster and some of its nodes. Only a signed one is secret."""
    expires_at_s: int | None = None
    """Unix time at which a signed ticket expires."""


class PeersView(Protocol):
    def peers(self) -> PeersStatus: ...

    def ticket(self) -> str:
        """Raises `TicketError` if the node belongs to no cluster."""
        ...

    def signed_ticket(self, life_s: int) -> tuple[str, int]:
        """A ticket whose holder may join, and its expiry as Unix time. Raises `TicketError`."""
        ...


def add_peers(router: Router, view: PeersView) -> None:
    async def ticket(call: Call) -> TicketAnswer:
        life_s, signed = call.query.get("ttl"), call.query.get("signed")
        if life_s is not None and not signed:
            raise bad_query("ttl is for signed tickets; a plain one doesn't expire")
        try:
            if signed:
                return TicketAnswer(*view.signed_ticket(life_s or limits.TICKET_LIFE_S))
            return TicketAnswer(view.ticket())
        except errors.TicketError as error:
            raise errors.HttpError(409, "no_cluster", str(error)) from None

    async def peers(call: Call) -> PeersStatus:
        return view.peers()

    router.add({declared.PEERS: peers, declared.TICKET: ticket})


class Wanted(msgspec.Struct, forbid_unknown_fields=True):
    seconds: Annotated[float, msgspec.Meta(gt=0, le=limits.PROFILE_MS / 1000)] = (
        limits.PROFILE_DEFAULT_MS / 1000
    )
    node_id: NodeId | None = None
    """The member to profile; by default the node asked."""


def add_profile(router: Router, profile: Callable[[int | None, float], Awaitable[Profile]]) -> None:
    """`profile` measures a member (None: the node asked) for so many seconds. It raises `HttpError` or
    `ControlPlaneError`."""

    async def post(call: Call, wanted: Wanted) -> Profile:
        with streaming(call.request, StreamSignal()):
            result = await profile(wanted.node_id, wanted.seconds)
        return msgspec.structs.replace(result, sampling_rounds=result.looks)

    router.add({declared.PROFILE: post})


def add_backup(router: Router, stream: Callable[[], AsyncGenerator[bytes, None]]) -> None:
    """`stream` makes a backup. An error before its first bytes becomes the answer."""

    async def get(call: Call) -> web.StreamResponse:
        exchange = exchange_of(call.request)
        headers = {"Content-Type": OCTETS, "Cache-Control": "no-store", **exchange.answer_headers}
        if call.request.method == "HEAD":
            return web.Response(headers=headers)
        pieces, signal = stream(), StreamSignal()
        try:
            first = await anext(pieces)
            with streaming(call.request, signal):
                response = web.StreamResponse(headers=headers)
                try:
                    await response.prepare(call.request)
                    await response.write(first)
                    async for piece in pieces:
                        if signal.ended:
                            exchange.abort()
                            break
                        await response.write(piece)
                except ConnectionError:
                    log.info("backup: the client is gone")
                except errors.InvariantViolation:
                    raise
                except errors.AspenError as error:
                    log.warning("backup broken off", reason=str(error))
                    exchange.abort()
                return response
        finally:
            await pieces.aclose()

    router.add({declared.BACKUP: get})
