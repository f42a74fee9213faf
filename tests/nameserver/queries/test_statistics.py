"""Counting, sampling and merging, without any I/O."""

import gc
import sys
from collections import Counter
from random import Random

import msgspec
import pytest

from aspen.dns.wire.name import name_from_text
from aspen.nameserver.queries.core.statistics import Statistics
from aspen.nameserver.queries.core.summary import (
    RANKINGS,
    Grant,
    Ranking,
    Row,
    Scope,
    Selection,
    merge,
    split_failing,
)
from aspen.nameserver.queries.core.table import Table
from aspen.nameserver.queries.core.text import ClientPrefixes
from aspen.nameserver.queries.exchange import QUERY_SUMMARY_ROWS
from aspen.nameserver.query_sampler import Thinner
from tests.support.real_node import set_limit
from tests.support.tiers import scaled

pytestmark = pytest.mark.thorough

START = 1_800_000_000
"""This is the start of an hour."""
CORP = Scope("corp.")
NXDOMAIN = 3


def query(name="www.corp", scope=CORP, qtype=1, rcode=0, client=b"\x0a\0\0\1", weight=1):
    return scope, name_from_text(name), qtype, rcode, client, weight


def counted(*queries, bits=()):
    statistics = Statistics(ClientPrefixes(*bits), START)
    statistics.add(list(queries), START)
    return statistics


def summary_of(statistics, window="5m", now_s=START, limit=QUERY_SUMMARY_ROWS, **selection):
    *_, summary = statistics.summarize(window, Selection(**selection), limit, now_s)
    return summary


def counts(ranking):
    return {row.key: row.count for row in ranking.rows}


def estimated(summary):
    return {name for name in RANKINGS if getattr(summary, name).is_estimate}


def test_small_company_is_counted_exactly():
    names = [f"host-{number}.office.example.com." for number in range(4_000)]
    queries = [query(name, client=(number % 800).to_bytes(4)) for number, name in enumerate(names)]
    statistics = counted(*queries, query(names[7], qtype=28, rcode=NXDOMAIN))
    statistics.add(queries, START + 70)
    for window in ("24h", "1h", "5m"):
        summary = summary_of(statistics, window, START + 70)
        assert counts(summary.names) == dict.fromkeys(names, 2) | {names[7]: 3}
        assert summary.failing.rows == (Row(names[7], 1, "NXDOMAIN", "10.0.0.1", "AAAA"),)
        assert counts(summary.types) == {"A": 8_000, "AAAA": 1}
        assert (summary.total, len(summary.clients.rows), estimated(summary)) == (8_001, 801, set())
    busy_steps = {point.start_s - START: point.rcodes for point in summary.series if point.rcodes}
    assert busy_steps == {0: {"NOERROR": 4_000, "NXDOMAIN": 1}, 70: {"NOERROR": 4_000}}


@pytest.mark.parametrize(("window", "end_s"), [("5m", 360), ("1h", 3_900), ("24h", 90_000)])
def test_queries_and_losses_leave_a_window_with_their_bucket(window, end_s):
    statistics = counted(query())
    statistics.add([], START, is_complete=False)
    before = summary_of(statistics, window, START + end_s - 1)
    after = summary_of(statistics, window, START + end_s)
    assert (before.total, before.since_s, estimated(before)) == (1, START, set(RANKINGS))
    assert (after.total, after.is_estimate) == (0, False)


@pytest.mark.parametrize(("back_s", "expected"), [(1, (2, False)), (10_000, (1, True))])
def test_counting_goes_on_after_the_clock_is_set_back(back_s, expected):
    statistics = counted(query())
    statistics.add([query()], START - back_s)
    summary = summary_of(statistics, now_s=START - back_s)
    assert (summary.total, summary.is_estimate) == expected


def test_restricted_reader_sees_no_trace_of_other_zones_or_views():
    alone = counted(*[query(scope=Scope("corp.", "lan", ("lan",)))] * 2)
    others = [query(f"n{number}.sub.corp", Scope("sub.corp.")) for number in range(10_000)]
    crowded = counted(*[query(scope=Scope("corp.", "lan", ("lab", "lan")))] * 2, query(), *others)
    grants = (Grant("corp.", "lan"),)
    assert estimated(summary_of(crowded)) == {"names", "failing"}
    assert summary_of(crowded, grants=grants) == summary_of(alone, grants=grants)
    without_examples = msgspec.structs.replace(summary_of(alone), names=Ranking((Row("www.corp.", 2),)))
    assert summary_of(alone, grants=grants) == without_examples
    assert summary_of(crowded, grants=grants, view="lab").total == 0
    assert [summary_of(crowded, zone="corp.", view=view).total for view in (None, "lab", "lan", "")] == [
        3,
        2,
        2,
        1,
    ]


