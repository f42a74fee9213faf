"""Draws the figures of `make bench` and writes them into docs/performance.md.

    python scripts/plots.py bench.json

The file is kept as docs/performance.json; docs/performance.svg and the page's tables are made of it. Of
benchmarks that are not in the file, the figures there are stay, and the page says where they were measured.
"""

from __future__ import annotations

import json
import math
import sys
from html import escape
from pathlib import Path
from typing import Any, Final

DOCS: Final = Path(__file__).parents[1] / "docs"
FIGURES: Final = DOCS / "performance.json"
PLOT: Final = DOCS / "performance.svg"
PAGE: Final = DOCS / "performance.md"
BEGIN, END = "<!-- figures: begin -->", "<!-- figures: end -->"

PEERS: Final = ("knot", "nsd", "etcd", "etcd leader", "iroh-dns-server", "TCP")
"""Programs that do the same; other figures stand beside a bound, or beside Aspen under other conditions."""

SUMMARY: Final = {
    "dns_hot_qps": "DNS answers a second, one core each",
    "dns_signed_zone_qps": "… from a signed zone",
    "dns_signed_qps": "… signed when they are asked for",
    "dns_million_start_ms": "start with a million names, ms",
    "dns_million_memory_mib": "… memory, MiB",
    "put_1node_rps": "durable writes a second, one node",
    "put_3node_rps": "… three nodes",
    "put_3node_lone_p50_ms": "… one after the other, median, ms",
    "kv_get_linearizable_rps": "linearizable reads a second by HTTP",
    "snapshot_1m_s": "a new member receives a million packets, s",
}
"""The result in ten lines."""

