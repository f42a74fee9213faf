"""A node: the list of its parts. `aspen.node.base` says what a part is.

`bootstrap_node` locks the data directory and opens the store (unless `Groundwork` has done it), loads the
identity, and joins a cluster if it is to. Then the parts start in the order of the list. They stop in
reverse. If a part can't start, those before it are stopped. If the store fails later, the node stops by
itself (`wait_closed`).
"""

from __future__ import annotations

import asyncio
from typing import Final, NamedTuple, Self

from aspen.base.systemd import NO_SOCKETS, GivenSockets
from aspen.cluster.early_start import Groundwork
from aspen.config import RENAMED_SETTINGS, ClusterBootstrapConfig, ControlBackend, settings
from aspen.config.joined import with_joined
from aspen.config.security import apply_security_defaults
from aspen.config.sources import with_secret_files
from aspen.deterministic import DeterministicCluster
from aspen.errors import ControlPlaneError, StorageFull
from aspen.http.admin.cluster import CheckReport
from aspen.identity import Address, ClusterSecret, Identity
from aspen.node.base import NodeBase, Parts
from aspen.node.bootstrap import enter, log_report
from aspen.node.clock import NodeClock
from aspen.node.discovery import Discovery, NodeLookups
from aspen.node.dns import NodeDns
from aspen.node.health import NodeHealth
from aspen.node.http import Http
from aspen.node.identity import IdentityRotation, take_identity
from aspen.node.join import Report
from aspen.node.join_server import JoinServer
from aspen.node.kv import Keys
from aspen.node.membership import Membership
from aspen.node.metrics import NodeMetrics
from aspen.node.network import Network, TcpPort
from aspen.node.pkarr import OwnPacket, Pkarr
from aspen.node.profiles import NodeProfiles
from aspen.node.replication import Duties, Replication
from aspen.node.status import NodeView
from aspen.node.tls import EncryptedDns, Tls
from aspen.node.zones import Zones
from aspen.raft.core.admission import Founder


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
    if config.control_backend is ControlBackend.DETERMINISTIC:
        return _InMemory(config)
    config = with_joined(with_secret_files(config))
    config.validate()
    apply_security_defaults(config)
    ground, node = ground or Groundwork(config, sockets), None
    try:
        identity = take_identity(config, ground.store)
        node = Node(await enter(config, identity, ground.store, on_join), identity, ground, on_join)
        await node.parts.start()
    except BaseException:
        await asyncio.shield(ground.close() if node is None else node.shutdown())
        raise
    return node


class Node(NodeBase):
    """A running node. `bootstrap_node` creates it."""

    def __init__(
        self, config: ClusterBootstrapConfig, identity: Identity, ground: Groundwork, on_join: Report
    ) -> None:
        super().__init__(config, identity, ground)
        # Parts that other parts or the users of a node refer to, each after those that it needs.
        network, tls, keys, pkarr = Network(self), Tls(self), Keys(self), Pkarr(self)
        http = Http(self, tls)
        self.http, self.certificates, self.kv_beyond = http.server, tls.certificates, keys.hub.beyond
        self.discovery = Discovery(self, network, http)
        addresses_of = self.discovery.addresses_of
        self.dns = dns = NodeDns(self, addresses_of, pkarr.dht) if config.dns_server.enable else None
        self.join_server = JoinServer(self, network)
        self._membership = membership = Membership(self, network, on_join)
        self._replication = Replication(self, network, membership.process)
        self.view = NodeView(self, self, network, membership.process, dns, self._replication.divergence)
        self.rotation, self.health = IdentityRotation(self), NodeHealth(self, dns)
        own_packet = OwnPacket(self, pkarr.dht)
        parts = (
            self._replication,
            self.discovery.relays,  # they carry the last datagrams of the network's connections
            network,
            NodeClock(self, network),
            self.join_server,
            self.discovery,
            membership,
            NodeProfiles(self, network),
            keys,
            Zones(self, dns),
            tls,
            pkarr.dht,
            pkarr,
            dns,
            dns and EncryptedDns(self, dns, tls),
            self.view,
            NodeMetrics(self),
            self.rotation,
            http,
            TcpPort(self, network),  # after all other ports: one of them may have its number
            own_packet,
            NodeLookups(self, network, own_packet.resolver),
            self.health,
            Duties(self),
        )
        self.parts.listed += filter(None, parts)  # None is a part that is switched off

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.shutdown()

    async def wait_closed(self) -> None:
        """Return when the node has stopped, on request or because its store failed."""
        await self.parts.closed.wait()

    async def shutdown(self) -> None:
        """Stop answering, store what was accepted, and release everything. Can be called repeatedly."""
        await asyncio.shield(self.parts.close_soon())

    @property
    def dns_address(self) -> Address | None:
        return None if self.dns is None else self.dns.address

    def founder(self) -> Founder:
        return self._membership.founder()

    async def compact(self) -> int:
        """Delete old log entries now. Returns the index of the oldest one left. Raises `StorageFull`, or a
        kind of `ControlPlaneError`."""
        if (no_room := self.consensus.driver.disk.full) is not None:
            hint = "cutting the log needs room, too; with the node stopped, `aspen node compact` makes it"
            raise StorageFull(f"{no_room}; {hint}")
        try:
            return await self.consensus.compact()
        except TimeoutError:
            raise ControlPlaneError.Timeout("the log was not cut in time: see the node's log") from None

    async def check(self, timeout_ms: int, index: int = 0) -> CheckReport:
        return await self._replication.comparison.check(timeout_ms, index)


class _InMemory(Node):
    """A cluster of one node without disk, network and real time. It has no parts."""

    def __init__(self, config: ClusterBootstrapConfig) -> None:
        member = DeterministicCluster([config.node_id])[config.node_id]
        self.config, self.node_id, self.parts = config, config.node_id, Parts()
        self.identity, self.control, self.proposer = member.identity, member.control, member.proposer
        self.kv, self.packets, self.zones = member.kv, member.packets, member.zones
        self.kv_beyond, self.zone_changes = member.kv_beyond, member.zone_changes
        self.dns = self.certificates = None


_IN_PLACE: Final = frozenset(
    {"cluster_secret", "cluster_secret_accepted", "admin_token", "admin_token_accepted"}
)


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
    changed = [path for path in after if after[path] != before.get(path) and path not in RENAMED_SETTINGS]
    cookies = [ClusterSecret(text) for text in config.all_cluster_secrets]
    node.http.guard.accept(config.admin_tokens)
    if "cluster_secret" in changed or "cluster_secret_accepted" in changed:
        node.cookies.change(*cookies)
        node.discovery.gossip.announce_soon()
    taken_over = [path for path in changed if path in _IN_PLACE]
    node.config = node.config.replace(**{path: after[path] for path in taken_over})
    return Reloaded(taken_over, [path for path in changed if path not in _IN_PLACE], warnings)
