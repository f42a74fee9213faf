"""Assembles the DNS part of a node: the view of the replica, and all listeners that answer from it; the
certificate, and the signing of zones.

UDP is answered by workers or in this process, TCP in this process, and DNS over TLS and QUIC if there is a
certificate. `Primary` handles the rest, such as transfers, updates, signed messages and zones that need a
read barrier. `progressed` is called whenever the node's state has changed.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Final

import blake3
import structlog

from aspen.config import CertMode, ClusterBootstrapConfig, HttpsConfig
from aspen.dns.answer.cluster_records import LiveNodes, PacketSource, PublishedNode, WithNodes
from aspen.dns.answer.lookup import KeySource, View, locate
from aspen.dns.answer.origin import compile_origins
from aspen.dns.answer.response_stats import ResponseTally
from aspen.dns.answer.settings import CookiePolicy, Staleness
from aspen.dns.client import PlainDns, parse_server
from aspen.dns.primary.notify import Notifier
from aspen.dns.primary.other_servers import ServersByDns
from aspen.dns.primary.primary import Primary
from aspen.dns.primary.security import ZoneSecurity
from aspen.dns.server.answers import MessageAnswers
from aspen.dns.server.cookie_secret import ClusterCookies, CookieSecretDuty
from aspen.dns.server.dht_answers import WaitingAnswers, waiting_stream
from aspen.dns.server.external_source import ExternalSource, FallbackRecords
from aspen.dns.server.forward import Answer
from aspen.dns.server.members_file import write_nodes
from aspen.dns.server.origin_keys import OriginKeys
from aspen.dns.server.query_log import QueryLog
from aspen.dns.server.registry_reader import RegistryReader
from aspen.dns.server.sockets import adopt_udp, bind_tcp, bind_udp, is_wildcard
from aspen.dns.server.stream import Defer, Padding, TcpServer
from aspen.dns.server.udp import InProcessUdp, UdpWorkers
from aspen.dns.server.udp_answers import COUNTERS
from aspen.dns.server.worker_heartbeats import WorkerHeartbeats
from aspen.dns.zones.tsig_keys import TsigKeys
from aspen.errors import ConfigError
from aspen.identity import Address, ClusterSecrets, EndpointId, Identity
from aspen.limits import DNS_STALENESS_POLL_MS
from aspen.node.pkarr import packet_life
from aspen.raft.core.ports import Clock
from aspen.raft.node.cluster import Consensus
from aspen.services.groundwork import Groundwork, bound_sockets, dns_settings
from aspen.services.housekeeping import Housekeeper
from aspen.slow import SlowLog
from aspen.state.kv.reader import LmdbTexts
from aspen.state.packets.table import LmdbRecords
from aspen.state.ports import Proposer
from aspen.state.settings import LmdbSettings
from aspen.state.store.environment import Store
from aspen.state.store.status_page import PULSE, StatusPage
from aspen.state.zones.reader import LmdbZones
from aspen.systemd import NO_SOCKETS, GivenSockets
from aspen.tls.acme import AcmeDuty, AlpnAnswers, ChallengeRecords
from aspen.tls.certificates import Box, Certificates, Files, SelfSigned, Shared
from aspen.tls.doq import DoqServer
from aspen.tls.listener import Choose, TlsListener

_RESET_CONTEXT: Final = "aspen 2026 doq reset identity v1"
_DOT: Final = "dot"  # RFC 7858's registered ALPN


def open_certificates(
    config: ClusterBootstrapConfig,
    https: HttpsConfig,
    data_dir: Path,
    settings: LmdbSettings,
    cookies: ClusterSecrets,
) -> Certificates:
    """Load the configured certificate. Raises `ConfigError`."""
    if https.mode is CertMode.MANUAL:
        assert https.cert_file is not None  # `validate` has seen to it
        assert https.key_file is not None
        return Certificates(Files(Path(https.cert_file), Path(https.key_file)))
    self_signed = SelfSigned(data_dir / "tls", https.domains or _own_names(config))
    if https.mode is CertMode.LETS_ENCRYPT:
        return Certificates(Shared(settings, Box(cookies), self_signed))
    return Certificates(self_signed)


def acme_duty(
    config: ClusterBootstrapConfig,
    proposer: Proposer,
    settings: LmdbSettings,
    cookies: ClusterSecrets,
    records: ChallengeRecords,
) -> AcmeDuty | None:
    """The leader's duty for the cluster's certificate; None if it doesn't come from an ACME authority."""
    https = config.dns_server.https_config
    if https is None or https.mode is not CertMode.LETS_ENCRYPT:
        return None
    return AcmeDuty(https, proposer, settings, Box(cookies), records)


