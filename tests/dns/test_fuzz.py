"""Fuzz tests: the cache matches the pipeline, both survive any input, and neither leaks memory.

`fuzz.py` runs the same checks on a million queries.
"""

import gc
import random
import sys

import dns.message
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.dns.fuzz import CORPUS, check, make_queries, make_served, mutate, run
from tests.support.dns.dns_servers import (
    IROH_AND_OTHERS,
    KEY_NAME,
    WITH_A_SERVICE,
    Served,
    Worker,
    queries_for,
    query_for,
)
from tests.support.dns.dns_zones import zone_from_text
from tests.support.dns.packets import Z32
from tests.support.tiers import scaled, seeded

FORMS = {}, {"use_edns": 0, "payload": 600}, {"want_dnssec": True, "flags": 0}
ZONE = """
www A 192.0.2.80
www A 192.0.2.81
www AAAA 2001:db8::80
alias CNAME www
text TXT "one" "two"
sub NS ns.sub
ns.sub A 192.0.2.54
moved DNAME elsewhere.test.
a.b.c A 192.0.2.1
*.wild A 192.0.2.99
x.wild TXT "not wild"
own A 192.0.2.7
mx MX 10 www
"""


@pytest.fixture(scope="module", params=[False, True], ids=["unsigned", "signed"])
def served(request):
    return make_served(signed=request.param)


def test_seed_queries_and_corpus(served):
    worker = Worker(served)
    assert {check(query, worker)[1] for query in make_queries()} >= {0, 3, 4, 5, 6}
    corpus = list(map(bytes.fromhex, CORPUS.read_text().split()))
    worker = Worker(served)
    assert len(corpus) > 40
    for query in corpus + corpus[::-1]:  # the second pass uses the cache
        check(query, worker)


@pytest.mark.parametrize("signed", [False, True])
def test_mutated_queries(signed):
    assert len(run(12_000, seed=seeded(20_241_121), signed=signed)) > 40


@settings(max_examples=scaled(60, large=200))
@given(st.integers(0, 2**32), st.binary(min_size=10, max_size=10), st.binary(max_size=120))
def test_queries_mutated_by_hypothesis(served, seed, header, tail):
    rng = random.Random(seed)
    worker = Worker(served)
    query = rng.choice(make_queries())
    counts = rng.choice((header[1:], b"\0\0\1" + header[4:]))
    headed = query[:2] + bytes((header[0] & 1,)) + counts + query[12:]
    for message in (mutate(query, rng), query[: seed % 40] + tail, query + tail, tail, headed, headed + tail):
        check(message, worker)
        check(message, worker)


def under_keys():
    records = IROH_AND_OTHERS + "lost 60 CNAME nowhere.KEY."
    subs = "", "_iroh.", "www.", "lost.", "er.down.", "nope.", "x4.", "a" * 52 + "."
    keys = Z32, Z32.upper(), "y" * 52, "y" * 51 + "b", "l" * 52
    origins = ".aspen.local", ".x.aspen.local", ".ASPEN.local", ".", ".example"
    names = [sub + key + origin for sub in subs for key in keys for origin in origins]
    names += [".", "aspen.local", "ns1.aspen.local", f"{Z32}.{KEY_NAME}"]
    served = Served(records, origins=("aspen.local", ".", "x.aspen.local"))
    return served, queries_for(names, "A TXT ANY CNAME AXFR TYPE0 SOA", *FORMS)


def in_a_zone_packet():
    served = Served(WITH_A_SERVICE + "*.wild 60 TXT wild\nold 60 DNAME KEY.\n@ 60 HTTPS 1 svc.KEY.")
    names = [below + KEY_NAME for below in ("", "_http._tcp.", "www.", "x.wild.", "mail.old.", "nope.")]
    return served, queries_for(names, "A SRV TXT ANY HTTPS", *FORMS)


def in_zones():
    small = "www A 192.0.2.9\nhidden 60 A 192.0.2.8"
    zones = [
        zone_from_text("zone.test", ZONE),
        zone_from_text("own.zone.test", small),
        zone_from_text("closed.test", small, query_acl=("192.0.2.0/24",)),
        zone_from_text("strict.test", small, consistency="consistent"),
    ]
    labels = ["www", "WWW", "nope", "NoPe", "alias", "text", "sub", "moved", "a", "c", "wild", "ns1", "own"]
    labels += ["hostmaster", "keys", "mx", "x", "*", "n", "ab", "abc", "y" * 52, "y" * 51 + "b"]
    parents = [f"{below}.zone.test" for below in ("c", "b.c", "sub", "moved", "wild", "own", "keys", "none")]
    parents += ["zone.test", "ZONE.test", "closed.test", "strict.test", "aspen.local", "test", ""]
    names = [f"{label}.{parent}" for parent in parents for label in labels]
    served = Served(zones=zones, origins=("aspen.local", "keys.zone.test"))
    return served, queries_for(names, "A AAAA TXT MX NS CNAME DS ANY TYPE65400", *FORMS)


@pytest.mark.parametrize(("world", "quick"), [(under_keys, 500), (in_a_zone_packet, 0), (in_zones, 500)])
def test_cache_answers_as_the_pipeline_does(world, quick):
    served, queries = world()
    worker = Worker(served)
    replies = [worker.assert_matches_pipeline(query) for query in queries]
    assert sum(map(worker.skips_pipeline, queries)) >= quick
    for reply in replies[::11]:
        dns.message.from_wire(reply)


def test_missing_name_is_denied_by_the_cache():
    worker = Worker(in_zones()[0])
    assert not worker.skips_pipeline(query_for("first.zone.test"))
    assert worker.skips_pipeline(query_for("later.zone.test"))
    assert worker.ask(query_for("later.zone.test")).rcode() == 3


@pytest.mark.parametrize("world", [under_keys, in_zones])
def test_garbage_does_not_leak_memory(world):
    (served, queries) = world()
    rng = random.Random(seeded(20_240_601))
    rcodes = set()
    blocks = []
    for _ in range(2):
        worker = Worker(served)
        for _ in range(3_000):
            noise = rng.randbytes(rng.randrange(80))
            query = mutate(rng.choice(queries), rng) if rng.random() < 0.9 else noise
            if kind := check(query, worker):
                rcodes.add(kind[1])
        del worker
        gc.collect()
        blocks.append(sys.getallocatedblocks())
    assert rcodes >= {0, 1, 3, 4, 5}
    assert blocks[1] - blocks[0] < 1_000
