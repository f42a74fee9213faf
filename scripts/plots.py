"""Generates the tables and the chart in docs/explanation/performance.md from the results of `make bench`.

    python scripts/plots.py bench.json

The results are merged into docs/explanation/performance.json. Benchmarks that are missing from the input keep
their previous results, and the page notes when and where each group of results was measured.
"""

from __future__ import annotations

import json
import math
import re
import sys
import textwrap
from html import escape
from pathlib import Path
from typing import Any, Final

DOCS: Final = Path(__file__).parents[1] / "docs" / "explanation"
FIGURES: Final = DOCS / "performance.json"
PLOT: Final = DOCS / "performance.svg"
PAGE: Final = DOCS / "performance.md"
PAGE_COLUMNS: Final = 150
BEGIN: Final = "<!-- figures: begin -->"
END: Final = "<!-- figures: end -->"

PEERS: Final = ("knot", "nsd", "etcd", "etcd leader", "iroh-dns-server", "TCP")
"""The competing programs. Other results are compared with a target, or with Aspen in another setup."""
DISPLAY_NAMES: Final = {"knot": "Knot", "nsd": "NSD"}

SUMMARY: Final = {
    "relay_tls_rps": "pkarr PUTs per second, new TLS connections",
    "relay_renewal_rps": "pkarr renewals per second, new TLS connections with session tickets",
    "relay_nginx_rps": "pkarr PUTs per second, new TLS connections, Aspen behind nginx",
    "relay_plain_rps": "pkarr PUTs per second, new connections without TLS",
    "relay_put_rps": "pkarr PUTs per second, persistent connections",
    "relay_idle_kib": "Memory per idle TLS connection (KiB)",
    "renewal_300_per_s_disk_bytes": "Bytes written to disk per renewal",
    "relay_dns_qps": "DNS queries per second, 2,000 pkarr names",
    "dns_hot_qps": "DNS queries per second, 10,000 pkarr names",
    "dns_million_qps": "DNS queries per second, a million pkarr names",
    "dns_signed_zone_qps": "DNS queries per second, signed zone",
    "dns_signed_qps": "DNS queries per second, online signing",
    "dns_million_start_ms": "Startup time with a million names (ms)",
    "dns_million_memory_mib": "Memory with a million names, excluding the page cache (MiB)",
    "put_1node_rps": "Durable writes per second, one node",
    "put_3node_rps": "Durable writes per second, three nodes",
    "put_3node_lone_p50_ms": "Median write latency, one client and three nodes (ms)",
    "kv_get_linearizable_rps": "Linearizable reads per second over HTTP",
    "snapshot_1m_s": "Time to send a million packets to a new member (s)",
}
"""The labels of the headline results."""

SECTIONS: Final = {
    "relay": "pkarr relay",
    "renewals": "Disk writes per renewal",
    "storm": "Reconnect storm",
    "endpoints": "Simulated iroh endpoints",
    "dns": "DNS over UDP",
    "signing": "Signing a zone",
    "put": "Writes",
    "kv": "Key-value reads",
    "net": "Connections between nodes",
    "learners": "Learners",
    "aliases": "ALIAS records",
    "snapshot": "Snapshot transfer",
    "backup": "Backup and restore",
}
"""The heading of each benchmark's section."""

