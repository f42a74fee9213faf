"""A node: creates all parts, and starts and stops them in order. It contains no logic of its own.

The start goes bottom up: lock the data directory and open the store (unless `Groundwork` has done it), load
the identity, bind the sockets, start consensus, then answer DNS and HTTP. The stop goes top down. If a part
can't start, those before it are stopped. If the store fails later, the node stops by itself (`wait_closed`).
"""

from __future__ import annotations

import asyncio
import os
import socket
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from typing import Final, NamedTuple, Self

import msgspec
import structlog

from aspen import __version__
from aspen.config import ClusterBootstrapConfig, ControlBackend, settings
from aspen.config.joined import with_joined
from aspen.config.security import apply_security_defaults
from aspen.config.sources import with_secret_files
from aspen.deterministic import DeterministicCluster
from aspen.dns.primary.acme_records import AcmeRecords
from aspen.dns.primary.aliases import AliasDuty, Aliases
from aspen.dns.primary.authoring import ZoneAuthor
from aspen.dns.primary.catalog import CatalogDuty
from aspen.dns.primary.proposing import PlainChanges
from aspen.dns.primary.security import ZoneSecurity
from aspen.dns.secondary.refresh import ZoneRefresher
from aspen.dns.secondary.transfer_client import TransferClient
from aspen.dns.zones.tsig_keys import TsigKeys
from aspen.errors import ConfigError, ControlPlaneError, StorageFull
from aspen.http.acme_challenge import add_acme_challenge
from aspen.http.admin import cluster
from aspen.http.admin.health import HealthRoutes, add_metrics
from aspen.http.admin.ui import UiRoutes
from aspen.http.dns.doh import DohRoutes
from aspen.http.server.forwarded import ClientAddress, parse_networks
from aspen.http.server.listeners import Https, HttpServer
from aspen.http.server.service import HttpLimits
from aspen.http.tokens import TokenRoutes, Tokens
from aspen.http.zones.routes import ZoneRoutes
from aspen.http.zones.tsig_keys import TsigKeyRoutes
from aspen.identity import ClusterSecret, ClusterSecrets, Identity
from aspen.limits import RAFT_REMOVED_GRACE_MS
from aspen.net.address_book import AddressBook
from aspen.net.channel import Service
from aspen.net.endpoint import ALPN_PROFILE, ALPN_RAFT, Endpoint
from aspen.net.handshake import INCARNATION_BYTES, AuthenticatedPeer, Hello
from aspen.net.reachable import reachable_addresses
from aspen.node.discovery import Discovery, NodeLookups
from aspen.node.dns import NodeDns, acme_duty, alpn_answers, open_certificates, zone_security
from aspen.node.founding import enter, founds, joined_cluster, log_report, promotion_of
from aspen.node.health import NodeHealth
from aspen.node.identity import IdentityRotation, take_identity
from aspen.node.join import Report
from aspen.node.join_server import JoinServer
from aspen.node.metrics import NodeMetrics
from aspen.node.pkarr import NodeDht, PkarrParts, assemble_pkarr, put_workers
from aspen.node.profiles import NodeProfiles
from aspen.raft.core.admission import Founder
from aspen.raft.core.ports import Clock
from aspen.raft.core.roster import Roster
from aspen.raft.node.cluster import Consensus, Timing
from aspen.raft.node.control import MembershipControl
from aspen.raft.node.shell import Listeners
from aspen.raft.node.transport import RaftTransport
from aspen.raft.node.writer import Retention
from aspen.services.backup import Backups
from aspen.services.cluster_check import ClusterCheck
from aspen.services.cluster_level import DASHBOARD_SETTING, PROCESS_SETTING, ClusterLevel, Process
from aspen.services.cluster_view import NodeView
from aspen.services.groundwork import Groundwork
from aspen.services.housekeeping import Housekeeper, ZoneCollection
from aspen.services.kv_service import KvService
from aspen.services.proposer import ClusterProposer
from aspen.services.replacement import VoterReplacement
from aspen.slow import SlowLog
from aspen.state.kv.reader import LmdbKv
from aspen.state.level import check_level
from aspen.state.machine import Machine
from aspen.state.packets.table import LmdbPackets
from aspen.state.ports import Proposer
from aspen.state.store.environment import Store
from aspen.state.zones.reader import LmdbZones
from aspen.systemd import NO_SOCKETS, GivenSockets
from aspen.tasks import running
from aspen.tls.certificates import Certificates

