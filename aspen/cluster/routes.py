"""Admin routes that inspect and change the cluster: `/v1/cluster/…`, `/v1/peers` and `/cluster-ticket`.

Request bodies are JSON objects. Any member accepts changes, not only the leader, and responds with its view
of the cluster's status after the change. An `outcome_unknown` error means that the change may have been
applied. Any other error means that it was not applied.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from typing import Protocol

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
from aspen.operations.cluster_types import (
    CheckReport,
    ClockConfirmed,
    ClusterStatus,
    DamageAccepted,
    MemberReference,
    MemberStatus,
    PeersStatus,
    ProfileRequest,
    Rotated,
    Targets,
    TicketResponse,
    _AddLearnerRequest,
    _CheckRequest,
    _InitRequest,
    _MembershipRequest,
    _MemberSpec,
    _NodeRequest,
    _RemoveRequest,
    _RotateRequest,
    _SnapshotResponse,
    _TimeoutRequest,
)
from aspen.operations.registry import TargetGroup
from aspen.operations.removal import NEEDS_FORCE, removal_risk
from aspen.state.audit.commands import Note
from aspen.state.ports import Proposer

log = structlog.get_logger("aspen.http")

InitialMember = tuple[int, bytes, tuple[Address, ...]]
"""The node ID, endpoint ID and addresses of an initial member of a new cluster."""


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


def _parse_member(member: _MemberSpec) -> InitialMember:
    try:
        endpoint_id = parse_endpoint_id(member.endpoint_id)
    except errors.IdentityError as error:
        raise errors.HttpError(400, "invalid_request", f"node {member.node_id}: {error}") from None
    return member.node_id, endpoint_id, tuple(map(_parse_address, member.addresses))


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
        listed = [_parse_member(member) for member in body.members]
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
        await control.add_learner(*_parse_member(body), body.timeout_ms)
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
            "request, or run the command with --yes"
        )
        raise errors.HttpError(409, NEEDS_FORCE, reason)


def _parse_address(text_untrusted: str) -> Address:
    address = split_peer_address(text_untrusted)
    if address is None:
        reason = f"{text_untrusted[:80]!r} is not host:port (or [v6]:port)"
        raise errors.HttpError(400, "invalid_request", reason)
    return address


def add_rotation(router: Router, rotate: Callable[[int], Awaitable[Rotated]]) -> None:
    """Add the key rotation route. `rotate` takes a timeout in milliseconds and raises `ControlPlaneError`."""

    async def post(call: Call, body: _RotateRequest) -> Rotated:
        return await rotate(body.timeout_ms)

    router.add({operations.ROTATE: post})


def add_clock_confirmation(router: Router, confirm: Callable[[], Awaitable[ClockConfirmed]]) -> None:
    async def post(call: Call, _body: _TimeoutRequest) -> ClockConfirmed:
        return await confirm()

    router.add({operations.CONFIRM_CLOCK: post})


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
