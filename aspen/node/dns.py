"""The DNS server of a node: its answer context, the listeners that use it, and metrics.

UDP queries are answered by worker processes or, if there are none, in this process. TCP and DoH are always
handled in this process, and `aspen.node.tls` adds DoT and DoQ. Messages that need more than a lookup go to
`PrimaryHandler`: zone transfers, dynamic updates, TSIG-signed messages, and queries that need a read barrier.
`aspen.node.upstream` adds forwarding to resolvers.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final

import structlog
from prometheus_client.core import CounterMetricFamily, HistogramMetricFamily
from prometheus_client.metrics_core import Metric

from aspen.base.backlog import Backlog
from aspen.base.internal_errors import INTERNAL_ERRORS
from aspen.base.networks import packed_address
from aspen.base.telemetry.metrics import (
    counter,
    counters,
    cumulative,
    gauge,
    gauges,
    process_samples,
)
from aspen.base.telemetry.slow_log import SlowLog
from aspen.cluster.duties import LeaderTask
from aspen.cluster.early_start import bind_dns_sockets, dns_settings
from aspen.cluster.health import checks, codes
from aspen.cluster.health.checks import Check
from aspen.cluster.health.report import Observation
from aspen.cluster.lag import LagCause
from aspen.dns.answer.cluster_records import MemberRecords, PacketSource, PublishedNode
from aspen.dns.answer.lookup import AnswerContext
from aspen.dns.answer.response_stats import LATENCY_BOUNDS_NS, ResponseTally
from aspen.dns.answer.settings import CookiePolicy, Staleness
from aspen.dns.cache.responder import Responder
from aspen.dns.wire.message import Rcode
from aspen.http.server.forwarded import ClientAddressResolver
from aspen.http.server.listeners import HttpServer
from aspen.identity import Address
from aspen.nameserver.connection_answers import MessageAnswers, Padding
from aspen.nameserver.cookie_secret import CookieSecretRotation, cluster_cookies
from aspen.nameserver.dht_answers import DhtAnswers, with_dht_lookups
from aspen.nameserver.dht_fallback import FallbackPacketSource
from aspen.nameserver.doh import DohRoutes
from aspen.nameserver.forward import Defer
from aspen.nameserver.members_file import write_nodes
from aspen.nameserver.origin_keys import OriginKeys
from aspen.nameserver.queries.core.text import ClientPrefixes
from aspen.nameserver.queries.log import QueryLog
from aspen.nameserver.queries.recorder import QueryRecorder
from aspen.nameserver.registry_reader import RegistryReader
from aspen.nameserver.settings_file import write_settings
from aspen.nameserver.stream import TcpServer
from aspen.nameserver.udp import InProcessUdp, UdpWorkers, WorkerHeartbeats
from aspen.nameserver.udp_answers import COUNTER_COUNT, WorkerMetric
from aspen.nameserver.upstream import UpstreamReply
from aspen.node.base import NodeBase, Part
from aspen.node.pkarr import Dht
from aspen.node.upstream import NodeUpstream
from aspen.raft.shell.disk_faults import DiskFault
from aspen.state.kv.reader import LmdbKvSource
from aspen.state.packets.table import LmdbRecords
from aspen.state.store.status_page import HEARTBEAT_COUNTER
from aspen.state.zones.view_reader import ViewReader
from aspen.transport.sockets import is_wildcard
from aspen.zones.primary.handler import PrimaryHandler
from aspen.zones.primary.notify import Notifier
from aspen.zones.routes.views import QueryAsRoute

log = structlog.get_logger("aspen.dns")

# The node reports its health as `degraded` for this long after a worker restart.
DNS_WORKER_DEGRADED_MS: Final = 300_000

# A node checks at this interval whether it is in contact with its cluster.
DNS_STALENESS_POLL_MS: Final = 500


def _for_transports(context: AnswerContext) -> AnswerContext:
    """Return a copy for the readers that can defer a query while its packet is refreshed from the DHT."""
    if isinstance(context.packets, FallbackPacketSource):
        return context._replace(packets=replace(context.packets, defers_overdue=True))
    return context


class NodeDns(Part):
    """Serves DNS over UDP, TCP and HTTPS, and keeps the answer context up to date."""

    # These depend on the sockets that `start` binds.
    addresses: list[Address]
    local_hosts: Sequence[str] = ()
    """The source addresses for NOTIFY and transfers: those that DNS is bound to, except for wildcards."""
    udp: UdpWorkers | InProcessUdp
    notifier: Notifier

    describe_members: Callable[[Sequence[PublishedNode]], Iterable[PublishedNode]]
    """Adds the members' listeners and readiness. It is set later, because readiness depends on this part."""

    def __init__(
        self, node: NodeBase, addresses_of: Callable[[bytes], tuple[Address, ...]], dht: Dht | None
    ) -> None:
        """Raises `ConfigError` for unusable settings."""
        super().__init__(node)
        self._addresses_of = addresses_of
        self._page = node.status_page
        self.settings = dns_settings(node.config)
        self._member_records = MemberRecords()
        records: PacketSource = LmdbRecords(
            node.store, node.packet_clock, strict_ttl=node.config.pkarr.strict_ttl
        )
        if dht is not None and dht.performs_lookups:
            records = FallbackPacketSource(records, dht.chooser, self._member_records.blocks)
        kv_texts = LmdbKvSource(node.store)
        registry = RegistryReader(kv_texts)
        context = AnswerContext.build(
            records,
            self.settings,
            node.zones,
            self._member_records,
            kv_texts,
            registry=registry,
            view_source=ViewReader(node.zones),
        )
        context.status.now_s = int(node.now_s())
        context.status.staleness = Staleness(self._page.dns_staleness)
        self.context = context
        self.responder = Responder(_for_transports(context), extra_bytes=registry.reply_bytes)
        """All transports of this process share its cache."""
        self._origin_keys = OriginKeys(
            context.online, node.settings, node.zone_changes.origins, node.dnssec.keys_of
        )
        self._origin_keys.reload()
        self.primary = primary = PrimaryHandler(
            node.tsig_keys, node.dnssec.changes, lambda: self.context, node.now_s
        )
        self._cookies = cluster_cookies(node.settings, lambda: node.status_page.generation)
        self._dht_answers: DhtAnswers | None = None
        """Answers UDP queries that need a DHT lookup. This is None unless the DHT fallback is enabled."""
        self.defer: Defer = primary.stream
        """Handles the messages on stream transports that can't be answered immediately."""
        if self.settings.use_dht_fallback:
            self._dht_answers = DhtAnswers(self.responder, self.settings, self._cookies, primary.datagram)
            self.defer = with_dht_lookups(primary.stream)
        self._upstream = NodeUpstream(
            node.config.dns_server, context, self.settings, primary, self._cookies, node.settings
        )
        """Forwards queries to resolvers. It is idle while `forward_for` is empty."""
        self._transports: list[MessageAnswers] = []
        self._has_udp = False
        self._settings_error = ""
        self._doh = MessageAnswers(self.responder, Padding.IF_REQUESTED, defer=self.defer)
        self.tcp = TcpServer(self.responder, defer=self.defer, proxies=node.proxies)
        if self.settings.cookies is not CookiePolicy.OFF:
            self.tcp.cookies = self._cookies
        self.heartbeats = WorkerHeartbeats()
        self._seen_udp_failures = 0
        self._tallies: dict[str, ResponseTally] = {}
        """Statistics of the responses sent by this process, by transport."""
        dns = node.config.dns_server
        self._query_log = QueryLog(None if dns.query_log is None else node.config.data_path / dns.query_log)
        prefixes = ClientPrefixes(dns.query_client_ipv4_bits, dns.query_client_ipv6_bits)
        self.queries = QueryRecorder(
            context, node.zones, self._page, self.settings, prefixes, self._query_log, node.now_s
        )
        self._seen_generation = 0
        self._seen_changes = 0
        """The status page's generation and change count when this process last read them."""
        self._last_contact_at_ms = node.clock.monotonic_ms()

    @property
    def address(self) -> Address:
        return self.addresses[0]

    async def start(self) -> None:
        node = self.node
        early_start = node.early_start
        config = node.config
        udp_sockets: list[socket.socket] = []
        if self._page.worker_count:
            tcp_sockets = early_start.tcp_sockets or await early_start.start_dns(config)
        else:
            udp_sockets, tcp_sockets = bind_dns_sockets(config, node.sockets, count=1)
        self.local_hosts = [sock.getsockname()[0] for sock in tcp_sockets if not is_wildcard(sock)]
        leading_term = node.consensus.leading_term
        self.notifier = Notifier(node.zones, node.tsig_keys, leading_term, node.now_s, self.local_hosts)
        self.notifier.start()
        self.resources.push_async_callback(self.notifier.close)
        upstream_datagrams = self._upstream.datagrams
        self.resources.push_async_callback(self._upstream.close)
        self.keep_running(self._upstream.retire_servers_forever, "forwarding rules")
        self.resources.push_async_callback(self.tcp.close)
        self.addresses = [await self.tcp.start_on(sock) for sock in tcp_sockets]
        if early_start.workers is not None:
            self.udp = early_start.workers
            self.resources.push_async_callback(self.udp.close)
            self.udp.serve_forwarded(self._answer_deferred, upstream_datagrams)
        else:
            self.udp = InProcessUdp(
                udp_sockets,
                self.responder,
                self._answer_deferred,
                cookies=self._cookies,
                settings=self.settings,
                upstream=upstream_datagrams,
            )
            self.resources.push_async_callback(self.udp.close)
            await self.udp.start()
        if self.udp.forwarded is not None:
            self._tallies["udp"] = self.udp.forwarded.tally
        if self.settings.takes_samples:
            self.resources.callback(self.queries.close)
            self.queries.start(self.udp)
            upstream_datagrams.on_answer = partial(self._sample_upstream_reply, "udp")
        self._has_udp = True
        node.live_config.listen_on(self.addresses)
        node.follow_config()
        self._upstream.check_listen_addresses(self.addresses)
        self.add_transport("tcp", self.tcp)
        self.add_transport("https", self._doh)
        self._refresh()
        self.keep_running(self._refresh_periodically, "staleness")

    async def drain(self) -> None:
        assert self.udp.forwarded is not None  # `start` has set it.
        await asyncio.gather(self.tcp.drain(), self.udp.forwarded.drain())

    def add_transport(self, name: str, answers: MessageAnswers) -> None:
        """Enable metrics, the slow log, sampling and forwarding for a transport."""
        self._add_forwarding(answers)
        self._tallies[name] = answers.tally
        answers.slow_log = SlowLog(self.node.config.slow_operation_ms)
        if self.settings.takes_samples:
            answers.on_answer = partial(self.queries.sampler.sample_reply, name)
            answers.on_deferred_answer = partial(self.queries.sampler.sample_reply, name, is_deferred=True)
            answers.on_upstream_answer = partial(self._sample_upstream_reply, name)

    def _sample_upstream_reply(self, transport: str, client: bytes, reply: UpstreamReply) -> None:
        self.queries.sampler.sample_reply(transport, client, reply.message, is_forwarded=reply.is_forwarded)

    async def _answer_deferred(self, message_untrusted: bytes, peer: Any) -> bytes | None:
        """Answer a datagram that needs more than the local replica, but no resolver."""
        reply = await (self._dht_answers or self.primary).datagram(message_untrusted, peer)
        if reply is not None:
            self.queries.sampler.sample_reply("udp", packed_address(peer), reply, is_deferred=True)
        return reply

    def routes(self, http: HttpServer) -> None:
        clients = ClientAddressResolver(self.node.config.proxy_networks)
        DohRoutes(self._doh, self.node.proposer, clients, http).add_routes(http.router)

    def query_as_route(self) -> QueryAsRoute:
        """Return the route behind `aspen dig --as`, whose answers appear in no metrics and no query log."""
        answers = MessageAnswers(self.responder, defer=self.defer)
        self._add_forwarding(answers)
        node = self.node
        clients = ClientAddressResolver(node.config.proxy_networks)
        return QueryAsRoute(
            answers, self.primary, node.tsig_keys, lambda: node.config.dns_server.resolvers, clients
        )

    def leader_tasks(self) -> Iterator[LeaderTask]:
        yield CookieSecretRotation(self.node.proposer, self.node.settings)

    def backlogs(self) -> Iterator[Backlog[bytes]]:
        yield self.notifier.backlog

    def health_checks(self) -> Iterator[Check]:
        yield checks.UDP_WORKERS
        if self.settings.forward_for:
            yield from (checks.RESOLVERS, checks.FORWARD_RULES)

    def observe(self) -> Iterator[Observation]:
        if self._settings_error:
            yield Observation(codes.SETTING_UNUSABLE, self._settings_error)
        if self.settings.forward_for:
            yield from self._upstream.check_resolvers()
            yield from self._upstream.check_rules()

    def observe_liveness(self) -> Iterator[Observation]:
        return check_workers(self.heartbeats, self.started, self.node.clock.monotonic_ms())

    def on_progress(self) -> None:
        """Pick up changes to the replica, and notify secondaries."""
        generation = self._page.generation
        if generation != self._seen_generation:
            self._seen_generation = generation
            self._seen_changes, changed_packets = self._page.changes_since(self._seen_changes)
            # `changed_packets` is None if anything may have changed, such as a zone.
            if not changed_packets:
                self.context.reload_origins()
                self._origin_keys.reload()
        if (self.context.status.staleness is Staleness.NO_DATA) != self._lacks_data:
            self._refresh()  # Start or stop answering now rather than at the next periodic refresh.
        self.notifier.on_progress()

    # --- shared settings ----------------------------------------------------------------------

    def on_config_changed(self) -> None:
        """Switch all transports to the new settings. Their sockets and connections stay open."""
        config = self.node.config
        settings = dns_settings(config)
        if settings != self.settings:
            self.settings = settings
            self.context = self.context.with_settings(settings, LmdbKvSource(self.node.store))
            self.queries.context = self.context
            self.responder.use_context(_for_transports(self.context))
            self._origin_keys.reload()
        self._upstream.reconfigure(config.dns_server, self.context, settings)
        self._connect_upstream()
        if self._dht_answers is not None:
            self._dht_answers.answers.follow_settings()
        if self._has_udp:
            if isinstance(self.udp, InProcessUdp):
                self.udp.answers.follow_settings(settings.rrl)
            self._refresh_workers()

    def _add_forwarding(self, answers: MessageAnswers) -> None:
        self._transports.append(answers)
        self._connect_upstream()

    def _connect_upstream(self) -> None:
        for answers in self._transports:
            answers.upstream = self._upstream.answers if self.settings.forward_for else None

    def _send_settings(self, workers: UdpWorkers) -> None:
        if workers.settings == self.settings:
            self._settings_error = ""
            return
        try:
            write_settings(self.node.config.data_path, self.settings)
        except OSError as error:  # The next periodic refresh tries again.
            if not self._settings_error:
                log.warning("settings_not_written", error=str(error))
            self._settings_error = f"its UDP workers can't be updated ({error.strerror})"
        else:
            workers.settings = self.settings
            self._page.settings_version += 1
            self._page.notices += 1

    # --- staleness ----------------------------------------------------------------------------

    @property
    def _lacks_data(self) -> bool:
        return self.node.early_start.initial_sync.is_pending or self.node.consensus.is_quarantined

    async def _refresh_periodically(self) -> None:
        while True:
            await asyncio.sleep(DNS_STALENESS_POLL_MS / 1_000)
            self._refresh()
            self._record_udp_failures()

    def _record_udp_failures(self) -> None:
        """Record one internal error if any UDP query has raised an exception since the last call."""
        failures = self._udp_counter(WorkerMetric.FAILURES)
        if failures > self._seen_udp_failures:
            INTERNAL_ERRORS.add("replica_unreadable")
        self._seen_udp_failures = failures

    def _refresh(self) -> None:
        """Refresh the member records, the workers' state and the staleness of this node's answers.

        Staleness is based on how long ago this node was the leader or heard from one.
        """
        self._refresh_members()
        self._refresh_workers()
        since_contact_ms = self.node.consensus.without_updates_ms()
        now_ms = self.node.clock.monotonic_ms()
        has_had_contact = since_contact_ms >= 0
        if has_had_contact:
            # Keep the later time, because a former leader was up to date until it stepped down.
            self._last_contact_at_ms = max(self._last_contact_at_ms, now_ms - since_contact_ms)
        self.context.status.now_s = int(self.node.now_s())
        dns = self.node.config.dns_server
        staleness = Staleness.FRESH
        if self._lacks_data:
            staleness = Staleness.NO_DATA
        elif dns.max_stale_ms and now_ms - self._last_contact_at_ms > dns.max_stale_ms:
            staleness = Staleness.STALE_FAILING if dns.stale_answers == "refuse" else Staleness.STALE_SERVING
        if staleness is not self.context.status.staleness:
            self.context.status.staleness = staleness
            self._page.dns_staleness = staleness.value
            self._page.notices += 1

    def without_contact_ms(self) -> int:
        """Return the time since this node was the leader, or heard from one whose writes it could persist.

        Before the first contact, this is the time since startup.
        """
        return self.node.clock.monotonic_ms() - self._last_contact_at_ms

    @property
    def is_behind(self) -> bool:
        """Whether addresses that may be dead are withheld, because the node is behind a working majority."""
        return self.context.status.is_behind

    def set_behind(self, is_behind: bool) -> None:
        if is_behind == self.is_behind:
            return
        self.context.status.is_behind = is_behind
        self._page.dns_behind = int(is_behind)  # Workers read this once per second.
        if is_behind:
            log.warning("dns_withholding_started", reason=self.lag_cause())
        else:
            log.info("dns_withholding_ended")

    def lag_cause(self) -> LagCause | None:
        """Return why this node is behind, or None if it isn't."""
        if not self.is_behind:
            return None
        consensus = self.node.consensus
        if (fault := consensus.shell.disk_faults.by_member.get(consensus.node_id)) is not None:
            return LagCause.DISK_FULL if fault is DiskFault.FULL else LagCause.DISK_STALLED
        has_contact = 0 <= consensus.since_contact_ms() <= 1_000 * consensus.driver.election_timeout_s
        return LagCause.CATCHING_UP if has_contact else LagCause.LEADER_UNREACHABLE

    @property
    def is_rejecting_queries(self) -> bool:
        """Whether queries are being rejected because this node's data is missing or may be stale."""
        return self.context.status.staleness in (Staleness.STALE_FAILING, Staleness.NO_DATA)

    @property
    def started(self) -> bool:
        """Whether all UDP workers have started."""
        return all(self._read_heartbeats())

    @property
    def udp_queries(self) -> int:
        """The number of UDP queries handled so far. Workers update their share every second."""
        tally = self._udp_tally()
        return tally[WorkerMetric.HITS] + tally[WorkerMetric.MISSES]

    def _read_heartbeats(self) -> list[int]:
        return [self._page.worker(index).get(HEARTBEAT_COUNTER) for index in range(self._page.worker_count)]

    def _refresh_workers(self) -> None:
        self._origin_keys.reload()
        if isinstance(self.udp, UdpWorkers):
            self.udp.send_signing_keys(self._origin_keys.messages)
            self._send_settings(self.udp)
            self.heartbeats.observe(
                self._read_heartbeats(), self.udp.restarts, self.node.clock.monotonic_ms()
            )

    def _refresh_members(self) -> None:
        members = self.node.consensus.roster.members
        addresses_of = self._addresses_of
        nodes = [
            PublishedNode(member.node_id, member.endpoint_id, addresses_of(member.endpoint_id))
            for member in members
        ]
        if not self._member_records.replace(self.describe_members(nodes)):
            return
        try:
            write_nodes(self.node.config.data_path, self._member_records.nodes)
        except OSError as error:  # For example, the disk is full. Workers keep their current list.
            log.warning("nodes_not_written", error=str(error))
        else:
            self._page.members_version += 1  # A new version number makes the workers reread the file.

    # --- metrics ------------------------------------------------------------------------------

    def _udp_tally(self) -> list[int]:
        """Return the UDP counters, summed over all workers and indexed by `WorkerMetric`."""
        if isinstance(self.udp, InProcessUdp):
            return self.udp.answers.totals()
        return [self._udp_counter(counter) for counter in range(COUNTER_COUNT)]

    def _udp_counter(self, counter: int) -> int:
        if isinstance(self.udp, InProcessUdp):
            return self.udp.answers.totals()[counter]
        return sum(self._page.worker(index).get(counter) for index in range(self._page.worker_count))

    def metrics(self) -> Iterator[Metric]:
        udp = self._udp_tally()
        if self.settings.forward_for:
            yield from self._upstream.metrics(limited_in_workers=udp[WorkerMetric.UPSTREAM_LIMITED])
        # This process truncates and rate-limits the replies that come from resolvers.
        for metric in (WorkerMetric.TRUNCATED, WorkerMetric.LIMITED, WorkerMetric.SLIPPED):
            udp[metric] += self._upstream.datagrams.answers.event_counts[metric]
        labels = ["transport", "rcode"]
        queries = CounterMetricFamily("aspen_dns_queries", "Queries answered.", labels=labels)
        latencies = HistogramMetricFamily(
            "aspen_dns_response_seconds", "Time to build a response.", labels=labels
        )
        for transport in sorted({"udp", *self._tallies}):
            tally = ResponseTally()
            if transport in self._tallies:
                tally.add(self._tallies[transport])
            if transport == "udp":
                # The response statistics follow the `WorkerMetric` counters in the same list.
                tally.add(ResponseTally(udp[len(WorkerMetric) :]))
            for code, count in enumerate(tally.counts_by_rcode):
                if count or code in _RCODES_EXPORTED_FROM_ZERO:
                    label_values = [transport, _RCODE_NAMES.get(code, str(code))]
                    queries.add_metric(label_values, count)
                    buckets = cumulative(_BOUNDS_S, tally.buckets[code])
                    latencies.add_metric(label_values, buckets, tally.sums_ns[code] / _NS_PER_S)
        yield queries
        yield latencies
        help_text = "1 while the node is behind a working majority, and withholds addresses that may be dead."
        causes = {cause.value: int(cause is self.lag_cause()) for cause in LagCause}
        yield gauges("aspen_dns_withholding", help_text, "reason", causes)
        for name, help_text, metric in _UDP_METRICS:
            yield counter(name, help_text, udp[metric])
        cookies = {status: udp[metric] for status, metric in _COOKIE_METRICS.items()}
        yield counters("aspen_dns_udp_cookies", "Queries with a DNS cookie.", "standing", cookies)
        zones = dict(self._query_log.zones)
        yield counters("aspen_dns_zone_queries", "Queries per zone, estimated by sampling.", "zone", zones)
        views = dict(self._query_log.views)
        yield counters("aspen_dns_view_queries", "Queries per view, estimated by sampling.", "view", views)
        help_text = "Queries per type, estimated by sampling at high rates."
        yield counters("aspen_dns_type_queries", help_text, "type", dict(self.queries.types))
        signatures = self.context.online.signed_count
        if isinstance(self.udp, UdpWorkers):  # In-process UDP is already included in the count above.
            signatures += udp[WorkerMetric.SIGNATURES]
        yield counter("aspen_dns_signatures", "Signatures created by online signing.", signatures)
        help_text = "Clients redirected to TCP by the online signing rate limit."
        yield counter("aspen_dns_signatures_limited", help_text, udp[WorkerMetric.SIGNING_LIMITED])
        if isinstance(self.udp, UdpWorkers):
            yield counter("aspen_dns_worker_restarts", "Restarts of UDP workers.", self.udp.restarts)
            yield from _worker_metrics(self.udp.pids)
        if self.udp.forwarded is not None:
            help_text = "Queries forwarded by workers that the node process dropped under overload."
            yield counter("aspen_dns_udp_forwarded_dropped", help_text, self.udp.forwarded.dropped)
        tcp = self.tcp.connections
        yield gauge("aspen_dns_tcp_connections", "Open DNS over TCP connections.", len(tcp))
        yield counter("aspen_dns_tcp_refused", "DNS over TCP connections rejected by a limit.", tcp.refused)
        help_text = "Idle or stalled DNS over TCP connections that were closed to make room."
        yield counter("aspen_dns_tcp_evicted", help_text, tcp.evicted)
        transfers = {form.value: count for form, count in self.primary.transfers.items()}
        notifier = self.notifier
        yield counters(
            "aspen_dns_transfers", "Outgoing zone transfers, by type of response.", "form", transfers
        )
        help_text = "Outgoing zone transfers that were cut off."
        yield counter("aspen_dns_transfers_aborted", help_text, self.primary.aborted_transfers)
        yield counter("aspen_dns_notify_sent", "NOTIFY messages sent, including retries.", notifier.sent)
        yield counter("aspen_dns_notify_answered", "NOTIFY messages acknowledged.", notifier.answered)