INTRODUCTIONS: Final = {
    "relay": "Aspen runs as a single node, and acknowledges a PUT only after syncing it to disk. "
    "iroh-dns-server doesn't wait for the disk, and runs without a proxy in every row.",
    "renewals": "A renewal republishes a packet's records with a new timestamp and signature.",
    "storm": "Clients open TLS connections at a multiple of the rate that the relay can "
    "serve, and retry as iroh does. The node runs as root, so it can use the socket filter. "
    "The load generator shares the node's cores, and takes about a third of them. "
    "Meanwhile, probes measure the effect on other clients. A probe fails if it takes more than two "
    "seconds, and the latencies exclude failed probes.",
    "endpoints": "The endpoints publish to a three-node cluster. The leader and a front-end worker are "
    "killed once each. At the end, every endpoint's last acknowledged packet is read back from every node.",
    "dns": "Each server runs on one core, except in the rows about two workers. Those two workers share "
    "their cores with the load generator, so the speedup on dedicated cores is estimated from the CPU time "
    "per query.",
    "signing": "Aspen runs as a single node, which keeps serving while it signs. Knot's `kzonesign` signs a "
    "zone file with one thread.",
    "put": "Both Aspen and etcd sync each write to disk before acknowledging it. There are 64 clients unless "
    "a row says otherwise, and CPU time is the total of all nodes.",
    "kv": "Both servers run as a single node. Clients use HTTP, so etcd is read through its JSON gateway.",
    "net": "Members use TCP for Raft traffic when they can, and QUIC otherwise. The comparison is with "
    "plain TCP, which has no encryption.",
    "learners": "The table shows the leader's CPU use in a cluster with three voters.",
    "aliases": "All aliases follow one service. The nodes and the client share the machine's cores.",
    "snapshot": "A member receives a snapshot of a million packets.",
    "backup": "The store contains a million packets.",
}
"""The paragraph above each benchmark's table."""

METRICS: Final = {
    "rps": "PUTs per second",
    "p50_ms": "median latency (ms)",
    "p99_ms": "p99 latency (ms)",
    "cpu_us": "CPU time per PUT (µs)",
}
"""The results that are reported for most write workloads, by the suffix of their name."""


def _put_rows(prefix: str, workload: str) -> dict[str, str]:
    return {f"{prefix}_{suffix}": f"{workload}: {metric}" for suffix, metric in METRICS.items()}


def _scaling_rows(prefix: str, workload: str) -> dict[str, str]:
    rows = {
        f"{prefix}_node_cpu_us": f"{workload}: CPU time in the node's own process (µs)",
        f"{prefix}_workers_cpu_us": f"{workload}: CPU time in the workers (µs)",
    }
    for cores in (4, 8, 16):
        label = f"{workload}: PUTs per second on {cores} cores, extrapolated"
        rows[f"{prefix}_extrapolated_{cores}_cores_rps"] = label
    return rows


def _cluster_rows(prefix: str, workload: str) -> dict[str, str]:
    return {
        **_put_rows(prefix, workload),
        f"{prefix}_lone_p50_ms": f"{workload}, one client: median latency (ms)",
        f"{prefix}_lone_p99_ms": f"{workload}, one client: p99 latency (ms)",
    }


def _proxy_rows(prefix: str, proxy: str) -> dict[str, str]:
    workload = f"New TLS connections via {proxy}"
    return {
        **_put_rows(prefix, workload),
        f"{prefix}_aspen_cpu_us": f"{workload}: Aspen's share of the CPU time (µs)",
        f"{prefix}_proxy_cpu_us": f"{workload}: the proxy's share of the CPU time (µs)",
    }


def _dns_rows(prefix: str, workload: str) -> dict[str, str]:
    return {
        f"{prefix}_qps": f"{workload}: queries per second",
        f"{prefix}_cpu_us": f"{workload}: CPU time per query (µs)",
    }


def _read_rows(prefix: str, workload: str) -> dict[str, str]:
    return {
        f"{prefix}_rps": f"{workload}: requests per second",
        f"{prefix}_cpu_us": f"{workload}: CPU time per request (µs)",
    }


def _probe_rows(kind: str, probe: str) -> dict[str, str]:
    return {
        f"{kind}_failed_percent": f"{probe}: failures (%)",
        f"{kind}_p50_ms": f"{probe}: median latency (ms)",
        f"{kind}_max_ms": f"{probe}: maximum latency (ms)",
    }


def _learner_rows(count: int) -> dict[str, str]:
    prefix = f"learners_{count}_leader"
    return {
        f"{prefix}_idle_cpu_percent": f"{count} learners: CPU use when idle (% of a core)",
        f"{prefix}_loaded_cpu_percent": f"{count} learners: CPU use at 10 writes per second (% of a core)",
        f"{prefix}_cpu_ms_per_write": f"{count} learners: CPU time per write (ms)",
    }


