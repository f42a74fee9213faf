"""Draws the figures of `make bench` and writes them into docs/explanation/performance.md.

    python scripts/plots.py bench.json

The file is kept as docs/explanation/performance.json; docs/explanation/performance.svg and the page's tables
are made of it. Of benchmarks that are not in the file, the figures there are stay, and the page says where
they were measured.
"""

from __future__ import annotations

import json
import math
import re
import sys
from html import escape
from pathlib import Path
from typing import Any, Final

DOCS: Final = Path(__file__).parents[1] / "docs" / "explanation"
FIGURES: Final = DOCS / "performance.json"
PLOT: Final = DOCS / "performance.svg"
PAGE: Final = DOCS / "performance.md"
BEGIN, END = "<!-- figures: begin -->", "<!-- figures: end -->"

PEERS: Final = ("knot", "nsd", "etcd", "etcd leader", "iroh-dns-server", "TCP")
"""Programs that do the same; other figures stand beside a bound, or beside Aspen under other conditions."""

SUMMARY: Final = {
    "relay_tls_rps": "pkarr PUTs per second, one node, a new TLS connection each",
    "relay_renewal_rps": "… renewals that offer a session ticket, as running iroh endpoints send them",
    "relay_nginx_rps": "… a new TLS connection each, with Aspen behind nginx",
    "relay_plain_rps": "… a new plain connection each",
    "relay_put_rps": "… over kept connections",
    "relay_idle_kib": "memory per idle TLS connection, KiB",
    "renewal_300_per_s_disk_bytes": "disk writes per renewal, bytes",
    "relay_dns_qps": "DNS answers per second, one core each, 2,000 pkarr names",
    "dns_hot_qps": "… 10,000 pkarr names",
    "dns_million_qps": "… a million pkarr names",
    "dns_signed_zone_qps": "… from a signed zone",
    "dns_signed_qps": "… with online signing",
    "dns_million_start_ms": "startup with a million names, ms",
    "dns_million_memory_mib": "… memory, MiB",
    "put_1node_rps": "durable writes per second, one node",
    "put_3node_rps": "… three nodes",
    "put_3node_lone_p50_ms": "… median latency of a single client, ms",
    "kv_get_linearizable_rps": "linearizable reads per second over HTTP",
    "snapshot_1m_s": "a new member receives a million packets, s",
}
"""The headline figures."""

SECTIONS: Final = {
    "relay": "The relay beside iroh-dns-server, which answers a PUT before it is on disk",
    "renewals": "Disk writes per renewal",
    "storm": "A reconnect storm against three nodes",
    "endpoints": "Simulated iroh endpoints against three nodes, with the leader killed once",
    "dns": "DNS over UDP",
    "put": "Writes",
    "kv": "Reads of keys over HTTP, etcd's through its JSON gateway",
    "net": "Connections between nodes, beside TCP without encryption",
    "learners": "Learners",
    "snapshot": "A snapshot of a million packets to a member",
    "backup": "A backup of a million packets",
}


def _put_rows(prefix: str, workload: str) -> dict[str, str]:
    return {
        f"{prefix}_rps": f"PUTs per second, {workload}",
        f"{prefix}_p50_ms": "… median latency, ms",
        f"{prefix}_p99_ms": "… p99 latency, ms",
        f"{prefix}_cpu_us": "… server CPU per PUT, µs",
    }


def _proxy_rows(prefix: str, proxy: str) -> dict[str, str]:
    return {
        **_put_rows(prefix, f"a new TLS connection each, Aspen behind {proxy}"),
        f"{prefix}_aspen_cpu_us": "… of that in Aspen, µs",
        f"{prefix}_proxy_cpu_us": f"… of that in {proxy}, µs",
    }


def _probe_rows(kind: str, probe: str) -> dict[str, str]:
    return {
        f"{kind}_failed_percent": f"{probe}: failed or slower than 2 s, %",
        f"{kind}_p50_ms": "… median latency of the others, ms",
        f"{kind}_max_ms": "… maximum, ms",
    }


