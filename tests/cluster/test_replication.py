"""Tests that packets and keys written at any node can be read at every node."""

import subprocess
import time
from functools import partial

import dns.flags
import dns.rcode
import dns.rdatatype
import pytest

from aspen.identity import Identity
from tests.support.e2e.clients import HOST, sign, texts
from tests.support.e2e.forked import run_aspen
from tests.support.programs import needs
from tests.support.waiting import wait_until

RELAY = '"relay=https://relay.example./"'
RECORDS = {
    "@ A": ["192.0.2.1", "192.0.2.2"],
    "@ AAAA": ["2001:db8::1"],
    "@ MX": ["10 mail.example."],
    "@ HTTPS": ['1 . alpn="h3"'],
    "_sip._udp SRV": ["1 2 5060 host.example."],
    "www CNAME": ["target.example."],
    "deep.er.still TXT": ['"below"'],
}


@pytest.fixture
def packet(cluster):
    """Return a packet that all nodes have stored."""
    packet = sign(RELAY.strip('"'), more=tuple(f"{key} {one}" for key in RECORDS for one in RECORDS[key]))
    assert cluster.nodes[1].put(packet).status == 204
    cluster.wait_stored([packet])
    return packet


def test_put_reaches_dns_on_all_nodes_within_100_ms(cluster):
    """Retry until five rounds in a row are fast. Machine load delays some rounds, but a bug would
    delay all.
    """
    identity = Identity.generate()

    def propagates_in_time(node):
        packet = sign(f"at={time.monotonic()}", identity=identity)
        for member in cluster:  # populate each node's cache with the old answer
            member.dig(packet.name())
        assert node.put(packet).status == 204
        acknowledged = time.monotonic()
        assert node.resolves(packet)
        for member in cluster:
            wait_until(
                partial(member.resolves, packet), f"{member} serves the packet sent to {node}", poll_s=0.002
            )
        return time.monotonic() - acknowledged <= 0.100

    for node in cluster:
        wait_until(
            lambda node=node: all(map(propagates_in_time, [node] * 5)),
            "five PUTs in a row propagate in time",
            60,
        )


def test_every_node_serves_the_most_recent_packet_over_both_relay_paths(cluster):
    older = sign("generation=1")
    newer = sign("generation=2", identity=older.identity)
    assert cluster.nodes[0].put(newer).status == 204
    cluster.wait_stored([newer])
    kinds = {newer.path: "x-pkarr-signed-packet", f"/{newer.z32}": "pkarr.org/relays#payload"}
    for node in cluster:
        refused = node.put(older)
        assert refused.status == 409
        assert set(refused.json) >= {"error", "reason"}
        assert node.put(newer).status == 204  # republishing is not a conflict
        assert node.resolves(newer)
        for path, kind in kinds.items():
            answer = node.request("GET", path)
            head = node.request("HEAD", path)
            assert (answer.status, answer.body, head.status, head.body) == (200, newer.payload, 200, b"")
            assert answer.headers["content-type"] == f"application/{kind}"


@pytest.mark.parametrize("tcp", [False, True])
def test_an_independent_decoder_accepts_every_answer(cluster, packet, tcp):
    dig = partial(cluster.nodes[2].dig, tcp=tcp)
    below = f"{packet.z32}.aspen.local."
    for key, data in RECORDS.items():
        owner, rtype = key.split()
        answer = dig(f"{owner}.{below}".removeprefix("@."), rtype)
        assert (answer.rcode(), texts(answer, rtype)) == (dns.rcode.NOERROR, data)
        assert answer.flags & dns.flags.AA
    assert texts(dig(packet.name("example.test"))) == [RELAY]
    # RFC 2308: NODATA, an empty non-terminal and NXDOMAIN are distinguished, and each carries the SOA.
    for name, rtype, rcode in (
        (f"_iroh.{below}", "A", dns.rcode.NOERROR),
        (f"er.still.{below}", "TXT", dns.rcode.NOERROR),
        (f"nothing.{below}", "TXT", dns.rcode.NXDOMAIN),
        (sign("never=put").name(), "TXT", dns.rcode.NXDOMAIN),
    ):
        answer = dig(name, rtype)
        assert (answer.rcode(), answer.answer) == (rcode, []), (name, rtype)
        assert [rrset.rdtype for rrset in answer.authority] == [dns.rdatatype.SOA]
    assert dig("elsewhere.example.", "A").rcode() == dns.rcode.REFUSED


@needs("dig")
@pytest.mark.parametrize("transport", ["+notcp", "+tcp"])
def test_dig_prints_the_record(cluster, packet, transport):
    for node in cluster:
        command = ["dig", f"@{HOST}", "-p", str(node.dns_port), packet.name(), "TXT", "+short", transport]
        assert subprocess.check_output(command, text=True, timeout=30) == RELAY + "\n"


def aspen(node, *arguments, check=True):
    return run_aspen(*arguments, "--addr", node.addr, check=check)


def test_the_command_line_reads_and_writes_keys_at_every_node(cluster):
    first, second, third = cluster
    aspen(first, "kv", "put", "greeting", "hello")
    for node in cluster:  # reads are linearizable, so there is no need to wait
        assert aspen(node, "kv", "get", "greeting").stdout.rstrip("\n") == "hello"
    aspen(second, "kv", "put", "grade", "ünïcode")
    scanned = aspen(third, "kv", "scan", "--prefix", "gr").stdout
    assert "greeting" in scanned
    assert "grade" in scanned
    assert third.cli_json("kv", "scan", "--prefix", "gr")
    aspen(third, "kv", "delete", "greeting")
    gone = aspen(first, "kv", "get", "greeting", check=False)
    assert gone.returncode != 0
    assert gone.stderr.strip()


def test_status_names_leader_and_members_at_every_node(cluster):
    leader = cluster.leader()
    cluster.wait_caught_up()
    for node in cluster:
        status = node.cli_json("cluster", "status")
        assert (status["node_id"], status["leader_id"]) == (node.node_id, leader.node_id)
        assert status["term"] >= 1
        assert status["commit_index"] >= status["applied_index"] > 0
        members = {each["node_id"]: each["endpoint_id"] for each in status["members"]}
        assert members == {other.node_id: other.identity.z32 for other in cluster}
        assert all(each["addresses"] and each["role"] for each in status["members"])
    assert f"leader is node {leader.node_id}" in aspen(leader, "cluster", "status").stderr


def test_the_command_line_publishes_and_dns_answers(cluster, tmp_path):
    name = f"_iroh.{Identity.load_or_create(tmp_path / 'alice.key').z32}.aspen.local."
    aspen(cluster.nodes[1], "pkarr", "publish", "--key", str(tmp_path / "alice.key"), f"_iroh TXT {RELAY}")
    cluster.wait_each(lambda node: texts(node.dig(name)) == [RELAY], f"answers {name}")


def test_forwarding_rule_cannot_name_another_member(cluster):
    first, second, _ = cluster.nodes
    # The level is raised only after every member has published its addresses.
    wait_until(lambda: first.request("GET", "/v1/forwards").status == 200, "the level is raised")
    answer = first.request(
        "POST", "/v1/forwards", {"suffix": "ad", "servers": [f"{second.host}:{second.dns_port}"]}
    )
    assert answer.status == 400
    assert b"would loop" in answer.body