ALIAS_FIGURE: Final = re.compile(r"aliases_(\d+)_in_(\d+)_(\d+)node_(.+)")
ALIAS_LABELS: Final = {
    "without_cpu_percent": "Idle leader without the aliases (% of a core)",
    "with_cpu_percent": "Idle leader with the aliases (% of a core)",
    "without_mib": "Leader's memory without the aliases (MiB)",
    "with_mib": "Leader's memory with the aliases (MiB)",
    "unsigned_failover_s": "Failover of unsigned zones (s)",
    "unsigned_dns_ms": "Maximum DNS latency meanwhile (ms)",
    "signed_failover_s": "Failover of signed zones (s)",
    "signed_dns_ms": "Maximum DNS latency meanwhile (ms)",
}

SIGNING_FIGURE: Final = re.compile(r"signing_(\d+)_(with|to)_(nsec3?)_(s|mib)")
SIGNING_STEPS: Final = {"with": "Sign {:,} records with {}", "to": "Switch {:,} records to {}"}
SIGNING_UNITS: Final = {"s": "time (s)", "mib": "peak memory (MiB)"}

RENEWAL_FIGURE: Final = re.compile(r"renewal_(?P<rate>[\d.]+)_per_s_(?P<part>disk|live|merge)_bytes")
RENEWAL_LABELS: Final = {
    "disk": "{rate} renewals per second: total bytes per renewal",
    "live": "{rate} renewals per second: bytes written immediately",
    "merge": "{rate} renewals per second: bytes written when the renewal journal is merged",
}

STORM_TARGETS: Final = {"single": "One node", "leader": "Leader of three", "all": "All three nodes"}
STORM_FIGURE: Final = re.compile(r"(?P<utls>utls_)?storm_(?P<target>[a-z]+)_(?P<overload>\d+)x_(?P<row>.+)")
STORM_LABELS: Final = {
    "capacity_rps": "Capacity before the storm (PUTs per second)",
    "offered_rps": "New TLS connections per second during the storm",
    "goodput_rps": "Successful PUTs per second during the storm",
    "goodput_percent": "The same, relative to the capacity (%)",
    "overall_rps": "Successful PUTs per second, including the time for the backlog",
    "overall_percent": "The same, relative to the capacity (%)",
    "length_s": "Duration, including the time for the backlog (s)",
    "served_percent": "Endpoints served in that time (%)",
    "retries": "Failed attempts",
    "capacity_cpu_us": "CPU time per PUT before the storm (µs)",
    "cpu_us": "CPU time per successful PUT during the storm (µs)",
    "generator_cpu_percent": "CPU use of the load generator during the storm (% of a core)",
    "p50_ms": "Median latency of successful PUTs (ms)",
    "p99_ms": "p99 latency of successful PUTs (ms)",
    "elections": "Elections",
    "recovery_s": "Recovery time after the storm (s)",
    **_probe_rows("healthz_https", "`/healthz` over HTTPS from localhost"),
    **_probe_rows("healthz_https_ordinary", "`/healthz` over HTTPS from a recent health checker"),
    **_probe_rows("healthz_http", "`/healthz` over HTTP"),
    **_probe_rows("dns_udp", "DNS over UDP"),
    **_probe_rows("dns_tcp", "DNS over TCP"),
    **_probe_rows("put", "PUT over HTTPS from another client"),
}

