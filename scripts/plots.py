"""Generates the tables and the chart in docs/explanation/performance.md, and the table in the README.

    .venv/bin/python scripts/plots.py bench.json

The page shows the rows of `bench.mix` and `bench.requests`, and the results that `TABLES` lists. All results
are kept in docs/explanation/performance.json. A run of only some benchmarks replaces their results, and the
page then says when they were measured.
"""

from __future__ import annotations

import json
import math
import re
import sys
from html import escape
from pathlib import Path
from typing import Any, Final

from bench import mix, ratios, requests
from bench.dns_load import Figures

Figure = dict[str, Any]
Results = dict[str, Any]

DOCS: Final = Path(__file__).parents[1] / "docs" / "explanation"
FIGURES: Final = DOCS / "performance.json"
PLOT: Final = DOCS / "performance.svg"
PAGE: Final = DOCS / "performance.md"
README: Final = DOCS.parents[1] / "README.md"
GENERATED: Final = re.compile(
    r"(?P<begin><!-- figures: (?P<table>\w+) -->).*?(?P<end><!-- end -->)", re.DOTALL
)

MIX_ROWS: Final = [row for row in mix.ROWS if row.is_compared]

TABLES: Final = {
    "disturbed": {
        "mix_eviction_popular_hits_percent": "Cache hits of popular queries in `mix-eviction` (%)",
        "mix_changes_qps": "Queries per second in `mix-changes`",
    },
    "relay": {
        "relay_tls_rps": "New keys per second, a new TLS connection each",
        "utls_relay_tls_rps": "The same with utls",
        "relay_nginx_rps": "The same behind nginx",
        "relay_renewal_rps": "Renewals per second, a new TLS connection each",
        "utls_relay_renewal_rps": "The same with utls",
        "relay_tls_lone_p50_ms": "Median latency of a lone TLS client (ms)",
        "relay_idle_kib": "Memory per idle TLS connection (KiB)",
        "renewal_300_per_s_disk_bytes": "Bytes written to disk per renewal",
        "relay_dns_qps": "DNS queries per second",
    },
    "storm": {
        "storm_single_3x_goodput_rps": "PUTs per second at 3 times the capacity",
        "storm_single_10x_goodput_rps": "PUTs per second at 10 times the capacity",
        "storm_single_10x_healthz_https_failed_percent": "Failed health checks at 10 times (%)",
        "storm_single_10x_dns_udp_failed_percent": "Failed DNS queries at 10 times (%)",
    },
    "cluster_storm": {
        "storm_leader_10x_capacity_rps": "PUTs per second before the storm",
        "storm_leader_10x_goodput_rps": "At 10 times that rate, sent to the leader",
        "storm_all_10x_goodput_rps": "The same, spread over all nodes",
    },
    "endpoints": {
        "endpoints_acknowledged": "Acknowledged PUTs",
        "endpoints_lost": "Acknowledged packets missing from a node at the end",
        "endpoints_p50_ms": "Median latency (ms)",
        "endpoints_p99_ms": "p99 latency (ms)",
        "endpoints_cpu_percent": "CPU use of all nodes (% of a core)",
        "endpoints_memory_mib": "Peak memory of one node (MiB)",
    },
    "dns": {
        "dns_million_qps": "Queries per second, a million pkarr names",
        "dns_million_cpu_us": "CPU time for each of them (µs)",
        "dns_zone_qps": "Queries per second, zone with 100,000 names",
        "dns_signed_zone_qps": "Queries per second, signed zone",
        "dns_signed_zone_nxdomain_qps": "Denials per second with NSEC",
        "dns_nsec3_nxdomain_qps": "Denials per second with NSEC3",
        "dns_signed_qps": "Queries per second with online signing",
        "dns_million_start_ms": "Time to start with a million names (ms)",
        "dns_million_memory_mib": "Memory with a million names (MiB)",
        "signing_50000_with_nsec_s": "Time to sign 50,000 records with NSEC (s)",
        "signing_50000_with_nsec3_s": "The same with NSEC3 (s)",
        "signing_50000_with_nsec3_mib": "Peak memory meanwhile (MiB)",
    },
    "queries": {
        "queries_on_hot_qps": "Queries per second",
        "queries_on_hot_cpu_us": "CPU time for each of them (µs)",
        "queries_on_flood_qps": "Queries per second for random names that don't exist",
        "queries_watch_hot_qps": "Queries per second during a watch of all queries",
        "queries_on_memory_mib": "Memory (MiB)",
    },
    "services": {
        "services_1000_a_cpu_us": "CPU time for a service's addresses, with 1,000 instances (µs)",
        "services_10000_a_cpu_us": "The same with 10,000 instances (µs)",
        "services_100000_a_cpu_us": "The same with 100,000 instances (µs)",
        "services_1000_instance_cpu_us": "CPU time for one instance's address, with 1,000 instances (µs)",
        "services_10000_instance_cpu_us": "The same with 10,000 instances (µs)",
        "services_100000_instance_cpu_us": "The same with 100,000 instances (µs)",
        "services_1000_memory_mib": "The worker's memory with 1,000 instances (MiB)",
        "services_100000_memory_mib": "The same with 100,000 instances (MiB)",
    },
    "large_zones": {
        "large_zone_100000_import_s": "Importing a zone file (s)",
        "large_zone_100000_transfer_in_s": "Transferring it in, as a secondary (s)",
        "large_zone_100000_transfer_out_s": "Transferring it out, to `kdig` (s)",
        "large_zone_100000_export_s": "Exporting it, beside `knotc zone-flush` (s)",
        "large_zone_100000_sign_s": "Signing it with NSEC, beside `kzonesign` (s)",
    },
    "apply": {
        "apply_create_s": "Creating all zones with `aspen apply` (s)",
        "apply_export_s": "Exporting them (s)",
        "apply_empty_plan_s": "Finding that nothing differs (s)",
    },
    "aliases": {
        "aliases_500_in_500_3node_unsigned_failover_s": "Failover of 500 aliases in 500 zones (s)",
        "aliases_500_in_500_3node_signed_failover_s": "The same with signed zones (s)",
        "aliases_20000_in_10000_3node_unsigned_failover_s": "Failover of 20,000 aliases in 10,000 zones (s)",
        "aliases_20000_in_10000_3node_signed_failover_s": "The same with signed zones (s)",
        "aliases_20000_in_10000_3node_without_cpu_percent": "Idle leader with 10,000 zones (% of a core)",
        "aliases_20000_in_10000_3node_with_cpu_percent": "The same with their aliases (% of a core)",
    },
    "operations": {
        "snapshot_1m_s": "Sending a snapshot to a new member (s)",
        "backup_1m_s": "Making a backup (s)",
        "backup_1m_restore_s": "Restoring it (s)",
        "backup_1m_mb": "Size of the backup (MB)",
        "scan_1m_s": "Scanning it for damage (s)",
        "repair_1m_s": "Repairing a damaged member (s)",
    },
    "leader_changes": {
        "leader_transfer_failed": "Failed writes in 20 leadership transfers",
        "leader_rolling_restart_failed": "Failed writes in 5 rolling restarts",
        "leader_kill_failed": "Failed writes in 10 crashes of the leader",
        "leader_transfer_longest_ms": "Longest wait during a transfer (ms)",
        "leader_rolling_restart_longest_ms": "Longest wait during a rolling restart (ms)",
        "leader_kill_longest_ms": "Longest wait after a crash (ms)",
    },
    "learners": {
        "learners_0_leader_idle_cpu_percent": "Idle, without learners (% of a core)",
        "learners_13_leader_idle_cpu_percent": "Idle, with 13 learners (% of a core)",
        "learners_0_leader_cpu_ms_per_write": "Per write, without learners (ms)",
        "learners_13_leader_cpu_ms_per_write": "Per write, with 13 learners (ms)",
    },
    "cores": {
        "relay_renewal_node_cpu_us": "CPU time per renewal in the node's own process (µs)",
        "relay_renewal_workers_cpu_us": "CPU time per renewal in the workers (µs)",
        "relay_renewal_extrapolated_4_cores_rps": "Renewals per second on 4 cores, extrapolated",
        "relay_renewal_extrapolated_8_cores_rps": "Renewals per second on 8 cores, extrapolated",
        "relay_renewal_extrapolated_16_cores_rps": "Renewals per second on 16 cores, extrapolated",
        "relay_worker_memory_mib": "Memory per front-end worker without connections (MiB)",
    },
}
"""For each table on the page, the names and labels of its results."""

