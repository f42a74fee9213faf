"""The `Node` class and its startup. A node consists of *parts*, one per subsystem (see `aspen.node.base`).

`bootstrap_node` locks the data directory and opens the store (unless the early start already has), loads the
node's identity, and joins a cluster if it is configured to. It then starts the parts in order; they stop in
reverse order. If a part fails to start, the earlier ones are stopped. If the store fails later, the node
shuts itself down (see `wait_closed`).
"""

from __future__ import annotations

import asyncio
from typing import Final, NamedTuple, Self

import structlog
from structlog.contextvars import bind_contextvars, bound_contextvars

from aspen.base.home_loop import HomeLoop, runs_in_home_loop
from aspen.base.systemd import NO_SOCKETS, ActivatedSockets
from aspen.base.telemetry.embedded_log import divert_log
from aspen.cluster.deterministic import DeterministicCluster
from aspen.cluster.early_start import EarlyStart
from aspen.config import ClusterBootstrapConfig, ControlBackend, settings
from aspen.config.joined import with_joined
from aspen.config.log_secrets import register_configured_secrets
from aspen.config.security import apply_security_defaults
from aspen.config.sources import with_secret_files
from aspen.errors import ControlPlaneError, StorageFull
from aspen.identity import Address, ClusterSecret, Identity
from aspen.node.acme import Acme
from aspen.node.aliases import NodeAliases
from aspen.node.audit import NodeAudit
from aspen.node.base import NodeBase, Parts
from aspen.node.bootstrap import join_or_bootstrap, log_report
from aspen.node.checks import NodeChecks
from aspen.node.clock import NodeClock
from aspen.node.connectivity import Connectivity
from aspen.node.currency import NodeCurrency
from aspen.node.discovery import Discovery, NodeLookups
from aspen.node.dns import NodeDns
from aspen.node.forward_rules import ForwardRules
from aspen.node.front_end import FrontEnd
from aspen.node.health import NodeHealth
from aspen.node.http import Http
from aspen.node.identity import IdentityRotation, load_node_identity
from aspen.node.join import Report
from aspen.node.join_server import JoinServer
from aspen.node.joining_http import JoiningHttp
from aspen.node.kv import NodeKv
from aspen.node.lag import NodeLag
from aspen.node.leader_tasks import LeaderTasks
from aspen.node.member_configs import ConfigDifferences
from aspen.node.membership import Membership
from aspen.node.metrics import NodeMetrics
from aspen.node.network import Network, TcpPort
from aspen.node.notifications import NodeNotifications
from aspen.node.pkarr import Pkarr, PkarrDiscovery
from aspen.node.plans import Plans
from aspen.node.problems import NodeProblems
from aspen.node.profiles import NodeProfiles
from aspen.node.queries import NodeQueries
from aspen.node.ready_members import ReadyMembers
from aspen.node.repair import NodeRepair
from aspen.node.replication import Replication
from aspen.node.shared_config import SharedConfig
from aspen.node.status import NodeStatus
from aspen.node.tls import EncryptedDns, Tls
from aspen.node.zones import Zones
from aspen.operations.cluster_types import CheckReport
from aspen.raft.core.admission import InitialMember

log = structlog.get_logger("aspen.node")


async def bootstrap_node(
    config: ClusterBootstrapConfig,
    sockets: ActivatedSockets = NO_SOCKETS,
    on_join: Report = log_report,
    ground: EarlyStart | None = None,
) -> Node:
    """Start a node. Use the result as an async context manager to stop it again.

    If the configuration has a ticket, the node first joins that cluster and reports progress to `on_join`.
    `sockets` from a service manager override the configured addresses. Leave `ground` unset.

    With `ControlBackend.DETERMINISTIC`, the result is an in-memory single-node cluster for tests. It works
    with `RaftControlClient` and `KvClient`, opens no ports, and ignores every setting except `node_id`.

    Raises:
        ConfigError: A setting is unusable, or a port is in use.
        IdentityError: The key file is invalid.
        StorageError: The data directory is locked or damaged.
        JoinError: No cluster accepts the node.
    """
    if config.control_backend is ControlBackend.DETERMINISTIC:
        return _InMemory(config)
    config = with_joined(with_secret_files(config))
    warnings = [*config.validate(), *apply_security_defaults(config).values()]
    register_configured_secrets(config)
    divert_log(config.log_format, config.log_level)
    # The node's tasks, callbacks and threads inherit this context, which tells its log from other nodes'.
    with bound_contextvars(node=config.node_id):
        for text in warnings:
            log.warning("configuration", says=text)
        return await start_node(config, sockets, on_join, ground)


