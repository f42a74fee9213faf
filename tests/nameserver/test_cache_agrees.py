"""The reply cache and the plain pipeline agree, for random zones, clients, options, cases and transports.

`cache_walk` makes the edits and the queries, and `cache_site` compares each reply.
"""

from contextlib import closing

import dns.message
import pytest

from aspen.base import limits
from tests.nameserver.cache_site import Site, WrongReply
from tests.nameserver.cache_walk import walk
from tests.support.dns.dns_servers import lines, query_for
from tests.support.dns.signed_world import FILE_HEAD
from tests.support.tiers import scaled, seeds

pytestmark = pytest.mark.thorough


@pytest.fixture(autouse=True)
def _index_variants_early(monkeypatch):
    monkeypatch.setattr("aspen.state.zones.variant_index.DNS_INDEX_LOOKUPS_PER_RECORD", 1)


@pytest.mark.parametrize("seed", seeds(5, large=40))
async def test_cache_agrees_with_the_pipeline(tmp_path, seed):
    site = await walk(tmp_path, seed, rounds=scaled(80, large=300))
    for counts in (site.worker.counts, site.node_process.counts):
        assert counts["entry"] > counts.total() / 5
        assert counts["frame"] > 0


@pytest.mark.parametrize("seed", seeds(1, large=10, first=100))
async def test_tiny_cache_agrees_with_the_pipeline(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(limits, "DNS_CACHE_BYTES", 20_000)
    site = await walk(tmp_path, seed, rounds=scaled(80, large=300))
    for counts in (site.worker.counts, site.node_process.counts):
        assert counts["entry"] > counts.total() / 50


async def test_commit_during_a_batch_does_not_mix_two_snapshots(tmp_path):
    """The node's writer thread can commit at any time. Forwarding below a cut reads the public zone too."""
    client = "10.0.0.1"
    with closing(Site(tmp_path, forward_for=(client,))) as site:
        await site.bring_in(FILE_HEAD + "sub 60 NS ns.example.net.\n", "one.test")
        await site.bring_in(FILE_HEAD + "www 60 A 192.0.2.1\n", "two.test")
        site.notify()
        site.node_process.ask_in_batch(query_for("ns1.one.test"), client)
        await site.bring_in(FILE_HEAD + "www 60 A 192.0.2.2\n", "two.test")
        assert site.node_process.ask_in_batch(query_for("www.sub.one.test"), client) is None
        reply = site.node_process.ask_in_batch(query_for("www.two.test"), client)
        assert lines(dns.message.from_wire(reply).answer) == ["www.two.test. 60 IN A 192.0.2.1"]


FAULTS = {
    "old zone": ("dns.cache.dependencies.OnZone.holds", True),
    "old packet": ("dns.cache.dependencies.OnPacket.holds", True),
    "old service or key": ("dns.cache.dependencies._OnKeyValue.holds", True),
    "unnoticed child zone": ("state.zones.view_reader.ViewReader.layout_version", 0),
    "ignored ACL": ("dns.answer.validity.Validity.limit_to_clients", None),
    "expired signature": ("dns.answer.validity.Validity.expire_at", None),
    "reach too wide": ("dns.answer.validity.Validity.limit_to_name", None),
    "proof of another gap": ("dns.cache.replies._gap", b"gap"),
    "no rotation": ("dns.cache.replies._rotating_bounds", ()),
    "case of another client": ("dns.answer.lookup._Resolver._note_copied_case", None),
}
"""A function, and the constant that it returns in place of doing its work."""


@pytest.mark.source
@pytest.mark.nightly
@pytest.mark.parametrize("fault", FAULTS)
async def test_planted_fault_is_found(tmp_path, monkeypatch, fault):
    function, result = FAULTS[fault]
    monkeypatch.setattr(f"aspen.{function}", lambda *_: result)

    async def usual_walks():
        for seed in range(5):
            await walk(tmp_path / str(seed), seed, rounds=80)

    with pytest.raises(WrongReply):
        await usual_walks()