def test_long_tail_of_names_leaves_the_leaders_their_counts():
    weights = [1 / rank for rank in range(1, 20_001)]
    names = [f"host-{rank}.cdn.example.com." for rank in Random(5).choices(range(20_000), weights, k=40_000)]
    summary = summary_of(counted(*map(query, names)), limit=10)
    assert counts(summary.names) == dict(Counter(names).most_common(10))
    assert estimated(summary) == {"names", "failing"}


def test_hour_of_an_office_has_an_exact_top_ten():
    random = Random(6)
    weights = [1 / rank for rank in range(1, 20_001)]
    statistics = counted()
    asked = Counter()
    for elapsed_s in range(0, 3_600, 300):
        names = [f"host-{rank}.cdn.example.com." for rank in random.choices(range(20_000), weights, k=9_000)]
        statistics.add(list(map(query, names)), START + elapsed_s)
        asked.update(names)
    summary = merge([summary_of(statistics, "1h", START + 3_599)], 10)
    assert (counts(summary.names), estimated(summary)) == (dict(asked.most_common(10)), set())


def test_ranking_from_an_overfull_sum_is_right_unless_it_is_marked(monkeypatch):
    set_limit(monkeypatch, "QUERY_NAME_TABLE_BYTES", 600)
    random = Random(7)
    marks = set()
    for _ in range(100):
        statistics = counted()
        asked = {"names": Counter(), "failing": Counter()}
        for elapsed_s in range(0, 3_600, 300):
            for _ in range(15):
                name = f"n{int(random.paretovariate(0.3))}."
                rcode = random.choice((0, 0, NXDOMAIN))
                statistics.add([query(name, rcode=rcode)], START + elapsed_s)
                asked["names"][name] += 1
                asked["failing"][name] += bool(rcode)
        limit = random.choice((1, 3, 10, 100))
        summary = merge([summary_of(statistics, "1h", START + 3_599)], limit)
        for title, expected in asked.items():
            ranking = getattr(summary, title)
            marks.add(ranking.is_estimate)
            assert counts(ranking).items() <= expected.items()
            if not ranking.is_estimate:
                assert list(counts(ranking).values()) == sorted(expected.values(), reverse=True)[:limit]
    assert marks == {False, True}


def test_name_has_a_usual_type_unless_it_is_often_asked_for_addresses():
    asked = {"_iroh.corp.": [16, 16], "browsed.corp.": [1, 28, 28, 65], "corp.": [1, 15, 15, 15, 16]}
    statistics = counted(*(query(name, qtype=qtype) for name, types in asked.items() for qtype in types))
    rows = merge([summary_of(statistics)], 10).names.rows
    assert {row.key: row.usual_type for row in rows} == {
        "_iroh.corp.": "TXT",
        "browsed.corp.": "",
        "corp.": "MX",
    }


def test_missing_names_do_not_crowd_out_errors():
    missing = [query(f"{number}.corp", rcode=NXDOMAIN) for number in range(200)]
    statistics = counted(*missing, *missing, query(qtype=15, rcode=2))
    errors, nonexistent = split_failing([summary_of(statistics)], 1)
    assert errors == Ranking((Row("www.corp.", 1, "SERVFAIL", "10.0.0.1", "MX"),))
    assert counts(nonexistent) == {"0.corp.": 2}


def test_example_client_comes_from_the_scope_and_node_that_asked_most():
    def failures(count, view, host):
        return [query(scope=Scope(views=(view,)), rcode=NXDOMAIN, client=bytes((10, 0, 0, host)))] * count

    busy = summary_of(counted(*[query()] * 9, *failures(1, "lab", 3), *failures(3, "guest", 2)))
    quiet = summary_of(counted(*failures(1, "lab", 4)))
    merged = merge([quiet, busy, quiet], 10)
    assert merged.names.rows == (Row("www.corp.", 15, "", "10.0.0.1"),)
    assert merged.failing.rows == (Row("www.corp.", 6, "NXDOMAIN", "10.0.0.2"),)


def test_example_client_of_a_missing_name_has_asked_for_it():
    missing = query("typo.corp", rcode=NXDOMAIN, client=bytes((10, 0, 0, 2)))
    summary = summary_of(counted(*[query()] * 9, missing))
    assert summary.failing.rows == (Row("typo.corp.", 1, "NXDOMAIN", "10.0.0.2"),)


def test_totals_stay_exact_with_more_zones_than_fit():
    summary = summary_of(counted(*(query(scope=Scope(f"zone{number}.")) for number in range(3_000))))
    assert (summary.total, summary.is_estimate, counts(summary.types)) == (3_000, False, {"A": 3_000})
    assert summary.zones.is_estimate