RENEWAL_FIGURE: Final = re.compile(r"renewal_(?P<rate>[\d.]+)_per_s_(?P<part>disk|live|merge)_bytes")
RENEWAL_MEANS: Final = {
    "disk": "bytes per renewal at {rate} renewals per second",
    "live": "… of that written at once",
    "merge": "… of that written later, when the renewal journal is merged",
}

STORM_TARGETS: Final = {"leader": "against the leader", "all": "against all nodes"}
STORM_MEANS: Final = {
    "capacity_rps": "capacity before the storm, PUTs per second",
    "offered_rps": "new TLS connections per second during the storm",
    "goodput_rps": "goodput, PUTs per second",
    "p50_ms": "… median latency, ms",
    "p99_ms": "… p99 latency, ms",
    "elections": "elections",
    "recovery_s": "time to recover after the storm, s",
    **_probe_rows("healthz_https", "`/healthz` over HTTPS from localhost, which has priority"),
    **_probe_rows("healthz_https_ordinary", "`/healthz` over HTTPS from an address that has checked before"),
    **_probe_rows("healthz_http", "`/healthz` over HTTP"),
    **_probe_rows("dns_udp", "DNS over UDP"),
    **_probe_rows("dns_tcp", "DNS over TCP"),
    **_probe_rows("put", "another client's PUT over HTTPS"),
}


def _learner_rows(count: int) -> dict[str, str]:
    prefix = f"learners_{count}_leader"
    return {
        f"{prefix}_idle_cpu_percent": f"CPU use of an idle leader, 3 voters, {count} learners, % of a core",
        f"{prefix}_loaded_cpu_percent": "… at 30 writes per second, % of a core",
        f"{prefix}_cpu_ms_per_write": "… CPU time per write, ms",
    }