BARS: Final = {
    "requests_pkarr_get_rps": "pkarr GETs",
    "requests_pkarr_put_tls_rps": "New pkarr keys over TLS",
    "relay_renewal_rps": "pkarr renewals over TLS",
    "storm_single_10x_goodput_rps": "PUTs in a reconnect storm",
    "relay_dns_qps": "DNS queries",
    "mix_cpu_us": "Resolver traffic, by CPU time",
    "dns_million_qps": "DNS queries for pkarr names",
    "dns_nsec3_nxdomain_qps": "NSEC3 denials",
    "signing_50000_with_nsec3_s": "Signing a zone",
    "requests_doh_rps": "DNS over HTTPS",
    "requests_put_3_rps": "Puts on three nodes",
    "requests_put_3_lone_p50_ms": "Latency of a lone put",
    "requests_get_rps": "Linearizable gets",
}
"""The results in the chart."""

HEADLINES: Final = {
    "mix_qps": (
        "DNS queries per second on one core, for [a mix](docs/explanation/performance.md#resolver-traffic) "
        "of addresses, CNAME, MX, HTTPS, wildcard and missing names in random letter case"
    ),
    "relay_renewal_rps": (
        "pkarr renewals per second on one node, with a new TLS connection each (as iroh sends them). "
        "Only Aspen syncs them to disk before it responds"
    ),
    "requests_put_3_rps": "Durable puts of keys per second on three nodes, with etcd over gRPC",
    "requests_get_rps": "Linearizable gets per second on one node, with etcd over gRPC",
}
"""The results in the README."""

