"""`GET /metrics`, and the counting behind it. A whole node's metrics: tests/e2e/test_e2e_metrics.py."""

import asyncio

import dns.message
import dns.query
import pytest
from prometheus_client.parser import text_string_to_metric_families

from aspen.dns.answer.response_stats import RESPONSE_WORDS, ResponseTally
from aspen.raft.core.driver import CommitTimes, LeaderTimes
from aspen.raft.core.messages import Entry


def reply_with(code: int) -> bytes:
    message = dns.message.make_response(dns.message.make_query("_iroh.example.", "TXT", use_edns=0))
    message.set_rcode(code)
    return message.to_wire()


async def test_the_route_serves_the_text_format(node):
    status, headers, body = await node.get("/metrics")
    assert (status, headers["cache-control"], b"\naspen_zones 0.0\n" in body) == (200, "no-store", True)
    assert headers["content-type"] == "text/plain; version=0.0.4; charset=utf-8"
    assert (await node.get("/metrics?name=x")).error == (400, "bad_query")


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
        assert len(tally.words()) == RESPONSE_WORDS, "workers count on it"
        assert (read.buckets, read.sums_ns) == (tally.buckets, tally.sums_ns)


async def test_an_answer_of_several_messages_counts_once_in_buckets_that_grow_to_infinity(node):
    records = b"".join(b"h%d TXT %b\n" % (n, b"x" * 250) for n in range(300))
    await node.post("/v1/zones/example.com/import", b"@ SOA n. h. 1 2 3 4 5\n@ NS n.\n" + records)
    await node.request("PATCH", "/v1/zones/example.com", b'{"settings": {"transfer_acl": ["127.0.0.1"]}}')
    host, port = node.inside.dns_address
    assert len(await asyncio.to_thread(list, dns.query.xfr(host, "example.com", port=port))) > 1
    families = text_string_to_metric_families((await node.get("/metrics")).body.decode())
    (times,) = (family.samples for family in families if family.name == "aspen_dns_response_seconds")
    timed = [each for each in times if "le" in each.labels and each.labels["transport"] == "tcp"]
    bounds, counts = [float(each.labels["le"]) for each in timed], [each.value for each in timed]
    assert (bounds, counts) == (sorted(set(bounds)), sorted(counts))
    assert (len(bounds), bounds[0], bounds[-2:], counts[-1]) == (15, 25e-6, [1, float("inf")], 1)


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
