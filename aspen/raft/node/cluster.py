"""This node as a member of its cluster: what the rest of the node uses of Raft.

`Consensus` proposes commands, waits for read barriers, says who leads and who the members are, and decides
which peers may connect.
"""

from __future__ import annotations

import asyncio
import random
import secrets
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Final

import structlog

from aspen.errors import DuplicateNodeError
from aspen.limits import ADDRESS_BOOK_PEERS, CONTROL_MS
from aspen.raft.core.driver import member_config
from aspen.raft.core.ports import AppendJob, Clock, Transport
from aspen.raft.core.rawnode import RawNode
from aspen.raft.core.roster import NO_CLUSTER
from aspen.raft.node.control import MembershipControl
from aspen.raft.node.member import ClusterMember
from aspen.raft.node.recovery import RecoveryClaim
from aspen.raft.node.shell import Listeners, NodeShell
from aspen.raft.node.snapshots import OpenStream
from aspen.raft.node.storage import RaftStorage
from aspen.raft.node.writer import Retention, StateMachine
from aspen.state.store.environment import Store

log = structlog.get_logger("aspen.raft")

TICKS_PER_HEARTBEAT: Final = 5


@dataclass(frozen=True, slots=True)
class Timing:
    """Heartbeat interval and the range election timeouts are drawn from, in milliseconds."""

    heartbeat_ms: int
    election_min_ms: int
    election_max_ms: int

    @property
    def tick_ms(self) -> float:
        return self.heartbeat_ms / TICKS_PER_HEARTBEAT

    def ticks(self, duration_ms: int) -> int:
        return max(1, round(duration_ms / self.tick_ms))


