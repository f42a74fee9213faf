"""A node's Prometheus metrics, read from the counters of its parts at each request.

The names follow Prometheus' conventions: base units, and `_total` for counters. docs/metrics.md lists them.
"""

from __future__ import annotations

import math
import os
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from heapq import nsmallest
from typing import Final, Protocol

import lmdb
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.process_collector import ProcessCollector

from aspen import __version__
from aspen.config import ClusterBootstrapConfig
from aspen.discovery.core.gossip import KINDS
from aspen.dns.answer.response_stats import LATENCY_BOUNDS_NS, ResponseTally
from aspen.dns.primary.notify import Notifier
from aspen.dns.primary.primary import Primary
from aspen.dns.primary.security import ZoneSecurity
from aspen.dns.secondary.refresh import ZoneRefresher
from aspen.dns.server.udp import UdpWorkers
from aspen.dns.server.udp_answers import WorkerMetric
from aspen.dns.wire.message import Rcode
from aspen.dns.wire.name import name_to_text
from aspen.errors import NoLeader, NoRoom, OutcomeUnknown, Overloaded, StorageError
from aspen.http.server.listeners import HttpServer
from aspen.limits import METRICS_FOLLOWED_ZONES
from aspen.metric_shapes import Page, counter, counters, cumulative, gauge, gauges, histogram, histograms
from aspen.net.endpoint import Endpoint
from aspen.node.discovery import Discovery
from aspen.node.dns import NodeDns
from aspen.node.join_server import JoinServer
from aspen.node.pkarr import NodeDht, PkarrParts
from aspen.node.relay import NodeRelays
from aspen.pkarr.relay.publish_policy import LIMITS
from aspen.raft.core.rawnode import RawNode, Role
from aspen.raft.node.cluster import Consensus
from aspen.relay.server import relay_metrics
from aspen.services.backup import Backups
from aspen.services.cluster_view import NodeView
from aspen.state.kv.reader import LmdbKv
from aspen.state.store.environment import STATE_TABLES, Store
from aspen.state.zones.reader import FollowedZone, LmdbZones
from aspen.tls.certificates import Certificates, certificate_metrics


def raft_metrics(consensus: Consensus) -> Iterator[Metric]:
    driver = consensus.driver
    roles = {role.name.lower(): float(driver.role is role) for role in Role}
    yield gauges("aspen_raft_role", "1 for the role this node has.", "role", roles)
    yield gauge("aspen_raft_term", "The current term.", driver.raw.term)
    yield gauge("aspen_raft_leader_id", "Node id of the leader; 0 if none is known.", driver.leader_id)
    yield gauge("aspen_raft_members", "Members of the cluster.", len(consensus.roster.members))
    yield gauge("aspen_raft_commit_index", "Highest log index known committed.", driver.raw.commit_index)
    yield gauge("aspen_raft_applied_index", "Log index of the state on disk.", driver.applied_index)
    yield gauge("aspen_raft_last_index", "Highest index in this node's log.", driver.raw.last_index)
    yield gauge(
        "aspen_raft_last_contact_seconds",
        "Since a leader was heard from: 0 on the leader, -1 if never.",
        -1.0 if (since_ms := consensus.since_contact_ms()) < 0 else since_ms / 1_000,
    )
    yield gauge("aspen_raft_proposals_pending", "Writes of this node that wait.", len(driver.proposals))
    yield counter("aspen_raft_elections", "Elections in which this node stood.", driver.raw.raft.campaigns)
    yield counter(
        "aspen_raft_leader_changes", "Times a leader took up, seen by this node.", driver.leaders.changes
    )
    yield histogram(
        "aspen_raft_leaderless_seconds",
        "From losing a leader to knowing the next one.",
        driver.leaders.without_seconds,
    )
    yield histogram(
        "aspen_raft_proposal_seconds",
        "Writes of this node: from being asked for to being applied here.",
        driver.proposals.seconds,
    )
    yield counters(
        "aspen_raft_proposal_failures",
        "Writes of this node that failed.",
        "reason",
        driver.proposals.failures,
        (error.code for error in (NoLeader, NoRoom, OutcomeUnknown, Overloaded)),
    )
    yield histogram(
        "aspen_raft_commit_seconds",
        "On the leader: entries, from being appended to being committed.",
        driver.commits.seconds,
    )
    yield histogram(
        "aspen_raft_apply_seconds",
        "Transactions: appending entries and applying commands.",
        consensus.shell.writer.apply_seconds,
    )
    yield histogram(
        "aspen_raft_fsync_seconds", "Transactions: the commit to disk.", consensus.shell.writer.commit_seconds
    )
    yield from _peers(driver.raw)


