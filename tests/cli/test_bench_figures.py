"""Tests for the benchmarks' statistics, and for the plots and tables that scripts/plots.py generates."""

import json
import math
import re
import sys
from concurrent.futures import Future
from xml.etree import ElementTree

import pytest

from tests.support.cli.documented import ROOT

sys.path += [str(ROOT), str(ROOT / "scripts")]

import plots

from bench import endpoints, proxies, relay, storm
from bench import size_figures as size
from bench.__main__ import figure
from bench.size_figures import Measured, Sample, Wait
from bench.size_operations import stages
from bench.traffic import Certificate

SMALL = Measured(0.06, 2.0, 1.0, (Wait(2.0, 20.0), Wait(3.0, 30.0)))
LARGE = Measured(0.4, 12.0, 3.0, (Wait(4.0, 400.0), Wait(25.0, 410.0)))


def size_figures(name: str, unit: str, large: Measured) -> list[dict]:
    lines = size.lines(f"size_{name}", unit, 390, SMALL, large, (Wait(1.0, 2.0), Wait(2.0, 3.0)))
    return [{"bench": "size", **each} for each in map(figure, lines) if each is not None]


def test_figures_are_parsed_from_benchmark_output():
    compared = {"name": "put_3", "aspen": 3000.0, "peer": 1500.5, "peer_name": "etcd"}
    assert figure("bench: put_3 aspen=3000 peer=1500.5 (etcd) ratio=2.00") == compared
    assert figure("bench: snapshot_mb_s aspen=81.5 (900 MB)") == {"name": "snapshot_mb_s", "aspen": 81.5}
    assert figure("# skipped: knot is not installed") is None


def test_in_flight_and_unanswered_requests_count_as_waiting():
    gets = [size.read_sample(f"get {each}") for each in ("1 0.002", "2 0.5", "3 0.004", "4 0.006")]
    assert size.waited(gets, "get", 2.4, 3.5) == pytest.approx((252, 500))
    assert size.waited(gets, "get", 3.2, 3.3) == pytest.approx((6, 6)), (
        "the next request counts if none overlaps"
    )
    assert size.waited(gets, "get", 4.1, 5.0) is size.waited(gets, "put", 0.0, 5.0) is None
    unanswered = size.unanswered([*gets, Sample("node", 5.0, 100.0)], 10.0)
    assert unanswered == [("get", 4.006, pytest.approx(5.994))]
    both_kinds = [*gets, Sample("put", 2.5, 1.0)]
    assert size.answered_since(both_kinds, 2.2)
    assert not size.answered_since(both_kinds, 2.7), "this write was sent earlier"


def test_memory_growth_is_relative_to_the_baseline():
    samples = [Sample("node", at, mib * 1024.0) for at, mib in enumerate((1, 2, 8, 3), 1)]
    assert size.grown([*samples, Sample("worker", 3.5, 99_999.0)], "node", 2.5) == (6.0, 1.0)
    assert size.grown(samples, "node", 3.5) == size.grown(samples, "worker", 2.5) == (0.0, 0.0)


def test_every_operation_has_two_sizes_and_a_table_row():
    operations = [operation for stage in stages(500_000) for operation in stage.operations]
    assert sorted(operation.name for operation in operations) == sorted(plots.SIZE_LABELS)
    assert all(operation.counts[1] == 10 * operation.counts[0] for operation in operations)
    *_, row = plots.size_table(size_figures("update_add", "s", LARGE))
    assert row.startswith("| Add N A records to a name in one DNS UPDATE | 390 |")
    assert row.endswith("| 390 | 60 ms | 400 ms | 2 → 12 (3) | 1.0 → 4.0 | 2.0 → 25 | 410 ms |")
    *_, row = plots.size_table(size_figures("update_add", "s", LARGE._replace(took=None)))
    assert "| 60 ms | failed | 2 → 12 (3) |" in row
    *_, row = plots.size_table(size_figures("zones_udp", "rate", size.FAILED))
    assert row.endswith("| 0 | failed | 2 → 0 (0) | 1.0 → none | 2.0 → none | failed |")


def test_partial_results_are_merged_with_earlier_ones():
    previous = {"machine": "two", "figures": [{"bench": "put", "name": "put_1node_rps", "aspen": 1.0}]}
    both = plots.merged({"machine": "four", "figures": size_figures("update_add", "s", LARGE)}, previous)
    assert (both["machine"], both["figures"][0]) == ("two", previous["figures"][0])
    assert {each["machine"] for each in both["figures"][1:]} == {"four"}
    assert "Measured on four." in plots.table(both)
    assert plots.merged(both, both) == both


def test_every_relay_workload_has_rows():
    names = {f"{each.prefix}_{figure}" for each in relay.WORKLOADS.values() for figure in each.figures}
    assert names <= plots.LABELS.keys()


def test_signing_has_rows_for_any_size():
    line = "bench: signing_2000_to_nsec3_s aspen=4.00 peer=2.00 (knot) ratio=2.00"
    table = plots.table({"machine": "two", "figures": [{"bench": "signing", **figure(line)}]})
    assert re.search(r"\| Switch 2,000 records to NSEC3: time \(s\) \|.*\(Knot\) \| 0.50 \|", table)


