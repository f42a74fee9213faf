"""A node's Prometheus metrics, read from the counters of its parts at each request. Those of Raft
and of the store are here.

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

from aspen import __version__
from aspen.errors import NoLeader, NoRoom, OutcomeUnknown, Overloaded, StorageError
from aspen.http.admin.health import add_metrics
from aspen.http.server.listeners import HttpServer
from aspen.node.base import NodeBase, Part
from aspen.raft.core.rawnode import RawNode, Role
from aspen.raft.node.cluster import Consensus
from aspen.state.store.environment import STATE_TABLES
from aspen.state.store.renewals.rows import JOURNAL_TABLE
from aspen.telemetry.metrics import Page, counter, counters, gauge, gauges, histogram

_META_PAGES: Final = 2


class NodeMetrics(Part, Page):
    def __init__(self, node: NodeBase) -> None:
        Part.__init__(self, node)
        Page.__init__(self)

    def routes(self, http: HttpServer) -> None:
        add_metrics(http.router, self.render)

    def collect(self) -> Iterator[Metric]:
        info = Metric("aspen_node_info", "This node and its version; always 1.", "gauge")
        info.add_sample(info.name, {"node_id": str(self.node.node_id), "version": __version__}, 1)
        yield info
        yield from self._process.collect()
        yield from _raft(self.node.consensus)
        for part in self.node.parts.listed:
            with suppress(StorageError, lmdb.Error, OSError):  # between two environments, or /healthz tells
                yield from part.metrics()

    def metrics(self) -> Iterator[Metric]:
        store = self.node.store
        with store.read() as txn:
            tables = {name: txn.stat(table) for name, table in store.tables.items()}
        info, root = store.environment.info(), store.environment.stat()
        disk = os.statvfs(store.data_dir)
        page_bytes = int(root["psize"])
        shown = {name: tables[name] for name in (*STATE_TABLES, "log", JOURNAL_TABLE)}
        entries = {name: stat["entries"] for name, stat in shown.items()}
        table_bytes = {name: _pages(stat) * page_bytes for name, stat in shown.items()}
        pages = info["last_pgno"] + 1
        in_use = _META_PAGES + _pages(root) + sum(map(_pages, tables.values()))
        yield gauges("aspen_store_table_entries", "Entries of a table.", "table", entries)
        yield gauges("aspen_store_table_bytes", "Pages of a table, in bytes.", "table", table_bytes)
        meaning = "The store's file up to its last page, including pages that can be reused."
        yield gauge("aspen_store_used_bytes", meaning, pages * page_bytes)
        meaning = "Pages in it that can be reused, and the list of them."
        yield gauge("aspen_store_free_bytes", meaning, max(0, pages - in_use) * page_bytes)
        preloader = self.node.ground.preloader
        meaning = "The part of the store's file that is kept in the page cache."
        yield gauge("aspen_store_preloaded_bytes", meaning, preloader.loaded_bytes)
        meaning = "The part of the store's file that is locked in memory."
        yield gauge("aspen_store_locked_bytes", meaning, preloader.locked_bytes)
        meaning = "Slots of readers in use, including UDP workers."
        yield gauge("aspen_store_readers", meaning, info["num_readers"])
        meaning = "Free space on the data directory's file system for users other than root."
        yield gauge("aspen_store_disk_free_bytes", meaning, disk.f_bavail * disk.f_frsize)
        yield gauge("aspen_store_disk_bytes", "Size of that file system.", disk.f_blocks * disk.f_frsize)
        yield gauge("aspen_store_map_bytes", "Largest size that the store can have.", info["map_size"])
        meaning = "Stored signed packets, including tombstones."
        yield gauge("aspen_packets", meaning, tables["packets"]["entries"])


def _pages(stat: Mapping[str, int]) -> int:
    return stat["branch_pages"] + stat["leaf_pages"] + stat["overflow_pages"]


def _raft(consensus: Consensus) -> Iterator[Metric]:
    driver = consensus.driver
    roles = {role.name.lower(): float(driver.role is role) for role in Role}
    yield gauges("aspen_raft_role", "1 for the role this node has.", "role", roles)
    yield gauge("aspen_raft_term", "The current term.", driver.raw.term)
    yield gauge("aspen_raft_leader_id", "Node id of the leader; 0 if none is known.", driver.leader_id)
    yield gauge("aspen_raft_members", "Members of the cluster.", len(consensus.roster.members))
    yield gauge("aspen_raft_commit_index", "Highest log index known committed.", driver.raw.commit_index)
    yield gauge("aspen_raft_applied_index", "Log index of the state on disk.", driver.applied_index)
    yield gauge("aspen_raft_last_index", "Highest index in this node's log.", driver.raw.last_index)
    since_ms = consensus.since_contact_ms()
    meaning = "Since a leader was heard from: 0 on the leader, -1 if never."
    yield gauge("aspen_raft_last_contact_seconds", meaning, -1.0 if since_ms < 0 else since_ms / 1_000)
    yield gauge("aspen_raft_proposals_pending", "Writes of this node that wait.", len(driver.proposals))
    yield counter("aspen_raft_elections", "Elections in which this node stood.", driver.raw.raft.campaigns)
    meaning = "Times a leader took up, seen by this node."
    yield counter("aspen_raft_leader_changes", meaning, driver.leaders.changes)
    meaning = "From losing a leader to knowing the next one."
    yield histogram("aspen_raft_leaderless_seconds", meaning, driver.leaders.without_seconds)
    meaning = "Writes of this node: from being asked for to being applied here."
    yield histogram("aspen_raft_proposal_seconds", meaning, driver.proposals.seconds)
    meaning = "Writes of this node that failed."
    known = (error.code for error in (NoLeader, NoRoom, OutcomeUnknown, Overloaded))
    yield counters("aspen_raft_proposal_failures", meaning, "reason", driver.proposals.failures, known)
    meaning = "On the leader: entries, from being appended to being committed."
    yield histogram("aspen_raft_commit_seconds", meaning, driver.commits.seconds)
    meaning = "Transactions: appending entries and applying commands."
    yield histogram("aspen_raft_apply_seconds", meaning, consensus.shell.writer.apply_seconds)
    meaning = "Transactions: the commit to disk."
    yield histogram("aspen_raft_fsync_seconds", meaning, consensus.shell.writer.commit_seconds)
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