MEANS: Final = {
    **_learner_rows(0),
    **_learner_rows(4),
    **_learner_rows(13),
    **_put_rows("relay_tls", "a new TLS connection each"),
    "relay_renewal_rps": "renewals per second, a new TLS connection with a session ticket each",
    "relay_renewal_cpu_us": "… server CPU per PUT, µs",
    "relay_renewal_resumed_percent": "… sessions resumed, %",
    **_put_rows("relay_plain", "a new plain connection each"),
    **_put_rows("relay_put", "64 kept connections"),
    "relay_put_lone_p50_ms": "median latency of a single client, ms",
    **_proxy_rows("relay_nginx", "nginx"),
    **_proxy_rows("relay_haproxy", "HAProxy"),
    "relay_idle_kib": "memory per idle TLS connection, KiB",
    "relay_dns_qps": "DNS answers per second, 2,000 names",
    "relay_dns_cpu_us": "… server CPU per answer, µs",
    "endpoints_count": "endpoints",
    "endpoints_duration_s": "length of the run, s",
    "endpoints_acknowledged": "acknowledged PUTs",
    "endpoints_lost": "… packets missing from a node at the end",
    "endpoints_resumed_percent": "… with a resumed TLS session, %",
    "endpoints_p50_ms": "… median latency, ms",
    "endpoints_p99_ms": "… p99 latency, ms",
    "endpoints_max_ms": "… maximum latency, ms",
    "endpoints_failed": "attempts that failed and were retried",
    "endpoints_elections": "elections",
    "endpoints_entries_s": "log entries per second",
    "endpoints_cpu_percent": "CPU of all nodes together, % of a core",
    "endpoints_peak_connections": "peak connections of one node",
    "endpoints_memory_mib": "peak memory of one node, MiB",
    "dns_hot_qps": "answers per second, 10,000 pkarr names",
    "dns_hot_cpu_us": "… server CPU per answer, µs",
    "dns_hot_nsd_qps": "the same beside NSD",
    "dns_hot_nsd_cpu_us": "… server CPU per answer, µs",
    "dns_million_qps": "answers per second, a million names at random, warm page cache",
    "dns_million_cpu_us": "… server CPU per answer, µs",
    "dns_million_start_ms": "… startup until the first answer, ms",
    "dns_million_memory_mib": "… anonymous memory, MiB",
    "dns_million_start_of_10000_ms": "… startup compared with 10,000 names, ms",
    "dns_million_major_faults": "… major page faults",
    "dns_million_cold_qps": "answers per second right after a start with a cold page cache",
    "dns_million_cold_major_faults": "… major page faults",
    "dns_million_cold_start_ms": "… startup until the first answer, ms",
    "dns_writes_qps": "answers per second during 300 commits per second",
    "dns_writes_cpu_us": "… server CPU per answer, µs",
    "dns_writes_p99_ms": "… p99 latency at 20,000 queries per second, ms",
    "dns_writes_lost": "… queries without an answer",
    "dns_flood_qps": "answers per second for names that don't exist",
    "dns_flood_cpu_us": "… server CPU per answer, µs",
    "dns_flood_others_p99_ms": "… p99 latency of other clients meanwhile, ms",
    "dns_flood_others_lost": "… their queries without an answer",
    "dns_cookies_qps": "answers per second with DNS cookies",
    "dns_cookies_cpu_us": "… server CPU per answer, µs",
    "dns_cookies_first_qps": "… to first queries, which Knot answers with nothing but its cookie",
    "dns_cookies_first_cpu_us": "… server CPU per answer, µs",
    "dns_workers_qps": "answers per second by two workers, if the load runs on the same two cores",
    "dns_workers_cpu_us": "… server CPU per answer, µs",
    "dns_workers_scale": "… and if each had a core of its own: speedup over one worker, from CPU per answer",
    "dns_signed_qps": "answers per second from a signed origin, beside `onlinesign`",
    "dns_signed_cpu_us": "… server CPU per answer, µs",
    "dns_signed_new_cpu_us": "… with a new signature each, µs",
    "dns_zone_qps": "answers per second from a zone of 100,000 names",
    "dns_zone_cpu_us": "… server CPU per answer, µs",
    "dns_signed_zone_qps": "answers per second from a signed zone of 10,000 names",
    "dns_signed_zone_cpu_us": "… server CPU per answer, µs",
    "dns_signed_zone_nxdomain_qps": "… for names that don't exist there",
    "dns_signed_zone_nxdomain_cpu_us": "… server CPU per answer, µs",
    "put_1node_rps": "PUTs per second, one node, 64 connections",
    "put_1node_cpu_us": "… CPU of all nodes per PUT, µs",
    "put_1node_p50_ms": "… median latency, ms",
    "put_1node_p99_ms": "… p99 latency, ms",
    "put_1node_lone_p50_ms": "a single client, one node, median latency, ms",
    "put_1node_lone_p99_ms": "… p99 latency, ms",
    "put_3node_rps": "PUTs per second, three nodes, 64 connections",
    "put_3node_cpu_us": "… CPU of all nodes per PUT, µs",
    "put_3node_p50_ms": "… median latency, ms",
    "put_3node_p99_ms": "… p99 latency, ms",
    "put_3node_lone_p50_ms": "a single client, three nodes, median latency, ms",
    "put_3node_lone_p99_ms": "… p99 latency, ms",
    "put_3node_follower_rps": "PUTs per second to a follower of three, which forwards them",
    "put_3node_follower_cpu_us": "… CPU of all nodes per PUT, µs",
    "put_3node_follower_p50_ms": "… median latency, ms",
    "put_3node_follower_p99_ms": "… p99 latency, ms",
    "put_3node_follower_lone_p50_ms": "… a single client, median latency, ms",
    "put_3node_follower_lone_p99_ms": "… p99 latency, ms",
    "kv_get_stale_rps": "stale reads of a key per second, one node",
    "kv_get_stale_cpu_us": "… server CPU per read, µs",
    "kv_get_linearizable_rps": "linearizable reads of a key per second, one node",
    "kv_get_linearizable_cpu_us": "… server CPU per read, µs",
    "kv_scan_100_stale_rps": "stale scans of 100 keys per second, one node",
    "kv_scan_100_stale_cpu_us": "… server CPU per scan, µs",
    "net_round_trips": "round trips per second between members, one at a time",
    "net_round_trips_quic": "… by QUIC alone",
    "net_pipelined_round_trips": "round trips per second between members, 64 in flight",
    "net_pipelined_round_trips_quic": "… by QUIC alone",
    "net_throughput_mb": "MB per second between members",
    "net_throughput_mb_quic": "… by QUIC alone",
    "snapshot_1m_s": "until it is installed and durable, s",
    "snapshot_1m_mb_s": "… MB per second",
    "snapshot_1m_sender_mib": "… extra memory of the sender, MiB",
    "snapshot_1m_receiver_mib": "… extra memory of the receiver, MiB",
    "snapshot_1m_dns_ms": "… slowest DNS answer of the sender meanwhile, ms",
    "backup_1m_s": "`aspen cluster backup`, s",
    "backup_1m_mb": "… size of the file, MB",
    "backup_1m_node_mib": "… extra memory of the node, MiB",
    "backup_1m_dns_ms": "… median DNS answer meanwhile, ms",
    "backup_1m_put_ms": "… median PUT meanwhile, ms",
    "backup_1m_verify_s": "`verify`, s",
    "backup_1m_restore_s": "`restore`, s",
}