def alpn_answers(config: ClusterBootstrapConfig, proposer: Proposer, settings: LmdbSettings) -> Choose | None:
    """The function with which the HTTPS listener answers an ACME authority; None if it needn't."""
    https = config.dns_server.https_config
    if https is None or https.mode is not CertMode.LETS_ENCRYPT or https.acme_challenge != "tls-alpn-01":
        return None
    return AlpnAnswers(settings, proposer).context


def _own_names(config: ClusterBootstrapConfig) -> list[str]:
    """Names for a self-signed certificate, if none are configured."""
    given = [config.https_host, config.encrypted_dns_host]
    return ["localhost", "127.0.0.1", "::1", *(host for host in given if host not in ("", "0.0.0.0", "::"))]  # noqa: S104


class EncryptedDns:
    """DNS over TLS and DNS over QUIC."""

    def __init__(
        self,
        config: ClusterBootstrapConfig,
        https: HttpsConfig,
        certificates: Certificates,
        identity: Identity,
        sockets: GivenSockets = NO_SOCKETS,
    ) -> None:
        """`sockets` replace those configured."""
        # A key of its own: were it the endpoint's, this port could be asked for the tokens that end the
        # connections between nodes (RFC 9000 §21.11).
        seed = blake3.blake3(identity.seed, derive_key_context=_RESET_CONTEXT).digest()
        self._reset_identity = Identity.from_seed(seed)
        self._host = config.encrypted_dns_host
        self._https = https
        self._certificates = certificates
        self._sockets = sockets
        self._slow = SlowLog(config.slow_operation_ms)
        self._dot: TcpServer | None = None
        self._listener: TlsListener | None = None
        self._doq: DoqServer | None = None
        self.answers: dict[str, MessageAnswers] = {}
        """By transport, of those that are on."""

    async def start(self, view: View, defer: Defer) -> None:
        """`defer` is that of DNS over TCP. Raises `ConfigError` if a port can't be bound."""
        if self._https.enable_dot:
            self._start_dot(view, defer)
        if self._https.enable_doq:
            self._start_doq(view, defer)

    def _start_dot(self, view: View, defer: Defer) -> None:
        try:
            sock = self._sockets.stream("dot") or bind_tcp(self._host, self._https.dot_port)
        except OSError as error:
            raise ConfigError(f"DoT can't bind {self._host}:{self._https.dot_port}: {error}") from None
        dot = self._dot = TcpServer(view, defer=defer, encrypted=True)
        self.answers["tls"] = dot
        dot.slow = self._slow
        context = self._certificates.context
        # Clients of RFC 7858 need name no ALPN; DNS is all that is spoken here.
        self._listener = TlsListener(lambda: context(_DOT), lambda _alpn: dot.new_connection())
        self._listener.start(sock)

    def _start_doq(self, view: View, defer: Defer) -> None:
        try:
            given = self._sockets.datagram("doq")
            (sock,) = adopt_udp(given, 1) if given else bind_udp(self._host, self._https.doq_port, 1)
        except OSError as error:
            raise ConfigError(f"DoQ can't bind {self._host}:{self._https.doq_port}: {error}") from None
        answers = MessageAnswers(view, Padding.EDNS, defer=defer)
        self.answers["quic"] = answers
        answers.slow = self._slow
        self._doq = DoqServer(answers, self._certificates, self._reset_identity)
        self._doq.start(sock)

    async def close(self) -> None:
        if self._doq is not None:
            self._doq.close()
        if self._listener is not None:
            await self._listener.close()
        if self._dot is not None:
            await self._dot.close()


def zone_security(
    config: ClusterBootstrapConfig,
    proposer: Proposer,
    store: Store,
    zones: LmdbZones,
    cookies: ClusterSecrets,
    clock: Clock,
) -> ZoneSecurity:
    """Raises `ConfigError`."""
    origins = {name: origin.zone for name, origin in compile_origins(dns_settings(config)).items()}
    others = ServersByDns(PlainDns([parse_server(text) for text in config.dns_server.resolvers]))
    return ZoneSecurity(
        proposer, store, zones, Box(cookies), lambda: clock.wall_ms() / 1_000, origins, others
    )


log = structlog.get_logger("aspen.dns")