log = structlog.get_logger("aspen.node")

PROTOCOL_VERSION: Final = 1
"""Version of the protocol between nodes. Nodes with different versions refuse each other."""


async def bootstrap_node(
    config: ClusterBootstrapConfig,
    sockets: GivenSockets = NO_SOCKETS,
    on_join: Report = log_report,
    ground: Groundwork | None = None,
) -> Node:
    """Start a node. Use it as an async context manager, which stops it.

    With a ticket it joins that cluster first, and reports its progress to `on_join`.

    With `ControlBackend.DETERMINISTIC` it is a cluster of one node in memory, for tests: `RaftControlClient`
    and `KvClient` work with it, no port is opened, and only `node_id` of the configuration counts. `sockets`
    from a service manager replace the configured ones. `ground` is the result of `answer_first`, if that was
    called; the node closes it. Raises `ConfigError` for unusable settings (including ports in use),
    `IdentityError` for a bad key file, `StorageError` if the data directory is locked or damaged, `JoinError`
    if no cluster accepts the node.
    """
    node = Node(config, sockets, on_join, ground)
    if config.control_backend is ControlBackend.DETERMINISTIC:
        node._simulate()
        return node
    node.config = config = with_joined(with_secret_files(config))
    config.validate()
    apply_security_defaults(config)
    try:
        await node._start()
    except BaseException:
        await node.shutdown()
        raise
    return node