SIZE: Final = "size"
SIZE_TITLE: Final = "Ten times the size"
SIZE_NOTE: Final = """\
Each operation at N and at ten times N (`python -m bench.size`), on one node unless said otherwise, while a
client reads one key and another writes one all the while. Memory is by how much the node had grown at most,
at N → at 10 N, and in parentheses what of it stayed. `get` and `put` are median waits in ms, on the idle node
→ during the operation at 10 N. The longest wait is that of either at 10 N: if all others were stopped once,
it shows there and not in the medians."""
SIZE_MEANS: Final = {
    "names_import": "import of N names with 3,900 A records each",
    "update_add": "one DNS UPDATE adds N A records at one name",
    "update_add_3nodes": "… with three nodes",
    "update_delete": "one DNS UPDATE deletes N single records of a name with 3,900",
    "record_add": "one record added to a name that has N",
    "names_touch": "one HTTP request adds a record to N names with 3,900 each",
    "zone_import": "import of a zone of N records",
    "zone_export": "… its export",
    "zone_axfr": "… its transfer (AXFR)",
    "comments_import": "import of a file with N lines of comment",
    "watches": "N watchers are told of 20 changes",
    "kv_import": "import of N keys, with values of 100 bytes",
    "kv_count": "… counting them (`kv scan --count`)",
    "kv_export": "… their export",
    "backup": "… a backup of the node that holds them",
    "kv_delete": "… their deletion by prefix",
    "lease_revoke": "a lease with N keys is revoked, until all are deleted",
    "leases_grant": "N keys are put with a lease each",
    "leases_end": "… all leases expire at once, until all keys are deleted",
    "zones_set": "`record set`, with N zones",
    "zones_list": "… the list of all zones",
    "zones_udp": "… queries by UDP in a second of the worker's time, zones at random; memory of the worker",
}

LOWER_IS_BETTER: Final = ("_ms", "_s", "_mib", "_kib", "_us", "_bytes", "_faults")
HEAD: Final = ("| | Aspen | compared with | ratio (above 1 is better) |", "|---|---|---|---|")
WIDTH: Final = 1_160
ROW: Final = 26
LEFT: Final = 610
RIGHT: Final = 90


def compared(said: dict[str, Any]) -> list[dict[str, Any]]:
    """Returns the figures that have a ratio to another program's, in the order of the page."""
    figures = [each for name in SECTIONS for each in section(said, name)]
    return [each for each in figures if each.get("peer_name") in PEERS and has_ratio(each)]


def meaning_of(name: str) -> str:
    """Returns the label of a figure's row. Raises `KeyError` if it has none."""
    if renewal := RENEWAL_FIGURE.fullmatch(name):
        return RENEWAL_MEANS[renewal["part"]].format(rate=renewal["rate"])
    return MEANS[name]