class Consensus(ClusterMember):
    """`start` must be called before anything else."""

    shell: NodeShell

    def __init__(
        self,
        *,
        node_id: int,
        endpoint_id: bytes,
        store: Store,
        machine: StateMachine,
        timing: Timing,
        clock: Clock,
        known_peers: dict[int, bytes],
        retention: Retention,
        joining: bytes = NO_CLUSTER,
    ) -> None:
        """`known_peers` (node id → endpoint id) and `joining`, the id of the cluster that has admitted this
        node, are used until this node knows the membership.

        Raises `StorageError` if the data directory belongs to another node, or its content is damaged.
        """
        super().__init__(node_id, endpoint_id)
        self.store = store
        self._machine = machine
        self._timing = timing
        self._clock = clock
        self._retention = retention
        self.known_peers = known_peers
        self._met: dict[int, bytes] = {}
        """Node id → key of admitted peers that aren't members as far as this node knows."""
        self._last_key: dict[int, bytes] = {}
        """Node id → key of its last connection. Used while a member changes its key."""
        self._joining = joining
        self.connected_keys: Callable[[], Collection[bytes]] = tuple
        """Returns the keys of all connected members, including this node. The node sets it."""
        self._recovery = RecoveryClaim()
        self.control = MembershipControl(self)
        self.log_storage = RaftStorage(store)
        self.log_storage.claim(node_id, endpoint_id)
        if store.syncs_each_write:
            log.warning(
                "store_syncs_each_write",
                reason="data.mdb is not in the file format of LMDB 0.9, so writes are slower",
                hint="stop the node and run `aspen node compact` to convert it",
            )

    def start(
        self,
        transport: Transport,
        listeners: Listeners,
        *,
        open_stream: OpenStream,
    ) -> None:
        """Start with what is on disk. Call it on the running loop."""
        timing = self._timing
        config = member_config(
            node_id=self.node_id,
            election_ticks=timing.ticks(timing.election_min_ms),
            election_ticks_max=timing.ticks(timing.election_max_ms),
            heartbeat_ticks=TICKS_PER_HEARTBEAT,
            storage=self.log_storage,
            # Election timeouts must differ between nodes, so each draws its own seed.
            rng=random.Random(secrets.randbits(64)),  # noqa: S311 (spread, not secrecy)
            applied=self.log_storage.applied_index,
        )
        self.shell = NodeShell(
            raw=RawNode(config),
            endpoint_id=self.endpoint_id,
            log_storage=self.log_storage,
            machine=self._machine,
            transport=transport,
            clock=self._clock,
            tick_ms=timing.tick_ms,
            retention=self._retention,
            listeners=listeners,
            open_stream=open_stream,
        )
        self.driver = self.shell.driver
        self.shell.start()
        if self.roster.conf_state.voters == (self.node_id,):
            self.driver.campaign_once_applied(self.driver.raw.commit_index)

    async def stop(self) -> None:
        await self.shell.stop()

    # --- membership ---------------------------------------------------------------------------

    @property
    def cluster_id(self) -> bytes:
        return self.driver.roster.cluster_id

    @property
    def first_index(self) -> int:
        """The oldest entry still in the log."""
        return self.log_storage.first_index()

    async def compact(self) -> int:
        """Remove applied entries from the log now, except the newest ones. Returns the first index left."""
        async with asyncio.timeout(CONTROL_MS / 1000):
            more = True
            while more:
                done: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
                self.driver.append(AppendJob(compaction=done))
                more = await done
        return self.first_index

    def admit(self, peer_node_id: int, peer_endpoint_id: bytes, peer_cluster_id: bytes) -> str | None:
        """Why a peer with a proven key may not connect under this node id; None if it may.

        Only the member's own key may use its node id: two nodes with one id could vote twice. A node id that
        this node doesn't know is admitted if the peer has proven the cluster secret and names this cluster:
        this node may not know the newest member yet, and may learn of it only from that member. A node that
        belongs to no cluster accepts the first one that connects, and then no other; but under the node ids
        of `known_peers` only their keys.
        """
        roster = self.driver.roster
        own = roster.cluster_id if roster.members else self._joining
        if NO_CLUSTER not in (own, peer_cluster_id) and own != peer_cluster_id:
            # It belongs to the cluster that this one was recovered from, and must join again without data.
            left_behind = peer_cluster_id in roster.former_clusters and roster.has_removed(peer_endpoint_id)
            return "removed" if left_behind else "foreign_cluster"
        holder = roster.by_endpoint(peer_endpoint_id)
        if holder is not None:
            return None if holder.node_id == peer_node_id else "node_id_claimed"
        bound = self._bound_to(peer_node_id)
        # Without a leader, this node may not know yet that the peer was added again.
        if roster.has_removed(peer_endpoint_id) and (bound is not None or self.leader_id):
            return "removed"
        if peer_node_id == self.node_id or bound not in (None, peer_endpoint_id):
            return "node_id_claimed"
        if bound is None and peer_cluster_id == NO_CLUSTER:
            return "not_admitted"  # it belongs to no cluster, and nobody has added it to this one
        if not roster.members and peer_cluster_id != NO_CLUSTER:
            self._joining = peer_cluster_id
        if bound is None and (peer_node_id in self._met or len(self._met) < ADDRESS_BOOK_PEERS):
            self._met[peer_node_id] = peer_endpoint_id  # to answer it
        return None

    def connected(self, peer_node_id: int, peer_endpoint_id: bytes) -> None:
        """A member has connected to this node with that key."""
        if self.driver.roster.member(peer_node_id) is not None:
            self._last_key[peer_node_id] = peer_endpoint_id
        self._recovery.connections_changed(self.driver, self.connected_keys())

    def refused_by(self, peer_endpoint_id: bytes, reason: str) -> None:
        """A peer with a proven key has refused this node's connection."""
        if not self._knows(peer_endpoint_id):
            return
        if reason == "removed" and not self.is_leader:
            self._recovery.is_believed = False
            self.driver.removal.reported()
        elif reason == "recovered":
            self._recovery.heard(self.driver, peer_endpoint_id, self.connected_keys())
        elif reason == "duplicate" and self.driver.last_contact_ms is None:
            # A process that has had a leader is the established one, whatever a single peer has seen.
            self.shell.halt(DuplicateNodeError())

    @property
    def is_removal_provisional(self) -> bool:
        """Whether only a recovered node says that this one was removed. It must then keep its data."""
        return self._recovery.is_believed and not self.roster.has_removed(self.endpoint_id)

    def _knows(self, endpoint_id: bytes) -> bool:
        roster = self.driver.roster
        if roster.members:
            return roster.by_endpoint(endpoint_id) is not None
        return endpoint_id in (*self.known_peers.values(), *self._met.values())

    def endpoint_of(self, node_id: int) -> bytes | None:
        """The key of the endpoint to send a node's messages to; None if it isn't known."""
        roster = self.driver.roster
        if (member := roster.member(node_id)) is not None:
            next_key = roster.next_key(node_id)
            changing = next_key is not None and self._last_key.get(node_id) == next_key
            return next_key if changing else member.endpoint_id
        return self._met.get(node_id) or self.known_peers.get(node_id)

    def _bound_to(self, node_id: int) -> bytes | None:
        """The only key that may use this node id; None if there is none."""
        if not self.driver.roster.members:
            return self.known_peers.get(node_id)
        member = self.driver.roster.member(node_id)
        return None if member is None else member.endpoint_id