SECTIONS: Final = {
    "dns": "DNS over UDP",
    "put": "Writes",
    "relay": "Packets beside iroh-dns-server, which answers a PUT before it is on disk",
    "kv": "Reads of keys over HTTP, etcd's through its JSON gateway",
    "net": "Connections between nodes, beside TCP without encryption",
    "snapshot": "A snapshot of a million packets to a member",
    "backup": "A backup of a million packets",
}
MEANS: Final = {
    "relay_put_rps": "PUTs a second, one node, 64 connections",
    "relay_put_cpu_us": "… server CPU a PUT, µs",
    "relay_put_p50_ms": "… median, ms",
    "relay_put_lone_p50_ms": "… a lone client, median, ms",
    "relay_dns_qps": "DNS answers a second, 2,000 names",
    "relay_dns_cpu_us": "… server CPU an answer, µs",
    "dns_hot_qps": "answers a second, 10,000 pkarr names",
    "dns_hot_cpu_us": "… server CPU an answer, µs",
    "dns_hot_nsd_qps": "the same beside NSD",
    "dns_hot_nsd_cpu_us": "… server CPU an answer, µs",
    "dns_million_qps": "answers a second, a million names at random",
    "dns_million_cpu_us": "… server CPU an answer, µs",
    "dns_million_start_ms": "… start until the first answer, ms",
    "dns_million_memory_mib": "… memory of its own, MiB",
    "dns_million_start_of_10000_ms": "… start compared with 10,000 names, ms",
    "dns_writes_qps": "answers a second during 300 commits a second",
    "dns_writes_cpu_us": "… server CPU an answer, µs",
    "dns_writes_p99_ms": "… 99th percentile at 20,000 queries a second, ms",
    "dns_writes_lost": "… queries without an answer",
    "dns_flood_qps": "answers a second for names that don't exist",
    "dns_flood_cpu_us": "… server CPU an answer, µs",
    "dns_flood_others_p99_ms": "… 99th percentile of other clients meanwhile, ms",
    "dns_flood_others_lost": "… their queries without an answer",
    "dns_cookies_qps": "answers a second with DNS cookies",
    "dns_cookies_cpu_us": "… server CPU an answer, µs",
    "dns_cookies_first_qps": "… to first queries, which Knot answers with nothing but its cookie",
    "dns_cookies_first_cpu_us": "… server CPU an answer, µs",
    "dns_workers_qps": "answers a second by two workers, if the load runs on the same two cores",
    "dns_workers_cpu_us": "… server CPU an answer, µs",
    "dns_workers_scale": "… and if each had a core of its own: times as many as one, by CPU an answer",
    "dns_signed_qps": "answers a second from a signed origin, beside `onlinesign`",
    "dns_signed_cpu_us": "… server CPU an answer, µs",
    "dns_signed_new_cpu_us": "… with a new signature each, µs",
    "dns_zone_qps": "answers a second from a zone of 100,000 names",
    "dns_zone_cpu_us": "… server CPU an answer, µs",
    "dns_signed_zone_qps": "answers a second from a signed zone of 10,000 names",
    "dns_signed_zone_cpu_us": "… server CPU an answer, µs",
    "dns_signed_zone_nxdomain_qps": "… for names that don't exist there",
    "dns_signed_zone_nxdomain_cpu_us": "… server CPU an answer, µs",
    "put_1node_rps": "PUTs a second, one node, 64 connections",
    "put_1node_cpu_us": "… CPU of all nodes a PUT, µs",
    "put_1node_p50_ms": "… median, ms",
    "put_1node_p99_ms": "… 99th percentile, ms",
    "put_1node_lone_p50_ms": "a lone client, one node, median, ms",
    "put_1node_lone_p99_ms": "… 99th percentile, ms",
    "put_3node_rps": "PUTs a second, three nodes, 64 connections",
    "put_3node_cpu_us": "… CPU of all nodes a PUT, µs",
    "put_3node_p50_ms": "… median, ms",
    "put_3node_p99_ms": "… 99th percentile, ms",
    "put_3node_lone_p50_ms": "a lone client, three nodes, median, ms",
    "put_3node_lone_p99_ms": "… 99th percentile, ms",
    "put_3node_follower_rps": "PUTs a second to a follower of three, which forwards them",
    "put_3node_follower_cpu_us": "… CPU of all nodes a PUT, µs",
    "put_3node_follower_p50_ms": "… median, ms",
    "put_3node_follower_p99_ms": "… 99th percentile, ms",
    "put_3node_follower_lone_p50_ms": "… a lone client, median, ms",
    "put_3node_follower_lone_p99_ms": "… 99th percentile, ms",
    "kv_get_stale_rps": "stale reads of a key a second, one node",
    "kv_get_stale_cpu_us": "… server CPU a read, µs",
    "kv_get_linearizable_rps": "linearizable reads of a key a second, one node",
    "kv_get_linearizable_cpu_us": "… server CPU a read, µs",
    "kv_scan_100_stale_rps": "stale scans of 100 keys a second, one node",
    "kv_scan_100_stale_cpu_us": "… server CPU a scan, µs",
    "net_round_trips": "round trips a second between members, one after the other",
    "net_round_trips_quic": "… by QUIC alone",
    "net_pipelined_round_trips": "round trips a second between members, 64 under way",
    "net_pipelined_round_trips_quic": "… by QUIC alone",
    "net_throughput_mb": "MB a second between members",
    "net_throughput_mb_quic": "… by QUIC alone",
    "snapshot_1m_s": "until it is installed and durable, s",
    "snapshot_1m_mb_s": "… MB a second",
    "snapshot_1m_sender_mib": "… more memory of the sender, MiB",
    "snapshot_1m_receiver_mib": "… more memory of the receiver, MiB",
    "snapshot_1m_dns_ms": "… slowest DNS answer of the sender meanwhile, ms",
    "backup_1m_s": "`aspen cluster backup`, s",
    "backup_1m_mb": "… size of the file, MB",
    "backup_1m_node_mib": "… more memory of the node, MiB",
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

LOWER_IS_BETTER: Final = ("_ms", "_s", "_mib", "_us")
WIDTH, ROW, LEFT, RIGHT = 980, 26, 430, 90


def compared(said: dict[str, Any]) -> list[dict[str, Any]]:
    """Those that stand beside another program, in the order of the page."""
    return [each for name in SECTIONS for each in section(said, name) if each.get("peer_name") in PEERS]


def section(said: dict[str, Any], name: str) -> list[dict[str, Any]]:
    place = {figure: number for number, figure in enumerate(MEANS)}
    found = [each for each in said["figures"] if each["bench"] == name]
    return sorted(found, key=lambda each: place.get(each["name"], 0))


def factor(each: dict[str, Any]) -> float:
    """How many times as good as the peer, whichever way is good."""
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
        label = escape(f"{MEANS[each['name']]} ({each['peer_name']})")
        parts += [
            f'<text x="{LEFT - 8}" y="{y + 14}" text-anchor="end">{label}</text>',
            f'<rect x="{left:.1f}" y="{y}" width="{width:.1f}" height="{ROW - 8}" fill="{color}"/>',
            f'<text x="{WIDTH - RIGHT + 8}" y="{y + 14}">× {factor(each):.2f}</text>',
        ]
    parts.append(f'<line x1="{middle}" y1="28" x2="{middle}" y2="{height - 16}" stroke="#333"/>')
    return "\n".join([*parts, "</svg>"]) + "\n"


def table(said: dict[str, Any]) -> str:
    head = ["| | Aspen | beside | times as good |", "|---|---|---|---|"]
    by_name = {each["name"]: each for each in said["figures"]}
    result = [_row(by_name[name], meaning) for name, meaning in SUMMARY.items() if name in by_name]
    plot = ["![Aspen beside its peers](performance.svg)", ""] if compared(said) else []
    parts = [*head, *result, "", f"Measured on {said['machine']}.", "", "## All figures", "", *plot]
    for name, title in SECTIONS.items():
        if rows := section(said, name):
            rows_shown = [_row(each, MEANS[each["name"]]) for each in rows]
            parts += [f"### {title}", "", *_measured_on(rows), *head, *rows_shown, ""]
    if rows := section(said, SIZE):
        parts += [f"### {SIZE_TITLE}", "", *_measured_on(rows), SIZE_NOTE, "", *size_table(rows), ""]
    return "\n".join(parts[:-1])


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
    beside = (
        f"{_figure(each['peer'])} ({each['peer_name']}) | × {factor(each):.2f}" if each.get("peer") else "|"
    )
    return f"| {meaning} | {_figure(each['aspen'])} | {beside} |"


def _figure(value: float) -> str:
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
