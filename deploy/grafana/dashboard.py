"""Generates aspen.json, the Grafana dashboard. Run it with `python deploy/grafana/dashboard.py`.

To change the dashboard, edit `ROWS` and run this script. A test checks that the JSON file is up to date.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any, Final, NamedTuple

FILE: Final = Path(__file__).with_name("aspen.json")
GRID_WIDTH: Final = 24
GRAPH_HEIGHT: Final = 8
STAT_HEIGHT: Final = 4
ALL: Final = 'job="$job", instance=~"$instance"'
"""The label matchers for the job and instances that the user has selected."""
DATASOURCE: Final = {"type": "prometheus", "uid": "${datasource}"}


class Query(NamedTuple):
    expression: str
    legend: str


class Panel(NamedTuple):
    title: str
    queries: tuple[Query, ...]
    unit: str = "short"
    kind: str = "timeseries"
    width: int = 8
    description: str = ""


def series(expression: str, legend: str = "{{instance}}") -> tuple[Query, ...]:
    """Return a single query, with `ALL` in the expression replaced by the label matchers."""
    return (Query(expression.replace("ALL", ALL), legend),)


def rate(name: str, by: str) -> str:
    return f"sum by ({by}) (rate({name}{{ALL}}[$__rate_interval]))"


def newest(name: str, by: str = "job") -> str:
    """Return a replicated value from the members that have applied the most. The others may be behind."""
    applied = "aspen_raft_applied_index{ALL}"
    return f"max by ({by}) ({name}{{ALL}} and on (instance) {applied} == scalar(max({applied})))"


def quantiles(name: str, by: str = "instance") -> tuple[Query, ...]:
    """Return the queries for the median and the 99th percentile of a histogram."""
    buckets = f"sum by (le, {by}) (rate({name}_bucket{{{ALL}}}[$__rate_interval]))"
    return tuple(
        Query(f"histogram_quantile({quantile}, {buckets})", f"{{{{{by}}}}} p{percentile}")
        for quantile, percentile in ((0.5, "50"), (0.99, "99"))
    )


ROWS: Final[dict[str, tuple[Panel, ...]]] = {
    "Cluster": (
        Panel("Nodes up", series('sum(up{job="$job"})'), kind="stat", width=4),
        Panel(
            "Leader",
            series(newest("aspen_raft_leader_id")),
            kind="stat",
            width=4,
            description="The leader's node ID, or 0 if there is no leader.",
        ),
        Panel("Members", series(newest("aspen_raft_members")), kind="stat", width=4),
        Panel("Packets", series(newest("aspen_packets")), kind="stat", width=4),
        Panel("Zones", series(newest("aspen_zones")), kind="stat", width=4),
        Panel(
            "Certificate expires in",
            series("min(aspen_tls_certificate_not_after_timestamp_seconds{ALL}) - time()"),
            unit="s",
            kind="stat",
            width=4,
        ),
        Panel("DNS queries per second", series(rate("aspen_dns_queries_total", "instance")), unit="reqps"),
        Panel(
            "pkarr PUTs per second",
            series(rate("aspen_pkarr_puts_total", "outcome"), "{{outcome}}"),
            unit="reqps",
        ),
        Panel(
            "Time since last leader contact",
            series("aspen_raft_last_contact_seconds{ALL}"),
            unit="s",
            description="This is 0 on the leader, and -1 on a node that has never had contact.",
        ),
    ),
    "DNS": (
        Panel(
            "Queries by transport",
            series(rate("aspen_dns_queries_total", "transport"), "{{transport}}"),
            unit="reqps",
        ),
        Panel(
            "Queries by response code",
            series(rate("aspen_dns_queries_total", "rcode"), "{{rcode}}"),
            unit="reqps",
        ),
        Panel("Response latency", quantiles("aspen_dns_response_seconds", "transport"), unit="s"),
        Panel(
            "UDP response cache hit ratio",
            series(
                "sum by (instance) (rate(aspen_dns_udp_ready_replies_total{ALL}[$__rate_interval])) / "
                'sum by (instance) (rate(aspen_dns_queries_total{ALL, transport="udp"}[$__rate_interval]))'
            ),
            unit="percentunit",
        ),
        Panel(
            "Rate-limited and truncated responses",
            (
                *series(rate("aspen_dns_udp_limited_total", "instance"), "{{instance}} limited"),
                *series(rate("aspen_dns_udp_slipped_total", "instance"), "{{instance}} slipped"),
                *series(rate("aspen_dns_udp_truncated_total", "instance"), "{{instance}} truncated"),
            ),
            unit="reqps",
        ),
        Panel(
            "Queries by zone",
            series(f"topk(10, {rate('aspen_dns_zone_queries_total', 'zone')})", "{{zone}}"),
            unit="reqps",
            description="The ten busiest zones, estimated from samples. Requires query_log_every.",
        ),
        Panel("UDP worker restarts", series("increase(aspen_dns_worker_restarts_total{ALL}[1h])")),
        Panel(
            "Nodes that withhold addresses",
            series("aspen_dns_withholding{ALL} > 0", "{{instance}} {{reason}}"),
            description="A node that is behind answers SERVFAIL for addresses that can fail over.",
        ),
    ),
    "Health-checked addresses": (
        Panel(
            "Passing addresses",
            series(f"sum by (service) ({newest('aspen_check_passing', 'service, id')})", "{{service}}"),
            description="The addresses that pass according to a majority of the voters, including backups.",
        ),
        Panel(
            "Voters that reach each address",
            series(newest("aspen_check_passing_votes", "service, id"), "{{service}} {{id}}"),
            description="If only some voters reach an address, the others probably have a bad route.",
        ),
        Panel(
            "Probes by result",
            series(rate("aspen_check_probes_total", "instance, verdict"), "{{instance}} {{verdict}}"),
            unit="reqps",
        ),
    ),
    "Writes": (
        Panel("pkarr PUT latency by stage", quantiles("aspen_pkarr_put_stage_seconds", "stage"), unit="s"),
        Panel("Write latency", quantiles("aspen_raft_proposal_seconds"), unit="s"),
        Panel(
            "Failed writes",
            series(rate("aspen_raft_proposal_failures_total", "instance, reason"), "{{instance}} {{reason}}"),
            unit="reqps",
        ),
        Panel("Commit latency on the leader", quantiles("aspen_raft_commit_seconds"), unit="s"),
        Panel("Apply latency", quantiles("aspen_raft_apply_seconds"), unit="s"),
        Panel("fsync latency", quantiles("aspen_raft_fsync_seconds"), unit="s"),
        Panel("Pending writes", series("aspen_raft_proposals_pending{ALL}")),
        Panel(
            "Rate-limited pkarr requests",
            series(rate("aspen_pkarr_rate_limited_total", "limit"), "{{limit}}"),
            unit="reqps",
        ),
        Panel("Key-value store revision", series("aspen_kv_revision{ALL}")),
    ),
    "Raft": (
        Panel(
            "Log indexes",
            (
                *series("aspen_raft_last_index{ALL}", "{{instance}} last"),
                *series("aspen_raft_commit_index{ALL}", "{{instance}} committed"),
                *series("aspen_raft_applied_index{ALL}", "{{instance}} applied"),
            ),
        ),
        Panel("Replication lag (entries)", series("aspen_raft_peer_lag_entries{ALL}", "node {{peer}}")),
        Panel("Messages in flight", series("aspen_raft_peer_inflight_messages{ALL}", "node {{peer}}")),
        Panel("Match index", series("aspen_raft_peer_match_index{ALL}", "node {{peer}}")),
        Panel(
            "Elections and leader changes",
            (
                *series("increase(aspen_raft_elections_total{ALL}[10m])", "{{instance}} elections"),
                *series("increase(aspen_raft_leader_changes_total{ALL}[10m])", "{{instance}} leader changes"),
            ),
        ),
        Panel("Term", series("aspen_raft_term{ALL}")),
        Panel(
            "Time without a leader",
            series("rate(aspen_raft_leaderless_seconds_sum{ALL}[10m])"),
            unit="percentunit",
            description="The fraction of time during which the node had no leader.",
        ),
    ),
    "Cluster network": (
        Panel(
            "Connections",
            series("sum by (instance, protocol) (aspen_quic_connections{ALL})", "{{instance}} {{protocol}}"),
        ),
        Panel(
            "Rejected peers",
            series(rate("aspen_quic_refusals_total", "instance, reason"), "{{instance}} {{reason}}"),
        ),
        Panel(
            "Gossip",
            (
                *series("aspen_gossip_known_nodes{ALL}", "{{instance}} known"),
                *series("aspen_gossip_neighbours{ALL}", "{{instance}} neighbours"),
                *series(rate("aspen_gossip_sent_total", "instance"), "{{instance}} sent"),
                *series(rate("aspen_gossip_received_total", "instance"), "{{instance}} received"),
                *series(
                    rate("aspen_gossip_refused_total", "instance, reason"), "{{instance}} refused: {{reason}}"
                ),
            ),
        ),
    ),
    "NAT relays (all jobs)": (
        Panel(
            "Connected clients",
            series("sum by (instance) (aspen_relay_clients) > 0"),
            description="Includes both embedded relays (relay_server) and standalone relays (aspen relay).",
        ),
        Panel(
            "Forwarded traffic",
            series("sum by (instance) (rate(aspen_relay_forwarded_bytes_total[$__rate_interval])) > 0"),
            unit="Bps",
        ),
        Panel(
            "Dropped datagrams and rejected clients",
            (
                *series(
                    "sum by (instance, reason) (rate(aspen_relay_dropped_datagrams_total[$__rate_interval]))",
                    "{{instance}} dropped: {{reason}}",
                ),
                *series(
                    "sum by (instance, reason) (rate(aspen_relay_refused_total[$__rate_interval]))",
                    "{{instance}} refused: {{reason}}",
                ),
            ),
        ),
    ),
    "Resources": (
        Panel(
            "Memory",
            (
                *series("process_resident_memory_bytes{ALL}"),
                *series("aspen_dns_worker_resident_memory_bytes{ALL}", "{{instance}} worker {{worker}}"),
            ),
            unit="bytes",
            description="Includes the memory-mapped store, which the kernel can reclaim.",
        ),
        Panel(
            "CPU",
            (
                *series("rate(process_cpu_seconds_total{ALL}[$__rate_interval])"),
                *series(
                    "rate(aspen_dns_worker_cpu_seconds_total{ALL}[$__rate_interval])",
                    "{{instance}} worker {{worker}}",
                ),
            ),
            unit="percentunit",
        ),
        Panel(
            "Open files",
            (
                *series("process_open_fds{ALL}"),
                *series("aspen_dns_worker_open_fds{ALL}", "{{instance}} worker {{worker}}"),
            ),
        ),
        Panel(
            "Store size",
            (
                *series("aspen_store_used_bytes{ALL}", "{{instance}} file"),
                *series("aspen_store_free_bytes{ALL}", "{{instance}} reusable"),
            ),
            unit="bytes",
        ),
        Panel(
            "Table sizes",
            series("max by (table) (aspen_store_table_bytes{ALL})", "{{table}}"),
            unit="bytes",
        ),
        Panel(
            "Free disk space",
            series("aspen_store_disk_free_bytes{ALL} / aspen_store_disk_bytes{ALL}"),
            unit="percentunit",
        ),
    ),
}


def build_dashboard() -> dict[str, Any]:
    panels: list[dict[str, Any]] = []
    y = 0
    for row, row_panels in ROWS.items():
        panels.append(_row(row, y, len(panels) + 1))
        x = 0
        y += 1
        line_height = 0
        for panel in row_panels:
            height = STAT_HEIGHT if panel.kind == "stat" else GRAPH_HEIGHT
            if x + panel.width > GRID_WIDTH:
                x = 0
                y += line_height
                line_height = 0
            panels.append(_panel(panel, {"x": x, "y": y, "w": panel.width, "h": height}, len(panels) + 1))
            x += panel.width
            line_height = max(line_height, height)
        y += line_height
    return {
        "uid": "aspen",
        "title": "Aspen",
        "tags": ["aspen", "dns", "raft"],
        "schemaVersion": 39,
        "editable": True,
        "refresh": "30s",
        "time": {"from": "now-3h", "to": "now"},
        "templating": {"list": _variables()},
        "panels": panels,
    }


def _row(title: str, y: int, panel_id: int) -> dict[str, Any]:
    position = {"x": 0, "y": y, "w": GRID_WIDTH, "h": 1}
    return {
        "id": panel_id,
        "type": "row",
        "title": title,
        "gridPos": position,
        "collapsed": False,
        "panels": [],
    }


def _panel(panel: Panel, position: dict[str, int], panel_id: int) -> dict[str, Any]:
    targets = [
        {
            "refId": chr(ord("A") + i),
            "expr": query.expression,
            "legendFormat": query.legend,
            "datasource": DATASOURCE,
        }
        for i, query in enumerate(panel.queries)
    ]
    return {
        "id": panel_id,
        "type": panel.kind,
        "title": panel.title,
        "description": panel.description,
        "datasource": DATASOURCE,
        "gridPos": position,
        "fieldConfig": {"defaults": {"unit": panel.unit}, "overrides": []},
        "targets": targets,
    }


def _variables() -> list[dict[str, Any]]:
    def label_variable(name: str, query: str, *, allow_multiple: bool) -> dict[str, Any]:
        return {
            "name": name,
            "type": "query",
            "datasource": DATASOURCE,
            "query": query,
            "refresh": 2,
            "multi": allow_multiple,
            "includeAll": allow_multiple,
            "current": {"text": "All", "value": "$__all"} if allow_multiple else {},
        }

    return [
        {"name": "datasource", "type": "datasource", "query": "prometheus"},
        label_variable("job", "label_values(aspen_node_info, job)", allow_multiple=False),
        label_variable(
            "instance", 'label_values(aspen_node_info{job="$job"}, instance)', allow_multiple=True
        ),
    ]


def render() -> str:
    return json.dumps(build_dashboard(), indent=2) + "\n"


if __name__ == "__main__":
    FILE.write_text(render())
