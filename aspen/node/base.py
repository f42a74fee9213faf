"""What a part of a node is, and what all parts share. `aspen.node.node` lists the parts.

A part's constructor creates its objects from the `NodeBase` and from other parts. It binds no port and starts
no task, and it can't use `consensus.driver`, which exists once the first part runs.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Coroutine, Iterable
from contextlib import AsyncExitStack
from functools import partial
from typing import Any

from prometheus_client.metrics_core import Metric

from aspen.base.tasks import running
from aspen.cluster.clock_file import load_clock
from aspen.cluster.duties import Duty, Housekeeper
from aspen.cluster.early_start import Groundwork, dns_settings
from aspen.cluster.hash_check import Hashes
from aspen.cluster.proposer import ClusterProposer
from aspen.config import ClusterBootstrapConfig
from aspen.dns.answer.origin import compile_origins
from aspen.dns.client import PlainDns, parse_server
from aspen.dns.zones.tsig_keys import TsigKeys
from aspen.http.admin.health import Check
from aspen.http.server.listeners import HttpServer
from aspen.identity import Address, ClusterSecrets, Identity
from aspen.identity.key_encryption import Box
from aspen.net.address_book import AddressBook
from aspen.node.bootstrap import joined_cluster
from aspen.raft.core.ports import Clock
from aspen.raft.node.cluster import Consensus, Timing
from aspen.raft.node.writer import Retention
from aspen.state.kv.reader import LmdbKv
from aspen.state.machine import Machine
from aspen.state.packets.table import LmdbPackets, PacketClock
from aspen.state.ports import Proposer
from aspen.state.zones.reader import LmdbZones
from aspen.zones.dnssec.admin import ZoneSecurity
from aspen.zones.dnssec.parent_checks import ServersByDns
from aspen.zones.edit.changes import ZoneChanges
from aspen.zones.edit.proposing import PlainChanges


class Part:
    """A subclass overrides the methods that it needs."""

    def __init__(self, node: NodeBase) -> None:
        self.node = node
        self.opened = AsyncExitStack()
        """What `start` has opened, and `close` closes in reverse."""

    async def start(self) -> None:
        """The parts before it have started. Raises `ConfigError`, for instance if a port can't be bound."""

    async def close(self) -> None:
        """The parts after it are closed. It is also called if `start` has failed."""
        await self.opened.aclose()

    def run(self, work: Coroutine[Any, Any, None], name: str) -> None:
        """Run a task until this part is closed."""
        self.opened.push_async_callback(running(work, name))

    def routes(self, http: HttpServer) -> None:
        """Add routes to `http.router`."""

    def duties(self) -> Iterable[Duty]:
        """Periodic work while this node leads."""
        return ()

    def metrics(self) -> Iterable[Metric]:
        """Called on the event loop at each request, so it must not scan data."""
        return ()

    def checks(self) -> Iterable[Check]:
        return ()

    def vital(self) -> Iterable[Check]:
        """Further checks. If one of them is unhealthy, the process should be restarted."""
        return ()

    def progressed(self) -> None:
        """Called after `start`, and when the applied index, the role, the leader or the members change."""

    def members_changed(self) -> None:
        """Called after `start`, and when the roster has changed."""


class Parts:
    """Starts parts in order, and closes them in reverse."""

    def __init__(self) -> None:
        self.listed: list[Part] = []
        self.started: list[Part] = []
        self.opened = AsyncExitStack()
        self.closed = asyncio.Event()
        self._closing: asyncio.Task[None] | None = None

    async def start(self) -> None:
        for part in self.listed:
            self.opened.push_async_callback(part.close)
            await part.start()
            self.started.append(part)
            part.progressed()
            part.members_changed()

    def close_soon(self) -> asyncio.Task[None]:
        """The task that closes all parts. It continues if one who waits for it is cancelled."""
        if self._closing is None:
            self._closing = asyncio.create_task(self.opened.aclose())
            self._closing.add_done_callback(lambda _: self.closed.set())
        return self._closing


class NodeBase:
    """`kv`, `packets`, `zones` and `settings` read the local replica; `proposer` writes."""

    quic_address: Address = ("", 0)
    """As `Network` has bound it."""

    def __init__(self, config: ClusterBootstrapConfig, identity: Identity, ground: Groundwork) -> None:
        self.config, self.node_id, self.identity = config, config.node_id, identity
        self.ground, self.sockets, self.page, self.parts = ground, ground.sockets, ground.page, Parts()
        self.parts.opened.push_async_callback(ground.close)
        self.store = store = ground.store
        store.renewals.load()  # Otherwise the first request for a packet would stall the event loop.
        self.settings = ground.settings
        self.kv, self.packets, self.zones = LmdbKv(store), LmdbPackets(store), LmdbZones(store)
        self.tsig_keys = TsigKeys(self.settings)
        self.cookies = ClusterSecrets.of(config.all_cluster_secrets)
        self.address_book = AddressBook()
        system = Clock(lambda: time.monotonic_ns() // 1_000_000, lambda: time.time_ns() // 1_000_000)
        self.cluster_clock = load_clock(system, config.data_path, store)
        self.clock = Clock(system.monotonic_ms, self.cluster_clock.wall_ms)
        """Use it instead of `time.time`, which may be wrong."""
        packet_cutoff_ms = partial(self.cluster_clock.cutoff_ms, config.pkarr.retention_secs * 1_000)
        self.packet_clock = PacketClock(self.clock.wall_ms, packet_cutoff_ms)
        self.hashes = Hashes(store)
        self.machine = Machine(store, self.hashes.checkpoints)
        election_ms = config.election_timeout_min_ms, config.election_timeout_max_ms
        self.consensus = consensus = Consensus(
            node_id=config.node_id,
            endpoint_id=self.identity.endpoint_id,
            store=store,
            machine=self.machine,
            timing=Timing(config.heartbeat_interval_ms, *election_ms),
            clock=self.clock,
            known_peers={peer.node_id: peer.endpoint_id for peer in config.manual_peers},
            joining=joined_cluster(config.data_path),
            retention=Retention(config.log_keep_entries, config.log_keep_mib * 1_048_576),
        )
        self.control = consensus.control
        self.housekeeper = Housekeeper(consensus.leading_term, self.clock)
        self.cluster_proposer = ClusterProposer(consensus, lambda: not ground.initial_sync.is_pending)
        self.proposer: Proposer = self.cluster_proposer
        origins = {name: origin.zone for name, origin in compile_origins(dns_settings(config)).items()}
        others = ServersByDns(PlainDns([parse_server(text) for text in config.dns_server.resolvers]))
        changes = ZoneChanges(self.proposer, self.zones, Box(self.cookies), self.now_s)
        self.signing = ZoneSecurity(changes, origins, others)
        self.zone_changes: PlainChanges = changes

    def now_s(self) -> float:
        return self.clock.wall_ms() / 1_000
