"""Signed origins on real nodes: every node and transport sends the same signatures, and validators accept
them."""

import asyncio
import json
import os
import signal
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import dns.asyncquery
import dns.flags
import dns.message
import dns.query
import dns.rcode
from clients import HOST, sign
from cluster import COOKIE, Cluster, NodeProcess, https_settings, started
from processes import wait_until
from test_e2e_rotation import NEW_COOKIE, give_file, reload, write

from aspen.state.zones.apply import SIGNING_KEY
from aspen.z32 import encode_key

ORIGIN = "example.test"
MISSING = encode_key(bytes(32))


@contextmanager
def signed_cluster(base: Path, size: int, **settings: str) -> Iterator[tuple[Cluster, dict[str, str]]]:
    """A cluster whose origin is signed, and the ports of the first node's encrypted transports."""
    cluster = Cluster(base, size, settings={"ASPEN_DNS_SERVER_KV_PREFIX": "dns/", **settings})
    ports = https_settings(cluster.nodes[0])
    with started(cluster):
        status = secure(cluster.nodes[0])
        assert status["signed"], status
        yield cluster, ports


def secure(node: NodeProcess, zone: str = ORIGIN) -> Any:
    return node.request("POST", f"/v1/zones/{zone}/dnssec", timeout_s=30).json


def ask(node: NodeProcess, name: str, rrtype: str = "TXT") -> dns.message.Message:
    """By UDP; TC means that the worker doesn't have the key yet."""
    query = dns.message.make_query(f"{name}.{ORIGIN}" if name else ORIGIN, rrtype, want_dnssec=True)
    return dns.query.udp(query, HOST, timeout=5, port=node.dns_port)


def signed(node: NodeProcess, name: str, rrtype: str = "TXT") -> dns.message.Message:
    def answered() -> dns.message.Message | None:
        reply = ask(node, name, rrtype)
        return None if reply.flags & dns.flags.TC else reply

    return wait_until(answered, f"{node} signs by UDP", 10)


def test_every_node_and_transport_sends_the_same(tmp_path):
    with signed_cluster(tmp_path, 3) as (cluster, ports):
        first = cluster.nodes[0]
        packet = sign("relay=https://relay.example./")
        assert first.put(packet).status == 204
        assert first.request("PUT", "/v1/kv/dns/web/port", b"8080").status == 200
        cluster.wait_caught_up()
        questions = [
            (f"_iroh.{packet.z32}", "TXT"),
            (f"_iroh.{packet.z32}", "A"),
            (MISSING, "TXT"),
            ("", "SOA"),
            ("", "DNSKEY"),
            (f"_iroh.{first.identity.z32}", "TXT"),
            ("port.web.kv", "TXT"),
            ("nope.kv", "TXT"),
        ]
        context = ssl.create_default_context()
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        for name, rrtype in questions:
            replies = [signed(node, name, rrtype) for node in cluster]
            query = dns.message.make_query(f"{name}.{ORIGIN}" if name else ORIGIN, rrtype, want_dnssec=True)
            replies += [dns.query.tcp(query, HOST, timeout=5, port=node.dns_port) for node in cluster]
            replies.append(
                dns.query.tls(query, HOST, timeout=5, port=int(ports["dot_port"]), ssl_context=context)
            )
            doh = {"Content-Type": "application/dns-message"}
            answer = first.request("POST", "/dns-query", query.to_wire(), doh)
            replies.append(dns.message.from_wire(answer.body))
            doq = dns.asyncquery.quic(query, HOST, 5, int(ports["doq_port"]), verify=False)
            replies.append(asyncio.run(doq))
            sections = {(str(reply.answer), str(reply.authority), reply.rcode()) for reply in replies}
            assert len(sections) == 1, (name, rrtype, sections)
            assert "RRSIG" in str(replies[0])


def test_keys_outlive_a_worker_a_new_cluster_secret_and_a_restart(tmp_path):
    cluster = Cluster(tmp_path, 1)
    (node,) = cluster
    file = give_file(node, "cookie_file", COOKIE)
    with started(cluster):
        dnskey = secure(node)["dnskey"]
        assert keys_of(node) == {dnskey.replace(" ", "")}
        (worker,) = node.workers_alive()
        os.kill(worker, signal.SIGKILL)
        wait_until(lambda: node.workers_alive() - {worker}, "another worker has started", 30)
        assert signed(node, MISSING).authority
        before = stored_keys(node)
        write(file, NEW_COOKIE, COOKIE)
        reload(node)
        wait_until(lambda: stored_keys(node) != before, "the key is encrypted anew", 30)
        write(file, NEW_COOKIE)
        node.stop()
        cluster.restore()
        assert keys_of(node) == {dnskey.replace(" ", "")}
        assert not any(text in node.log() for text in (COOKIE, NEW_COOKIE))


def test_a_zone_becomes_signed_while_answering_and_unsigned_again(tmp_path):
    cluster = Cluster(tmp_path, 1)
    (node,) = cluster
    with started(cluster):
        new = {
            "name": ORIGIN,
            "nameservers": ["ns1"],
            "records": [{"name": "www", "type": "A", "ttl": 60, "data": ["192.0.2.1"]}],
            "settings": {"transfer_acl": ["127.0.0.0/8"]},
        }
        assert node.request("POST", "/v1/zones", json.dumps(new).encode()).status == 201
        transfer = dns.message.make_query(ORIGIN, "AXFR", use_edns=0)
        assert dns.query.tcp(transfer, HOST, timeout=5, port=node.dns_port).answer
        assert not ask(node, "www", "A").authority
        secure(node)
        assert "RRSIG" in str(signed(node, "www", "A").answer)
        refused = dns.query.tcp(transfer, HOST, timeout=5, port=node.dns_port)
        assert refused.rcode() == dns.rcode.REFUSED
        assert "signed while answering" in refused.options[0].to_text()
        assert "\naspen_zones_signed 1.0\n" in metrics_of(node)
        wait_until(lambda: "aspen_dns_signatures_total 0.0" not in metrics_of(node), "signatures count", 10)
        assert node.request("DELETE", f"/v1/zones/{ORIGIN}/dnssec?force=true").json["signed"] is False
        wait_until(lambda: "RRSIG" not in str(ask(node, "www", "A").answer), "it is unsigned", 10)
        assert dns.query.tcp(transfer, HOST, timeout=5, port=node.dns_port).answer


def stored_keys(node: NodeProcess) -> dict[bytes, bytes]:
    settings, prefix = node.tables()["settings"], SIGNING_KEY.format("").encode()
    return {name: value for name, value in settings.items() if name.startswith(prefix)}


def keys_of(node: NodeProcess) -> set[str]:
    keys, _ = signed(node, "", "DNSKEY").answer
    return {key.to_text().replace(" ", "") for key in keys}


def metrics_of(node: NodeProcess) -> str:
    return node.request("GET", "/metrics").body.decode()