_NS_PER_S: Final = 1e9
_BOUNDS_S: Final = [bound / _NS_PER_S for bound in LATENCY_BOUNDS_NS]
_RCODE_NAMES: Final = {code.value: code.name for code in Rcode}
_RCODES_EXPORTED_FROM_ZERO: Final = (Rcode.NOERROR, Rcode.SERVFAIL)
"""Alerts use these series, and `rate` misses the first increase of a series that doesn't start at 0."""
_COOKIE_METRICS: Final = {
    "new": WorkerMetric.COOKIES_NEW,
    "good": WorkerMetric.COOKIES_GOOD,
    "bad": WorkerMetric.COOKIES_BAD,
}
_UDP_METRICS: Final = (
    ("aspen_dns_udp_ready_replies", "Queries answered from the response cache.", WorkerMetric.HITS),
    ("aspen_dns_udp_looked_up", "Queries looked up in the replica.", WorkerMetric.MISSES),
    ("aspen_dns_udp_ignored", "Datagrams dropped without a response.", WorkerMetric.IGNORED),
    (
        "aspen_dns_udp_failures",
        "SERVFAIL responses because the replica was unreadable.",
        WorkerMetric.FAILURES,
    ),
    ("aspen_dns_udp_send_errors", "Responses that could not be sent.", WorkerMetric.SEND_ERRORS),
    ("aspen_dns_udp_forwarded", "Queries forwarded to the node process.", WorkerMetric.FORWARDED),
    ("aspen_dns_udp_truncated", "Truncated responses, including RRL slips.", WorkerMetric.TRUNCATED),
    ("aspen_dns_udp_limited", "Responses dropped by RRL.", WorkerMetric.LIMITED),
    ("aspen_dns_udp_slipped", "Responses that RRL replaced with an empty one.", WorkerMetric.SLIPPED),
    (
        "aspen_dns_udp_forgotten",
        "Packet changes that invalidated cached responses.",
        WorkerMetric.PACKET_INVALIDATIONS,
    ),
    (
        "aspen_dns_udp_flushes",
        "Other changes, after which cached responses are checked.",
        WorkerMetric.FLUSHED,
    ),
)


