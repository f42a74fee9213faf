"""Admin routes that inspect and change the cluster: `/v1/cluster/…`, `/v1/peers` and `/cluster-ticket`.

Request bodies are JSON objects. Any member accepts changes, not only the leader, and responds with its view
of the cluster's status after the change. An `outcome_unknown` error means that the change may have been
applied. Any other error means that it was not applied.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from typing import Annotated, Literal, Protocol

import msgspec
import structlog
from aiohttp import web

from aspen import errors
from aspen.base import limits
from aspen.base.addresses import split_peer_address
from aspen.base.telemetry.profiler import Profile
from aspen.dns.dnssec.rollover import format_utc_time
from aspen.http.audit_notes import record_note
from aspen.http.server.admin_access import request_host
from aspen.http.server.reply import Reply, Response
from aspen.http.server.request import bad_query
from aspen.http.server.routing import Call, Caller, Router
from aspen.http.server.service import StreamSignal
from aspen.http.server.streams import streaming
from aspen.identity import Address, parse_endpoint_id
from aspen.operations import OCTETS
from aspen.operations import admin as operations
from aspen.operations.registry import TargetGroup
from aspen.operations.removal import NEEDS_FORCE, removal_risk
from aspen.state.audit.commands import Note
from aspen.state.ports import Proposer

log = structlog.get_logger("aspen.http")

Targets = list[TargetGroup]
NodeId = Annotated[int, msgspec.Meta(ge=1, le=limits.RAFT_NODE_ID)]
TimeoutMs = Annotated[int, msgspec.Meta(ge=0, le=limits.CONTROL_MAX_MS)]
InitialMember = tuple[int, bytes, tuple[Address, ...]]
"""The node ID, endpoint ID and addresses of an initial member of a new cluster."""


class MemberStatus(msgspec.Struct, frozen=True):
    node_id: int
    endpoint_id: str
    """The member's public key, in z-base-32."""
    role: str
    """`voter` or `learner`."""
    addresses: tuple[str, ...]
    """The `host:port` addresses of the member's QUIC endpoint."""
    reachable: bool = True
    """Whether the responding node is receiving messages from this member."""
    dashboard: str = ""
    """The URL of the member's dashboard, or empty if it is reachable only locally."""
    name: str = ""
    """The member's `node_name` or host name. Empty if not yet known."""
    version: str = ""
    """The version that the member runs, or ran when last reachable. Empty if not yet known."""
    disk_fault: str = ""
    """`full` or `stalled` while the member reports that it can't write to disk; otherwise empty."""
    diverged: bool = False
    """Whether the member's data differed from the majority's in the latest state hash check."""
    dashboard_https: str | msgspec.UnsetType = msgspec.UNSET
    """The URL of the member's dashboard on its HTTPS listener. Absent if it isn't served there."""
    link_fault: str | msgspec.UnsetType = msgspec.UNSET
    """`no_path` if the member is running but this node can't connect to it, or `no_tcp` if the two have to
    replicate over QUIC despite `raft_tcp`. Otherwise absent."""
    currency: str = "current"
    """`current`, or why the member isn't: `behind`, `no_contact`, `disk_fault` or `removed`."""


class DnsStatus(msgspec.Struct, frozen=True):
    """The pkarr origins and the addresses of this node's DNS server."""

    origins: tuple[str, ...]
    port: int
    host: str
    addresses: tuple[str, ...] = ()
    """Every address that the server listens on, as `host:port`. `host` and `port` are those of the first."""


class Replacement(msgspec.Struct, frozen=True):
    """A voter that is unreachable or has a disk fault. The leader replaces it after `replace_after_secs`."""

    node_id: int
    by: int
    """The ID of the learner that will replace the voter, or 0 if no spare is available."""
    at_s: int
    """The Unix time at which the replacement is due."""
    # This struct is also stored in a replicated setting, whose format has no `message` field. `message` is
    # therefore left UNSET when the struct is stored, so that msgspec omits it.
    message: str | msgspec.UnsetType = msgspec.UNSET
    """A human-readable description of the planned replacement."""


class MemberReference(msgspec.Struct, frozen=True):
    """Something that still points to an address of a removed member."""

    kind: Literal["record", "check", "glue", "incomplete"]
    """`glue` is what a parent zone needs for a name server; the parent isn't asked. `incomplete` says that
    the search ended early."""
    name: str
    """The record's owner, the service, or the name server."""
    address: str
    text: str
    """The same in words, which may change between versions."""