def _peers(raw: RawNode) -> Iterator[Metric]:
    peers = {str(node_id): progress for node_id, progress in sorted(raw.followers.items())}
    match = {peer: progress.match for peer, progress in peers.items()}
    lag = {peer: max(0, raw.last_index - index) for peer, index in match.items()}
    inflight = {peer: len(progress.inflights) for peer, progress in peers.items()}
    name = "aspen_raft_peer_match_index"
    yield gauges(name, "On the leader: highest index known in a member's log.", "peer", match)
    yield gauges("aspen_raft_peer_lag_entries", "On the leader: entries a member's log lacks.", "peer", lag)
    name = "aspen_raft_peer_inflight_messages"
    yield gauges(name, "On the leader: appends a member has not acknowledged.", "peer", inflight)


_NS: Final = 1e9
_BOUNDS_S: Final = [bound / _NS for bound in LATENCY_BOUNDS_NS]
_RCODE_NAMES: Final = {code.value: code.name for code in Rcode}


def dns_metrics(dns: NodeDns) -> Iterator[Metric]:
    udp = dns.udp_tally()
    labels = ["transport", "rcode"]
    queries = CounterMetricFamily("aspen_dns_queries", "Queries answered.", labels=labels)
    times = HistogramMetricFamily("aspen_dns_response_seconds", "Time to make an answer.", labels=labels)
    for transport in sorted({"udp", *dns.tallies}):
        tally = ResponseTally()
        if transport in dns.tallies:
            tally.add(dns.tallies[transport])
        if transport == "udp":
            tally.add(ResponseTally(udp[len(WorkerMetric) :]))
        for code, count in enumerate(tally.rcodes):
            if count or not code:
                of = [transport, _RCODE_NAMES.get(code, str(code))]
                queries.add_metric(of, count)
                times.add_metric(of, cumulative(_BOUNDS_S, tally.buckets[code]), tally.sums_ns[code] / _NS)
    yield queries
    yield times
    yield from _udp(udp)
    zones = {} if dns.query_log is None else dict(dns.query_log.zones)
    yield counters("aspen_dns_zone_queries", "Queries for each zone, estimated.", "zone", zones)
    made = dns.view.online.made
    if isinstance(dns.udp, UdpWorkers):  # otherwise the same are counted there
        made += udp[WorkerMetric.SIGNATURES]
    yield counter("aspen_dns_signatures", "Signatures made while answering.", made)
    yield counter(
        "aspen_dns_signatures_limited",
        "Clients sent to TCP because of too many new signatures.",
        udp[WorkerMetric.UNSIGNED],
    )
    if isinstance(dns.udp, UdpWorkers):
        yield counter("aspen_dns_worker_restarts", "UDP workers started again.", dns.udp.restarts)
        yield from _workers(dns.udp.pids)
    if dns.udp is not None and dns.udp.forwarded is not None:
        dropped = dns.udp.forwarded.dropped
        yield counter(
            "aspen_dns_udp_forwarded_dropped", "Of those passed on, not answered: too many.", dropped
        )
    if dns.tcp is not None:
        yield gauge(
            "aspen_dns_tcp_connections", "Connections open for DNS over TCP.", dns.tcp.connection_count
        )
        yield counter("aspen_dns_tcp_refused", "DNS over TCP connections over a limit.", dns.tcp.refused)
    if dns.primary is not None and dns.notifier is not None:
        yield from _secondaries(dns.primary, dns.notifier)