def test_zero_has_no_ratio():
    line = "bench: relay_renewal_resumed_percent aspen=100 peer=0 (iroh-dns-server) ratio=-"
    report = {"machine": "two", "figures": [{"bench": "relay", **figure(line)}]}
    assert "resumed sessions (%) | 100 | 0 (iroh-dns-server) | |" in plots.table(report)
    assert plots.compared(report) == []


def test_storm_table_has_a_column_per_target():
    lines = ["bench: storm_leader_3x_recovery_s aspen=failed", "bench: storm_all_3x_recovery_s aspen=0.40"]
    rows = plots.storm_table([figure(line) for line in lines])
    assert "| Recovery time after the storm (s) | failed | 0.40 |" in rows


def test_utls_and_the_peer_appear_beside_aspen():
    peer = "peer=70 (iroh-dns-server) ratio=1"
    figures = [
        {"bench": "storm", **figure(f"bench: storm_single_10x_retries aspen=80 {peer}")},
        {"bench": "storm", **figure(f"bench: utls_storm_single_10x_retries aspen=90 {peer}")},
        {"bench": "relay", **figure(f"bench: utls_relay_tls_rps aspen=35 {peer}")},
    ]
    report = {"machine": "two", "figures": figures}
    assert "| Failed attempts | 80 | 70 | 90 |" in plots.table(report)
    assert "PUTs per second, with utls | 35 | 70 (iroh-dns-server) | 0.50 |" in plots.table(report)
    assert plots.compared(report) == figures[2:]


def test_extrapolated_rate_is_limited_by_the_node():
    assert [relay.extrapolated_rps(cores, 100, 700) for cores in (4, 8, 16)] == [5_000, 10_000, 10_000]


def test_recovery_needs_a_streak_of_fast_probes():
    latencies_s = [0.01, 0.01, 0.01, math.inf, 0.01, 1.5, *[0.01] * storm.RECOVERED_ROUNDS]
    rounds = []
    for at_s, latency_s in enumerate(latencies_s):
        probe = Future()
        probe.set_result(latency_s)
        rounds.append(storm.Round(at_s, {"put": [probe]}))
    assert storm.recovery_s(rounds, storm_s=2) == 4
    assert storm.recovery_s(rounds[:-1], storm_s=2) is None


def test_leader_is_killed_within_the_last_period():
    assert 300 < endpoints.kill_time_s(600, period_s=300) < 600


@pytest.mark.parametrize("name", proxies.COMMANDS)
def test_shipped_proxy_configuration_moves_to_loopback(tmp_path, name):
    *_, config = proxies.COMMANDS[name](tmp_path, 1001, 1002, Certificate.create(tmp_path))
    text = (tmp_path / config).read_text("utf-8")
    assert re.findall(r"^ *(?:listen|bind) (\S+)", text, re.MULTILINE) == ["127.0.0.1:1001"]


def test_plot_bars_show_the_ratio_to_the_peer():
    figures = [
        {"bench": "put", "name": "put_3node_rps", "aspen": 3000.0, "peer": 1500.0, "peer_name": "etcd"},
        {"bench": "dns", "name": "dns_million_start_ms", "aspen": 50.0, "peer": 100.0, "peer_name": "knot"},
        {"bench": "dns", "name": "dns_zone_qps", "aspen": 1.0, "peer": 4.0, "peer_name": "knot"},
        {"bench": "dns", "name": "dns_writes_p99_ms", "aspen": 1.0, "peer": 2.0, "peer_name": "target"},
        {"bench": "snapshot", "name": "snapshot_1m_s", "aspen": 9.5},
    ]
    report = {"machine": "2 shared cores", "figures": figures}
    assert [plots.factor(each) for each in plots.compared(report)] == [2.0, 0.25, 2.0]
    bars = [
        float(bar.get("x")) for bar in ElementTree.fromstring(plots.svg(report)).findall(".//{*}rect[@x]")
    ]
    assert bars[0] == bars[2] > bars[1]  # the second bar starts left of the axis
    page = plots.update_page(plots.PAGE.read_text("utf-8"), report)
    assert "| Time until the snapshot is installed and durable (s) | 9.50 |" in page
    assert plots.update_page(page, report) == page


def test_performance_page_and_readme_match_the_recorded_figures():
    report = json.loads(plots.FIGURES.read_text("utf-8"))
    page = plots.PAGE.read_text("utf-8")
    assert plots.update_page(page, report) == page, (
        "run python scripts/plots.py docs/explanation/performance.json"
    )
    assert plots.PLOT.read_text("utf-8") == plots.svg(report)
    named = {each["name"]: [each["aspen"], each.get("peer")] for each in report["figures"]}
    readme = (ROOT / "README.md").read_text("utf-8")
    shown = re.findall(r"\| (\d[\d,]{2,})(?:, durable)? \([\w-]+: ([\d,]+\d)", readme)
    names = ("relay_tls_rps", "relay_put_rps", "dns_million_qps", "put_3node_rps")
    for name, row in zip(names, shown, strict=True):
        assert [float(number.replace(",", "")) for number in row] == pytest.approx(named[name], rel=0.02)