class ClusterStatus(msgspec.Struct, frozen=True):
    """One node's view of the cluster."""

    node_id: int
    endpoint_id: str
    cluster_id: str
    """The cluster ID in hexadecimal, or empty if the node is not part of a cluster yet."""
    role: str
    """`leader`, `follower`, `candidate` or `pre_candidate`, or `removed` if it is no longer a member."""
    leader_id: int
    """The node ID of the leader, or 0 if none is known."""
    term: int
    commit_index: int
    applied_index: int
    last_contact_ms: int
    """Milliseconds since a leader could last update this node: 0 on the leader, -1 if none ever could."""
    version: str
    members: tuple[MemberStatus, ...]
    refusals: dict[str, int]
    """The number of peers that this node has rejected since startup, by reason."""
    dns: DnsStatus | None = None
    """None if DNS is disabled."""
    voters_reachable: int = 0
    """The number of voters that are reachable from this node, including itself."""
    failure_tolerance: int = 0
    """How many more voters can fail before writes stop. Voters that aren't current count as failed.

    A negative value means that the quorum is lost. For example, at -1, one voter must recover.
    """
    quorum_summary: str = ""
    """A human-readable description of the failure tolerance."""
    replacement: Replacement | None = None
    old_data_dir: str = ""
    """If this node was removed and has rejoined, the directory with its earlier data. Otherwise empty."""
    recent_refusals: tuple[str, ...] = ()
    """The reasons in `refusals` that have occurred within the last minute."""
    feature_level: int = 0
    """The cluster's feature level, or 0 if this node doesn't have the cluster's data."""
    references: tuple[MemberReference, ...] | msgspec.UnsetType = msgspec.UNSET
    """After `remove` and `change-membership`, what still points to addresses that no member has any more."""


def add_status(router: Router, status: Callable[[], ClusterStatus]) -> None:
    """Add the routes for the cluster's status and for Prometheus service discovery."""

    async def get(call: Call) -> ClusterStatus:
        return status()

    async def targets(call: Call) -> Targets:
        current = status()
        is_https = call.request.exchange.get_extra_info("sslcontext") is not None
        groups = []
        for member in current.members:
            # `/metrics` is served by the same listeners as the dashboard.
            https_url = "" if member.dashboard_https is msgspec.UNSET else member.dashboard_https
            url = https_url if is_https else member.dashboard
            if not url and member.node_id == current.node_id:
                url = f"{'https' if is_https else 'http'}://{request_host(call.request)}"
            scheme, _, rest = (url or member.dashboard).partition("://")
            target, _, _ = rest.partition("/")
            if target:
                labels = {"node_id": str(member.node_id), "name": member.name, "role": member.role}
                meta_labels = {f"__meta_aspen_{name}": value for name, value in labels.items()}
                if scheme == "https":
                    meta_labels["__scheme__"] = scheme
                groups.append(TargetGroup((target,), meta_labels))
        return groups

    router.add({operations.STATUS: get, operations.TARGETS: targets})


# --- changes --------------------------------------------------------------------------------


class MemberCheck(msgspec.Struct, frozen=True):
    node_id: int
    state: str
    """`in_sync` if the hash is the most common one, or else `differs`, `no_hash_yet` or `down`."""
    hash: str | None
    """The hash in hexadecimal, or None if the member did not report in time."""
    reached: bool = True
    """Whether the responding node is connected to this member."""


class CheckReport(msgspec.Struct, frozen=True):
    """The hashes of the members' states at one log index."""

    index: int
    consistent: bool
    """Whether all members reported the same hash."""
    members: tuple[MemberCheck, ...]


class ClusterControl(Protocol):
    """Changes the membership. Each method raises a subclass of `ControlPlaneError` on failure."""

    async def bootstrap(self, members: Sequence[InitialMember]) -> None: ...

    async def add_learner(
        self, node_id: int, endpoint_id: bytes, addresses: tuple[Address, ...], timeout_ms: int = ...
    ) -> None: ...

    async def promote(self, node_id: int, timeout_ms: int = ...) -> None: ...

    async def remove(self, node_id: int, timeout_ms: int = ...) -> None: ...

    async def change_membership(self, voters: frozenset[int], timeout_ms: int = ...) -> None: ...

    async def transfer_leader(self, to: int, timeout_ms: int = ...) -> None: ...


class LocalNode(Protocol):
    """Operations on the node that received the request."""

    def initial_member(self) -> InitialMember:
        """Describe this node as an initial member of a new cluster."""
        ...

    async def compact(self) -> int:
        """Compact the log now, and return its first index."""
        ...

    async def accept_damage(self) -> bool:
        """Declare this node's damaged data to be right. Return False if there is no damage."""
        ...

    async def check(self, timeout_ms: int, index: int = 0) -> CheckReport:
        """Run a state hash check. Pass an `index` to keep waiting for an earlier check."""
        ...


