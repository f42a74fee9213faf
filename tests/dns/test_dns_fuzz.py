"""Mutated queries, the committed corpus, and whatever hypothesis thinks of; `fuzz.py` runs a million."""

import random

import pytest
from fuzz import CORPUS, check, make_queries, make_view, mutate, run
from hypothesis import given, settings
from hypothesis import strategies as st

from aspen.dns.server.udp_answers import UdpAnswers


def queries_of_every_kind() -> st.SearchStrategy[bytes]:
    return st.sampled_from(make_queries())


@pytest.fixture(scope="module", params=[False, True], ids=["unsigned", "signed"])
def view(request):
    return make_view(signed=request.param)


def test_the_corpus(view):
    queries = [bytes.fromhex(line) for line in CORPUS.read_text().split()]
    fast = UdpAnswers(view, caching=False)
    for query in queries + queries[::-1]:  # the second time with plans at hand
        check(query, view, fast)
    assert len(queries) > 40


def test_well_formed_queries_of_every_kind(view):
    fast = UdpAnswers(view, caching=False)
    kinds = {check(query, view, fast) for query in make_queries()}
    assert {kind[1] for kind in kinds if kind} >= {0, 3, 4, 5, 6}


@pytest.mark.parametrize("signed", [False, True])
def test_mutated_queries(signed):
    assert len(run(12_000, seed=20_241_121, signed=signed)) > 40


@settings(max_examples=400, deadline=None)
@given(
    st.deferred(lambda: st.sampled_from(make_queries())),
    st.integers(min_value=0, max_value=2**32),
    st.binary(max_size=40),
)
def test_queries_mutated_by_hypothesis(view, query, seed, tail):
    fast = UdpAnswers(view, caching=False)
    for message in (mutate(query, random.Random(seed)), query[: seed % 40] + tail, query + tail):
        check(message, view, fast)