LABELS: Final = {
    **_learner_rows(0),
    **_learner_rows(4),
    **_learner_rows(13),
    **_put_rows("relay_tls", "New TLS connections"),
    **_scaling_rows("relay_tls", "New TLS connections"),
    "relay_renewal_rps": "Renewals with TLS session tickets: PUTs per second",
    "relay_renewal_cpu_us": "Renewals with TLS session tickets: CPU time per PUT (µs)",
    **_scaling_rows("relay_renewal", "Renewals with TLS session tickets"),
    "relay_renewal_resumed_percent": "Renewals with TLS session tickets: resumed sessions (%)",
    **_put_rows("relay_plain", "New connections without TLS"),
    **_scaling_rows("relay_plain", "New connections without TLS"),
    **_put_rows("relay_put", "64 persistent connections"),
    **_scaling_rows("relay_put", "64 persistent connections"),
    "relay_put_lone_p50_ms": "One persistent connection: median latency (ms)",
    "relay_tls_lone_p50_ms": "One client with new TLS connections: median latency (ms)",
    **_proxy_rows("relay_nginx", "nginx"),
    **_proxy_rows("relay_haproxy", "HAProxy"),
    "relay_idle_kib": "Memory per idle TLS connection (KiB)",
    "relay_worker_memory_mib": "Memory per front-end worker without connections (MiB)",
    **_dns_rows("relay_dns", "DNS with 2,000 pkarr names"),
    "endpoints_count": "Endpoints",
    "endpoints_duration_s": "Duration (s)",
    "endpoints_acknowledged": "Acknowledged PUTs",
    "endpoints_lost": "Acknowledged packets missing from a node at the end",
    "endpoints_resumed_percent": "PUTs that resumed a TLS session (%)",
    "endpoints_p50_ms": "Median latency (ms)",
    "endpoints_p99_ms": "p99 latency (ms)",
    "endpoints_max_ms": "Maximum latency (ms)",
    "endpoints_failed": "Attempts that failed and were retried",
    "endpoints_elections": "Elections",
    "endpoints_entries_s": "Log entries per second",
    "endpoints_cpu_percent": "Total CPU use of all nodes (% of a core)",
    "endpoints_node_cpu_percent": "The same without their workers (% of a core)",
    "endpoints_peak_connections": "Peak connections on one node",
    "endpoints_memory_mib": "Peak memory of one node (MiB)",
    **_dns_rows("dns_hot", "10,000 pkarr names"),
    **_dns_rows("dns_hot_nsd", "10,000 pkarr names"),
    **_dns_rows("dns_million", "A million pkarr names"),
    "dns_million_start_ms": "A million pkarr names: time to first answer (ms)",
    "dns_million_memory_mib": "A million pkarr names: anonymous memory (MiB)",
    "dns_million_start_of_10000_ms": "A million pkarr names: time to first answer after a restart (ms)",
    "dns_million_major_faults": "A million pkarr names: major page faults",
    "dns_million_cold_qps": "Start with a cold page cache: queries per second",
    "dns_million_cold_major_faults": "Start with a cold page cache: major page faults",
    "dns_million_cold_start_ms": "Start with a cold page cache: time to first answer (ms)",
    **_dns_rows("dns_writes", "During 300 writes per second"),
    "dns_writes_p99_ms": "During 300 writes per second: p99 latency at 20,000 queries per second (ms)",
    "dns_writes_lost": "During 300 writes per second: unanswered queries",
    **_dns_rows("dns_flood", "Flood of nonexistent names"),
    "dns_flood_others_p99_ms": "Flood of nonexistent names: p99 latency of other clients (ms)",
    "dns_flood_others_lost": "Flood of nonexistent names: unanswered queries of other clients",
    **_dns_rows("dns_cookies", "Valid DNS cookies"),
    **_dns_rows("dns_cookies_first", "Client cookie only (Knot returns no data)"),
    **_dns_rows("dns_workers", "Two workers on shared cores"),
    "dns_workers_scale": "Two workers on dedicated cores: estimated speedup",
    **_dns_rows("dns_signed", "Online signing"),
    "dns_signed_new_cpu_us": "Online signing: CPU time per query that needs a new signature (µs)",
    **_dns_rows("dns_zone", "Zone with 100,000 names"),
    **_dns_rows("dns_signed_zone", "Signed zone with 10,000 names"),
    **_dns_rows("dns_signed_zone_nxdomain", "Nonexistent names in a signed zone"),
    **_dns_rows("dns_nsec3_nxdomain", "Nonexistent names with NSEC3"),
    **_dns_rows("dns_views_hot", "Views, 10,000 pkarr names"),
    **_dns_rows("dns_views_zone", "Views, zone with 100,000 names"),
    **_dns_rows("dns_views_signed_zone", "Views, signed zone with 10,000 names"),
    **_dns_rows("dns_views_signed_zone_nxdomain", "Views, nonexistent names in a signed zone"),
    **_dns_rows("dns_views_nsec3_nxdomain", "Views, nonexistent names with NSEC3"),
    **_cluster_rows("put_1node", "One node"),
    **_cluster_rows("put_3node", "Three nodes"),
    **_cluster_rows("put_3node_follower", "Three nodes via a follower"),
    **_read_rows("kv_get_stale", "Stale reads"),
    **_read_rows("kv_get_linearizable", "Linearizable reads"),
    **_read_rows("kv_scan_100_stale", "Stale scans of 100 keys"),
    "net_round_trips": "Sequential round trips per second over TCP",
    "net_round_trips_quic": "Sequential round trips per second over QUIC",
    "net_pipelined_round_trips": "Round trips per second over TCP, 64 in flight",
    "net_pipelined_round_trips_quic": "Round trips per second over QUIC, 64 in flight",
    "net_throughput_mb": "Throughput over TCP (MB/s)",
    "net_throughput_mb_quic": "Throughput over QUIC (MB/s)",
    "snapshot_1m_s": "Time until the snapshot is installed and durable (s)",
    "snapshot_1m_mb_s": "Throughput (MB/s)",
    "snapshot_1m_sender_mib": "Additional memory on the sender (MiB)",
    "snapshot_1m_receiver_mib": "Additional memory on the receiver (MiB)",
    "snapshot_1m_dns_ms": "Maximum DNS latency on the sender during the transfer (ms)",
    "backup_1m_s": "Duration of `aspen cluster backup` (s)",
    "backup_1m_mb": "Size of the backup file (MB)",
    "backup_1m_node_mib": "Additional memory on the node (MiB)",
    "backup_1m_dns_ms": "Median DNS latency during the backup (ms)",
    "backup_1m_put_ms": "Median PUT latency during the backup (ms)",
    "backup_1m_verify_s": "Duration of `aspen cluster verify` (s)",
    "backup_1m_restore_s": "Duration of `aspen cluster restore` (s)",
}
"""The label of each result. The tables list the results in this order."""