class References(Protocol):
    """Implemented and documented by `aspen.node.member_references`."""

    def addresses(self) -> set[str]: ...

    async def find(self, caller: Caller, former: set[str]) -> tuple[MemberReference, ...]: ...


class _MemberSpec(msgspec.Struct, forbid_unknown_fields=True):
    node_id: NodeId
    endpoint_id: str
    """The member's public key, in z-base-32 or hexadecimal."""
    addresses: list[str] = []
    """The `host:port` addresses of the member's QUIC endpoint."""

    def parse(self) -> InitialMember:
        try:
            endpoint_id = parse_endpoint_id(self.endpoint_id)
        except errors.IdentityError as error:
            raise errors.HttpError(400, "invalid_request", f"node {self.node_id}: {error}") from None
        return self.node_id, endpoint_id, tuple(map(_parse_address, self.addresses))


class _InitRequest(msgspec.Struct, forbid_unknown_fields=True):
    members: list[_MemberSpec] = []
    """The other initial members."""


class _AddLearnerRequest(_MemberSpec, forbid_unknown_fields=True):
    timeout_ms: TimeoutMs = limits.CONTROL_MS


class _NodeRequest(msgspec.Struct, forbid_unknown_fields=True):
    node_id: NodeId
    timeout_ms: TimeoutMs = limits.CONTROL_MS


class _RemoveRequest(_NodeRequest, forbid_unknown_fields=True):
    force: bool = False
    """Remove a healthy member although another has failed. Otherwise that fails with 409 `needs_force`."""


class _MembershipRequest(msgspec.Struct, forbid_unknown_fields=True):
    members: list[NodeId]
    timeout_ms: TimeoutMs = limits.CONTROL_MS
    force: bool = False
    """Remove a healthy voter although a member has failed. Otherwise that fails with 409 `needs_force`."""


class _TimeoutRequest(msgspec.Struct, forbid_unknown_fields=True):
    timeout_ms: TimeoutMs = limits.HASH_CHECK_TIMEOUT_MS


class _CheckRequest(_TimeoutRequest, forbid_unknown_fields=True):
    index: Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)] = 0
    """The index from an earlier response, to keep waiting for members that had not reported."""


class _SnapshotResponse(msgspec.Struct):
    node_id: int
    applied_index: int
    first_index: int
    """The first index of the log."""


class DamageAccepted(msgspec.Struct, frozen=True):
    node_id: int
    changed: bool
    """False if the node knew of no damage."""


def add_control(
    router: Router,
    control: ClusterControl,
    node: LocalNode,
    status: Callable[[], ClusterStatus],
    references: References,
) -> None:
    async def status_after_removal(call: Call, former: set[str]) -> ClusterStatus:
        found = await references.find(call.caller, former)
        return msgspec.structs.replace(status(), references=found)

    async def init(call: Call, body: _InitRequest) -> ClusterStatus:
        """Bootstrap a cluster that consists of this node and the listed `members`."""
        listed = [member.parse() for member in body.members]
        this_node = node.initial_member()
        # The request may list this node too. Skip it, by comparing the first two fields: node and endpoint
        # ID.
        other_members = [member for member in listed if member[:2] != this_node[:2]]
        try:
            await control.bootstrap([this_node, *other_members])
        except errors.ControlPlaneError.Timeout as error:
            raise errors.ControlPlaneError.OutcomeUnknown(str(error)) from None  # The bootstrap continues.
        return status()

    async def add_learner(call: Call, body: _AddLearnerRequest) -> ClusterStatus:
        await control.add_learner(*body.parse(), body.timeout_ms)
        return status()

    async def promote(call: Call, body: _NodeRequest) -> ClusterStatus:
        await control.promote(body.node_id, body.timeout_ms)
        return status()

    async def remove(call: Call, body: _RemoveRequest) -> ClusterStatus:
        if not body.force:
            _refuse_risky_removal(status().members, {body.node_id})
        former = references.addresses()
        await control.remove(body.node_id, body.timeout_ms)
        return await status_after_removal(call, former)

    async def transfer_leader(call: Call, body: _NodeRequest) -> ClusterStatus:
        await control.transfer_leader(body.node_id, body.timeout_ms)
        return status()

    async def change_membership(call: Call, body: _MembershipRequest) -> ClusterStatus:
        if not body.force:
            members = status().members
            voters = {member.node_id for member in members if member.role == "voter"}
            _refuse_risky_removal(members, voters - set(body.members))
        former = references.addresses()
        await control.change_membership(frozenset(body.members), body.timeout_ms)
        return await status_after_removal(call, former)

    async def snapshot(call: Call, _body: _TimeoutRequest) -> _SnapshotResponse:
        first_index = await node.compact()
        current = status()
        return _SnapshotResponse(current.node_id, current.applied_index, first_index)

    async def accept_damage(call: Call) -> DamageAccepted:
        changed = await node.accept_damage()
        return DamageAccepted(status().node_id, changed)

    async def check(call: Call, body: _CheckRequest) -> CheckReport:
        return await node.check(body.timeout_ms, body.index)

    router.add(
        {
            operations.INIT: init,
            operations.ADD_LEARNER: add_learner,
            operations.PROMOTE: promote,
            operations.REMOVE: remove,
            operations.CHANGE_MEMBERSHIP: change_membership,
            operations.TRANSFER_LEADER: transfer_leader,
            operations.SNAPSHOT: snapshot,
            operations.CHECK: check,
            operations.ACCEPT_DAMAGE: accept_damage,
        }
    )


