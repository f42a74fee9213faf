"""The interface between Raft and the rest of the node.

`Consensus` proposes commands, provides read barriers, reports the leader and the membership, and decides
which peers may connect. The membership is stored in the *roster*. It binds each member's node ID to the
member's public key, which is also called its endpoint ID.
"""

from __future__ import annotations

import asyncio
import random
import secrets
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Final

import structlog

from aspen.base.limits import ADDRESS_BOOK_PEERS, CONTROL_MS
from aspen.errors import DuplicateNodeError
from aspen.raft.core.driver import member_config
from aspen.raft.core.log import LogCompacted
from aspen.raft.core.messages import Message, MessageType
from aspen.raft.core.ports import AppendJob, Clock, Transport
from aspen.raft.core.rawnode import RawNode
from aspen.raft.core.roster import NO_CLUSTER
from aspen.raft.shell.control import MembershipControl
from aspen.raft.shell.member import ClusterMember
from aspen.raft.shell.recovery import RecoveryClaim
from aspen.raft.shell.shell import Listeners, NodeShell
from aspen.raft.shell.snapshots import OpenStream
from aspen.raft.shell.storage import RaftStorage
from aspen.raft.shell.writer import Retention, StateMachine
from aspen.state.store.environment import Store

log = structlog.get_logger("aspen.raft")

TICKS_PER_HEARTBEAT: Final = 5


@dataclass(frozen=True, slots=True)
class Timing:
    """The heartbeat interval and the range of the randomized election timeout, in milliseconds."""

    heartbeat_ms: int
    election_min_ms: int
    election_max_ms: int

    @property
    def tick_ms(self) -> float:
        return self.heartbeat_ms / TICKS_PER_HEARTBEAT

    def ticks(self, duration_ms: int) -> int:
        return max(1, round(duration_ms / self.tick_ms))