def has_ratio(each: dict[str, Any]) -> bool:
    return bool(each["aspen"] and each.get("peer"))


def section(said: dict[str, Any], name: str) -> list[dict[str, Any]]:
    place = {figure: number for number, figure in enumerate(MEANS)}
    found = [each for each in said["figures"] if each["bench"] == name]
    return sorted(found, key=lambda each: place.get(each["name"], 0))


def factor(each: dict[str, Any]) -> float:
    """Returns the ratio to the peer, inverted where lower is better, so that above 1 always favours Aspen."""
    ratio: float = each["aspen"] / each["peer"]
    return 1 / ratio if each["name"].endswith(LOWER_IS_BETTER) else ratio


def svg(said: dict[str, Any]) -> str:
    """Bars to the right of the middle line are better than the peer, on a logarithmic scale."""
    rows = compared(said)
    widest = max([2.0, *(max(factor(each), 1 / factor(each)) for each in rows)])
    middle = LEFT + (WIDTH - LEFT - RIGHT) / 2
    scale = (WIDTH - LEFT - RIGHT) / 2 / math.log(widest)
    height = ROW * len(rows) + 60
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" role="img" '
        'font-family="sans-serif" font-size="13">',
        "<title>Aspen beside its peers</title>",
        f'<rect width="{WIDTH}" height="{height}" fill="#fff"/>',
        f'<text x="{middle}" y="20" text-anchor="middle">worse than the peer │ better</text>',
    ]
    for number, each in enumerate(rows):
        y = 36 + number * ROW
        end = middle + math.log(factor(each)) * scale
        left, width = min(middle, end), abs(end - middle)
        color = "#2a7f62" if end >= middle else "#b3543a"
        label = escape(f"{meaning_of(each['name'])} ({each['peer_name']})")
        parts += [
            f'<text x="{LEFT - 8}" y="{y + 14}" text-anchor="end">{label}</text>',
            f'<rect x="{left:.1f}" y="{y}" width="{width:.1f}" height="{ROW - 8}" fill="{color}"/>',
            f'<text x="{WIDTH - RIGHT + 8}" y="{y + 14}">{factor(each):.2f}</text>',
        ]
    parts.append(f'<line x1="{middle}" y1="28" x2="{middle}" y2="{height - 16}" stroke="#333"/>')
    return "\n".join([*parts, "</svg>"]) + "\n"


def table(said: dict[str, Any]) -> str:
    by_name = {each["name"]: each for each in said["figures"]}
    result = [_row(by_name[name], meaning) for name, meaning in SUMMARY.items() if name in by_name]
    plot = ["![Aspen beside its peers](performance.svg)", ""] if compared(said) else []
    parts = [*HEAD, *result, "", f"Measured on {said['machine']}.", "", "## All figures", "", *plot]
    for name, title in SECTIONS.items():
        if rows := section(said, name):
            parts += [f"### {title}", "", *_measured_on(rows), *section_table(name, rows), ""]
    if rows := section(said, SIZE):
        parts += [f"### {SIZE_TITLE}", "", *_measured_on(rows), SIZE_NOTE, "", *size_table(rows), ""]
    return "\n".join(parts[:-1])


def section_table(name: str, figures: list[dict[str, Any]]) -> list[str]:
    if name == "storm":
        return storm_table(figures)
    if name == "endpoints":
        rows = [f"| {meaning_of(each['name'])} | {_figure(each['aspen'])} |" for each in figures]
        return ["| | Aspen |", "|---|---|", *rows]
    return [*HEAD, *(_row(each, meaning_of(each["name"])) for each in figures)]


def storm_table(figures: list[dict[str, Any]]) -> list[str]:
    """Returns a column for each target. A cell is empty if there was nothing to measure."""
    shown = {each["name"]: _figure(each["aspen"]) for each in figures}
    rows = [f"| | {' | '.join(STORM_TARGETS.values())} |", "|---|---|---|"]
    for name, meaning in STORM_MEANS.items():
        cells = [shown.get(f"storm_{target}_{name}", "") for target in STORM_TARGETS]
        rows.append(f"| {meaning} | {' | '.join(cells)} |")
    return rows


