"""The first part of a node: it locks the data directory, opens the store, and starts the workers that answer
DNS over UDP.

It needs few modules, so DNS is answered while the node process still imports the others, which takes most of
a start.
"""

from __future__ import annotations

import socket
from contextlib import ExitStack, closing

from aspen.base.systemd import GivenSockets
from aspen.cluster.initial_sync import InitialSync
from aspen.cluster.rejoin import finish
from aspen.config import ClusterBootstrapConfig, ControlBackend
from aspen.config.joined import read_joined
from aspen.config.sections import DnsServerConfig
from aspen.dns.answer.settings import CookiePolicy, DnsSettings, RrlSettings, Staleness
from aspen.dns.server.sockets import adopt_udp, bind_udp_and_tcp
from aspen.dns.server.udp import UdpWorkers
from aspen.errors import ConfigError
from aspen.state.level import check_level
from aspen.state.settings import LmdbSettings
from aspen.state.store.environment import DataDirectoryLock, Store
from aspen.state.store.preload import Preloader
from aspen.state.store.status_page import STATUS_PAGE_FILE, StatusPage


def dns_settings(config: ClusterBootstrapConfig) -> DnsSettings:
    dns = config.dns_server
    name = f"node-{config.node_id}"
    return DnsSettings(
        origins=dns.all_origins,
        cookies=CookiePolicy(dns.cookies),
        rrl=RrlSettings(rate=dns.rrl_rate, slip=dns.rrl_slip, exempt=tuple(dns.rrl_exempt)),
        nsid=name if dns.nsid is None else dns.nsid,
        identity=name if dns.identity is None else dns.identity,
        version=dns.version,
        minimal_responses=dns.minimal_responses,
        log_every=dns.query_log_every,
        query_acl=tuple(dns.query_acl),
        kv_prefix=dns.kv_prefix,
        packet_ttl_strict=config.pkarr.strict_ttl,
        ask_elsewhere=dns.enable_dht_fallback,
    )


class Groundwork:
    """Locks the data directory and opens the store. `close` ends and releases everything."""

    def __init__(self, config: ClusterBootstrapConfig, sockets: GivenSockets) -> None:
        """Raises `StorageError` if the data directory is taken or can't be trusted, and `ConfigError` if
        `lock_store` exceeds the limit of locked memory."""
        self.sockets = sockets
        self.workers: UdpWorkers | None = None
        """They answer UDP after `answer` was called."""
        self.tcp_socket: socket.socket | None = None
        with ExitStack() as stack:
            stack.callback(DataDirectoryLock(config.data_path).release)
            finish(config.data_path)
            self.store = stack.enter_context(closing(Store.open(config.data_path)))
            self.preloader = stack.enter_context(closing(Preloader(self.store, lock=config.lock_store)))
            if self.store.was_set_back:
                from aspen.cluster.offline import apply_again  # takes time to import, and is rarely needed

                apply_again(self.store)
            self.settings = LmdbSettings(self.store)
            check_level(self.settings)
            self.initial_sync = InitialSync(self.store)
            workers = _worker_count(config.dns_server, sockets)
            self.page = StatusPage.create(config.data_path / STATUS_PAGE_FILE, workers)
            stack.callback(self.page.close)
            if self.initial_sync.is_pending:
                self.page.dns_staleness = Staleness.NO_DATA.value
            self._stack = stack.pop_all()

    async def answer(self, config: ClusterBootstrapConfig) -> socket.socket:
        """Start the workers. Returns the TCP socket; raises `ConfigError` if a port can't be bound."""
        udp, self.tcp_socket = bound_sockets(config, self.sockets, self.page.worker_count)
        self.workers = UdpWorkers(
            config.data_path,
            udp,
            dns_settings(config),
            config.data_path / STATUS_PAGE_FILE,
            log_format=config.log_format,
            log_level=config.log_level,
            on_end=self.store.forget_dead_readers,
        )
        await self.workers.start()
        return self.tcp_socket

    async def close(self) -> None:
        if self.workers is not None:
            await self.workers.close()
        if self.tcp_socket is not None:
            self.tcp_socket.close()
        self._stack.close()


async def answer_first(config: ClusterBootstrapConfig, sockets: GivenSockets) -> Groundwork | None:
    """Start to answer DNS. None if the node has no workers, or must join a cluster first."""
    may_join = (config.ticket or config.auto_cluster) and read_joined(config.data_path) is None
    in_memory = config.control_backend is ControlBackend.DETERMINISTIC
    if in_memory or may_join or not _worker_count(config.dns_server, sockets):
        return None
    ground = Groundwork(config, sockets)
    try:
        await ground.answer(config)
    except BaseException:
        await ground.close()
        raise
    return ground


def _worker_count(dns: DnsServerConfig, sockets: GivenSockets) -> int:
    """The number of UDP workers: at least one for each socket that a service manager passed."""
    return max(dns.workers, sockets.count("dns")) if dns.enable and dns.workers else 0


def bound_sockets(
    config: ClusterBootstrapConfig, sockets: GivenSockets, count: int
) -> tuple[list[socket.socket], socket.socket]:
    """The UDP sockets for `count` workers, and the TCP socket. Raises `ConfigError`."""
    given_tcp = sockets.stream("dns")
    host, port = config.dns_host, config.dns_port
    try:
        if given_tcp is not None:
            return adopt_udp(sockets.datagram("dns"), count), given_tcp
        return bind_udp_and_tcp(host, port, count)
    except OSError as error:
        raise ConfigError(f"DNS can't bind {host}:{port}: {error}") from None
