"""The benchmark of resolver traffic: its queries, and its rows against real servers."""

import os
import re
from collections import Counter

import pytest

from bench import mix
from bench.__main__ import figure
from bench.dns_load import LOAD_CORE, SERVER_CORE, Figures
from bench.mix_traffic import MIX, Traffic
from bench.traffic import Installation
from tests.support import REPOSITORY
from tests.support.programs import require


def test_queries_follow_the_shares():
    queries = Traffic(hosts=10, seed=1).queries(MIX, 10_000, random_case=False)
    percent = {rrtype: count / 100 for rrtype, count in Counter(each.rrtype for each in queries).items()}
    assert percent == pytest.approx({"A": 70, "HTTPS": 20, "MX": 5, "PTR": 5}, abs=1.5)
    assert all(each.name.islower() for each in queries)


def test_one_name_has_many_spellings():
    names = {each.name for each in Traffic(hosts=1, seed=1).queries({"cname": 1}, 100, random_case=True)}
    assert len(names) > 90
    assert len({name.lower() for name in names}) == 1


def test_random_labels_never_repeat():
    traffic = Traffic(hosts=1, seed=1)
    queries = [each for _ in range(2) for each in traffic.queries({"deep": 1}, 50, random_case=False)]
    assert len({label for each in queries for label in each.name.split(".")[:2]}) == 200


def test_selected_rows_start_with_the_mix(capsys):
    assert [row.name for row in mix.parse_options(["--only=tcp,mix"]).only] == ["mix", "tcp"]
    with pytest.raises(SystemExit):
        mix.parse_options(["--only=mix,udp"])
    assert "unknown: udp" in capsys.readouterr().err


def test_table_shows_the_inverted_ratio_and_failures():
    line = mix.table_line(mix.ROWS[0], Figures(25_000, 40, lost=0.75), Figures(100_000, 8, lost=0))
    assert line == "| `mix` | The mix | 40.0 | Knot 8.0 | 0.20 | 25,000 (75 % fail) | 100,000 |"


def test_pythonpath_does_not_replace_the_measured_installation(tmp_path, monkeypatch):
    (tmp_path / "aspen").mkdir()
    (tmp_path / "aspen/__init__.py").touch()
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    assert Installation(mix.parse_options([]).aspen, workers=None).tree != tmp_path


def test_performance_page_has_every_row():
    page = (REPOSITORY / "docs/explanation/performance.md").read_text("utf-8")
    in_tables = re.findall(r"^\|[^|`]*`([\w-]+)`", page, re.MULTILINE)
    assert [row.name for row in mix.ROWS if row.name not in in_tables] == []


@pytest.mark.nightly
@pytest.mark.skipif(not {SERVER_CORE, LOAD_CORE} <= os.sched_getaffinity(0), reason="needs cores 0 and 1")
@pytest.mark.parametrize("row", mix.ROWS, ids=lambda row: row.name)
def test_row_is_measured(row, capsys):
    require(*row.setup.programs)
    mix.main([f"--only={row.name}", "--seconds=0.2", "--rounds=1", "--hosts=20", "--queries=500"])
    first, *_ = filter(None, map(figure, capsys.readouterr().out.splitlines()))
    assert first["name"].startswith(row.prefix)
    assert first["peer"] > 0
    assert first["aspen"] > 0 or row.name == "mix-eviction", "only cache hits can be absent"