def _refuse_risky_removal(members: Sequence[MemberStatus], removed: set[int]) -> None:
    if risk := removal_risk(msgspec.to_builtins(members), removed):
        reason = (
            f"{risk} Nothing was changed. To proceed, as long as a quorum remains, set `force` in the "
            "request, or run the command with --yes in this node's version of `aspen`"
        )
        raise errors.HttpError(409, NEEDS_FORCE, reason)


def _parse_address(text_untrusted: str) -> Address:
    address = split_peer_address(text_untrusted)
    if address is None:
        reason = f"{text_untrusted[:80]!r} is not host:port (or [v6]:port)"
        raise errors.HttpError(400, "invalid_request", reason)
    return address


class Rotated(msgspec.Struct, frozen=True):
    """The members have accepted the node's new key, and the node is restarting with it."""

    node_id: int
    old_endpoint_id: str
    """The previous public key, in z-base-32."""
    new_endpoint_id: str


class _RotateRequest(msgspec.Struct, forbid_unknown_fields=True):
    timeout_ms: TimeoutMs = limits.CONTROL_MS


def add_rotation(router: Router, rotate: Callable[[int], Awaitable[Rotated]]) -> None:
    """Add the key rotation route. `rotate` takes a timeout in milliseconds and raises `ControlPlaneError`."""

    async def post(call: Call, body: _RotateRequest) -> Rotated:
        return await rotate(body.timeout_ms)

    router.add({operations.ROTATE: post})


class ClockConfirmed(msgspec.Struct, frozen=True):
    node_id: int
    time_ms: int
    """The time on the node's system clock."""
    changed: bool
    """False if the clock needed no confirmation."""


def add_clock_confirmation(router: Router, confirm: Callable[[], Awaitable[ClockConfirmed]]) -> None:
    async def post(call: Call, _body: _TimeoutRequest) -> ClockConfirmed:
        return await confirm()

    router.add({operations.CONFIRM_CLOCK: post})


class PeerAddress(msgspec.Struct, frozen=True):
    address: str
    """The address as `host:port`."""
    source: str
    """The most trusted of `sources`."""
    sources: tuple[str, ...]
    """How the address was learned: `connected`, `inbound`, `manual`, `membership`, `gossip` and so on."""
    age_ms: int
    """The time since a source last reported the address."""
    outcome: str = "untried"
    """The result of the latest dial or connection: `connected`, `no_answer`, `other_secret` and so on."""
    reason: str = ""
    """The outcome in words."""


class FailedHost(msgspec.Struct, frozen=True):
    """An address at which no node could be identified."""

    address: str
    source: str
    outcome: str
    reason: str


class PeerConnection(msgspec.Struct, frozen=True):
    protocol: str
    dialled: bool
    """Whether this node opened the connection, rather than the peer."""
    address: str
    """The peer's `host:port`, or the URL of the NAT relay."""
    rtt_ms: float
    age_ms: int
    tcp: bool = False
    """Whether this node sends its Raft messages over an accompanying TCP connection."""


class PeerStatus(msgspec.Struct, frozen=True):
    """The status of another node."""

    endpoint_id: str
    """The peer's public key, in z-base-32."""
    node_id: int
    """The peer's node ID, or 0 if it is unknown or not yet assigned."""
    member: bool
    path: str
    """`direct`, `relay` if all connections use a NAT relay, or `none` if there is no connection."""
    addresses: tuple[PeerAddress, ...]
    connections: tuple[PeerConnection, ...]
    announced_ms_ago: int
    """The time since the peer's last gossip announcement, or -1 if there has been none."""