def test_clients_are_shortened_and_names_are_escaped():
    clients = b"\x0a\0\0\1", b"\x0a\0\0\2", b"\x20\1" * 8, b""
    name = r"\027[2j\.\255\000.corp."
    summary = summary_of(counted(*(query(name, client=client) for client in clients), bits=(24, 32)))
    assert counts(summary.clients) == {"10.0.0.0/24": 2, "2001:2001::/32": 1, "": 1}
    assert counts(summary.names) == {name: 4}
    assert summary.names.rows[0].example_client == "10.0.0.0/24"


def size_of(root) -> int:
    """Return the memory of an object and of all the data that it refers to."""
    found = {}
    pending = [root]
    while pending:
        item = pending.pop()
        if id(item) not in found and not isinstance(item, type):
            found[id(item)] = item
            pending += gc.get_referents(item)
    return sum(map(sys.getsizeof, found.values()))


@pytest.mark.parametrize("labels", [(63, 63, 63, 61), pytest.param((4,), marks=pytest.mark.nightly)])
def test_day_of_flooding_is_bounded_and_hides_no_leader(labels):
    random = Random(1)
    statistics = counted(*[query("early.corp")] * 50)
    # These times fill every bucket of every window.
    for elapsed_s in (*range(0, 82_800, 3_600), *range(82_800, 86_100, 300), *range(86_100, 86_401, 60)):
        queries = [query(weight=1_000)] * 5
        for _ in range(scaled(2_300, large=15_000)):
            name = b"".join(bytes([size]) + random.randbytes(size) for size in labels) + b"\0"
            queries.append((CORP, name, random.getrandbits(16), NXDOMAIN, random.randbytes(16), 1_000))
        statistics.add(queries, START + elapsed_s)
    assert size_of(statistics) < 22 * 2**20
    summary = summary_of(statistics, "24h", START + 86_400)
    assert {"www.corp.", "early.corp."} <= set(list(counts(summary.names))[:5])
    assert summary.clients.rows[0].key == "10.0.0.1"
    assert estimated(summary) == set(RANKINGS)
    assert len(msgspec.msgpack.encode(summary)) < 2 * 2**20


def test_new_leader_gets_into_a_table_of_old_leaders():
    table = Table(3_000)
    for number in range(100):
        table.add((b"", b"old%d" % number), 50, 50)
    for number in range(10_000):
        table.add((b"", b"%d" % number if number % 10 else b"new"), 1, 1)
    assert 800 < table.contents().counts[b""][b"new"] <= 1_000


def test_merged_ranking_is_right_unless_it_is_marked():
    random = Random(2)
    marks = set()
    for _ in range(200):
        nodes = [[query(f"n{int(random.expovariate(0.6))}") for _ in range(25)] for _ in range(2)]
        whole = summary_of(counted(*nodes[0], *nodes[1]))
        merged = merge([summary_of(counted(*queries), limit=3) for queries in nodes], 2)
        assert (merged.total, merged.series, merged.zones) == (50, whole.series, whole.zones)
        marks.add(merged.names.is_estimate)
        if not merged.names.is_estimate:
            assert counts(merged.names).items() <= counts(whole.names).items()
            assert list(counts(merged.names).values()) == list(counts(whole.names).values())[:2]
    assert marks == {False, True}


def one_second(thinner, events):
    """Return the weights of the picked events, by their position."""
    picks = {}
    position = thinner.skip(events)
    while position < events:
        picks[position] = thinner.offer()
        position += 1 + thinner.skip(events - position - 1)
    thinner.adapt(1.0)
    return picks


def test_thinner_picks_everything_up_to_its_rate_and_burst():
    thinner = Thinner(300, 5_000, Random(3).random)
    for events in (300, 5_300, *[300] * 20, *[0] * 17, 5_000):
        assert one_second(thinner, events) == dict.fromkeys(range(events), 1)


def test_thinner_estimates_a_periodic_flood_from_few_picks_and_recovers():
    thinner = Thinner(300, 5_000, Random(4).random)
    seconds = [one_second(thinner, 300_000) for _ in range(30)]
    assert len(seconds[0]) < 6_500
    assert max(map(len, seconds[1:])) < 400
    phases = Counter()
    for picks in seconds:
        for position, weight in picks.items():
            phases[position % 4] += weight
    assert phases == pytest.approx(dict.fromkeys(range(4), 30 * 75_000), rel=0.07)
    one_second(thinner, 10)
    assert one_second(thinner, 300) == dict.fromkeys(range(300), 1)
