"""`GET /metrics`, and the counting behind it. A whole node's metrics: tests/e2e/test_e2e_metrics.py."""

import asyncio

import dns.message
import pytest
from http_fakes import Client
from prometheus_client.parser import text_string_to_metric_families

from aspen.dns.answer.response_stats import LATENCY_BOUNDS_NS, LATENCY_BUCKETS, ResponseTally
from aspen.dns.server.answers import MessageAnswers
from aspen.dns.server.udp_answers import COUNTERS, WorkerMetric
from aspen.metric_shapes import cumulative
from aspen.raft.core.driver import CommitTimes, LeaderTimes
from aspen.raft.core.messages import Entry
from aspen.state.store.status_page import COUNTERS_PER_WORKER, PULSE


def reply_with(code: int) -> bytes:
    message = dns.message.make_response(dns.message.make_query("_iroh.example.", "TXT", use_edns=0))
    message.set_rcode(code)
    return message.to_wire()


async def test_the_route_serves_the_text_format_to_admins_and_is_described(client, serve):
    status, headers, body = await client.get("/metrics")
    assert (status, headers["cache-control"]) == (200, "no-store")
    assert headers["content-type"] == "text/plain; version=0.0.4; charset=utf-8"
    (family,) = text_string_to_metric_families(body.decode())
    assert (family.name, family.samples[0].value) == ("aspen_zones", 3)
    assert (await client.get("/metrics?name=x")).error == (400, "bad_query")
    guarded = Client((await serve(admin_token="a secret of the operators")).address)
    assert (await guarded.get("/metrics")).status == 401
    described = (await client.get("/openapi.json")).json["paths"]["/metrics"]["get"]["responses"]
    assert (set(described["200"]["content"]), set(described) >= {"401", "403"}) == ({"text/plain"}, True)


@pytest.mark.parametrize("code", [0, 1, 2, 3, 5, 7, 16, 23])
def test_an_answer_counts_by_its_whole_code_in_the_first_bucket_that_holds_its_time(code):
    buckets = {0: 0, 25_000: 0, 25_001: 1, 10**6: 5, 10**9: 13, 10**9 + 1: 14, 10**15: 14}
    for elapsed_ns, bucket in buckets.items():
        tally = ResponseTally()
        tally.note(reply_with(code), elapsed_ns)
        assert tally.rcodes[code] == sum(tally.rcodes) == sum(map(sum, tally.buckets)) == 1
        assert sum(tally.sums_ns) == elapsed_ns
        assert code != 3 or (tally.buckets[3][bucket], tally.sums_ns[3]) == (1, elapsed_ns)
        read = ResponseTally(tally.words())  # as it goes through the status page
        assert (read.buckets, read.sums_ns) == (tally.buckets, tally.sums_ns)


def test_buckets_grow_and_end_in_infinity():
    shown = cumulative([bound / 1e9 for bound in LATENCY_BOUNDS_NS], [1] * LATENCY_BUCKETS)
    assert [count for _, count in shown] == list(range(1, LATENCY_BUCKETS + 1))
    bounds = [float(bound) for bound, _ in shown]
    assert bounds == sorted(set(bounds))
    assert (bounds[0], bounds[-2], bounds[-1]) == (25e-6, LATENCY_BOUNDS_NS[-1] / 1e9, float("inf"))


def test_a_worker_has_room_for_its_counters():
    assert len(WorkerMetric) + len(ResponseTally().words()) == COUNTERS
    assert COUNTERS <= PULSE < COUNTERS_PER_WORKER


async def test_an_answer_of_several_messages_counts_once():
    answers, sent = MessageAnswers(None), asyncio.Queue()
    noting = answers.noting(sent.put)
    assert sum(answers.tally.rcodes) == 0
    for message in [bytes([0, 7, 0x84, 3]) + bytes(8)] * 3:
        await noting(message)
        assert sent.get_nowait() == message
    assert (sum(answers.tally.buckets[3]), answers.tally.rcodes[3]) == (1, 1)


def test_commits_are_timed_from_append_to_commitment():
    now = 0.0
    times = CommitTimes(lambda: now)
    times.note([Entry(index=7, term=1), Entry(index=8, term=1)], True, 6)
    now = 0.002
    times.note([Entry(index=9, term=1)], True, 7)
    assert sum(times.seconds.buckets) == 0  # the second of the two isn't committed yet
    now = 0.003
    times.note([], True, 9)
    assert sum(times.seconds.buckets) == 3
    assert times.seconds.sum == pytest.approx(2 * 0.003 + 0.001)
    times.note([Entry(index=10, term=1)], True, 9)
    times.note([], False, 9)  # it leads no more: what becomes of that is another's to tell
    times.note([], True, 10)
    assert sum(times.seconds.buckets) == 3


def test_the_time_without_a_leader_is_from_one_to_the_next():
    now = 5.0
    times = LeaderTimes(lambda: now)
    times.note(0)
    now = 100.0  # it waited to be taken into a cluster
    times.note(2)
    times.note(2)
    assert (times.changes, sum(times.without_seconds.buckets)) == (1, 0)
    times.note(0)
    now = 100.3
    times.note(0)
    times.note(3)
    times.note(2)  # an election that this node heard of when it was over
    assert (times.changes, sum(times.without_seconds.buckets)) == (3, 2)
    assert times.without_seconds.sum == pytest.approx(0.3)
    times.note(0)
    times.note(2)  # the same again
    assert times.changes == 4
