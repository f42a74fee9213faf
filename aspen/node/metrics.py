"""Collects the Prometheus metrics of all parts on each scrape, and defines the Raft and store metrics.

The names follow Prometheus' conventions: base units, and `_total` for counters. docs/reference/metrics.md
lists them.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Final

import lmdb
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from aspen import __version__
from aspen.base.telemetry.metrics import MetricsPage, counter, counters, gauge, gauges, histogram, render_page
from aspen.dns.wire.name import name_from_text
from aspen.errors import NoLeader, NoRoom, OutcomeUnknown, Overloaded, StorageError
from aspen.http.metrics import add_metrics
from aspen.http.permissions import may_know
from aspen.http.server.listeners import HttpServer
from aspen.http.server.routing import Caller
from aspen.node.base import NodeBase, Part
from aspen.node.metrics_history import MetricsHistory
from aspen.node.problems import NodeProblems
from aspen.operations.admin import METRICS_HISTORY
from aspen.raft.core.progress import Progress, ReplicationState
from aspen.raft.core.rawnode import RawNode, Role
from aspen.raft.shell.consensus import Consensus
from aspen.state.store.environment import STATE_TABLES
from aspen.state.store.renewals.rows import JOURNAL_TABLE

_META_PAGES: Final = 2  # LMDB reserves the first two pages of the file.


class NodeMetrics(Part, MetricsPage):
    def __init__(self, node: NodeBase, dns: Part | None, problems: NodeProblems) -> None:
        Part.__init__(self, node)
        MetricsPage.__init__(self)
        self._dns = dns
        self._problems = problems
        self._history = MetricsHistory(self._charted_metrics)

    async def start(self) -> None:
        self.keep_running(self._history.run_forever, "metrics history")

    def _charted_metrics(self) -> Iterator[Metric]:
        yield from _write_metrics(self.node.consensus)
        if self._dns is not None:
            yield from self._dns.metrics()

    def routes(self, http: HttpServer) -> None:
        add_metrics(http.router, self._render_for)
        http.router.add({METRICS_HISTORY: self._history.get})

    async def _render_for(self, caller: Caller) -> bytes:
        return render_page(_CallersPage(self, caller, await self._problems.gauge(caller)))

    def collect(self) -> Iterator[Metric]:
        info = Metric("aspen_node_info", "This node and its version; always 1.", "gauge")
        info.add_sample(info.name, {"node_id": str(self.node.node_id), "version": __version__}, 1)
        yield info
        yield from self._process_collector.collect()
        yield from _raft_metrics(self.node.consensus)
        for part in self.node.parts.all:
            # Skip a part if the store is being replaced by a snapshot, or has failed. /healthz reports
            # failures.
            with suppress(StorageError, lmdb.Error, OSError):
                yield from part.metrics()

    def metrics(self) -> Iterator[Metric]:
        store = self.node.store
        with store.read() as txn:
            tables = {name: txn.stat(table) for name, table in store.tables.items()}
        info = store.environment.info()
        root = store.environment.stat()
        disk = os.statvfs(store.data_dir)
        page_bytes = int(root["psize"])
        exported = {name: tables[name] for name in (*STATE_TABLES, "log", JOURNAL_TABLE)}
        entries = {name: stat["entries"] for name, stat in exported.items()}
        table_bytes = {name: _page_count(stat) * page_bytes for name, stat in exported.items()}
        total_pages = info["last_pgno"] + 1
        used_pages = _META_PAGES + _page_count(root) + sum(map(_page_count, tables.values()))
        yield gauges("aspen_store_table_entries", "Number of entries in a table.", "table", entries)
        yield gauges("aspen_store_table_bytes", "Size of a table's pages.", "table", table_bytes)
        help_text = "Size of the store's file up to its last page, including reusable pages."
        yield gauge("aspen_store_used_bytes", help_text, total_pages * page_bytes)
        help_text = "Size of the reusable pages in the store's file, including the free list itself."
        yield gauge("aspen_store_free_bytes", help_text, max(0, total_pages - used_pages) * page_bytes)
        preloader = self.node.early_start.preloader
        help_text = "The part of the store's file that is kept in the page cache."
        yield gauge("aspen_store_preloaded_bytes", help_text, preloader.loaded_bytes)
        help_text = "The part of the store's file that is locked in memory."
        yield gauge("aspen_store_locked_bytes", help_text, preloader.locked_bytes)
        help_text = "LMDB reader slots in use, including those of UDP workers."
        yield gauge("aspen_store_readers", help_text, info["num_readers"])
        help_text = "Free space available to non-root users on the data directory's file system."
        yield gauge("aspen_store_disk_free_bytes", help_text, disk.f_bavail * disk.f_frsize)
        help_text = "Size of the data directory's file system."
        yield gauge("aspen_store_disk_bytes", help_text, disk.f_blocks * disk.f_frsize)
        yield gauge("aspen_store_map_bytes", "Maximum size of the store (the LMDB map).", info["map_size"])
        help_text = "Stored signed packets, including tombstones."
        yield gauge("aspen_packets", help_text, tables["packets"]["entries"])


class _CallersPage(Collector):
    """A node's metrics, without the series whose label `zone` names a zone that is hidden from the caller."""

    def __init__(self, metrics: NodeMetrics, caller: Caller, problems: Metric) -> None:
        self._metrics = metrics
        self._caller = caller
        self._problems = problems

    def collect(self) -> Iterator[Metric]:
        for metric in self._metrics.collect():
            metric.samples = [sample for sample in metric.samples if self._shows(sample.labels.get("zone"))]
            yield metric
        yield self._problems

    def _shows(self, zone: str | None) -> bool:
        return zone is None or may_know(self._caller, self._metrics.node.zones, name_from_text(zone))


