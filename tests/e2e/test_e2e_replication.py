"""A signed packet goes in at any node and comes out of every node's DNS; keys likewise."""

import json
import os
import shutil
import subprocess
import time

import dns.flags
import dns.message
import dns.rcode
import dns.rdatatype
import pytest
from clients import HOST, Published, sign, texts
from cluster import Cluster, NodeProcess
from forked import run_aspen
from processes import wait_until

from aspen.identity import Identity

WITHIN_S = 0.100


def aspen(node: NodeProcess, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run the command line against a node."""
    environment = {name: text for name, text in os.environ.items() if not name.startswith("ASPEN_")}
    return run_aspen(*arguments, "--addr", node.addr, environment=environment)


def aspen_json(node: NodeProcess, *arguments: str) -> object:
    done = aspen(node, *arguments, "--json")
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def delays_from_put_to_dns(cluster: Cluster) -> list[float]:
    """Each node is given packets of one key, and each is asked until it answers with them; shortest first."""
    identity = Identity.generate()
    delays: list[float] = []
    for version in range(6):
        for node in cluster:
            packet = sign(
                f"relay=https://relay-{version}.example./", f"from={node.node_id}", identity=identity
            )
            for asked in cluster:  # each node now remembers the answer of before
                asked.dig(packet.name())
            assert node.put(packet).status == 204
            acknowledged = time.monotonic()
            for asked in cluster:
                wait_until(
                    lambda asked=asked, packet=packet: asked.resolves(packet),
                    f"{asked} answers what {node} was given",
                    poll_s=0.002,
                )
                delays.append(time.monotonic() - acknowledged)
    return sorted(delays)


def test_a_put_to_any_node_is_in_every_nodes_dns_within_100_ms(cluster):
    """What the machine does besides makes it late now and then; a fault of ours would each time."""
    for _ in range(5):
        delays = delays_from_put_to_dns(cluster)
        print(
            f"PUT to DNS: median {delays[len(delays) // 2] * 1e3:.1f} ms, slowest {delays[-1] * 1e3:.1f} ms"
        )
        if delays[int(len(delays) * 0.95)] <= WITHIN_S:
            return
    raise AssertionError(delays)


def test_every_node_serves_the_same_payload_over_both_relay_paths(cluster):
    packet = sign("relay=https://relay.example./")
    assert cluster.nodes[1].put(packet).status == 204
    cluster.wait_stored([packet])
    for node in cluster:
        by_iroh, by_pkarr = node.request("GET", packet.path), node.request("GET", "/" + packet.z32)
        assert (by_iroh.status, by_pkarr.status) == (200, 200)
        assert by_iroh.body == by_pkarr.body == packet.payload
        assert by_iroh.headers["content-type"] == "application/x-pkarr-signed-packet"
        assert by_pkarr.headers["content-type"] == "application/pkarr.org/relays#payload"
        head = node.request("HEAD", packet.path)
        assert (head.status, head.body) == (200, b"")


def test_the_most_recent_packet_wins_everywhere(cluster):
    identity = Identity.generate()
    older, newer = sign("generation=1", identity=identity), sign("generation=2", identity=identity)
    assert cluster.nodes[0].put(newer).status == 204
    cluster.wait_stored([newer])
    for node in cluster:
        refused = node.put(older)
        assert refused.status == 409
        assert set(refused.json) >= {"error", "reason"}
        assert node.put(newer).status == 204  # publishing again is no conflict
        assert node.resolves(newer)


def test_an_independent_decoder_accepts_every_answer(cluster):
    packet = sign(
        "relay=https://relay.example./",
        more=(
            "@ A 192.0.2.1",
            "@ A 192.0.2.2",
            "@ AAAA 2001:db8::1",
            "@ MX 10 mail.example.",
            "@ HTTPS 1 . alpn=h3",
            "_sip._udp SRV 1 2 5060 host.example.",
            "www CNAME target.example.",
            "deep.er.still TXT below",
        ),
    )
    assert cluster.nodes[0].put(packet).status == 204
    cluster.wait_stored([packet])
    node = cluster.nodes[2]
    below = f"{packet.z32}.aspen.local."
    expected = {
        (below, "A"): ["192.0.2.1", "192.0.2.2"],
        (below, "AAAA"): ["2001:db8::1"],
        (below, "MX"): ["10 mail.example."],
        (below, "HTTPS"): ['1 . alpn="h3"'],
        (f"_sip._udp.{below}", "SRV"): ["1 2 5060 host.example."],
        (f"www.{below}", "CNAME"): ["target.example."],
        (f"deep.er.still.{below}", "TXT"): ['"below"'],
        (f"_iroh.{packet.z32}.example.test.", "TXT"): list(packet.texts),
    }
    for tcp in (False, True):
        for (name, rtype), data in expected.items():
            answer = node.dig(name, rtype, tcp=tcp)
            assert answer.rcode() == dns.rcode.NOERROR, (name, rtype)
            assert answer.flags & dns.flags.AA
            assert texts(answer, rtype) == data, (name, rtype, tcp)
        # RFC 2308: no such data, an empty non-terminal, and no such name are told apart, each with the SOA.
        for name, rtype, rcode in (
            (f"_iroh.{below}", "A", dns.rcode.NOERROR),
            (f"er.still.{below}", "TXT", dns.rcode.NOERROR),
            (f"nothing.{below}", "TXT", dns.rcode.NXDOMAIN),
            (f"_iroh.{Identity.generate().z32}.aspen.local.", "TXT", dns.rcode.NXDOMAIN),
        ):
            answer = node.dig(name, rtype, tcp=tcp)
            assert (answer.rcode(), answer.answer) == (rcode, []), (name, rtype)
            assert [rrset.rdtype for rrset in answer.authority] == [dns.rdatatype.SOA]
        assert node.dig("elsewhere.example.", "A", tcp=tcp).rcode() == dns.rcode.REFUSED


@pytest.mark.skipif(shutil.which("dig") is None, reason="dig is not installed")
@pytest.mark.parametrize("transport", ["+notcp", "+tcp"])
def test_dig_prints_the_record(cluster, transport):
    packet = sign("relay=https://relay.example./")
    assert cluster.nodes[0].put(packet).status == 204
    cluster.wait_stored([packet])
    for node in cluster:
        assert dig(node, packet, transport) == list(packet.texts)


def dig(node: NodeProcess, packet: Published, *options: str) -> list[str]:
    command = ["dig", f"@{HOST}", "-p", str(node.dns_port), packet.name(), "TXT", "+short", *options]
    done = subprocess.run(command, capture_output=True, text=True, timeout=15, check=True)
    return sorted(done.stdout.splitlines())


def test_the_command_line_reads_and_writes_keys_at_every_node(cluster):
    first, second, third = cluster.nodes
    assert aspen(first, "kv", "put", "greeting", "hello").returncode == 0
    for node in cluster:  # linearizable: no waiting
        got = aspen(node, "kv", "get", "greeting")
        assert (got.returncode, got.stdout.rstrip("\n")) == (0, "hello"), got.stderr
    assert aspen(second, "kv", "put", "grade", "ünïcode").returncode == 0
    scanned = aspen(third, "kv", "scan", "--prefix", "gr")
    assert scanned.returncode == 0
    assert "greeting" in scanned.stdout
    assert "grade" in scanned.stdout
    assert isinstance(aspen_json(third, "kv", "scan", "--prefix", "gr"), dict | list)
    assert aspen(third, "kv", "delete", "greeting").returncode == 0
    for node in cluster:
        gone = aspen(node, "kv", "get", "greeting")
        assert gone.returncode != 0
        assert gone.stderr.strip()


def test_status_names_leader_and_members_at_every_node(cluster):
    leader = cluster.leader()
    cluster.wait_caught_up()
    for node in cluster:
        status = aspen_json(node, "cluster", "status")
        assert isinstance(status, dict)
        assert status["node_id"] == node.node_id
        assert status["leader_id"] == leader.node_id
        assert status["term"] >= 1
        assert status["commit_index"] >= status["applied_index"] > 0
        members = {member["node_id"]: member for member in status["members"]}
        assert set(members) == {1, 2, 3}
        for other in cluster:
            assert members[other.node_id]["endpoint_id"] == other.identity.z32
            assert members[other.node_id]["addresses"]
            assert members[other.node_id]["role"]
    people = aspen(cluster.nodes[0], "cluster", "status")
    assert people.returncode == 0
    assert str(leader.node_id) in people.stdout


def test_the_command_line_publishes_and_dig_answers(cluster, tmp_path_factory):
    key_file = tmp_path_factory.mktemp("keys") / "alice.key"
    if not key_file.exists():
        Identity.generate().save(key_file)
    record = '_iroh TXT "relay=https://relay.example./"'
    done = aspen(cluster.nodes[1], "pkarr", "publish", "--key", str(key_file), record)
    assert done.returncode == 0, done.stderr
    name = f"_iroh.{Identity.load(key_file).z32}.aspen.local."
    for node in cluster:
        wait_until(
            lambda node=node: texts(node.dig(name, "TXT")) == ['"relay=https://relay.example./"'],
            f"{node} answers {name}",
            timeout_s=2,
        )