def _worker_metrics(pids: Sequence[int]) -> Iterator[Metric]:
    """Yield the process metrics of the UDP workers. A worker that has just exited is omitted."""
    values = process_samples(enumerate(pids))
    memory = values["process_resident_memory_bytes"]
    files = values["process_open_fds"]
    help_text = "Resident memory of a UDP worker."
    yield gauges("aspen_dns_worker_resident_memory_bytes", help_text, "worker", memory)
    yield gauges("aspen_dns_worker_open_fds", "Open file descriptors of a UDP worker.", "worker", files)
    cpu = values["process_cpu_seconds_total"]
    yield counters("aspen_dns_worker_cpu_seconds", "CPU time of a UDP worker.", "worker", cpu)


def check_workers(heartbeats: WorkerHeartbeats, started: bool, now_ms: int) -> Iterator[Observation]:
    """Check that the UDP worker processes are responsive."""
    if unresponsive := heartbeats.stuck_workers(now_ms):
        worker_numbers = ", ".join(map(str, unresponsive))
        are_all = len(unresponsive) == heartbeats.worker_count
        details = f"UDP workers not responding: {worker_numbers} (of {heartbeats.worker_count})"
        yield Observation(codes.DNS_WORKERS_DOWN if are_all else codes.DNS_WORKER_FAILING, details)
    elif not started:
        yield Observation(codes.DNS_WORKER_FAILING, "the UDP workers are starting")
    elif heartbeats.last_restart_ms is not None:
        ago_ms = now_ms - heartbeats.last_restart_ms
        if ago_ms < DNS_WORKER_DEGRADED_MS:
            yield Observation(codes.DNS_WORKER_FAILING, f"a UDP worker was restarted {ago_ms // 1000} s ago")