DISPLAY_NAMES: Final = {
    "knot": "Knot",
    "without statistics": "Without statistics",
    "without a flood": "Undisturbed",
    "without changes": "Undisturbed",
}
WIDTH: Final = 800
ROW: Final = 26
LEFT: Final = 350
RIGHT: Final = 60


def by_name(results: Results) -> dict[str, Figure]:
    return {figure["name"]: figure for figure in results["figures"]}


def merged(recorded: Results, new: Results) -> Results:
    """Replace all results of the benchmarks that ran again. `reruns` has the machine and date of each."""
    benchmarks = dict.fromkeys(figure["bench"] for figure in new["figures"])
    kept = [figure for figure in recorded["figures"] if figure["bench"] not in benchmarks]
    if not kept:
        return new
    reruns = recorded.get("reruns", {}) | dict.fromkeys(benchmarks, new["machine"])
    return {"machine": recorded["machine"], "reruns": reruns, "figures": kept + new["figures"]}


def missing_results(results: Results) -> list[str]:
    """Return the names of the results that the page needs, but that have failed or weren't measured."""
    measured = {figure["name"] for figure in results["figures"] if figure["aspen"] is not None}
    needed = [f"{row.prefix}_qps" for row in MIX_ROWS]
    needed += [f"{row.prefix}_{row.figure}" for row in requests.ROWS]
    needed += [name for labels in TABLES.values() for name in labels]
    return [name for name in needed if name not in measured]


def factor(figure: Figure) -> float:
    return ratios.ratio(figure["name"], figure["aspen"], figure["peer"])


def svg(results: Results) -> str:
    """Return a bar chart of the ratios on a logarithmic scale. Bars to the right favor Aspen."""
    rows = [by_name(results)[name] for name in BARS]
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
        label = escape(f"{BARS[figure['name']]}, vs. {_peer_name(figure)}")
        parts += [
            f'<text x="{LEFT - 8}" y="{y + 14}" text-anchor="end">{label}</text>',
            f'<rect x="{left:.1f}" y="{y}" width="{width:.1f}" height="{ROW - 8}" fill="{color}"/>',
            f'<text x="{WIDTH - RIGHT + 8}" y="{y + 14}">{factor(figure):.2f}</text>',
        ]
    parts.append(f'<line x1="{middle}" y1="28" x2="{middle}" y2="{height - 16}" stroke="#333"/>')
    return "\n".join([*parts, "</svg>"]) + "\n"