class Consensus(ClusterMember):
    """This node's membership in its Raft cluster. Call `start` before any other method."""

    shell: NodeShell
    """The runtime around the Raft core: the tick timer, the writer thread and the snapshot transfers."""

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
        """Open the Raft storage and bind the data directory to this node.

        `known_peers` maps node IDs to endpoint IDs, and `joining` is the ID of the cluster that has admitted
        this node. Both are used only until the node has received the membership.

        Raises `StorageError` if the data directory belongs to another node or is damaged.
        """
        super().__init__(node_id, endpoint_id)
        self.store = store
        self._machine = machine
        self._timing = timing
        self._clock = clock
        self._retention = retention
        self.known_peers = known_peers
        self._unlisted_peers: dict[int, bytes] = {}
        """The keys of admitted peers that aren't in this node's roster, by node ID."""
        self._last_key: dict[int, bytes] = {}
        """The key that each member last connected with, by node ID. During a rotation, a member has two."""
        self._joining_cluster_id = joining
        self.connected_keys: Callable[[], Collection[bytes]] = lambda: ()
        """A callback, set by the node, that returns the keys of all connected members including this one."""
        self.is_quarantined = False
        """Set by the node while nothing may be derived from its replica (`aspen.cluster.damage`)."""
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
        """Start Raft from the state on disk. This must be called on the running event loop."""
        timing = self._timing
        config = member_config(
            node_id=self.node_id,
            election_ticks=timing.ticks(timing.election_min_ms),
            election_ticks_max=timing.ticks(timing.election_max_ms),
            heartbeat_ticks=TICKS_PER_HEARTBEAT,
            storage=self.log_storage,
            # Election timeouts must differ between nodes, so each node draws its own seed.
            rng=random.Random(secrets.randbits(64)),  # noqa: S311 (used for jitter, not for secrets)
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
            # The only voter can't lose an election, so it needn't wait for the election timeout.
            self.driver.campaign_once_applied(self.driver.raw.commit_index)

    async def stop(self) -> None:
        await self.shell.stop()

    def leading_term(self) -> int | None:
        """A quarantined leader replicates entries until it has handed over, but runs no leader tasks."""
        return None if self.is_quarantined else super().leading_term()

    def without_updates_ms(self) -> int:
        """Like `since_contact_ms`, but count only contact that could bring this node new writes.

        A follower with a disk fault still hears from the leader, but its data gets stale.
        """
        since_ms = self.since_contact_ms()
        if since_ms < 0 or self.is_leader:
            return since_ms
        return max(since_ms, self.shell.disk_faults.own_fault_ms())

    # --- membership ---------------------------------------------------------------------------

    @property
    def cluster_id(self) -> bytes:
        return self.driver.roster.cluster_id

    @property
    def first_index(self) -> int:
        """The index of the oldest entry that is still in the log."""
        return self.log_storage.first_index()

    async def compact(self) -> int:
        """Compact the log now, keeping only the newest entries, and return the new first index."""
        async with asyncio.timeout(CONTROL_MS / 1000):
            may_have_more = True
            while may_have_more:
                result: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
                self.driver.append(AppendJob(compaction=result))
                may_have_more = await result
        return self.first_index

    def check_admission(
        self, peer_node_id: int, peer_endpoint_id: bytes, peer_cluster_id: bytes
    ) -> str | None:
        """Decide whether an authenticated peer may connect. Return None if so, or else a rejection code.

        A member's node ID may be used only with that member's key, because two nodes with the same ID could
        vote twice.

        An unknown node ID is admitted if the peer has proved that it has the cluster secret and presents this
        cluster's ID. Such a peer may have been added while this node was lagging, and may now be the leader.

        A node that doesn't belong to a cluster yet adopts the cluster ID of the first peer that presents one.
        The node IDs in `known_peers` still require their configured keys.
        """
        roster = self.driver.roster
        cluster_id = roster.cluster_id if roster.members else self._joining_cluster_id
        if NO_CLUSTER not in (cluster_id, peer_cluster_id) and cluster_id != peer_cluster_id:
            # A forced recovery gives the cluster a new ID. Members that were left out still present the old
            # ID, and must rejoin without their data.
            was_left_out = peer_cluster_id in roster.former_clusters and roster.has_removed(peer_endpoint_id)
            return "removed" if was_left_out else "foreign_cluster"
        owner = roster.by_endpoint(peer_endpoint_id)
        if owner is not None:
            return None if owner.node_id == peer_node_id else "node_id_claimed"
        bound_key = self._bound_key(peer_node_id)
        # Reject a removed peer if its node ID is now bound to another key, or if another node leads.
        # Otherwise, this node's roster may be outdated, and the peer may have been added again.
        has_other_leader = self.leader_id not in (0, peer_node_id)
        if roster.has_removed(peer_endpoint_id) and (bound_key is not None or has_other_leader):
            return "removed"
        is_bound_to_other_key = bound_key is not None and bound_key != peer_endpoint_id
        if peer_node_id == self.node_id or is_bound_to_other_key:
            return "node_id_claimed"
        if bound_key is None and peer_cluster_id == NO_CLUSTER:
            return "not_admitted"  # The peer has no cluster and hasn't been added to this one.
        if not roster.members and peer_cluster_id != NO_CLUSTER:
            self._joining_cluster_id = peer_cluster_id
        # The address book's limit on peers also bounds this map.
        has_space = peer_node_id in self._unlisted_peers or len(self._unlisted_peers) < ADDRESS_BOOK_PEERS
        if bound_key is None and has_space:
            self._unlisted_peers[peer_node_id] = peer_endpoint_id  # The key is needed to send responses.
        return None

    def removal_probe(self, to: int) -> Message:
        """Return a message to which a member can apply `is_removed_candidate`. A pre-vote changes nothing."""
        return Message(
            MessageType.PRE_VOTE,
            to=to,
            sender=self.node_id,
            term=self.term + 1,
            log_term=self.driver.raw.raft.log.last_term,
            index=self.last_index,
        )

    def is_removed_candidate(self, vote_request: Message) -> bool:
        """Return True if the request proves that its sender is still removed, even if there is no leader.

        To take part again, the sender would have had to receive the entry that added it back. It has
        no such entry if its log ends within what this node has applied.
        """
        key = self.endpoint_id_for(vote_request.sender)
        if key is None or not self.roster.has_removed(key):
            return False
        applied_index = self.driver.applied_index
        try:
            applied_term = self.driver.raw.raft.log.term(applied_index)
        except LogCompacted:
            return False  # A snapshot is being installed, so the roster is outdated.
        return (vote_request.log_term, vote_request.index) <= (applied_term, applied_index)

    def on_connected(self, peer_node_id: int, peer_endpoint_id: bytes) -> None:
        """Record that a member has connected with the given key."""
        if self.driver.roster.member(peer_node_id) is not None:
            self._last_key[peer_node_id] = peer_endpoint_id
        self._recovery.on_connections_changed(self.driver, self.connected_keys())

    def on_refused(self, peer_endpoint_id: bytes, reason: str) -> None:
        """Handle the rejection of this node's connection by an authenticated peer."""
        if not self._is_known_peer(peer_endpoint_id):
            return
        if reason == "removed" and not self.is_leader:
            # This is a real removal. It supersedes any provisional removal that this node has accepted
            # from a force-recovered node (see `is_removal_provisional`).
            self._recovery.is_accepted = False
            self.driver.removal.reported()  # Record that a peer has reported this node's removal.
        elif reason == "recovered":
            self._recovery.receive(self.driver, peer_endpoint_id, self.connected_keys())
        elif reason == "duplicate" and self.driver.last_contact_ms is None:
            # The peer has seen two processes with this node's key. The one that has had contact with a leader
            # is taken to be the original. This process has had no contact, so it is the duplicate and stops.
            self.shell.halt(DuplicateNodeError())

    @property
    def is_removal_provisional(self) -> bool:
        """True if this node counts as removed only because a force-recovered node says so (see `recovery`).

        This node must then keep its data.
        """
        return self._recovery.is_accepted and not self.roster.has_removed(self.endpoint_id)

    def _is_known_peer(self, endpoint_id: bytes) -> bool:
        roster = self.driver.roster
        if roster.members:
            return roster.by_endpoint(endpoint_id) is not None
        return endpoint_id in (*self.known_peers.values(), *self._unlisted_peers.values())

    def endpoint_id_for(self, node_id: int) -> bytes | None:
        """Return the endpoint ID to which a node's messages are sent, or None if it is unknown."""
        roster = self.driver.roster
        if (member := roster.member(node_id)) is not None:
            next_key = roster.next_key(node_id)
            uses_next_key = next_key is not None and self._last_key.get(node_id) == next_key
            return next_key if uses_next_key else member.endpoint_id
        return self._unlisted_peers.get(node_id) or self.known_peers.get(node_id)

    def _bound_key(self, node_id: int) -> bytes | None:
        """Return the key that a node ID is bound to, or None if it is unbound."""
        if not self.driver.roster.members:
            return self.known_peers.get(node_id)
        member = self.driver.roster.member(node_id)
        return None if member is None else member.endpoint_id
