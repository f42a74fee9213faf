"""The API for cluster membership: the `ClusterController` protocol and its in-process implementation."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Protocol

from aspen.base.addresses import split_peer_address
from aspen.base.home_loop import home_loop_of, runs_in_home_loop
from aspen.base.limits import CONTROL_MS
from aspen.base.z32 import encode_key
from aspen.config import format_address
from aspen.errors import NOT_INITIALIZED, ControlPlaneError, IdentityError
from aspen.identity import parse_endpoint_id
from aspen.node.api.calls import acting_on
from aspen.node.api.kv import Handle

# --- requests and results ---------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class ClusterNode:
    """The ID, address and public key of a cluster member."""

    node_id: int
    address: str
    """The `host:port` of the node's QUIC endpoint. Separate multiple addresses with commas."""
    endpoint_id: str | None = None
    """The node's public key, in z-base-32 or hexadecimal. It is optional for the local node."""


@dataclass(frozen=True, slots=True)
class InitRequest:
    """The argument of `ClusterController.init`."""

    initial_members: list[ClusterNode] = field(default_factory=list)
    """The voters of the new cluster."""


@dataclass(frozen=True, slots=True)
class AddLearnerRequest:
    """The argument of `ClusterController.add_learner`."""

    learner: ClusterNode
    timeout_ms: int = CONTROL_MS


@dataclass(frozen=True, slots=True)
class ChangeMembershipRequest:
    """The argument of `ClusterController.change_membership`."""

    members: list[int]
    """The node IDs of the new voters, which must already be members. Other voters leave the cluster."""
    timeout_ms: int = CONTROL_MS
    """Learners that are being promoted must catch up within this time."""


@dataclass(frozen=True, slots=True)
class ClusterState:
    """The cluster's membership according to the local node, which may lag behind the leader."""

    node_id: int
    """The ID of the local node."""
    leader_id: int
    """The node ID of the leader, or 0 if none is known."""
    term: int
    members: tuple[int, ...]
    """The node IDs of the voters."""
    nodes: tuple[ClusterNode, ...]
    """All members, including learners."""
    learners: tuple[int, ...] = ()
    """The node IDs of the learners."""


class ClusterController(Protocol):
    """Manages cluster membership through any member, not only the leader.

    Each method waits for the change to take effect and returns the resulting state. If nothing was changed,
    it raises `ControlPlaneError.InvalidRequest`, `.NotInitialized`, `.Failed` or `.Timeout`. If the local
    node can't tell whether the change was made, it raises `.OutcomeUnknown`.
    """

    async def init(self, request: InitRequest) -> ClusterState:
        """Bootstrap a new cluster with the given members."""

    async def add_learner(self, request: AddLearnerRequest) -> ClusterState:
        """Add a non-voting member that replicates the log. For an existing member, update its address."""

    async def change_membership(self, request: ChangeMembershipRequest) -> ClusterState:
        """Replace the set of voters in one atomic change."""

    async def promote(self, node_id: int) -> ClusterState:
        """Wait for a learner to catch up, and then make it a voter."""

    async def remove(self, node_id: int) -> ClusterState:
        """Remove a member from the cluster."""

    async def transfer_leader(self, node_id: int) -> ClusterState:
        """Transfer leadership to the given voter."""

    async def current_state(self) -> ClusterState:
        """Return the membership according to the local node, which may lag behind the leader."""


@runs_in_home_loop
class RaftControlClient:
    """The `ClusterController` of a node in this process."""

    def __init__(self, node: Handle) -> None:
        self._home_loop = home_loop_of(node)
        self._node_id = node.control.member.node_id
        self._control = node.control

    async def init(self, request: InitRequest) -> ClusterState:
        """Bootstrap a new cluster with the given members.

        `ControlPlaneError.Timeout` means that the cluster was bootstrapped but has not elected a leader yet.
        """
        members = [self._resolve_member(member) for member in request.initial_members]
        with acting_on(self._node_id):
            await self._control.bootstrap(members)
        return await self.current_state()

    async def add_learner(self, request: AddLearnerRequest) -> ClusterState:
        """Add a non-voting member that replicates the log. For an existing member, update its address."""
        node_id, endpoint_id, addresses = self._resolve_member(request.learner)
        with acting_on(self._node_id):
            await self._control.add_learner(node_id, endpoint_id, addresses, request.timeout_ms)
        return await self.current_state()

    async def change_membership(self, request: ChangeMembershipRequest) -> ClusterState:
        """Replace the set of voters in one atomic change."""
        with acting_on(self._node_id):
            await self._control.change_membership(frozenset(request.members), request.timeout_ms)
        return await self.current_state()

    async def promote(self, node_id: int) -> ClusterState:
        """Wait for a learner to catch up, and then make it a voter."""
        with acting_on(self._node_id):
            await self._control.promote(node_id)
        return await self.current_state()

    async def remove(self, node_id: int) -> ClusterState:
        """Remove a member from the cluster."""
        with acting_on(self._node_id):
            await self._control.remove(node_id)
        return await self.current_state()

    async def transfer_leader(self, node_id: int) -> ClusterState:
        """Transfer leadership to the given voter."""
        with acting_on(self._node_id):
            await self._control.transfer_leader(node_id)
        return await self.current_state()

    async def current_state(self) -> ClusterState:
        """Return the membership according to the local node, which may lag behind the leader."""
        local_member = self._control.member
        roster = local_member.roster
        if not roster.members:
            raise ControlPlaneError.NotInitialized(NOT_INITIALIZED)
        nodes = []
        for member in roster.members:
            addresses = ",".join(map(format_address, member.addresses))
            nodes.append(ClusterNode(member.node_id, addresses, encode_key(member.endpoint_id)))
        # In a joint configuration, `learners_next` lists the voters that are being demoted to learners.
        learners = {*roster.conf_state.learners, *roster.conf_state.learners_next}
        return ClusterState(
            node_id=local_member.node_id,
            leader_id=local_member.leader_id,
            term=local_member.term,
            members=tuple(sorted(roster.conf_state.voters)),
            nodes=tuple(nodes),
            learners=tuple(sorted(learners)),
        )

    def _resolve_member(self, node: ClusterNode) -> tuple[int, bytes, tuple[tuple[str, int], ...]]:
        """Return a node's ID, endpoint ID and addresses. Raises `ControlPlaneError.InvalidRequest`."""
        local_member = self._control.member
        if node.endpoint_id is not None:
            try:
                endpoint_id = parse_endpoint_id(node.endpoint_id)
            except IdentityError as error:
                raise ControlPlaneError.InvalidRequest(f"member {node.node_id}: {error}") from None
        elif node.node_id == local_member.node_id:
            endpoint_id = local_member.endpoint_id
        else:
            raise ControlPlaneError.InvalidRequest(f"member {node.node_id} needs an endpoint id")
        addresses = tuple(map(_split_address, node.address.split(",")))
        return node.node_id, endpoint_id, addresses


def _split_address(text: str) -> tuple[str, int]:
    address = split_peer_address(text)
    if address is None:
        raise ControlPlaneError.InvalidRequest(f"{text!r} is not host:port (or [v6]:port)")
    return address