SIZE: Final = "size"
SIZE_TITLE: Final = "Scaling with data size"
SIZE_NOTE: Final = """\
`python -m bench.size` runs each operation at size N and then at size 10 N, on one node unless noted. Two
other clients continuously read (`get`) and write (`put`) a key, to show whether the operation delays them.

- **Memory growth** is the node's peak growth at N → at 10 N. The growth that remained afterwards is in
  parentheses.
- **Median `get`** and **median `put`** are the latencies on the idle node → during the operation at 10 N.
- **Maximum latency** is the slowest `get` or `put` at 10 N. It reveals stalls that the medians would hide."""
SIZE_LABELS: Final = {
    "names_import": "Import N names with 3,900 A records each",
    "update_add": "Add N A records to a name in one DNS UPDATE",
    "update_add_3nodes": "Add N A records to a name in one DNS UPDATE, on three nodes",
    "update_delete": "Delete N of a name's 3,900 records in one DNS UPDATE",
    "record_add": "Add a record to a name that has N records",
    "names_touch": "Add a record to each of N names with 3,900 records, in one HTTP request",
    "zone_import": "Import a zone with N records",
    "zone_export": "Export a zone with N records",
    "zone_axfr": "Transfer a zone with N records (AXFR)",
    "comments_import": "Import a zone file with N comment lines",
    "watches": "Deliver 20 changes to N watchers",
    "kv_import": "Import N keys with 100-byte values",
    "kv_count": "Count N keys (`kv scan --count`)",
    "kv_export": "Export N keys",
    "backup": "Back up a node with N keys",
    "kv_delete": "Delete N keys by prefix",
    "lease_revoke": "Revoke a lease and delete its N keys",
    "leases_grant": "Write N keys, each with its own lease",
    "leases_end": "Expire N leases simultaneously and delete their keys",
    "zones_set": "Run `record set` on a node with N zones",
    "zones_list": "List N zones",
    "zones_udp": "Query N zones at random (queries per CPU second, and memory of the UDP worker)",
}