_UDP: Final = (
    ("aspen_dns_udp_ready_replies", "Answered from ready replies.", WorkerMetric.HITS),
    ("aspen_dns_udp_looked_up", "Queries looked up in the replica.", WorkerMetric.MISSES),
    ("aspen_dns_udp_ignored", "Datagrams that must not be answered.", WorkerMetric.IGNORED),
    ("aspen_dns_udp_failures", "SERVFAIL: the replica could not be read.", WorkerMetric.FAILURES),
    ("aspen_dns_udp_send_errors", "Replies the socket did not take.", WorkerMetric.SEND_ERRORS),
    ("aspen_dns_udp_forwarded", "Queries passed on to the node process.", WorkerMetric.FORWARDED),
    ("aspen_dns_udp_truncated", "Replies under TC, slips included.", WorkerMetric.TRUNCATED),
    ("aspen_dns_udp_limited", "Replies over the rate, not sent.", WorkerMetric.LIMITED),
    ("aspen_dns_udp_slipped", "Replies over the rate, sent empty.", WorkerMetric.SLIPPED),
    ("aspen_dns_udp_forgotten", "Changed packets whose replies were forgotten.", WorkerMetric.FORGOTTEN),
    ("aspen_dns_udp_flushes", "Other changes, which empty the cache of replies.", WorkerMetric.FLUSHED),
)


def _udp(udp: Sequence[int]) -> Iterator[Metric]:
    for name, meaning, metric in _UDP:
        yield counter(name, meaning, udp[metric])
    cookies = {
        "new": udp[WorkerMetric.COOKIES_NEW],
        "good": udp[WorkerMetric.COOKIES_GOOD],
        "bad": udp[WorkerMetric.COOKIES_BAD],
    }
    yield counters("aspen_dns_udp_cookies", "Queries with a DNS cookie.", "standing", cookies)


def _secondaries(primary: Primary, notifier: Notifier) -> Iterator[Metric]:
    transfers = {form.value: count for form, count in primary.transfers.items()}
    yield counters("aspen_dns_transfers", "Zone transfers answered, by what they held.", "form", transfers)
    yield counter("aspen_dns_notify_sent", "NOTIFY messages sent, repetitions included.", notifier.sent)
    yield counter("aspen_dns_notify_answered", "NOTIFY messages answered.", notifier.answered)


def _workers(pids: Sequence[int]) -> Iterator[Metric]:
    """What the kernel knows of the worker processes; one that has just ended isn't told of."""
    memory = GaugeMetricFamily(
        "aspen_dns_worker_resident_memory_bytes", "Resident memory of a UDP worker.", labels=["worker"]
    )
    files = GaugeMetricFamily("aspen_dns_worker_open_fds", "Files open in a UDP worker.", labels=["worker"])
    cpu = CounterMetricFamily(
        "aspen_dns_worker_cpu_seconds", "Processor time of a UDP worker.", labels=["worker"]
    )
    families: dict[str, GaugeMetricFamily | CounterMetricFamily] = {
        "process_resident_memory_bytes": memory,
        "process_open_fds": files,
        "process_cpu_seconds_total": cpu,
    }
    for index, pid in enumerate(pids):
        for found in ProcessCollector(pid=partial(int, pid), registry=None).collect():
            for sample in found.samples:
                if sample.name in families:
                    families[sample.name].add_metric([str(index)], sample.value)
    yield from families.values()


_META_PAGES = 2


class RunningNode(Protocol):
    """The parts of an `aspen.node.Node` that health and metrics look at."""

    config: ClusterBootstrapConfig
    consensus: Consensus
    discovery: Discovery
    certificates: Certificates | None
    dns: NodeDns | None
    view: NodeView
    zones: LmdbZones
    node_id: int
    refresher: ZoneRefresher | None
    kv: LmdbKv
    signing: ZoneSecurity
    dht: NodeDht
    http: HttpServer
    join_server: JoinServer
    backups: Backups


