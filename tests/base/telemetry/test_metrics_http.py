"""`GET /metrics` and its histograms. See tests/base/telemetry/test_metrics.py for a full node's metrics."""

import asyncio
import time

import dns.message
import dns.query
import pytest
from prometheus_client.parser import text_string_to_metric_families

from aspen.raft.core.driver import CommitTimes, LeaderTimes
from aspen.raft.core.messages import Entry
from tests.support.dns.loopback import exchange

pytestmark = pytest.mark.both_loops


async def response_times(node, **labels: str) -> list:
    families = text_string_to_metric_families((await node.get("/metrics")).body.decode())
    (times,) = (family.samples for family in families if family.name == "aspen_dns_response_seconds")
    return [sample for sample in times if labels.items() <= sample.labels.items()]


async def test_the_route_serves_the_text_format(empty_node):
    status, headers, body = await empty_node.get("/metrics")
    assert (status, headers["cache-control"], b"\naspen_zones 0.0\n" in body) == (200, "no-store", True)
    assert headers["content-type"] == "text/plain; version=0.0.4; charset=utf-8"
    assert (await empty_node.get("/metrics?name=x")).error == (400, "bad_query")


@pytest.mark.parametrize("transport", ["udp", "tcp"])
async def test_responses_are_counted_by_extended_rcode(empty_node, transport):
    queries = {
        "NOERROR": dns.message.make_query("aspen.test", "SOA", use_edns=0),
        "NXDOMAIN": dns.message.make_query("absent.aspen.test", "A"),
        "REFUSED": dns.message.make_query("other.example", "A", use_edns=0),
        "BADVERS": dns.message.make_query("aspen.test", "A", use_edns=1),
    }
    for query in queries.values():
        await exchange(empty_node.node.dns_address[1], query.to_wire(), tcp=transport == "tcp")
    counted = await response_times(empty_node, transport=transport, le="+Inf")
    expected = dict.fromkeys(queries, 1) | {"SERVFAIL": 0}
    assert {sample.labels["rcode"]: sample.value for sample in counted} == expected


async def test_response_time_lands_in_the_right_bucket(empty_node, monkeypatch):
    times_ns = (0, 25_000, 25_001, 10**6, 10**9, 10**9 + 1)
    query = dns.message.make_query("a.example", "A")
    for took_ns in times_ns:
        with monkeypatch.context() as patched:
            patched.setattr(time, "perf_counter_ns", iter((5, 5 + took_ns)).__next__)
            await exchange(empty_node.node.dns_address[1], query.to_wire(), tcp=True)
    *buckets, count, total = (sample.value for sample in await response_times(empty_node, rcode="REFUSED"))
    assert (buckets, count, total) == ([2, *[3] * 4, *[4] * 8, 5, 6], 6, sum(times_ns) / 1e9)


async def test_multi_message_response_is_counted_once(empty_node):
    records = b"".join(b"h%d TXT %b\n" % (n, b"x" * 250) for n in range(300))
    await empty_node.post("/v1/zones/example.com/import", b"@ SOA n. h. 1 2 3 4 5\n@ NS n.\n" + records)
    await empty_node.request(
        "PATCH", "/v1/zones/example.com", b'{"settings": {"transfer_acl": ["127.0.0.1"]}}'
    )
    host, port = empty_node.node.dns_address
    assert len(await asyncio.to_thread(list, dns.query.xfr(host, "example.com", port=port))) > 1
    totals = await response_times(empty_node, transport="tcp", le="+Inf")
    assert {sample.labels["rcode"]: sample.value for sample in totals} == {"NOERROR": 1, "SERVFAIL": 0}
    samples = await response_times(empty_node, transport="tcp", rcode="NOERROR")
    timed = [sample for sample in samples if "le" in sample.labels]
    bounds = [float(sample.labels["le"]) for sample in timed]
    counts = [sample.value for sample in timed]
    assert (bounds, counts) == (sorted(set(bounds)), sorted(counts))
    assert (len(bounds), bounds[0], bounds[-2:], counts[-1]) == (15, 25e-6, [1, float("inf")], 1)


def test_commits_are_timed_from_append_to_commitment():
    now = 0.0
    times = CommitTimes(lambda: now)
    times.note([Entry(index=7, term=1), Entry(index=8, term=1)], True, 6)
    now = 0.002
    times.note([Entry(index=9, term=1)], True, 7)
    assert sum(times.seconds.buckets) == 0  # Entry 8 isn't committed yet.
    now = 0.003
    times.note([], True, 9)
    assert sum(times.seconds.buckets) == 3
    assert times.seconds.sum == pytest.approx(2 * 0.003 + 0.001)
    times.note([Entry(index=10, term=1)], True, 9)
    times.note([], False, 9)  # Leadership is lost, so entry 10 is no longer timed.
    times.note([], True, 10)
    assert sum(times.seconds.buckets) == 3


def test_leaderless_time_is_measured_between_leaders():
    now = 5.0
    times = LeaderTimes(lambda: now)
    times.note(0)
    now = 100.0  # The wait to join a cluster doesn't count.
    times.note(2)
    times.note(2)
    assert (times.changes, sum(times.without_seconds.buckets)) == (1, 0)
    times.note(0)
    now = 100.3
    times.note(0)
    times.note(3)
    times.note(2)  # An election that was over before this node noticed it.
    assert (times.changes, sum(times.without_seconds.buckets)) == (3, 2)
    assert times.without_seconds.sum == pytest.approx(0.3)
    times.note(0)
    times.note(2)  # The same leader is re-elected.
    assert times.changes == 4