def table(labels: dict[str, str], figures: dict[str, Figure]) -> str:
    """Return a table of results that are either all compared with the same peer, or with none."""
    first = figures[next(iter(labels))]
    is_compared = "peer" in first
    heading = ["Measurement", "Aspen"]
    if is_compared:
        heading += [_peer_name(first), "Ratio"]
    lines = [_row(heading), "|---" * len(heading) + "|"]
    for name, label in labels.items():
        figure = figures[name]
        cells = [label, _number(figure["aspen"])]
        if is_compared:
            ratio = f"{factor(figure):.2f}" if figure["aspen"] and figure["peer"] else ""
            cells += [_number(figure["peer"]), ratio]
        lines.append(_row(cells))
    return "\n".join(lines)


def mix_table(figures: dict[str, Figure]) -> str:
    """Return the table that `bench.mix` prints at the end of its run."""

    def measured(row: mix.Row, side: str) -> Figures:
        return Figures(
            qps=figures[f"{row.prefix}_qps"][side],
            cpu_us=figures[f"{row.prefix}_cpu_us"][side],
            lost=figures[f"{row.prefix}_failed_percent"][side] / 100,
        )

    lines = [mix.table_line(row, measured(row, "aspen"), measured(row, "peer")) for row in MIX_ROWS]
    return "\n".join([mix.TABLE_HEADING, *lines])


def requests_table(figures: dict[str, Figure]) -> str:
    heading = ["Row", "Measurement", "Aspen", "Peer", "Ratio", "Aspen's CPU (µs)", "Peer's CPU (µs)"]
    lines = [_row(heading), "|---" * len(heading) + "|"]
    for row in requests.ROWS:
        figure = figures[f"{row.prefix}_{row.figure}"]
        cpu = figures.get(f"{row.prefix}_cpu_us")
        cpu_cells = [_number(cpu["aspen"]), _number(cpu["peer"])] if cpu else ["", ""]
        compared = [_number(figure["aspen"]), f"{row.site.peer} {_number(figure['peer'])}"]
        lines.append(_row([f"`{row.name}`", row.description, *compared, f"{factor(figure):.2f}", *cpu_cells]))
    return "\n".join(lines)


def headline_table(figures: dict[str, Figure]) -> str:
    lines = ["| Measurement | Aspen | Its peer in the same run |", "|---|---|---|"]
    for name, label in HEADLINES.items():
        figure = figures[name]
        ours, theirs = (_number(float(f"{figure[side]:.3g}")) for side in ("aspen", "peer"))
        lines.append(_row([label, ours, f"{_peer_name(figure)}: {theirs}"]))
    return "\n".join(lines)


def _row(cells: list[str]) -> str:
    return f"| {' | '.join(cells)} |"


def _peer_name(figure: Figure) -> str:
    return DISPLAY_NAMES.get(figure["peer_name"], figure["peer_name"])


def _number(value: float | None) -> str:
    if value is None:
        return "failed"
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def update_page(page: str, results: Results) -> str:
    """Return the page with its generated parts replaced."""
    parts = {name: table(labels, by_name(results)) for name, labels in TABLES.items()}
    parts["mix"] = mix_table(by_name(results))
    parts["requests"] = requests_table(by_name(results))
    parts["headlines"] = headline_table(by_name(results))
    reruns = [
        f"`{name}` ran separately, on {machine}." for name, machine in results.get("reruns", {}).items()
    ]
    parts["machine"] = "\n".join([f"Measured on {results['machine']}.", *reruns])
    return GENERATED.sub(lambda found: f"{found['begin']}\n\n{parts[found['table']]}\n\n{found['end']}", page)


def main() -> None:
    results = merged(*(json.loads(path.read_text("utf-8")) for path in (FIGURES, Path(sys.argv[1]))))
    if missing := missing_results(results):
        sys.exit(
            f"The page needs all rows of a benchmark, but these results are missing: {', '.join(missing)}"
        )
    for page in (PAGE, README):
        page.write_text(update_page(page.read_text("utf-8"), results), "utf-8")
    PLOT.write_text(svg(results), "utf-8")
    FIGURES.write_text(json.dumps(results, indent=2) + "\n", "utf-8")


if __name__ == "__main__":
    main()
