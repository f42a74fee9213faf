"""What `python -m bench.size` makes of measurements, and the table that scripts/plots.py makes of them."""

import sys
from pathlib import Path

import pytest

sys.path.append(str(Path(__file__).parents[2]))
sys.path.append(str(Path(__file__).parents[2] / "scripts"))

import plots

from bench.__main__ import figure
from bench.size_figures import (
    FAILED,
    Measured,
    Sample,
    Wait,
    answered_since,
    grown,
    lines,
    read_sample,
    unanswered,
    waited,
)
from bench.size_operations import stages

GETS = [
    Sample("get", 1.0, 0.002),
    Sample("get", 2.0, 0.5),
    Sample("get", 3.0, 0.004),
    Sample("get", 4.0, 0.006),
]


def test_a_line_of_the_client_is_a_sample():
    assert read_sample("put 12.5 0.25") == Sample("put", 12.5, 0.25)


def test_what_was_under_way_counts_as_waiting():
    assert waited(GETS, "get", 2.4, 3.5) == Wait(pytest.approx(252), pytest.approx(500))
    assert waited(GETS, "get", 3.2, 3.3) == Wait(pytest.approx(6), pytest.approx(6)), "the next one"
    assert waited(GETS, "get", 4.1, 5.0) is None
    assert waited(GETS, "put", 0.0, 5.0) is None


def test_a_request_without_an_answer_has_waited_since_the_one_before():
    assert unanswered([*GETS, Sample("node", 5.0, 100.0)], 10.0) == [
        Sample("get", 4.006, pytest.approx(5.994))
    ]


def test_a_node_answers_again_when_both_kinds_of_request_are_answered():
    samples = [*GETS, Sample("put", 2.5, 1.0)]
    assert answered_since(samples, 2.2)
    assert not answered_since(samples, 2.7), "this write was sent before"


def test_memory_is_compared_with_what_it_was_before():
    samples = [
        Sample("node", at, kib) for at, kib in ((1.0, 1024.0), (2.0, 2048.0), (3.0, 8192.0), (4.0, 3072.0))
    ]
    assert grown([*samples, Sample("worker", 3.5, 99_999.0)], "node", 2.5) == (6.0, 1.0)
    assert grown(samples, "node", 3.5) == (0.0, 0.0), "it has shrunk"
    assert grown(samples, "worker", 2.5) == (0.0, 0.0)


SMALL = Measured(0.06, 2.0, 1.0, (Wait(2.0, 20.0), Wait(3.0, 30.0)))
LARGE = Measured(0.4, 12.0, 3.0, (Wait(4.0, 400.0), Wait(25.0, 410.0)))
IDLE = (Wait(1.0, 2.0), Wait(2.0, 3.0))


def told(name: str, unit: str, large: Measured) -> list[dict[str, object]]:
    found = [figure(line) for line in lines(f"size_{name}", unit, 390, SMALL, large, IDLE)]
    return [{"bench": "size", **each} for each in found if each is not None]


def test_an_operation_is_a_row_of_the_page():
    _, _, row = plots.size_table(told("update_add", "s", LARGE))
    assert row == (
        "| one DNS UPDATE adds N A records at one name | 390 | 60 ms | 400 ms | 2 → 12 (3) "
        "| 1.0 → 4.0 | 2.0 → 25 | 410 ms |"
    )


def test_what_failed_is_shown_as_failed():
    _, _, row = plots.size_table(told("update_add", "s", LARGE._replace(took=None)))
    assert "| 60 ms | failed | 2 → 12 (3) |" in row
    _, _, row = plots.size_table(told("zones_udp", "rate", FAILED))
    assert row.endswith("| 0 | failed | 2 → 0 (0) | 1.0 → none | 2.0 → none | failed |")


def test_every_operation_has_its_row():
    names = [operation.name for stage in stages(100_000) for operation in stage.operations]
    assert sorted(names) == sorted(plots.SIZE_MEANS)


def test_each_operation_is_done_at_ten_times_its_size():
    for stage in stages(500_000):
        for operation in stage.operations:
            small, large = operation.counts
            assert large == 10 * small, operation.name


def test_figures_of_some_benchmarks_leave_those_of_others():
    kept = {"machine": "two", "figures": [{"bench": "put", "name": "put_1node_rps", "aspen": 1.0}]}
    said = {"machine": "four", "figures": told("update_add", "s", LARGE)}
    both = plots.merged(said, kept)
    assert both["machine"] == "two"
    assert both["figures"][0] == kept["figures"][0]
    assert {each["machine"] for each in both["figures"][1:]} == {"four"}
    assert "Measured on four." in plots.table(both)
    assert plots.merged(both, both) == both
