"""The first phase of startup: lock the data directory, open the store and start the DNS UDP workers.

Importing modules takes most of a node's startup time. This phase needs only a few of them, so the workers are
already answering DNS queries while the main process imports the rest.
"""

from __future__ import annotations

import socket
from contextlib import ExitStack, closing
from pathlib import Path

from aspen.base.files import describe_denied_access
from aspen.base.internal_errors import INTERNAL_ERRORS
from aspen.base.systemd import ActivatedSockets
from aspen.cluster.damage import ReplicaDamage
from aspen.cluster.initial_sync import InitialSync
from aspen.cluster.live_config import LiveConfig
from aspen.cluster.rejoin import finish_archiving
from aspen.cluster.store_check import open_checked
from aspen.config import ClusterBootstrapConfig, ControlBackend
from aspen.config.joined import read_joined
from aspen.config.sections import DnsServerConfig
from aspen.dns.answer.settings import CookiePolicy, DnsSettings, RrlSettings, Staleness
from aspen.errors import BindError, StorageError
from aspen.nameserver.udp import UdpWorkers
from aspen.nameserver.udp_answers import WorkerMetric
from aspen.state.level import check_level
from aspen.state.settings import LmdbSettings
from aspen.state.store.environment import DataDirectoryLock
from aspen.state.store.preload import Preloader
from aspen.state.store.status_page import StatusPage
from aspen.transport.sockets import adopt_udp, bind_each, bind_udp_and_tcp, port_53_remedy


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
        has_statistics=dns.query_statistics,
        query_acl=tuple(dns.query_acl),
        forward_for=tuple(dns.forward_for),
        proxy_from=tuple(config.proxy_from),
        subnet_from=tuple(dns.subnet_from),
        kv_prefix=dns.kv_prefix,
        packet_ttl_strict=config.pkarr.strict_ttl,
        use_dht_fallback=dns.enable_dht_fallback,
    )


def _lock_data_directory(data_dir: Path) -> DataDirectoryLock:
    """Create and lock a data directory. Raises `StorageError` if it is in use or this user can't write it."""
    try:
        return DataDirectoryLock(data_dir)
    except PermissionError as error:
        raise StorageError(describe_denied_access(Path(error.filename or data_dir))) from None


class EarlyStart:
    """The resources acquired during early start, which the node then takes over. `close` releases them."""

    def __init__(self, config: ClusterBootstrapConfig, sockets: ActivatedSockets) -> None:
        """Lock the data directory and open the store.

        Raises `StorageError` if the data directory is in use or can't be trusted, and `ConfigError` if
        `lock_store` would exceed the locked-memory limit.
        """
        self.sockets = sockets
        self.workers: UdpWorkers | None = None
        """The DNS UDP workers, once they have been started."""
        self.tcp_sockets: list[socket.socket] = []
        with ExitStack() as stack:
            stack.callback(_lock_data_directory(config.data_path).release)
            finish_archiving(config.data_path)
            self.store = stack.enter_context(closing(open_checked(config.data_path)))
            self.damage = ReplicaDamage(self.store)
            self.preloader = stack.enter_context(closing(Preloader(self.store, lock=config.lock_store)))
            if self.store.was_rolled_back and not self.damage.is_empty:
                # The store lost its latest transactions. Restore them from the Raft log before serving DNS.
                from aspen.cluster.offline import replay_committed  # This import is slow and rarely needed.

                replay_committed(self.store)
            self.settings = LmdbSettings(self.store)
            check_level(self.settings)
            self.initial_sync = InitialSync(self.store)
            self.live_config = LiveConfig(config, self.store, self.initial_sync)
            worker_count = _worker_count(config.dns_server, sockets)
            self.status_page = StatusPage.create(worker_count)
            """The status page in shared memory, through which the node and its DNS workers communicate."""
            stack.callback(self.status_page.close)
            self.status_page.node_id = config.node_id
            if self.initial_sync.is_pending or self.damage.is_damaged:
                self.status_page.dns_staleness = Staleness.NO_DATA.value
            self._worker_crashes = 0
            self.store.integrity.scan_after_errors(self._count_errors)
            self._stack = stack.pop_all()

    def _count_errors(self) -> int:
        """Count the errors in all of the node's processes that a damaged store could have caused."""
        page = self.status_page
        failures = sum(page.worker(index).get(WorkerMetric.FAILURES) for index in range(page.worker_count))
        return INTERNAL_ERRORS.total + failures + self._worker_crashes

    def _on_worker_crash(self) -> None:
        self._worker_crashes += 1
        self.store.forget_dead_readers()

    async def start_dns(self, config: ClusterBootstrapConfig) -> list[socket.socket]:
        """Start the UDP workers and return the TCP sockets. Raises `ConfigError` if a port can't be bound."""
        udp, self.tcp_sockets = bind_dns_sockets(config, self.sockets, self.status_page.worker_count)
        self.workers = UdpWorkers(
            config.data_path,
            udp,
            dns_settings(self.live_config.apply_to(config)),
            self.status_page.descriptor,
            log_format=config.log_format,
            log_level=config.log_level,
            on_crash=self._on_worker_crash,
        )
        await self.workers.start()
        return self.tcp_sockets

    async def close(self) -> None:
        if self.workers is not None:
            await self.workers.close()
        for sock in self.tcp_sockets:
            sock.close()
        self._stack.close()


async def start_dns_early(config: ClusterBootstrapConfig, sockets: ActivatedSockets) -> EarlyStart | None:
    """Start answering DNS early. Return None if the node has no workers or must first join a cluster."""
    may_join = (config.ticket or config.auto_cluster) and read_joined(config.data_path) is None
    in_memory = config.control_backend is ControlBackend.DETERMINISTIC
    if in_memory or may_join or not _worker_count(config.dns_server, sockets):
        return None
    early_start = EarlyStart(config, sockets)
    try:
        await early_start.start_dns(config)
    except BaseException:
        await early_start.close()
        raise
    return early_start


def _worker_count(dns: DnsServerConfig, sockets: ActivatedSockets) -> int:
    """Return the number of UDP workers: 0 if they are disabled, else enough for all sockets from systemd."""
    if not dns.enable or not dns.workers:
        return 0
    return max(dns.workers, sockets.udp_count("dns"))


def bind_dns_sockets(
    config: ClusterBootstrapConfig, sockets: ActivatedSockets, count: int
) -> tuple[list[socket.socket], list[socket.socket]]:
    """Bind or adopt the UDP sockets for `count` workers, and the TCP sockets. Raises `ConfigError`."""
    if inherited_tcp := sockets.take_tcp("dns"):
        try:
            return adopt_udp(sockets.take_udp("dns"), count), inherited_tcp
        except OSError as error:
            raise BindError("DNS can't use the sockets from systemd", error) from None

    def bind(host: str, port: int) -> list[socket.socket]:
        udp, tcp = bind_udp_and_tcp(host, port, count)
        return [*udp, tcp]

    bound = bind_each("DNS can't bind", config.dns_addresses, bind, port_53_remedy, setting="dns_port")
    return (
        [sock for sock in bound if sock.type == socket.SOCK_DGRAM],
        [sock for sock in bound if sock.type == socket.SOCK_STREAM],
    )