def _measured_on(rows: list[dict[str, Any]]) -> list[str]:
    """If it wasn't together with the others."""
    return [f"Measured on {rows[0]['machine']}.", ""] if "machine" in rows[0] else []


def size_table(figures: list[dict[str, Any]]) -> list[str]:
    """A row for each operation."""
    by_name = {each["name"].removeprefix("size_"): each for each in figures}
    rows = [
        "| | N | at N | at 10 N | memory, MiB | `get` | `put` | longest wait |",
        "|---|---|---|---|---|---|---|---|",
    ]
    for name, meaning in SIZE_MEANS.items():
        took = by_name.get(f"{name}_s") or by_name.get(f"{name}_rate")
        if took is None:
            continue
        shown = _seconds if f"{name}_s" in by_name else _rate
        most, stays = by_name[f"{name}_mib"], by_name[f"{name}_stays_mib"]
        memory = f"{most['peer']:.0f} → {most['aspen']:.0f} ({stays['aspen']:.0f})"
        waits = [by_name[f"{name}_{kind}_ms"] for kind in ("get", "put")]
        medians = [f"{_wait(each['peer'])} → {_wait(each['aspen'])}" for each in waits]
        longest = [by_name[f"{name}_{kind}_longest_ms"]["aspen"] for kind in ("get", "put")]
        worst_s = None if None in longest else max(longest) / 1e3
        cells = [meaning, f"{int(took['peer_name']):,}", shown(took["peer"]), shown(took["aspen"]), memory]
        rows.append(f"| {' | '.join([*cells, *medians, _seconds(worst_s)])} |")
    return rows


def _seconds(value: float | None) -> str:
    if value is None:
        return "failed"
    return (
        f"{value:.1f} s"
        if value >= 1
        else f"{value * 1e3:.0f} ms"
        if value >= 0.01
        else f"{value * 1e3:.1f} ms"
    )


def _rate(value: float | None) -> str:
    return "failed" if value is None else f"{value:,.0f}"


def _wait(value: float | None) -> str:
    return "none" if value is None else f"{value:.1f}" if value < 10 else f"{value:,.0f}"


def _row(each: dict[str, Any], meaning: str) -> str:
    start = f"| {meaning} | {_figure(each['aspen'])} |"
    if not each.get("peer") and each.get("peer_name") not in PEERS:
        return f"{start} | |"
    start += f" {_figure(each['peer'])} ({each['peer_name']}) |"
    return f"{start} {factor(each):.2f} |" if has_ratio(each) else f"{start} |"


def _figure(value: float | None) -> str:
    if value is None:
        return "failed"
    return f"{value:,.0f}" if value >= 100 or value == int(value) else f"{value:.2f}"


def written(page: str, said: dict[str, Any]) -> str:
    """The page with its figures exchanged."""
    before, rest = page.split(BEGIN)
    return f"{before}{BEGIN}\n\n{table(said)}\n\n{END}{rest.split(END)[1]}"


def merged(said: dict[str, Any], kept: dict[str, Any]) -> dict[str, Any]:
    """What was said, and before it the figures kept of benchmarks that it lacks. If it has only some, the
    machine of the others stays that of the page."""
    new = {each["bench"] for each in said["figures"]}
    old = [each for each in kept["figures"] if each["bench"] not in new]
    if not old:
        return said
    figures = [{**each, "machine": said["machine"]} for each in said["figures"]]
    return {"machine": kept["machine"], "figures": old + figures}


def main() -> None:
    said = json.loads(Path(sys.argv[1]).read_text("utf-8"))
    if FIGURES.exists():
        said = merged(said, json.loads(FIGURES.read_text("utf-8")))
    FIGURES.write_text(json.dumps(said, indent=2) + "\n", "utf-8")
    PLOT.write_text(svg(said), "utf-8")
    PAGE.write_text(written(PAGE.read_text("utf-8"), said), "utf-8")


if __name__ == "__main__":
    main()