class NodeMetrics(Page):
    """Collects on the event loop's thread. This is quick, because no data is scanned."""

    def __init__(
        self, node: RunningNode, store: Store, endpoint: Endpoint, pkarr: PkarrParts | None = None
    ) -> None:
        super().__init__()
        self._node = node
        self._store = store
        self._endpoint = endpoint
        self._pkarr = pkarr

    def collect(self) -> Iterator[Metric]:
        node = self._node
        info = GaugeMetricFamily(
            "aspen_node_info", "This node and its version; always 1.", labels=["node_id", "version"]
        )
        info.add_metric([str(node.node_id), __version__], 1)
        yield info
        yield from self._process.collect()
        yield from raft_metrics(node.consensus)
        yield from self._state()
        yield from _backups(node.backups)
        yield from self._network()
        if node.dns is not None:
            yield from dns_metrics(node.dns)
        if self._pkarr is not None:
            yield from _pkarr(self._pkarr)
        dht = node.dht.dht
        if dht is not None:
            yield counter("aspen_dht_lookups", "Look-ups in the BitTorrent DHT.", dht.lookups)
            yield counter("aspen_dht_found", "Look-ups that found a packet.", dht.found)
            yield counter("aspen_dht_published", "Packets published to the DHT.", dht.published)
            yield counter(
                "aspen_dht_publish_failures", "Packets that no DHT node accepted.", dht.publish_failures
            )
            yield counter(
                "aspen_dht_publish_dropped",
                "Packets not queued because the queue was full.",
                dht.publish_dropped,
            )
            yield gauge("aspen_dht_publish_waiting", "Packets queued to be published.", dht.waiting)
        if node.certificates is not None:
            yield from certificate_metrics(node.certificates)

    def _state(self) -> Iterator[Metric]:
        store, node = self._store, self._node
        try:
            with store.read() as txn:
                tables = {name: txn.stat(table) for name, table in store.tables.items()}
            info, root = store.environment.info(), store.environment.stat()
            disk = os.statvfs(store.data_dir)
            revision, zones = node.kv.revision(), node.zones.count()
            signed_zones, presigned = len(node.zones.signed()), node.zones.presigned(followed=False).values()
            followed = node.zones.followed()
        except (StorageError, lmdb.Error, OSError):
            return  # between two environments, or failed: /healthz tells
        page_bytes = int(root["psize"])
        shown = {name: tables[name] for name in (*STATE_TABLES, "log")}
        entries = {name: stat["entries"] for name, stat in shown.items()}
        table_bytes = {name: _pages(stat) * page_bytes for name, stat in shown.items()}
        pages = info["last_pgno"] + 1
        in_use = _META_PAGES + _pages(root) + sum(map(_pages, tables.values()))
        yield gauges("aspen_store_table_entries", "Entries of a table.", "table", entries)
        yield gauges("aspen_store_table_bytes", "Pages of a table, in bytes.", "table", table_bytes)
        yield gauge(
            "aspen_store_used_bytes",
            "The store's file up to its last page, including pages that can be reused.",
            pages * page_bytes,
        )
        yield gauge(
            "aspen_store_free_bytes",
            "Pages in it that can be reused, and the list of them.",
            max(0, pages - in_use) * page_bytes,
        )
        yield gauge(
            "aspen_store_readers", "Slots of readers in use, including UDP workers.", info["num_readers"]
        )
        yield gauge(
            "aspen_store_disk_free_bytes",
            "Free space on the data directory's file system for users other than root.",
            disk.f_bavail * disk.f_frsize,
        )
        yield gauge("aspen_store_disk_bytes", "Size of that file system.", disk.f_blocks * disk.f_frsize)
        yield gauge("aspen_store_map_bytes", "Largest size that the store can have.", info["map_size"])
        yield gauge(
            "aspen_packets", "Stored signed packets, including tombstones.", tables["packets"]["entries"]
        )
        yield gauge("aspen_kv_revision", "Revision of the newest change in the key-value store.", revision)
        yield gauge("aspen_zones", "Authored zones, enabled or not.", zones)
        signed = signed_zones + len(presigned) + (0 if node.dns is None else len(node.dns.view.online.zones))
        yield gauge("aspen_zones_signed", "Zones and origins signed with DNSSEC.", signed)
        yield gauge(
            "aspen_zones_presigned_not_after_timestamp_seconds",
            "When the first signature of a presigned zone expires, in seconds since 1970, or +Inf.",
            min((each.expires_s for each in presigned), default=math.inf),
        )
        yield gauge(
            "aspen_zones_not_renewed",
            "Signed zones whose signatures the leader couldn't renew; 0 on other nodes.",
            node.signing.renewal.failed if node.consensus.is_leader else 0,
        )
        yield gauge(
            "aspen_zones_waiting_for_ds",
            "Signed zones whose parent has to exchange or remove the DS, or has lost it; 0 on other nodes.",
            node.signing.rollovers.waiting if node.consensus.is_leader else 0,
        )

        yield from _followed(followed, time.time())
        if node.refresher is not None:
            results = node.refresher.results
            yield counters("aspen_zone_refreshes", "Refreshes by this node.", "result", results)

    def _network(self) -> Iterator[Metric]:
        endpoint, core = self._endpoint, self._node.discovery.gossip
        open_now = endpoint.connections()
        by_protocol = dict(sorted(Counter(connection.alpn for connection in open_now).items()))
        meaning = "Connections to other nodes, by protocol."
        yield gauges("aspen_quic_connections", meaning, "protocol", by_protocol)
        relayed = sum(bool(connection.relay) for connection in open_now)
        yield gauge("aspen_quic_relayed_connections", "Connections to other nodes through a relay.", relayed)
        by_tcp = sum(connection.uses_tcp for connection in open_now)
        yield gauge("aspen_tcp_connections", "Members to which Raft messages go over TCP.", by_tcp)
        yield counters("aspen_quic_refusals", "Peers refused.", "reason", endpoint.refusals)
        for name, meaning, counts in (
            ("aspen_gossip_sent", "Gossip messages sent.", core.sent),
            ("aspen_gossip_received", "Gossip messages received.", core.received),
        ):
            by_kind = {KINDS[message]: count for message, count in counts.items()}
            yield counters(name, meaning, "kind", by_kind, KINDS.values())
        yield counters("aspen_gossip_refused", "Announcements refused.", "reason", core.refused)
        yield counters(
            "aspen_join_requests",
            "Requests of nodes to join the cluster, by result.",
            "result",
            self._node.join_server.answered,
        )
        yield gauge("aspen_gossip_known_nodes", "Nodes whose announcement is known.", len(core.known))
        yield gauge("aspen_gossip_neighbours", "Nodes gossiped with directly.", len(core.peers))
        yield gauge("aspen_http_connections", "HTTP connections open.", self._node.http.connections)
        yield from _relays(self._node.discovery.relays)


