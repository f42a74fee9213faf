"""Tests lookups in, and publication to, a DHT of ten libtorrent nodes on loopback."""

import dns.message
import dns.query
import dns.rcode
import pytest

from aspen.identity import Identity
from aspen.pkarr.core.records import build_message
from tests.support.e2e.clients import sign, texts
from tests.support.e2e.cluster import running
from tests.support.pkarr import dht_nodes
from tests.support.waiting import wait_until

ABSENT = dns.rcode.NXDOMAIN


@pytest.fixture(scope="module")
def dht():
    with dht_nodes.running(10) as nodes:
        yield nodes


def settings_for(dht, *more: str) -> dict[str, str]:
    settings = dict.fromkeys(("ENABLE_DHT_FALLBACK", "ENABLE_DHT_PUBLISH", *more), "true")
    settings["DHT_BOOTSTRAP_NODES"] = f"{dht[0]},{dht[1]}"
    return {f"ASPEN_DNS_SERVER_{name}": value for name, value in settings.items()}


@pytest.fixture(scope="module")
def cluster(dht, tmp_path_factory):
    """Yield two nodes that look up unknown keys in the DHT and publish accepted packets to it."""
    with running(tmp_path_factory.mktemp("dht"), 2, settings=settings_for(dht)) as started:
        yield started


def put_by_libtorrent(node: dht_nodes.Node, *records: str) -> Identity:
    identity = Identity.generate()
    node.put(identity.seed, build_message(identity.endpoint_id, records))
    return identity


@pytest.mark.parametrize("tcp", [False, True])
def test_dht_packet_resolves_over_dns_without_replication(cluster, dht, tcp):
    owner = put_by_libtorrent(dht[3], '_iroh 77 TXT "addr=192.0.2.3:3"', "foo.bar AAAA 2001:db8::1")
    base = f"{owner.z32}.aspen.local"
    unknown_name = f"_iroh.{Identity.generate().z32}.aspen.local"
    for node in cluster:
        for name in (f"_iroh.{base}", f"_iroh.{owner.z32}.example.test"):
            reply = node.dig(name, tcp=tcp)
            assert (texts(reply), reply.answer[0].ttl) == (['"addr=192.0.2.3:3"'], 77)
        assert texts(node.dig(f"foo.bar.{base}", "AAAA", tcp=tcp), "AAAA") == ["2001:db8::1"]
        for name in (f"nothing.{base}", unknown_name, unknown_name, "no-key.aspen.local"):
            missing = node.dig(name, tcp=tcp)
            assert (missing.rcode(), len(missing.authority)) == (ABSENT, 1)
        with_edns = dns.message.make_query(f"_iroh.{base}", "TXT", use_edns=0)
        reply = dns.query.udp(with_edns, node.host, port=node.dns_port, timeout=30)
        assert "not replicated" in reply.options[0].to_text()
        assert owner.endpoint_id not in node.tables()["packets"]


def test_dht_packet_resolves_over_http_unless_denied(cluster, dht):
    good, denied = (put_by_libtorrent(each, "@ A 192.0.2.5").z32 for each in dht[5:7])
    node = cluster.nodes[1]
    assert node.request("GET", f"/pkarr/{good}?policy=CacheOnly").status == 404
    found = node.request("GET", f"/pkarr/{good}")
    assert (found.status, found.headers["aspen-source"]) == (200, "network")
    assert node.request("GET", f"/pkarr/{good}?policy=NetworkOnly").body == found.body
    assert node.request("PUT", f"/v1/packets/denied/{denied}").status == 204
    assert node.dig(f"{denied}.aspen.local", "A").rcode() == ABSENT
    assert node.request("GET", f"/pkarr/{denied}").status == 404


def test_published_packet_reaches_the_dht_and_stays_deleted(cluster, dht):
    packet = sign("addr=192.0.2.7:7")
    node = cluster.followers()[0]
    answer = node.request("PUT", f"/{packet.z32}", packet.payload)
    assert (answer.status, int(answer.headers["pkarr-dht-stored-nodes"]) > 0) == (204, True)
    number, signature, value = wait_until(
        lambda: dht[7].get(packet.identity.endpoint_id), "the packet is in the DHT", 30
    )
    assert signature + number.to_bytes(8, "big") + value == packet.payload
    assert node.request("DELETE", f"/v1/packets/{packet.z32}").status == 204
    cluster.wait_caught_up()
    for each in cluster:
        assert (each.dig(packet.name()).rcode(), each.request("GET", packet.path).status) == (ABSENT, 404)


def test_dht_results_are_replicated_if_configured(dht, tmp_path):
    found = put_by_libtorrent(dht[1], "@ A 192.0.2.1")
    with running(tmp_path, 1, workers=0, settings=settings_for(dht, "STORE_DHT_RESULTS")) as (node,):
        assert texts(node.dig(f"{found.z32}.aspen.local", "A"), "A") == ["192.0.2.1"]
        wait_until(lambda: found.endpoint_id in node.tables()["packets"], "the packet is stored")
        assert node.request("GET", f"/pkarr/{found.z32}").headers["aspen-source"] == "replica"
