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
from bench.load import figure_text
from bench.size_figures import Measured, Sample, Wait
from bench.size_operations import stages
from bench.traffic import Certificate

pytestmark = pytest.mark.usefixtures("empty_folder_and_environment")

SMALL = Measured(0.06, 2.0, 1.0, (Wait(2.0, 20.0), Wait(3.0, 30.0)))
LARGE = Measured(0.4, 12.0, 3.0, (Wait(4.0, 400.0), Wait(25.0, 410.0)))


@pytest.fixture
def report():
    return json.loads(plots.FIGURES.read_text("utf-8"))


def size_figures(name: str, unit: str, large: Measured) -> list[dict]:
    lines = size.lines(f"size_{name}", unit, 390, SMALL, large, (Wait(1.0, 2.0), Wait(2.0, 3.0)))
    return [{"bench": "size", **each} for each in map(figure, lines) if each is not None]


def test_figures_are_parsed_from_benchmark_output():
    compared = {"name": "put_3", "aspen": 3000.0, "peer": 1500.5, "peer_name": "etcd"}
    assert figure("bench: put_3 aspen=3000 peer=1500.5 (etcd) ratio=2.00") == compared
    assert figure("bench: snapshot_mb_s aspen=81.5 (900 MB)") == {"name": "snapshot_mb_s", "aspen": 81.5}
    assert figure("# skipped: knot is not installed") is None


@pytest.mark.parametrize(("name", "ratio"), [("put_rps", "2.00"), ("put_p50_ms", "0.50")])
def test_printed_ratio_above_one_favors_aspen(name, ratio):
    assert figure_text(name, 4, 2, "etcd") == f"{name} aspen=4 peer=2 (etcd) ratio={ratio}"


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


def test_every_operation_has_two_sizes():
    operations = [operation for stage in stages(500_000) for operation in stage.operations]
    assert all(operation.counts[1] == 10 * operation.counts[0] for operation in operations)
    took, *_ = size_figures("update_add", "s", LARGE)
    assert (took["name"], took["aspen"], took["peer"]) == ("size_update_add_s", 0.4, 0.06)
    took, *_ = size_figures("update_add", "s", LARGE._replace(took=None))
    assert took["aspen"] is None


def test_page_needs_all_its_results(report):
    assert plots.missing_results(report) == []
    assert not any("machine" in each for each in report["figures"]), "a result is from another run"
    figures = plots.by_name(report)
    report["figures"].remove(figures["requests_put_3_rps"])
    figures["snapshot_1m_s"]["aspen"] = None
    assert plots.missing_results(report) == ["requests_put_3_rps", "snapshot_1m_s"]


def test_rerun_replaces_a_whole_benchmark_and_is_named(report):
    rows = [each | {"aspen": 7.0} for each in report["figures"] if each["bench"] == "requests"]
    results = plots.merged(report, {"machine": "64 cores", "figures": rows})
    assert plots.by_name(results) == plots.by_name(report) | {each["name"]: each for each in rows}
    assert "`requests` ran separately, on 64 cores." in plots.update_page(
        plots.PAGE.read_text("utf-8"), results
    )
    assert "requests_put_rps" in plots.missing_results(
        plots.merged(report, {"machine": "", "figures": rows[-1:]})
    )
    whole_run = {"machine": "64 cores", "figures": report["figures"]}
    assert plots.merged(results, whole_run) == whole_run


@pytest.mark.parametrize(
    ("line", "row"),
    [
        ("a_rps aspen=3000 peer=1500 (etcd) ratio=2", "| A | 3,000 | 1,500 | 2.00 |"),
        ("a_s aspen=4.25 peer=2.125 (knot) ratio=2", "| A | 4.25 | 2.12 | 0.50 |"),
        ("a_failed_percent aspen=0 peer=80 (knot) ratio=-", "| A | 0 | 80 |  |"),
        ("a_failed aspen=2 peer=8 (etcd) ratio=0.25", "| A | 2 | 8 | 4.00 |"),
        ("a_s aspen=9.50", "| A | 9.5 |"),
    ],
)
def test_ratio_above_one_favors_aspen(line, row):
    result = figure(f"bench: {line}")
    assert plots.table({result["name"]: "A"}, {result["name"]: result}).splitlines()[-1] == row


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


def test_plot_bars_show_the_ratio_to_the_peer(report):
    chart = ElementTree.fromstring(plots.svg(report))
    axis = float(chart.find(".//{*}line").get("x1"))
    starts_left = [float(bar.get("x")) < axis for bar in chart.findall(".//{*}rect[@x]")]
    assert starts_left == [plots.factor(plots.by_name(report)[name]) < 1 for name in plots.BARS]


def test_performance_page_and_readme_match_the_recorded_figures(report):
    page = plots.PAGE.read_text("utf-8")
    assert plots.update_page(page, report) == page, (
        "run python scripts/plots.py docs/explanation/performance.json"
    )
    assert plots.PLOT.read_text("utf-8") == plots.svg(report)
    readme = plots.README.read_text("utf-8")
    assert plots.headline_table(plots.by_name(report)) in readme