def _page_count(stat: Mapping[str, int]) -> int:
    return stat["branch_pages"] + stat["leaf_pages"] + stat["overflow_pages"]


def _raft_metrics(consensus: Consensus) -> Iterator[Metric]:
    driver = consensus.driver
    roles = {role.name.lower(): float(driver.role is role) for role in Role}
    yield gauges("aspen_raft_role", "1 for this node's current Raft role, 0 for the others.", "role", roles)
    yield gauge("aspen_raft_term", "The current term.", driver.raw.term)
    yield gauge("aspen_raft_leader_id", "Node ID of the leader; 0 if none is known.", driver.leader_id)
    yield gauge("aspen_raft_members", "Members of the cluster.", len(consensus.roster.members))
    yield gauge(
        "aspen_raft_commit_index", "Highest log index known to be committed.", driver.raw.commit_index
    )
    yield from _write_metrics(consensus)
    yield gauge("aspen_raft_last_index", "Highest index in this node's log.", driver.raw.last_index)
    since_ms = consensus.without_updates_ms()
    help_text = "Time since a leader could last update this node: 0 on the leader, -1 if none ever could."
    yield gauge("aspen_raft_last_contact_seconds", help_text, -1.0 if since_ms < 0 else since_ms / 1_000)
    yield gauge(
        "aspen_raft_proposals_pending", "Pending writes proposed by this node.", len(driver.proposals)
    )
    yield counter("aspen_raft_elections", "Elections started by this node.", driver.raw.raft.campaigns)
    help_text = "Leader changes seen by this node."
    yield counter("aspen_raft_leader_changes", help_text, driver.leaders.changes)
    help_text = "Time from losing a leader to learning of the next one."
    yield histogram("aspen_raft_leaderless_seconds", help_text, driver.leaders.without_seconds)
    help_text = "Failed writes proposed by this node."
    reasons = (error.code for error in (NoLeader, NoRoom, OutcomeUnknown, Overloaded))
    yield counters("aspen_raft_proposal_failures", help_text, "reason", driver.proposals.failures, reasons)
    help_text = "Time from appending an entry to committing it, measured on the leader."
    yield histogram("aspen_raft_commit_seconds", help_text, driver.commits.seconds)
    help_text = "Time per transaction spent appending entries and applying commands."
    yield histogram("aspen_raft_apply_seconds", help_text, consensus.shell.writer.apply_seconds)
    help_text = "Time per transaction spent committing to disk."
    yield histogram("aspen_raft_fsync_seconds", help_text, consensus.shell.writer.commit_seconds)
    yield from _peer_metrics(driver.raw)


def _write_metrics(consensus: Consensus) -> Iterator[Metric]:
    driver = consensus.driver
    yield gauge("aspen_raft_applied_index", "Highest log index applied to the store.", driver.applied_index)
    help_text = "Latency of writes proposed by this node, until they are applied locally."
    yield histogram("aspen_raft_proposal_seconds", help_text, driver.proposals.seconds)


def _is_match_known(progress: Progress) -> bool:
    """A new leader starts each member's match index at 0, and learns the real one only from a response.

    A member that is being sent a snapshot has responded, and can use nothing of its own log.
    """
    return progress.match > 0 or progress.state is ReplicationState.SNAPSHOT


def _peer_metrics(raw: RawNode) -> Iterator[Metric]:
    peers = {str(node_id): progress for node_id, progress in sorted(raw.followers.items())}
    match_indexes = {peer: progress.match for peer, progress in peers.items() if _is_match_known(progress)}
    lag = {peer: max(0, raw.last_index - index) for peer, index in match_indexes.items()}
    inflight = {peer: len(progress.inflights) for peer, progress in peers.items()}
    name = "aspen_raft_peer_match_index"
    yield gauges(name, "On the leader: highest log index replicated to a member.", "peer", match_indexes)
    yield gauges("aspen_raft_peer_lag_entries", "On the leader: entries a member is missing.", "peer", lag)
    name = "aspen_raft_peer_inflight_messages"
    yield gauges(name, "On the leader: append messages that a member has not acknowledged.", "peer", inflight)
