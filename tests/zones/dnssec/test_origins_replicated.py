"""Tests online signing of pkarr origins, and a key rollover across leader failures, on real nodes."""

import asyncio
import itertools
import json
import os
import signal
import ssl
from functools import partial
from typing import Any

import dns.asyncquery
import dns.flags
import dns.message
import dns.query
import dns.rcode
import dns.rrset
import pytest

from aspen.base.z32 import encode_key
from tests.support.dns.name_servers import NameServer
from tests.support.dns.validators import delv
from tests.support.e2e.clients import HOST, sign
from tests.support.e2e.cluster import COOKIE, Cluster, NodeProcess, https_settings, running, started
from tests.support.e2e.forked import with_limits
from tests.support.e2e.secret_files import give_secret_file, reload, write_secret
from tests.support.e2e.zone_primary import shift_clock
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

NEW_COOKIE = f"e2e-new-{os.urandom(8).hex()}"
ORIGIN = "example.test"
ZONE = "zone.example"
HOUR_S = 3_600
DOH = {"Content-Type": "application/dns-message"}
MISSING = encode_key(bytes(32))


def secure(node: NodeProcess) -> Any:
    status = node.request("POST", f"/v1/zones/{ORIGIN}/dnssec", timeout_s=30).json
    assert status["signed"], status
    return status


def query_of(name: str, rrtype: str) -> dns.message.Message:
    return dns.message.make_query(f"{name}.{ORIGIN}".lstrip("."), rrtype, want_dnssec=True)


def ask(node: NodeProcess, name: str, rrtype: str = "TXT") -> dns.message.Message:
    """Query over UDP, retrying while the worker truncates because it has not received the key yet."""

    def answered() -> dns.message.Message | None:
        reply = dns.query.udp(query_of(name, rrtype), HOST, timeout=20, port=node.dns_port)
        return None if reply.flags & dns.flags.TC else reply

    return wait_until(answered, f"{node} signs by UDP")


def test_all_nodes_and_transports_give_the_same_signed_answer(tmp_path):
    cluster = Cluster(tmp_path, 3, settings={"ASPEN_DNS_SERVER_KV_PREFIX": "dns/"})
    first = cluster.nodes[0]
    packet = sign("relay=https://relay.example./")
    ports = https_settings(first)
    context = ssl.create_default_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    with started(cluster):
        secure(first)
        assert first.put(packet).status == 204
        assert first.request("PUT", "/v1/kv/dns/web/port", b"8080").status == 200
        cluster.wait_caught_up()
        names = f"_iroh.{packet.z32}", MISSING, f"_iroh.{first.identity.z32}", "port.web.kv", "nope.kv"

        def agree(*question: str) -> bool:
            query = query_of(*question)
            doh = first.request("POST", "/dns-query", query.to_wire(), DOH)
            replies = [
                *(ask(node, *question) for node in cluster),
                *(dns.query.tcp(query, HOST, 20, node.dns_port) for node in cluster),
                dns.query.tls(query, HOST, 20, int(ports["dot_port"]), ssl_context=context),
                dns.message.from_wire(doh.body),
                asyncio.run(dns.asyncquery.quic(query, HOST, 20, int(ports["doq_port"]), verify=False)),
            ]
            sections = {(str(reply.answer), str(reply.authority), reply.rcode()) for reply in replies}
            return len(sections) == 1 and "RRSIG" in str(replies[0])

        for question in [(name, "TXT") for name in names] + [(names[0], "A"), ("", "SOA"), ("", "DNSKEY")]:
            wait_until(partial(agree, *question), f"all agree on {question}")  # gossip takes a moment


def test_keys_survive_worker_loss_secret_rotation_and_restart(tmp_path):
    cluster = Cluster(tmp_path, 1)
    (node,) = cluster
    file = give_secret_file(node, "cluster_secret_file", COOKIE)

    def stored_keys() -> dict[bytes, bytes]:
        settings = node.tables()["settings"]
        prefix = b"dnssec/key/"
        return {name: value for name, value in settings.items() if name.startswith(prefix)}

    def served_keys() -> list[str]:
        return [key.to_text().replace(" ", "") for key in ask(node, "", "DNSKEY").answer[0]]

    with started(cluster):
        dnskey = secure(node)["dnskey"].replace(" ", "")
        assert served_keys() == [dnskey]
        (worker,) = node.workers_alive()
        os.kill(worker, signal.SIGKILL)
        wait_until(lambda: node.workers_alive() - {worker}, "another worker has started")
        assert "RRSIG" in str(ask(node, MISSING).authority)
        before = stored_keys()
        write_secret(file, NEW_COOKIE, COOKIE)
        reload(node)
        wait_until(lambda: stored_keys() != before, "the key is re-encrypted")
        write_secret(file, NEW_COOKIE)
        node.stop()
        cluster.restore()
        assert served_keys() == [dnskey]
        assert not any(text in node.log() for text in (COOKIE, NEW_COOKIE))