class NodeDns:
    """Call `start` once, and `close` once."""

    address: tuple[str, int]
    """The address of UDP and TCP."""
    local_host: str | None = None
    """The source address of NOTIFY and transfers; None if DNS is bound to all addresses."""

    def __init__(
        self,
        config: ClusterBootstrapConfig,
        store: Store,
        zones: LmdbZones,
        consensus: Consensus,
        security: ZoneSecurity,
        clock: Clock,
        page: StatusPage,
        ground: Groundwork,
        addresses_of: Callable[[EndpointId], tuple[Address, ...]],
        elsewhere: ExternalSource | None = None,
        sockets: GivenSockets = NO_SOCKETS,
    ) -> None:
        """`addresses_of` returns a node's present addresses.
        `elsewhere` is asked for keys that the cluster doesn't have. `sockets` replace those configured.

        Raises `ConfigError` for unusable settings.
        """
        self.settings = dns_settings(config)
        self._live = LiveNodes()
        records: PacketSource = LmdbRecords(store, packet_life(config.pkarr))
        if elsewhere is not None:
            records = FallbackRecords(WithNodes(records, self._live), elsewhere)  # members aren't looked for
        texts = LmdbTexts(store)
        registry = RegistryReader(texts)
        self.view = View.build(records, self.settings, zones, self._live, texts, registry=registry)
        self.view.touch.now_s = int(clock.wall_ms() / 1_000)
        self._origin_keys = OriginKeys(
            self.view.online, LmdbSettings(store), self.view.origins, security.keys_of
        )
        self._origin_keys.look()
        self.answers = MessageAnswers(self.view, Padding.ASKED)
        """Used by DNS over HTTPS."""
        self.answers.slow = SlowLog(config.slow_operation_ms)
        self.encrypted: EncryptedDns | None = None
        self.udp: UdpWorkers | InProcessUdp | None = None
        self.tcp: TcpServer | None = None
        self.primary: Primary | None = None
        self.tallies: dict[str, ResponseTally] = {}
        """Answers of this process, by transport."""
        self._config = config
        self._store = store
        self._zones = zones
        self._consensus = consensus
        self._proposer, self._zone_changes = security.changes.proposer, security.changes
        self._clock = clock
        self._page = page
        self._ground = ground
        self._addresses_of = addresses_of
        self._sockets = sockets
        self._generation = 0
        self._changes = 0
        self._waiting: WaitingAnswers | None = None
        self.notifier: Notifier | None = None
        self._in_touch_ms = clock.monotonic_ms()
        self.query_log: QueryLog | None = None
        self.pulses = WorkerHeartbeats()
        """Heartbeats of the UDP workers."""
        self._timer: asyncio.TimerHandle | None = None
        self._stack = AsyncExitStack()

    async def start(
        self,
        keys: TsigKeys,
        certificates: Certificates | None,
        housekeeper: Housekeeper,
        identity: Identity,
    ) -> None:
        """Raises `ConfigError` if a port can't be bound."""
        ground = self._ground
        udp_sockets: list[socket.socket] = []
        if self._page.worker_count:
            tcp_socket = ground.tcp_socket or await ground.answer(self._config, self._sockets)
        else:
            udp_sockets, tcp_socket = bound_sockets(self._config, self._sockets, 1)
        settings = LmdbSettings(self._store)
        self.primary = primary = Primary(
            self._zones, keys, self._zone_changes, lambda: self.view, self._now_s
        )
        self.local_host = None if is_wildcard(tcp_socket) else tcp_socket.getsockname()[0]
        self.notifier = notifier = Notifier(
            self._zones, keys, self._consensus.leading_term, self._now_s, local_host=self.local_host
        )
        notifier.start()
        self._stack.push_async_callback(notifier.close)
        cookies = ClusterCookies(settings, lambda: self._page.generation)
        datagram: Answer = primary.datagram
        stream: Defer = primary.stream
        if self.settings.ask_elsewhere:
            self._waiting = WaitingAnswers(self.view, self.settings, cookies, primary.datagram)
            datagram, stream = self._waiting.datagram, waiting_stream(primary.stream)
        self.answers.defer = stream
        self.tcp = tcp = TcpServer(self.view, defer=stream)
        tcp.slow = self.answers.slow
        self.tallies["https"] = self.answers.tally
        self.tallies["tcp"] = tcp.tally
        if self.settings.cookies is not CookiePolicy.OFF:
            tcp.cookies = cookies
        self._stack.push_async_callback(tcp.close)
        self.address = await tcp.start_on(tcp_socket)
        if ground.workers is not None:
            self.udp = ground.workers
            self._stack.push_async_callback(self.udp.close)
            self.udp.serve_forwarded(datagram)
        else:
            self.udp = InProcessUdp(udp_sockets, self.view, datagram, cookies=cookies, settings=self.settings)
            self._stack.push_async_callback(self.udp.close)
            await self.udp.start()
        if self.udp.forwarded is not None:
            self.tallies["udp"] = self.udp.forwarded.tally
        housekeeper.add(CookieSecretDuty(self._proposer, settings))
        https = self._config.dns_server.https_config
        if https is not None and certificates is not None:
            self.encrypted = EncryptedDns(self._config, https, certificates, identity, self._sockets)
            self._stack.push_async_callback(self.encrypted.close)
            await self.encrypted.start(self.view, stream)
            self.tallies |= {name: each.tally for name, each in self.encrypted.answers.items()}
        if self.settings.log_every:
            self._log_queries(self.settings.log_every)
        self._watch_touch()

    def _log_queries(self, every: int) -> None:
        file = self._config.dns_server.query_log
        path = None if file is None else self._config.data_path / file
        self.query_log = queries = QueryLog(path, every, self._zone_name)
        self._stack.callback(queries.close)
        if self.udp is not None and self.udp.samples is not None:
            queries.read_from(self.udp.samples[0])
        answers = {"https": self.answers} | ({} if self.tcp is None else {"tcp": self.tcp})
        for transport, each in (answers | (self.encrypted.answers if self.encrypted else {})).items():
            each.on_answer = partial(queries.answered, transport)

    def _zone_name(self, name: bytes) -> bytes | None:
        """The zone or origin of a folded name."""
        found = locate(self.view, name, 0)
        if found is None:
            return None
        return found.origin.name if isinstance(found, KeySource) else found.apex

    def workers(self) -> dict[str, int]:
        """The process ids of the UDP workers, by name."""
        pids = self.udp.pids if isinstance(self.udp, UdpWorkers) else ()
        return {f"worker {number}": pid for number, pid in enumerate(pids, 1)}

    async def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        await self._stack.aclose()

    def progressed(self) -> None:
        """The node's state has changed: use the present zones, and notify secondaries."""
        generation = self._page.generation
        if generation != self._generation:
            self._generation = generation
            self._changes, packets = self._page.changes_since(self._changes)
            if not packets:  # more than packets: zones, perhaps, of which plans and origins know
                self.view.renew()
                self._origin_keys.look()
                self._renew_in_process()
        if self.notifier is not None:
            self.notifier.progressed()

    def udp_tally(self) -> list[int]:
        """UDP counters of all workers, indexed by `Counter`."""
        if isinstance(self.udp, InProcessUdp):
            return list(self.udp.tally)
        workers = [self._page.worker(index) for index in range(self._page.worker_count)]
        return [sum(worker.get(counter) for worker in workers) for counter in range(COUNTERS)]

    # --- staleness ----------------------------------------------------------------------------

    def _watch_touch(self) -> None:
        """Check periodically how long ago this node led or heard a leader, and which nodes are known; pass
        this to all that answer."""
        self._look_at_nodes()
        self._look_at_workers()
        since_ms = self._consensus.since_contact_ms()
        now_ms = self._clock.monotonic_ms()
        if since_ms >= 0:
            # A leader that lost its role was in touch while it led, whatever it heard before.
            self._in_touch_ms = max(self._in_touch_ms, now_ms - since_ms)
        self.view.touch.now_s = int(self._now_s())
        dns = self._config.dns_server
        staleness = Staleness.FRESH
        if dns.max_stale_ms and now_ms - self._in_touch_ms > dns.max_stale_ms:
            staleness = Staleness.SILENT if dns.stale_answers == "refuse" else Staleness.MARKED
        if staleness is not self.view.touch.staleness:
            self.view.touch.staleness = staleness
            self._page.dns_staleness = staleness.value  # workers look at it every second
            self._renew_in_process()
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(DNS_STALENESS_POLL_MS / 1_000, self._watch_touch)

    def out_of_touch_ms(self) -> int:
        """Time since this node led or heard a leader; if it never did, since its start."""
        return self._clock.monotonic_ms() - self._in_touch_ms

    @property
    def refuses(self) -> bool:
        """Whether queries are refused because this node's data may be old."""
        return self.view.touch.staleness is Staleness.SILENT

    @property
    def started(self) -> bool:
        """Whether every UDP worker answers."""
        page = self._page
        return all(page.worker(index).get(PULSE) for index in range(page.worker_count))

    def _look_at_workers(self) -> None:
        if self._origin_keys.look():
            self._renew_in_process()
        if isinstance(self.udp, UdpWorkers):
            self.udp.give_keys(self._origin_keys.messages)
            page = self._page
            pulses = [page.worker(index).get(PULSE) for index in range(page.worker_count)]
            self.pulses.look(pulses, self.udp.restarts, self._clock.monotonic_ms())

    def _look_at_nodes(self) -> None:
        nodes = [
            PublishedNode(member.node_id, member.endpoint_id, self._addresses_of(member.endpoint_id))
            for member in self._consensus.roster.members
        ]
        if not self._live.replace(nodes):
            return
        self._renew_in_process()
        try:
            write_nodes(self._config.data_path, self._live.nodes)
        except OSError as error:  # the disk is full: workers keep the list that they have
            log.warning("nodes_not_written", error=str(error))
        else:
            self._page.members += 1

    def _renew_in_process(self) -> None:
        if isinstance(self.udp, InProcessUdp):
            self.udp.replace_view(self.view)
        if self._waiting is not None:
            self._waiting.replace_view(self.view)

    def _now_s(self) -> float:
        return self._clock.wall_ms() / 1_000