async def start_node(
    config: ClusterBootstrapConfig, sockets: ActivatedSockets, on_join: Report, ground: EarlyStart | None
) -> Node:
    """Like `bootstrap_node`, for a caller that has loaded and checked the settings, and set up the log.

    `ground` is the result of `start_dns_early`, if that was called. The node takes ownership of it.
    """
    early_start = ground or EarlyStart(config, sockets)
    joining_http = JoiningHttp(config, early_start.sockets)
    node = None
    try:
        identity = load_node_identity(config, early_start.store)
        config = await join_or_bootstrap(config, identity, early_start.store, on_join, joining_http)
        bind_contextvars(node=config.node_id)
        early_start.status_page.node_id = config.node_id
        node = Node(config, identity, early_start, on_join, joining_http)
        await node.parts.start()
    except BaseException:
        closing = early_start.close() if node is None else node.shutdown()
        await asyncio.shield(asyncio.gather(joining_http.close(), closing))
        raise
    return node


@runs_in_home_loop
class Node(NodeBase):
    """A running node, as returned by `bootstrap_node`."""

    def __init__(
        self,
        config: ClusterBootstrapConfig,
        identity: Identity,
        early_start: EarlyStart,
        on_join: Report,
        joining_http: JoiningHttp | None = None,
    ) -> None:
        super().__init__(config, identity, early_start)
        self._home_loop = HomeLoop()
        # First construct the parts that other parts depend on.
        network = Network(self)
        tls = Tls(self)
        kv = NodeKv(self, network)
        checks = NodeChecks(self, kv)
        pkarr = Pkarr(self)
        http = Http(self, tls, joining_http)
        self.http = http.server
        self.certificates = tls.certificates
        self.kv_beyond = kv.hub.wait_past
        self.lease_keeper = kv.lease_keeper
        self.check_admin = checks.admin
        self.discovery = Discovery(self, network, http)
        addresses_of = self.discovery.addresses_of
        self.dns = dns = NodeDns(self, addresses_of, pkarr.dht) if config.dns_server.enable else None
        self.join_server = JoinServer(self, network)
        forward_rules = ForwardRules(self, dns, addresses_of)
        self.forward_admin = forward_rules.admin
        self._membership = membership = Membership(self, network, http.server, on_join)
        self._replication = Replication(self, network, membership.process, tls.certificates)
        self.repair = NodeRepair(self, network, self._replication)
        lag = NodeLag(self, network, dns)
        self.currency = currency = NodeCurrency(self, network, lag)
        if dns is not None:
            dns.describe_members = ReadyMembers(self, network, currency).describe
        self.connectivity = connectivity = Connectivity(self, network, self.discovery.gossip, dns)
        self.status_source = NodeStatus(
            self, self, network, membership.process, dns, self._replication.divergence, currency, connectivity
        )
        self.aliases = NodeAliases(self, dns)
        self.shared_config = SharedConfig(
            self, network, self.status_source.reachability, forward_rules.is_member, self.aliases.needs
        )
        self.rotation = IdentityRotation(self)
        self.health = NodeHealth(
            self,
            dns,
            connectivity,
            kv.service_problems,
            currency.own,
            lambda: membership.awaits_promotion(self.status_source.reachability()),
        )
        self.problems = NodeProblems(
            self, network, self.health, self.status_source.reachability, currency.own
        )
        encrypted_dns = None if dns is None else EncryptedDns(self, dns, tls)
        # The parts start in this order and stop in reverse.
        parts = (
            self._replication,
            self.shared_config,
            network,
            self.repair,
            self.discovery.relays,
            NodeClock(self, network),
            self.join_server,
            self.discovery,
            membership,
            NodeProfiles(self, network),
            kv,
            checks,
            self.aliases,
            Zones(self, dns, self.aliases.reader, kv),
            forward_rules,
            Plans(self, http.server, dns, forward_rules, checks.admin),
            NodeAudit(self),
            tls,
            pkarr.dht,
            pkarr,
            dns,
            encrypted_dns,
            NodeQueries(self, network, dns),
            lag,
            currency,
            connectivity,
            self.status_source,
            ConfigDifferences(self, self.aliases, self.status_source.reachability),
            self.problems,
            NodeMetrics(self, dns, self.problems),
            self.rotation,
            http,
            Acme(self, tls, http, dns, self._replication, self.status_source.reachability),
            FrontEnd(self, http, pkarr, encrypted_dns),
            # This binds late, so that a listener that is configured with the same TCP port gets it first.
            TcpPort(self, network),
            PkarrDiscovery(self, pkarr.dht),
            NodeLookups(self, network, self.discovery, pkarr.dht),
            self.health,
            NodeNotifications(self, self.problems.gather, currency.own),
            LeaderTasks(self),
        )
        self.parts.all += filter(None, parts)  # Disabled parts are None.

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.shutdown()

    async def wait_closed(self) -> None:
        """Wait until the node has stopped, either on request or because its store failed."""
        await self.parts.closed.wait()

    async def shutdown(self) -> None:
        """Stop serving, persist accepted writes and release all resources. It is safe to call this twice."""
        await asyncio.shield(self.parts.close_soon())

    @property
    def dns_address(self) -> Address | None:
        return None if self.dns is None else self.dns.address

    def initial_member(self) -> InitialMember:
        return self._membership.initial_member()

    async def compact(self) -> int:
        """Compact the Raft log now, and return the index of the oldest remaining entry.

        Raises `StorageFull` or a subclass of `ControlPlaneError`.
        """
        if (disk_full := self.consensus.driver.disk.full) is not None:
            hint = "compacting the log also needs space; stop the node and run `aspen node compact`"
            raise StorageFull(f"{disk_full}; {hint}")
        try:
            return await self.consensus.compact()
        except TimeoutError:
            raise ControlPlaneError.Timeout("log compaction timed out: see the node's log") from None

    async def accept_damage(self) -> bool:
        return await self.repair.accept()

    async def check(self, timeout_ms: int, index: int = 0) -> CheckReport:
        return await self._replication.hash_check.check(timeout_ms, index)