def _backups(backups: Backups) -> Iterator[Metric]:
    yield counter("aspen_backups", "Backups that this node has sent completely.", backups.completed)
    yield counter("aspen_backup_failures", "Backups that were interrupted.", backups.broken_off)
    yield gauge(
        "aspen_backup_last_timestamp_seconds",
        "When this node last sent one completely, in seconds since 1970; 0 if it hasn't since its start.",
        backups.last_s,
    )


def _relays(relays: NodeRelays) -> Iterator[Metric]:
    meaning = "1 for each relay that is connected; 0 for one that isn't."
    yield gauges("aspen_relay_connected", meaning, "relay", relays.pool.status())
    yield from relay_metrics(relays.server)


def _pages(stat: Mapping[str, int]) -> int:
    return stat["branch_pages"] + stat["leaf_pages"] + stat["overflow_pages"]


def _pkarr(pkarr: PkarrParts) -> Iterator[Metric]:
    puts = pkarr.relay.puts
    yield counters("aspen_pkarr_puts", "PUTs of packets, by result.", "outcome", puts.outcomes)
    yield histograms(
        "aspen_pkarr_put_stage_seconds", "Time a PUT spends in each of its stages.", "stage", puts.stages
    )
    yield counters(
        "aspen_pkarr_rate_limited",
        "Requests refused by a rate limit.",
        "limit",
        pkarr.policy.limited,
        LIMITS,
    )


def _followed(zones: Sequence[FollowedZone], now_s: float) -> Iterator[Metric]:
    failing = sum(bool(zone.state.error) for zone in zones)
    yield gauge("aspen_zones_followed", "Zones that follow other servers.", len(zones))
    yield gauge("aspen_zones_followed_failing", "… whose last refresh failed.", failing)
    yield gauge("aspen_zones_followed_expired", "… that aren't served.", sum(zone.expired for zone in zones))
    ages = GaugeMetricFamily(
        "aspen_zones_followed_age_seconds",
        "Time since a primary confirmed a copy.",
        labels=["zone", "primaries"],
    )
    oldest = nsmallest(METRICS_FOLLOWED_ZONES, zones, key=lambda zone: zone.state.refreshed_at_ms)
    for zone in oldest:
        age_s = max(0.0, now_s - zone.state.refreshed_at_ms / 1_000)
        ages.add_metric([name_to_text(zone.apex), ",".join(zone.primaries)], age_s)
    yield ages