class Node:
    """A running node. `kv`, `packets` read the local replica; `proposer` writes."""

    identity: Identity
    consensus: Consensus
    control: MembershipControl
    proposer: Proposer
    signing: ZoneSecurity
    zone_changes: PlainChanges
    kv: LmdbKv
    kv_beyond: Callable[[int], Awaitable[None]]
    """Returns when the local replica has a change of a key after a revision."""
    packets: LmdbPackets
    zones: LmdbZones
    dht: NodeDht
    http: HttpServer
    view: NodeView
    health: NodeHealth
    rotation: IdentityRotation
    certificates: Certificates | None = None
    """Of HTTPS, DoT and DoQ; None without `https_config`."""
    dns: NodeDns | None = None
    refresher: ZoneRefresher | None = None

    def __init__(
        self,
        config: ClusterBootstrapConfig,
        sockets: GivenSockets = NO_SOCKETS,
        on_join: Report = log_report,
        ground: Groundwork | None = None,
    ) -> None:
        self.config = config
        self._ground = ground
        self._sockets = sockets
        self.node_id = config.node_id
        self._on_join = on_join
        self.quic_address: tuple[str, int] = ("", 0)
        self.dns_address: tuple[str, int] | None = None
        self.address_book = AddressBook()
        self.cookies: ClusterSecrets
        self._stack = AsyncExitStack()
        self._ended = asyncio.Event()
        self._closing: asyncio.Task[None] | None = None
        self._known_roster: object = None
        self._seen: tuple[object, ...] = ()
        """The progress that all parts have been told of."""
        self._kv_service: KvService | None = None
        self._pkarr: PkarrParts | None = None

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.shutdown()

    async def wait_closed(self) -> None:
        """Return when the node has stopped, on request or because its store failed."""
        await self._ended.wait()

    async def shutdown(self) -> None:
        """Stop answering, store what was accepted, and release everything. Can be called repeatedly."""
        if self._closing is None:
            self._closing = asyncio.ensure_future(self._stack.aclose())
        try:
            await asyncio.shield(self._closing)
        finally:
            self._ended.set()

    def _simulate(self) -> None:
        """Create a cluster of one node in memory: without disk, network and real time."""
        member = DeterministicCluster([self.node_id])[self.node_id]
        self.identity, self.control, self.proposer = member.identity, member.control, member.proposer
        self.packets, self.zones, self.zone_changes = member.packets, member.zones, member.zone_changes
        self.kv, self.kv_beyond = member.kv, member.kv_beyond

    # --- starting, bottom up ------------------------------------------------------------------

    async def _start(self) -> None:
        data_dir = self.config.data_path
        ground = self._ground or Groundwork(self.config)
        self._stack.push_async_callback(ground.close)
        store, self._settings = ground.store, ground.settings
        self.identity = take_identity(self.config, data_dir, store)
        self.config = await enter(self.config, self.identity, store, PROTOCOL_VERSION, self._on_join)
        self.node_id = self.config.node_id
        self.cookies = ClusterSecrets.of(self.config.all_cookies)
        self._page = ground.page or ground.make_page(self.config, self._sockets)
        await self._start_consensus(store)
        self.health = NodeHealth(self, store, self._clock)
        self._kv_service = KvService(store, self.proposer, self._clock)
        self._stack.callback(self._kv_service.hub.close)
        self.kv, self.kv_beyond = self._kv_service.reader, self._kv_service.hub.beyond
        self.packets = LmdbPackets(store)
        self.zones = LmdbZones(store)
        self.signing = zone_security(self.config, self.proposer, store, self.zones, self.cookies, self._clock)
        self.zone_changes = self.signing.changes
        self.tsig_keys = TsigKeys(self._settings)
        self.transfers = TransferClient(
            self.tsig_keys,
            time.time,
            lambda: None if self.dns is None else self.dns.local_host,
            str(data_dir),
        )
        self.refresher = refresher = ZoneRefresher(
            self.zones, self.proposer, self.transfers, self.consensus.leading_term, self._clock.wall_ms
        )
        refresher.start()
        self._stack.push_async_callback(refresher.close)
        self.housekeeper = Housekeeper(
            self.consensus.leading_term, self._clock.wall_ms, self._clock.monotonic_ms
        )
        self.housekeeper.add(self._kv_service.expiry)
        self.housekeeper.add(ZoneCollection(self.proposer, self.zones))
        after_ms = self.config.replace_after_secs * 1_000
        self.housekeeper.add(
            VoterReplacement(self.consensus, self.proposer, self._settings, self.view.waiting, after_ms)
        )
        for duty in self.signing.duties:
            self.housekeeper.add(duty)
        view = lambda: None if self.dns is None else self.dns.view  # noqa: E731
        self._aliases = Aliases(self._settings, self.proposer, view)
        author = ZoneAuthor(self.zone_changes)
        online = lambda: () if self.dns is None else self.dns.view.online.zones  # noqa: E731
        self.housekeeper.add(CatalogDuty(self.signing.changes, online))
        self.housekeeper.add(AliasDuty(self._aliases, author))
        records = AcmeRecords(author, self.zones, self.signing.others)
        if acme := acme_duty(self.config, self.proposer, self._settings, self.cookies, records):
            self.housekeeper.add(acme)
        https = self.config.dns_server.https_config
        if https is not None:
            self.certificates = open_certificates(self.config, https, data_dir, self._settings, self.cookies)
            self.certificates.start()
            self._stack.push_async_callback(self.certificates.stop)
        self.dht = NodeDht(self.config, self.identity, self.packets, self._clock)
        self._stack.push_async_callback(self.dht.close)
        await self.dht.start(self.housekeeper)
        self._pkarr = assemble_pkarr(
            self.config,
            store,
            self.proposer,
            self.packets,
            lambda: self.consensus.driver.applied_index,
            self.dht.network,
        )
        self.dht.relay = self._pkarr.relay
        self.housekeeper.add(self._pkarr.expiry)
        if self.config.dns_server.enable:
            await self._start_dns(store, ground)
        await self._start_http(store)
        self._accept_tcp()
        await self.dht.announce(self.quic_address)
        lookups = NodeLookups(self.config, self._endpoint, self.discovery, self.dht.resolver, self._greet_all)
        lookups.start()
        self._stack.push_async_callback(lookups.stop)
        self._stack.push_async_callback(running(self.health.watch(), "health"))
        self.housekeeper.start()
        self._stack.push_async_callback(self.housekeeper.stop)

    async def _start_consensus(self, store: Store) -> None:
        config = self.config
        self._check = ClusterCheck(store)
        self._machine = Machine(store, self._check.checkpoints)
        self._clock = Clock(lambda: time.monotonic_ns() // 1_000_000, lambda: time.time_ns() // 1_000_000)
        self.consensus = consensus = Consensus(
            node_id=config.node_id,
            endpoint_id=self.identity.endpoint_id,
            store=store,
            machine=self._machine,
            timing=Timing(
                config.heartbeat_interval_ms, config.election_timeout_min_ms, config.election_timeout_max_ms
            ),
            clock=self._clock,
            known_peers={peer.node_id: peer.endpoint_id for peer in config.manual_peers},
            joining=joined_cluster(config.data_path),
            retention=Retention(config.log_keep_entries, config.log_keep_mib * 1_048_576),
        )
        incarnation, slow = os.urandom(INCARNATION_BYTES), SlowLog(config.slow_operation_ms)
        raft = Service(
            alpn=ALPN_RAFT,
            hello=lambda: Hello(PROTOCOL_VERSION, consensus.cluster_id, config.node_id, incarnation),
            admit=lambda peer: self._admit(peer),
            uses_tcp=True,
            may_repeat=lambda frame: transport.may_repeat(frame),
            on_frame=lambda peer, frame: transport.frame_received(peer, frame),
            on_unreachable=lambda endpoint_id: transport.peer_unreachable(endpoint_id),
            on_refused=consensus.refused_by,
            on_connected=lambda peer: self._connected(peer),
            on_stream=lambda peer, stream: consensus.shell.snapshots.offers.serve(peer.node_id, stream),
        )
        hello = raft.hello
        self.profiles = profiles = NodeProfiles(consensus, lambda: self._endpoint, lambda: self.dns)
        self.join_server = join_server = JoinServer(consensus, lambda: self.config.cookie, self.address_book)
        self.discovery = discovery = Discovery(
            config, self.identity, self.cookies, self.address_book, consensus, lambda: self.quic_address
        )
        endpoint = Endpoint(
            identity=self.identity,
            cookies=self.cookies,
            services=[
                raft,
                profiles.service(hello),
                *join_server.services(hello),
                *discovery.services(hello),
            ],
            address_book=self.address_book,
            relays=discovery.relays.pool,
            # A leader must notice a broken connection before its followers miss it.
            tcp_silence_ms=max(1, config.election_timeout_min_ms // 3) if config.raft_tcp else 0,
        )
        transport = RaftTransport(
            endpoint.channel(ALPN_RAFT),
            config.node_id,
            consensus.endpoint_of,
            on_message=lambda message: consensus.shell.receive(message),
            on_unreachable=lambda node_id: consensus.shell.unreachable(node_id),
            on_restarted=lambda node_id: consensus.shell.snapshots.offers.restarted(node_id),
        )
        self._endpoint, self._transport = endpoint, transport
        listeners = Listeners(self._dns_changed, self._progressed, self._failed, self._replaced, slow)
        consensus.start(transport, listeners, open_stream=transport.open_stream)
        self._stack.push_async_callback(consensus.stop)
        self.proposer = proposer = self._proposer = ClusterProposer(consensus, self._settings)
        dashboard = config.admin_addr if config.admin_addr is not None else config.http_addr
        name = config.node_name or "-".join(socket.gethostname().split())
        promotion = promotion_of(consensus, config, self._on_join)
        wants_vote = promotion is not None and promotion.wants_vote
        process = Process(name, __version__, incarnation.hex(), wants_vote)
        told = {DASHBOARD_SETTING: dashboard.encode(), PROCESS_SETTING: msgspec.json.encode(process)}
        level = ClusterLevel(consensus, proposer, self._settings, told=told)
        self._stack.push_async_callback(level.start())
        self._check.start(consensus, proposer, endpoint.reaches)
        self._stack.push_async_callback(self._check.stop)
        try:
            self.quic_address = await endpoint.start(config.quic_host, config.quic_port)
        except OSError as error:
            raise ConfigError(f"QUIC can't bind {config.quic_host}:{config.quic_port}: {error}") from None
        self._stack.push_async_callback(discovery.relays.stop)
        self._stack.push_async_callback(endpoint.close)
        join_server.start(endpoint)
        self._stack.push_async_callback(discovery.stop)
        discovery.start(endpoint)
        self.control = consensus.control
        self.view = NodeView(config.node_id, self.identity, consensus, endpoint, self._settings, process)
        self.control.silent = lambda: self.view.reach().silent
        if (config.init or founds(config.data_path)) and not consensus.initialised:
            consensus.initialise(self._founders())
        transport.greet(list(consensus.known_peers))
        self._members_changed(consensus.roster)
        if promotion is not None:
            self._stack.push_async_callback(running(promotion.run(), "promotion"))

    def _accept_tcp(self) -> None:
        """Called when all other ports are bound: one of them may have this number."""
        if self.config.raft_tcp:
            try:
                self._endpoint.accept_tcp()
            except OSError as error:
                log.warning("members replicate to this node by QUIC: no TCP port", reason=error.strerror)

    def founder(self) -> Founder:
        return self.node_id, self.identity.endpoint_id, reachable_addresses(self.quic_address)

    def _founders(self) -> list[Founder]:
        peers = self.config.manual_peers
        others = [(p.node_id, p.endpoint_id, (p.address,) if p.address else ()) for p in peers]
        return [self.founder(), *others]

    async def _start_dns(self, store: Store, ground: Groundwork) -> None:
        self.dns = dns = NodeDns(
            self.config,
            store,
            self.zones,
            self.consensus,
            self.signing,
            self._clock,
            self._page,
            ground,
            self.discovery.addresses_of,
            self.dht.elsewhere,
            self._sockets,
        )
        self._stack.push_async_callback(dns.close)
        await dns.start(self.tsig_keys, self.certificates, self.housekeeper, self.identity)
        self.dns_address = dns.address
        self.view.dns = cluster.DnsStatus(dns.settings.origins, dns.address[1], dns.address[0])

    async def _start_http(self, store: Store) -> None:
        proxies = parse_networks(self.config.trusted_proxies, "trusted_proxies")
        challenged = alpn_answers(self.config, self.proposer, self._settings)
        https, secured = self.config.dns_server.https_config, self.certificates
        self.http = HttpServer(
            listen=self.config.http_listen,
            admin_listen=self.config.admin_listen,
            admin_token=self.config.admin_token,
            https=Https((self.config.https_host, https.port), secured.context, challenged)
            if https is not None and secured is not None
            else None,
            limits=HttpLimits(unlimited_clients=proxies, keepalive_ms=self.config.http_idle_secs * 1_000),
            sockets=self._sockets,
            slow=SlowLog(self.config.slow_operation_ms),
        )
        self.http.guard.accept(self.config.admin_tokens)
        if self.dns is not None:
            DohRoutes(self.dns.answers, self.proposer, ClientAddress(proxies)).add_routes(self.http.public)
        if self._pkarr is not None:
            self._pkarr.add_routes(self.http)
        add_acme_challenge(self.http.public, self._settings, self.proposer)
        if self._kv_service is not None:
            self._kv_service.add_routes(self.http.admin)
        zones = ZoneRoutes(
            self.proposer, self.zones, self.tsig_keys, self.transfers, self.signing, self._aliases
        )
        zones.add_routes(self.http.admin)
        cluster.add_status(self.http.admin, self.view.status)
        HealthRoutes(self.health.health).add_routes(self.http.public)
        cluster.PeersRoutes(self.discovery).add_routes(self.http.admin)
        metrics = NodeMetrics(self, store, self._endpoint, self._pkarr)
        add_metrics(self.http.admin, metrics.render)
        self.backups = Backups(store, self.consensus, self._clock)
        cluster.add_backup(self.http.admin, self.backups.stream)
        cluster.add_profile(self.http.admin, self.profiles.profile)
        cluster.ControlRoutes(self.control, self, self.view.status).add_routes(self.http.admin)
        self.rotation = IdentityRotation(self.config, self.consensus, self.identity, self.shutdown)
        cluster.add_rotation(self.http.admin, self.rotation.rotate)
        self.rotation.start()
        self._stack.push_async_callback(self.rotation.stop)
        TsigKeyRoutes(self.proposer, self.tsig_keys).add_routes(self.http.admin)
        self._tokens = Tokens(self._settings)
        TokenRoutes(self.proposer, self._tokens).add_routes(self.http.admin)
        self.http.guard.limited = self._tokens
        UiRoutes().add_routes(self.http.admin)
        self.discovery.relays.serve(self.http, self.certificates)
        self._stack.push_async_callback(self.http.close)
        if self._pkarr is not None:
            workers = put_workers(self.config, self._pkarr.relay, self._proposer, self.http)
            if workers is not None:
                self.http.offer = workers.offer
                self._stack.push_async_callback(workers.close)
        await self.http.start()
        self._sockets.check_all_taken()

    async def compact(self) -> int:
        """Delete old log entries now. Returns the index of the oldest one left. Raises `StorageFull`, or a
        kind of `ControlPlaneError`."""
        if (no_room := self.consensus.driver.disk_full.error) is not None:
            hint = "cutting the log needs room, too; with the node stopped, `aspen node compact` makes it"
            raise StorageFull(f"{no_room}; {hint}")
        try:
            return await self.consensus.compact()
        except TimeoutError:
            raise ControlPlaneError.Timeout("the log was not cut in time: see the node's log") from None

    async def check(self, timeout_ms: int, index: int = 0) -> cluster.CheckReport:
        return await self._check.check(timeout_ms, index)

    # --- what the parts tell the node ---------------------------------------------------------

    def _connected(self, peer: AuthenticatedPeer) -> None:
        self.consensus.connected(peer.node_id, peer.endpoint_id)
        self._transport.peer_connected(peer)

    def _greet_all(self) -> None:
        members = [member.node_id for member in self.consensus.roster.members]
        self._transport.greet([*self.consensus.known_peers, *members])

    def _admit(self, peer: AuthenticatedPeer) -> str | None:
        return self.consensus.admit(peer.node_id, peer.endpoint_id, peer.cluster_id)

    def _still_admit(self, peer: AuthenticatedPeer) -> str | None:
        """As `_admit`, but nodes that were removed just now stay connected for a moment, so that they learn
        of it."""
        reason = self._admit(peer)
        return None if reason == "removed" and self.consensus.roster.member(peer.node_id) is None else reason

    def _members_changed(self, roster: Roster) -> None:
        self._known_roster = roster
        self.discovery.members_changed(roster)
        self._transport.greet([member.node_id for member in roster.members])
        self._endpoint.channel(ALPN_RAFT).recheck(self._still_admit)
        self._endpoint.channel(ALPN_PROFILE).recheck(self.profiles.admit)
        asyncio.get_running_loop().call_later(
            RAFT_REMOVED_GRACE_MS / 1000, self._endpoint.channel(ALPN_RAFT).recheck, self._admit
        )

    def _dns_changed(self) -> None:
        """Called by the writer thread, the only one that changes this value."""
        self._page.note_changes(self._machine.take_dns_changes())

    def _replaced(self) -> None:
        """A snapshot has replaced the state; the writer thread waits. Raises `StorageError`."""
        check_level(self._settings)
        # The epoch first: a worker that sees a new generation then also sees the new epoch.
        self._page.epoch += 1
        self._page.note_changes(None)

    def _progressed(self) -> None:
        driver = self.consensus.driver
        now = driver.applied_index, driver.roster, driver.leader_id, driver.role, self.quic_address, self.dns
        if now == self._seen:
            return  # most of what the core does concerns the log only
        self._seen = now
        if self.dns is not None:
            self.dns.progressed()
        if self.refresher is not None:
            self.refresher.progressed()
        if driver.roster is not self._known_roster and self.quic_address[0]:
            self._members_changed(driver.roster)
        if self._kv_service is not None:
            self._kv_service.wake()
        if self._pkarr is not None:
            self._pkarr.watch.progressed()

    def _failed(self, error: Exception) -> None:
        log.critical("node halts", error=str(error))
        self._halt = asyncio.ensure_future(self.shutdown())


_IN_PLACE: Final = frozenset({"cookie", "cookie_accepted", "admin_token", "admin_token_accepted"})


class Reloaded(NamedTuple):
    taken_over: list[str]
    """Changed settings that are in use now."""
    waiting: list[str]
    """Changed settings that need a restart."""
    warnings: list[str]
    """Probable mistakes in the new configuration."""


def reload(node: Node, config: ClusterBootstrapConfig) -> Reloaded:
    """Apply the settings that can change now. Raises `ConfigError`, and changes nothing, if the configuration
    is invalid."""
    warnings = config.validate()
    before = {path: value for path, value, _default in settings(node.config)}
    after = {path: value for path, value, _default in settings(config)}
    changed = [path for path in after if after[path] != before.get(path)]
    cookies = [ClusterSecret(text) for text in config.all_cookies]
    node.http.guard.accept(config.admin_tokens)
    if "cookie" in changed or "cookie_accepted" in changed:
        node.cookies.change(*cookies)
        node.discovery.gossip.announce_soon()
    taken_over = [path for path in changed if path in _IN_PLACE]
    node.config = node.config.replace(**{path: after[path] for path in taken_over})
    return Reloaded(taken_over, [path for path in changed if path not in _IN_PLACE], warnings)