LOWER_IS_BETTER: Final = ("_ms", "_s", "_mib", "_kib", "_us", "_bytes", "_faults")
HEAD: Final = ("| Measurement | Aspen | Comparison | Ratio |", "|---|---|---|---|")
WIDTH: Final = 1_160
ROW: Final = 26
LEFT: Final = 610
RIGHT: Final = 90


def compared(results: dict[str, Any]) -> list[dict[str, Any]]:
    """Returns the figures that have a ratio to another program's, in the order of the page."""
    figures = [figure for name in SECTIONS if name != "storm" for figure in section(results, name)]
    return [figure for figure in figures if figure.get("peer_name") in PEERS and has_ratio(figure)]


def get_label(name: str) -> str:
    """Returns the label of a figure's row. Raises `KeyError` if it has none."""
    if renewal := RENEWAL_FIGURE.fullmatch(name):
        return RENEWAL_LABELS[renewal["part"]].format(rate=renewal["rate"])
    if signing := SIGNING_FIGURE.fullmatch(name):
        records, step, denial, unit = signing.groups()
        return f"{SIGNING_STEPS[step].format(int(records), denial.upper())}: {SIGNING_UNITS[unit]}"
    if name.startswith("utls_"):
        return f"{LABELS[name.removeprefix('utls_')]}, with utls"
    return LABELS[name]


def has_ratio(figure: dict[str, Any]) -> bool:
    return bool(figure["aspen"] and figure.get("peer"))


def section(results: dict[str, Any], name: str) -> list[dict[str, Any]]:
    positions = {figure: number for number, figure in enumerate(LABELS)}
    figures = [figure for figure in results["figures"] if figure["bench"] == name]
    return sorted(figures, key=lambda figure: positions.get(figure["name"].removeprefix("utls_"), 0))


def factor(figure: dict[str, Any]) -> float:
    """Returns the ratio to the peer, inverted where lower is better, so that above 1 always favours Aspen."""
    ratio: float = figure["aspen"] / figure["peer"]
    return 1 / ratio if figure["name"].endswith(LOWER_IS_BETTER) else ratio


def svg(results: dict[str, Any]) -> str:
    """Returns a bar chart of the ratios on a logarithmic scale. Bars to the right favor Aspen."""
    rows = compared(results)
    widest = max([2.0, *(max(factor(figure), 1 / factor(figure)) for figure in rows)])
    middle = LEFT + (WIDTH - LEFT - RIGHT) / 2
    scale = (WIDTH - LEFT - RIGHT) / 2 / math.log(widest)
    height = ROW * len(rows) + 60
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" role="img" '
        'font-family="sans-serif" font-size="13">',
        "<title>Aspen compared with other servers</title>",
        f'<rect width="{WIDTH}" height="{height}" fill="#fff"/>',
        f'<text x="{middle}" y="20" text-anchor="middle">← Aspen is worse │ Aspen is better →</text>',
    ]
    for number, figure in enumerate(rows):
        y = 36 + number * ROW
        end = middle + math.log(factor(figure)) * scale
        left = min(middle, end)
        width = abs(end - middle)
        color = "#2a7f62" if end >= middle else "#b3543a"
        label = escape(f"{get_label(figure['name'])}, vs. {_peer_name(figure)}")
        parts += [
            f'<text x="{LEFT - 8}" y="{y + 14}" text-anchor="end">{label}</text>',
            f'<rect x="{left:.1f}" y="{y}" width="{width:.1f}" height="{ROW - 8}" fill="{color}"/>',
            f'<text x="{WIDTH - RIGHT + 8}" y="{y + 14}">{factor(figure):.2f}</text>',
        ]
    parts.append(f'<line x1="{middle}" y1="28" x2="{middle}" y2="{height - 16}" stroke="#333"/>')
    return "\n".join([*parts, "</svg>"]) + "\n"