@pytest.mark.nightly
def test_online_signing_is_enabled_and_disabled(single):
    node = single.leader()
    www = {"name": "www", "type": "A", "ttl": 60, "data": ["192.0.2.1"]}
    new = {"name": ORIGIN, "nameservers": ["ns1"], "records": [www], "settings": {"transfer_acl": [HOST]}}

    def transfer() -> dns.message.Message:
        return dns.query.tcp(dns.message.make_query(ORIGIN, "AXFR", use_edns=0), HOST, 20, node.dns_port)

    def metrics() -> str:
        return node.request("GET", "/metrics").body.decode()

    assert node.request("POST", "/v1/zones", new).status == 201
    assert transfer().answer
    assert not ask(node, "www", "A").authority
    secure(node)
    assert "RRSIG" in str(ask(node, "www", "A").answer)
    assert transfer().rcode() == dns.rcode.REFUSED
    assert "online signing" in transfer().options[0].to_text()
    assert "\naspen_zones_signed 1.0\n" in metrics()
    wait_until(lambda: "aspen_dns_signatures_total 0.0" not in metrics(), "the signature counter increases")
    assert node.request("DELETE", f"/v1/zones/{ORIGIN}/dnssec?force=true").json["signed"] is False
    wait_until(lambda: "RRSIG" not in str(ask(node, "www", "A").answer), "the zone is unsigned")
    assert transfer().answer


def enter_shifted(hours: int) -> None:
    """Shift the node's clock, and let a new leader continue the rollover after 2 seconds instead of 10."""
    shift_clock(hours * HOUR_S)
    # The first rollover run can precede the renewal that it needs, and the next is usually a minute later.
    with_limits(DNSSEC_FIRST_SCAN_MS=1_000, DNSSEC_ROLLOVER_MS=10_000)()


@pytest.mark.nightly
def test_rollover_survives_leader_failures(tmp_path):
    """The leader is killed at every stage, and the clocks are shifted to skip the waiting periods."""

    def ask(method: str, body: Any = None, path: str = f"/{ZONE}/dnssec") -> Any:
        answer = cluster.leader().request(method, f"/v1/zones{path}", body, timeout_s=60)
        assert answer.status < 300, answer.body
        return answer.json

    def wait(sentence: str, *valid_for: str) -> None:
        """Wait until this is the next rollover step, then validate every node's answers with these DS
        records.
        """
        wait_until(lambda: sentence in ask("GET")["next"], sentence, 60)
        cluster.wait_caught_up()
        for ds, node in itertools.product(valid_for, cluster):
            validation = delv(tmp_path, node.dns_port, ZONE, [f"DS {ds}"], f"ns1.{ZONE}", "A")
            assert "fully validated" in asyncio.run(validation)

    def kill_the_leader() -> None:
        cluster.leader().kill()
        cluster.restore()

    def shift_clocks(hours: int) -> None:
        """Restart all nodes with their clocks offset by this many hours from real time."""
        for node in cluster:
            node.kill()
            node.enter = partial(enter_shifted, hours)
        cluster.restore()

    in_the_past = partial(enter_shifted, -14)  # because validators use real time
    with NameServer({}, "example.") as parent, running(tmp_path, 3, workers=0, enter=in_the_past) as cluster:
        address = {"name": "ns1", "type": "A", "ttl": 300, "data": ["192.0.2.53"]}
        ask("POST", {"name": ZONE, "nameservers": ["ns1"], "records": [address]}, "")
        old = ask("POST", {"policy": {"parents": [parent.address]}})["ds"]
        parent.records[f"{ZONE}.", "DS"] = (old,)
        shift_clocks(-10)
        wait("no action is needed", old)
        ask("POST", {"step": "rollover"})
        shift_clocks(-6)
        wait("doesn't have it")
        parent.records[f"{ZONE}.", "DS"] = (new := ask("GET")["ds"],)
        kill_the_leader()  # a new leader checks the parent immediately
        wait("when the TTL of the old DS has passed", old, new)
        shift_clocks(-4)
        wait("The leader is re-signing the zone with the new key")
        kill_the_leader()
        wait("when its signatures have left caches", old, new)
        shift_clocks(0)
        wait_until(lambda: len(ask("GET")["keys"]) == 1, "the old key is removed", 60)
        wait("no action is needed", new)
        cluster.wait_same_state()


@pytest.mark.nightly
def test_all_nodes_report_a_bogus_origin(tmp_path):
    def reports_bogus(node: NodeProcess) -> bool:
        return ORIGIN in str(node.request("GET", "/healthz").json["reasons"])

    path = f"/v1/zones/{ORIGIN}/dnssec"
    wrong_ds = {(f"{ORIGIN}.", "DS"): [f"12345 13 2 {'ab' * 32}"]}
    with NameServer(wrong_ds, "test.") as parent, running(tmp_path, 3) as cluster:
        for step in ({"policy": {"parents": [parent.address]}}, {"step": "check-parent"}):
            assert (
                cluster.nodes[1].request("POST", path, json.dumps(step).encode(), timeout_s=30).status == 200
            )
        for node in cluster.nodes:
            wait_until(partial(reports_bogus, node), f"{node} reports the origin")
            assert node.request("GET", path).json["chain"]["state"] == "bogus"
            assert b"\naspen_zones_bogus 1" in node.request("GET", "/metrics").body