class PeersStatus(msgspec.Struct, frozen=True):
    endpoint_id: str
    """This node's public key."""
    neighbours: int
    """The number of this node's direct gossip peers."""
    refused: dict[str, int]
    """Rejected announcements by reason."""
    peers: tuple[PeerStatus, ...]
    recent_refusals: tuple[str, ...] = ()
    """The reasons in `refused` that have occurred within the last minute."""
    failed_hosts: tuple[FailedHost, ...] = ()
    """The failing addresses that belong to no known peer, such as a mistyped bootstrap host."""


class TicketResponse(msgspec.Struct, frozen=True):
    ticket: str
    """Identifies the cluster and some of its nodes. Only a signed ticket must be kept secret."""
    expires_at_s: int | None = None
    """Unix time at which a signed ticket expires."""


class PeerSource(Protocol):
    def peers(self) -> PeersStatus: ...

    def ticket(self) -> str:
        """Return a plain ticket. Raises `TicketError` if the node is not part of a cluster."""
        ...

    def signed_ticket(self, life_s: int, *, is_setup: bool) -> tuple[str, int]:
        """Return a ticket that authorizes joining, and its expiry as a Unix time. Raises `TicketError`."""
        ...


def add_peers(router: Router, source: PeerSource, proposer: Proposer) -> None:
    async def ticket(call: Call) -> TicketResponse:
        lifetime_s = call.query.get("ttl")
        is_setup = bool(call.query.get("setup"))
        signed = is_setup or call.query.get("signed")
        if lifetime_s is not None and not signed:
            raise bad_query("ttl applies only to signed tickets; a plain ticket doesn't expire")
        try:
            if not signed:
                return TicketResponse(source.ticket())
            text, expires_at_s = source.signed_ticket(
                lifetime_s or limits.TICKET_LIFETIME_S, is_setup=is_setup
            )
        except errors.TicketError as error:
            raise errors.HttpError(409, "no_cluster", str(error)) from None
        expiry = f"expires: {format_utc_time(expires_at_s)}"
        details = ("kind: setup", expiry) if is_setup else (expiry,)
        await record_note(proposer, Note("ticket", "created", added=details))
        return TicketResponse(text, expires_at_s)

    async def peers(call: Call) -> PeersStatus:
        return source.peers()

    router.add({operations.PEERS: peers, operations.TICKET: ticket})


class ProfileRequest(msgspec.Struct, forbid_unknown_fields=True):
    seconds: Annotated[float, msgspec.Meta(gt=0, le=limits.PROFILE_MAX_MS / 1000)] = (
        limits.PROFILE_DEFAULT_MS / 1000
    )
    node_id: NodeId | None = None
    """The member to profile. Defaults to the node that receives the request."""


def add_profile(router: Router, profile: Callable[[int | None, float], Awaitable[Profile]]) -> None:
    """Add the profiling route.

    `profile` takes a node ID (None for this node) and a duration in seconds. It raises `HttpError` or
    `ControlPlaneError`.
    """

    async def post(call: Call, body: ProfileRequest) -> Profile:
        # Profiling takes long by design. Count it as a stream, so that it isn't logged as a slow request.
        with streaming(call.request, StreamSignal()):
            return await profile(body.node_id, body.seconds)

    router.add({operations.PROFILE: post})


def add_backup(router: Router, open_stream: Callable[[bool, bool], AsyncGenerator[bytes]]) -> None:
    """Add the backup route. If the stream fails before its first chunk, the client gets an error response."""

    async def get(call: Call) -> Response:
        exchange = call.request.exchange
        headers = {"Content-Type": OCTETS, "Cache-Control": "no-store", **exchange.response_headers}
        if call.request.method == "HEAD":
            return Reply(headers=headers)
        chunks = open_stream(call.query["require_current"], call.query.get("allow_damaged", False))
        signal = StreamSignal()
        try:
            first_chunk = await anext(chunks)
            with streaming(call.request, signal):
                response = web.StreamResponse(headers=headers)
                try:
                    await response.prepare(call.request.for_streaming)
                    await response.write(first_chunk)
                    async for chunk in chunks:
                        if signal.ended:
                            exchange.abort()
                            break
                        await response.write(chunk)
                except ConnectionError:
                    log.info("backup_client_disconnected")
                except errors.InvariantViolation:
                    raise
                except errors.AspenError as error:
                    log.warning("backup_aborted", reason=str(error))
                    exchange.abort()
                return response
        finally:
            await chunks.aclose()

    router.add({operations.BACKUP: get})