def table(results: dict[str, Any]) -> str:
    by_name = {figure["name"]: figure for figure in results["figures"]}
    result = [_row(by_name[name], label) for name, label in SUMMARY.items() if name in by_name]
    plot = ["![Aspen compared with other servers](performance.svg)", ""] if compared(results) else []
    parts = [*HEAD, *result, "", f"Measured on {results['machine']}.", "", "## Detailed results", "", *plot]
    for name, title in SECTIONS.items():
        if rows := section(results, name):
            introduction = textwrap.fill(INTRODUCTIONS[name], PAGE_COLUMNS)
            parts += [f"### {title}", "", introduction, "", *_measured_on(rows)]
            parts += [*section_table(name, rows), ""]
    if rows := section(results, SIZE):
        parts += [f"### {SIZE_TITLE}", "", *_measured_on(rows), SIZE_NOTE, "", *size_table(rows), ""]
    return "\n".join(parts[:-1])


def section_table(name: str, figures: list[dict[str, Any]]) -> list[str]:
    if name == "storm":
        return storm_table(figures)
    if name == "aliases":
        return alias_table(figures)
    if name in ("endpoints", "learners", "snapshot", "backup"):  # These have nothing to compare with.
        rows = [f"| {get_label(figure['name'])} | {_figure(figure['aspen'])} |" for figure in figures]
        return ["| Measurement | Aspen |", "|---|---|", *rows]
    return [*HEAD, *(_row(figure, get_label(figure["name"])) for figure in figures)]


def alias_table(figures: list[dict[str, Any]]) -> list[str]:
    """Returns a table with a column for each size and cluster."""
    columns: dict[str, dict[str, str]] = {}
    for figure in figures:
        [(aliases, zones, nodes, row)] = ALIAS_FIGURE.findall(figure["name"])
        cluster = "1 node" if nodes == "1" else f"{nodes} nodes"
        heading = f"{int(aliases):,} in {int(zones):,} zones, {cluster}"
        columns.setdefault(heading, {})[row] = _figure(figure["aspen"])
    lines = [f"| Measurement | {' | '.join(columns)} |", "|---" * (1 + len(columns)) + "|"]
    for row, label in ALIAS_LABELS.items():
        cells = (column.get(row, "not measured") for column in columns.values())
        lines.append(f"| {label} | {' | '.join(cells)} |")
    return lines


def storm_table(figures: list[dict[str, Any]]) -> list[str]:
    """Returns a column for each storm and server. A cell is empty if there was nothing to measure."""
    columns: dict[str, dict[str, str]] = {}
    for figure in figures:
        name = STORM_FIGURE.fullmatch(figure["name"])
        assert name is not None, figure["name"]
        servers = {STORM_TARGETS[name["target"]] + (" with utls" if name["utls"] else ""): figure["aspen"]}
        if "peer" in figure:
            servers[figure["peer_name"]] = figure["peer"]
        for server, value in servers.items():
            columns.setdefault(f"{server}, {name['overload']} times", {})[name["row"]] = _figure(value)
    rows = [f"| Measurement | {' | '.join(columns)} |", "|---" * (1 + len(columns)) + "|"]
    for row, label in STORM_LABELS.items():
        cells = [column.get(row, "") for column in columns.values()]
        if any(cells):
            rows.append(f"| {label} | {' | '.join(cells)} |")
    return rows


def _measured_on(rows: list[dict[str, Any]]) -> list[str]:
    """Returns a note with the machine and date, if these results come from a separate run."""
    return [f"Measured on {rows[0]['machine']}.", ""] if "machine" in rows[0] else []


