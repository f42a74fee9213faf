"""ALIAS: names that follow the addresses of others, pkarr keys among them, signed like other records."""

import json
from typing import Any

import dns.dnssec
import dns.message
import dns.name
import dns.query
import pytest
from clients import HOST, dns_query, http_request, sign, texts
from cluster import Cluster, running
from processes import wait_until

from aspen.identity import Identity

KEY = Identity.generate()
ZONE = "alias.test"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with running(tmp_path_factory.mktemp("alias"), 3) as cluster:
        created = ask(cluster, "POST", "/v1/zones", {"name": ZONE, "nameservers": ["ns.example."]})
        assert created[0] == 201, created
        yield cluster


def ask(cluster: Cluster, method: str, path: str, body: Any = None) -> tuple[int, Any]:
    data = None if body is None else json.dumps(body).encode()
    answer = http_request(cluster.nodes[0].http_port, method, path, data)
    return answer.status, answer.json


def change(cluster: Cluster, *changes: dict[str, Any]) -> tuple[int, Any]:
    return ask(cluster, "POST", f"/v1/zones/{ZONE}/records", {"changes": changes})


def wait_for(cluster: Cluster, name: str, rtype: str, expected: list[str]) -> None:
    wait_until(
        lambda: all(texts(dns_query(node.dns_port, name, rtype), rtype) == expected for node in cluster),
        f"{name} {rtype} is {expected}",
        20,
    )


def alias(name: str, target: str, **more: Any) -> dict[str, Any]:
    return {"op": "set", "name": name, "type": "ALIAS", "data": [target], **more}


def test_the_apex_follows_a_key(cluster):
    packet = sign("x", identity=KEY, more=("@ A 192.0.2.1", "@ AAAA 2001:db8::1"))
    assert cluster.nodes[0].put(packet).status == 204
    assert change(cluster, alias("@", f"{KEY.z32}.aspen.local."))[0] == 200
    wait_for(cluster, ZONE, "A", ["192.0.2.1"])
    wait_for(cluster, ZONE, "AAAA", ["2001:db8::1"])
    assert cluster.nodes[1].put(sign("x", identity=KEY, more=("@ A 192.0.2.2",))).status == 204
    wait_for(cluster, ZONE, "A", ["192.0.2.2"])
    wait_for(cluster, ZONE, "AAAA", [])
    serial = ask(cluster, "GET", f"/v1/zones/{ZONE}")[1]["serial"]
    leader = cluster.leader()
    leader.kill()
    others = [node for node in cluster if node is not leader]
    wait_until(
        lambda: others[0].put(sign("x", identity=KEY, more=("@ A 192.0.2.3",))).status == 204, "put", 20
    )
    wait_until(lambda: texts(dns_query(others[1].dns_port, ZONE, "A"), "A") == ["192.0.2.3"], "followed", 20)
    leader.start()
    cluster.wait_ready()
    wait_for(cluster, ZONE, "A", ["192.0.2.3"])
    wait_until(lambda: ask(cluster, "GET", f"/v1/zones/{ZONE}")[1]["serial"] == serial + 1, "one change", 5)


def test_the_addresses_are_signed_in_a_signed_zone(cluster):
    status, signing = ask(cluster, "POST", f"/v1/zones/{ZONE}/dnssec", {})
    assert status == 200, signing
    assert cluster.nodes[0].put(sign("x", identity=KEY, more=("@ A 192.0.2.4",))).status == 204
    wait_for(cluster, ZONE, "A", ["192.0.2.4"])
    query = dns.message.make_query(ZONE, "A", want_dnssec=True)
    for node in cluster:
        reply = dns.query.udp(query, HOST, port=node.dns_port, timeout=5)
        zone = dns.name.from_text(ZONE)
        dnskeys = dns_query(node.dns_port, ZONE, "DNSKEY").answer[0]
        signatures = reply.find_rrset(reply.answer, zone, "IN", "RRSIG", "A")
        dns.dnssec.validate(reply.answer[0], signatures, {zone: dnskeys})


def test_an_alias_is_listed_and_deleted(cluster):
    www = {"op": "set", "name": "www", "type": "A", "data": ["192.0.2.9"], "ttl": 600}
    assert change(cluster, www)[0] == 200
    assert change(cluster, alias("shop", "www", ttl=30))[0] == 200
    wait_for(cluster, f"shop.{ZONE}", "A", ["192.0.2.9"])
    reply = dns_query(cluster.nodes[0].dns_port, f"shop.{ZONE}", "A")
    assert reply.answer[0].ttl == 30
    listed = ask(cluster, "GET", f"/v1/zones/{ZONE}/records?type=ALIAS&name=shop")[1]["records"]
    shown = {"name": f"shop.{ZONE}.", "type": "ALIAS", "ttl": 30, "data": [f"www.{ZONE}."]}
    assert listed == [shown]
    assert shown in ask(cluster, "GET", f"/v1/zones/{ZONE}/records")[1]["records"]
    removed = change(cluster, {"op": "delete", "name": "shop", "type": "ALIAS"})
    assert (removed[0], removed[1]["changed"]) == (200, 1)
    assert ask(cluster, "GET", f"/v1/zones/{ZONE}/records?name=shop")[1]["records"] == []
    wait_for(cluster, f"shop.{ZONE}", "A", [])


def test_what_can_be_no_alias_is_refused(cluster):
    assert change(cluster, alias("me", "me"))[0] == 400
    assert change(cluster, {**alias("a", "b"), "data": ["b", "c"]})[0] == 400
    assert change(cluster, alias("a", "b"), {"op": "delete", "name": "x"})[0] == 400