class _InMemory(Node):
    """A single-node cluster for tests, with no disk, network or real clock.

    It deliberately skips `Node.__init__`, which needs a store, and has no parts. Only the attributes that
    the `aspen.api` clients use are set below, so accessing any other attribute raises `AttributeError`.
    """

    def __init__(self, config: ClusterBootstrapConfig) -> None:
        member = DeterministicCluster([config.node_id])[config.node_id]
        self.config = config
        self.node_id = config.node_id
        self.parts = Parts()
        self.identity = member.identity
        self.control = member.control
        self.proposer = member.proposer
        self.kv = member.kv
        self.packets = member.packets
        self.zones = member.zones
        self.kv_beyond = member.kv_beyond
        self.lease_keeper = member.lease_keeper
        self.zone_changes = member.zone_changes
        self.dns = None
        self.certificates = None


_RELOADABLE_SETTINGS: Final = frozenset(
    {"cluster_secret", "cluster_secret_accepted", "admin_token", "admin_token_accepted"}
)


class Reloaded(NamedTuple):
    applied: list[str]
    """Changed settings that have been applied."""
    needs_restart: list[str]
    """Changed settings that need a restart."""
    warnings: list[str]
    """Probable mistakes in the new configuration."""


def reload(node: Node, config: ClusterBootstrapConfig) -> Reloaded:
    """Apply the settings that can change without a restart.

    Raises `ConfigError`, without changing anything, if the configuration is invalid.
    """
    warnings = config.validate()
    before = {path: value for path, value, _default in settings(node.live_config.remove_from(node.config))}
    after = {path: value for path, value, _default in settings(config)}
    changed = [path for path in after if after[path] != before.get(path)]
    secrets = [ClusterSecret(text) for text in config.all_cluster_secrets]
    node.http.guard.set_tokens(config.admin_tokens)
    if "cluster_secret" in changed or "cluster_secret_accepted" in changed:
        node.cluster_secrets.change(*secrets)
        node.discovery.gossip.announce_soon()
    applied = [path for path in changed if path in _RELOADABLE_SETTINGS]
    node.config = node.config.replace(**{path: after[path] for path in applied})
    needs_restart = [path for path in changed if path not in _RELOADABLE_SETTINGS]
    return Reloaded(applied, needs_restart, warnings)