def size_table(figures: list[dict[str, Any]]) -> list[str]:
    """Returns a table with one row for each operation."""
    by_name = {figure["name"].removeprefix("size_"): figure for figure in figures}
    rows = [
        "| Operation | N | Time at N | Time at 10 N | Memory growth (MiB) "
        "| Median `get` (ms) | Median `put` (ms) | Maximum latency |",
        "|---|---|---|---|---|---|---|---|",
    ]
    for name, label in SIZE_LABELS.items():
        duration = by_name.get(f"{name}_s") or by_name.get(f"{name}_rate")
        if duration is None:
            continue
        format_value = _seconds if f"{name}_s" in by_name else _rate
        peak = by_name[f"{name}_mib"]
        remaining = by_name[f"{name}_stays_mib"]
        memory = f"{peak['peer']:.0f} → {peak['aspen']:.0f} ({remaining['aspen']:.0f})"
        waits = [by_name[f"{name}_{kind}_ms"] for kind in ("get", "put")]
        medians = [f"{_wait(figure['peer'])} → {_wait(figure['aspen'])}" for figure in waits]
        longest = [by_name[f"{name}_{kind}_longest_ms"]["aspen"] for kind in ("get", "put")]
        worst_s = None if None in longest else max(longest) / 1e3
        cells = [
            label,
            f"{int(duration['peer_name']):,}",
            format_value(duration["peer"]),
            format_value(duration["aspen"]),
            memory,
        ]
        rows.append(f"| {' | '.join([*cells, *medians, _seconds(worst_s)])} |")
    return rows


def _seconds(value: float | None) -> str:
    if value is None:
        return "failed"
    if value >= 1:
        return f"{value:.1f} s"
    if value >= 0.01:
        return f"{value * 1e3:.0f} ms"
    return f"{value * 1e3:.1f} ms"


def _rate(value: float | None) -> str:
    return "failed" if value is None else f"{value:,.0f}"


def _wait(value: float | None) -> str:
    if value is None:
        return "none"
    return f"{value:.1f}" if value < 10 else f"{value:,.0f}"


def _peer_name(figure: dict[str, Any]) -> str:
    return DISPLAY_NAMES.get(figure["peer_name"], figure["peer_name"])


def _row(figure: dict[str, Any], label: str) -> str:
    start = f"| {label} | {_figure(figure['aspen'])} |"
    if not figure.get("peer") and figure.get("peer_name") not in PEERS:
        return f"{start} | |"
    start += f" {_figure(figure['peer'])} ({_peer_name(figure)}) |"
    return f"{start} {factor(figure):.2f} |" if has_ratio(figure) else f"{start} |"


def _figure(value: float | None) -> str:
    if value is None:
        return "failed"
    return f"{value:,.0f}" if value >= 100 or value == int(value) else f"{value:.2f}"


def update_page(page: str, results: dict[str, Any]) -> str:
    """Returns the page with its generated tables replaced."""
    before, rest = page.split(BEGIN)
    return f"{before}{BEGIN}\n\n{table(results)}\n\n{END}{rest.split(END)[1]}"


def merged(results: dict[str, Any], previous: dict[str, Any]) -> dict[str, Any]:
    """Combines new results with the previous results of benchmarks that weren't run again.

    After a partial run, the page keeps its machine description, and each new result records its own.
    """
    new = {figure["bench"] for figure in results["figures"]}
    old = [figure for figure in previous["figures"] if figure["bench"] not in new]
    if not old:
        return results
    figures = [{**figure, "machine": results["machine"]} for figure in results["figures"]]
    return {"machine": previous["machine"], "figures": old + figures}


def main() -> None:
    results = json.loads(Path(sys.argv[1]).read_text("utf-8"))
    if FIGURES.exists():
        results = merged(results, json.loads(FIGURES.read_text("utf-8")))
    FIGURES.write_text(json.dumps(results, indent=2) + "\n", "utf-8")
    PLOT.write_text(svg(results), "utf-8")
    PAGE.write_text(update_page(PAGE.read_text("utf-8"), results), "utf-8")


if __name__ == "__main__":
    main()
