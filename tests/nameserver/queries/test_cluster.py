"""Known traffic on three node processes, as seen from any of them. Each test has a zone of its own."""

import asyncio
import random
import shlex
import signal
import socket
import subprocess
from collections import Counter
from contextlib import aclosing
from functools import partial
from itertools import product

import dns.message
import dns.query
import pytest

from aspen.base import limits
from aspen.client import NodeClient
from tests.support.cli.documented import blocks_for
from tests.support.cli.runner import Exit, aspen
from tests.support.e2e.clients import HOST
from tests.support.e2e.cluster import Cluster, NodeProcess, https_settings, started
from tests.support.e2e.forked import ASPEN
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

TRANSPORTS = ("udp", "tcp", "tls", "https")
TIMEOUT_S = 30


@pytest.fixture(scope="module")
def _three(tmp_path_factory):
    cluster = Cluster(tmp_path_factory.mktemp("three"), 3)
    for node in cluster:
        node.dot_port = int(https_settings(node, host=HOST)["dot_port"])
        node.settings["ASPEN_DNS_SERVER_HOST"] = HOST
    with started(cluster):
        yield cluster


def create_zone(cluster, zone):
    www = {"name": "www", "type": "A", "ttl": 60, "data": ["192.0.2.1"]}
    new = {"name": zone, "nameservers": ["ns.example."], "records": [www]}
    assert cluster.node(1).request("POST", "/v1/zones", new).status == 201
    cluster.wait_caught_up()


def ask(node, name, rrtype="A", transport="udp", source=HOST):
    query = dns.message.make_query(name, rrtype)
    if transport == "https":
        headers = {"Content-Type": "application/dns-message"}
        assert node.request("POST", "/dns-query", query.to_wire(), headers).status == 200
    elif transport == "tls":
        dns.query.tls(query, HOST, TIMEOUT_S, node.dot_port, source, verify=False)
    else:
        getattr(dns.query, transport)(query, HOST, TIMEOUT_S, node.dns_port, source)


def top_with(node, parameters, at_least):
    """Return the lists as soon as they have enough queries, because workers report with a delay."""

    def complete_top():
        top = node.request("GET", f"/v1/queries/top?{parameters}").json
        return top["total"] >= at_least and top

    return wait_until(complete_top, f"{node} counts {at_least} queries")


def counts(ranking):
    assert not ranking["is_estimate"]
    return {row["key"]: row["count"] for row in ranking["rows"]}


async def read_queries(events, count):
    seen = []
    async with asyncio.timeout(TIMEOUT_S):
        while len(seen) < count:
            event = await anext(events)
            assert event.skipped == 0
            seen += event.queries
    return seen


async def wait_for_states(events, *states):
    async with asyncio.timeout(TIMEOUT_S):
        async for event in events:
            if tuple(member.state for member in event.members) == states:
                return


def test_counts_are_exact_at_a_low_rate(cluster):
    create_zone(cluster, "low.test")
    for node in cluster:
        for transport in TRANSPORTS * node.node_id:
            ask(node, "WWW.low.test", transport=transport)
        ask(node, "missing.low.test", "TXT", source="127.0.0.9")
        ask(node, "elsewhere.invalid")

    for node, window in zip(cluster, ("5m", "1h", "24h"), strict=True):
        top = top_with(node, f"zone=low.test&window={window}", 27)
        assert (top["total"], top["is_estimate"]) == (27, False)
        assert counts(top["names"]) == {"www.low.test.": 24, "missing.low.test.": 3}
        assert counts(top["clients"]) == {HOST: 24, "127.0.0.9": 3}
        assert counts(top["types"]) == {"A": 24, "TXT": 3}
        assert top["failing"]["rows"] == [
            {
                "key": "missing.low.test.",
                "count": 3,
                "rcode": "NXDOMAIN",
                "example_client": "127.0.0.9",
                "usual_type": "TXT",
                "client_name": "",
            }
        ]
        over_time = sum((Counter(step["rcodes"]) for step in top["series"]), Counter())
        assert over_time == counts(top["rcodes"]) == {"NOERROR": 24, "NXDOMAIN": 3}
        assert top_with(node, "zone=low.test&node=2", 9)["total"] == 9
    assert counts(top_with(node, "zone=", 3)["rcodes"]) == {"REFUSED": 3}


async def test_filtered_watch_sees_every_match(cluster):
    create_zone(cluster, "live.test")
    sent = list(product((1, 2, 3), TRANSPORTS, [f"host-{number}.live.test." for number in range(5)]))
    async with (
        NodeClient(cluster.followers()[0].addr) as client,
        aclosing(client.queries_watch(name="*.live.test", type="A", rcode="NXDOMAIN")) as events,
    ):
        await wait_for_states(events, "ok", "ok", "ok")
        for node_id, transport, name in sent:
            ask(cluster.node(node_id), name, "TXT")
            ask(cluster.node(node_id), "www.live.test")
            ask(cluster.node(node_id), name, transport=transport)
        seen = await read_queries(events, len(sent))
    assert sorted((query.node_id, query.transport, query.name) for query in seen) == sorted(sent)


@pytest.mark.parametrize("ending", ["interrupt", "closed pipe"])
def test_watch_command_ends_quietly(request, cluster, ending):
    node = cluster.node(2)
    (script,) = blocks_for(request)["how-to/dashboard.md"]
    command = [*ASPEN, *shlex.split(script)[1:], "--addr", cluster.node(1).addr]
    # A background job inherits a SIGINT that is ignored.
    restore_ctrl_c = partial(signal.signal, signal.SIGINT, signal.SIG_DFL)
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen(command, text=True, preexec_fn=restore_ctrl_c, **pipes) as process:
        try:
            assert process.stderr.readline().startswith("Watching 3 members")
            ask(node, name := r"\027[2j\009\010\255.example.com.")
            _time, *fields = process.stdout.readline().split("\t")
            assert fields == ["2", HOST, "udp", name, "A", "REFUSED", "no zone", "-", "-", "-", "-\n"]
            if ending == "interrupt":
                process.send_signal(signal.SIGINT)
            else:
                process.stdout.close()
                ask(node, name)
            assert process.wait(TIMEOUT_S) == (130 if ending == "interrupt" else Exit.FAILED)
            assert process.stderr.read() == ""
        finally:
            process.kill()


async def test_stopped_members_are_named_and_picked_up_again(cluster):
    create_zone(cluster, "outage.test")
    survivor, killed, stopped = cluster
    async with (
        NodeClient(survivor.addr) as client,
        aclosing(client.queries_watch(zone="outage.test")) as events,
    ):
        await wait_for_states(events, "ok", "ok", "ok")
        killed.kill_all_processes()
        stopped.stop()
        await wait_for_states(events, "ok", "unreachable", "unreachable")
        wait_until(lambda: survivor.status_field("leader_id") == 0, "there is no leader")
        ask(survivor, "www.outage.test")
        assert [query.answers for query in await read_queries(events, 1)] == [("A 192.0.2.1",)]
        result = aspen("queries", "top", "--zone", "outage.test", "--addr", survivor.addr)
        summary, *warnings = result.stderr.splitlines()
        assert summary.startswith("1 query on 1 of 3 members")
        for node_id, line in zip((2, 3), warnings, strict=True):
            assert line.startswith(f"aspen: warning: node {node_id} ")
            assert line.endswith("is left out: it didn't answer")

        cluster.restore()
        await wait_for_states(events, "ok", "ok", "ok")
        ask(killed, "www.outage.test")
        assert [query.node_id for query in await read_queries(events, 1)] == [2]


async def test_learner_joins_a_running_watch(cluster, tmp_path):
    create_zone(cluster, "learner.test")
    voter = cluster.followers()[0]
    learner = NodeProcess(4, tmp_path / "learner", workers=0)
    learner.peers = [node.as_peer for node in cluster]
    async with (
        NodeClient(voter.addr) as client,
        aclosing(client.queries_watch(zone="learner.test")) as events,
    ):
        await wait_for_states(events, "ok", "ok", "ok")
        with learner:
            aspen("cluster", "add-learner", learner.as_peer, "--addr", voter.addr)
            learner.wait_ready()
            await wait_for_states(events, "ok", "ok", "ok", "ok")
            for node in (learner, voter):
                ask(node, "www.learner.test")
            assert {query.node_id for query in await read_queries(events, 2)} == {4, voter.node_id}
            assert top_with(learner, "zone=learner.test", 2)["total"] == 2
            assert voter.request("POST", "/v1/cluster/remove", {"node_id": 4}).status == 200
            await wait_for_states(events, "ok", "ok", "ok")


def flood(node, labels):
    """Send queries for labels of eight characters, as fast as the node answers them."""
    template = dns.message.make_query("template.high.test", "A").to_wire()
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.settimeout(TIMEOUT_S)
        sock.connect((HOST, node.dns_port))
        for start in range(0, len(labels), 50):
            batch = labels[start : start + 50]
            for label in batch:
                sock.send(template.replace(b"template", label.encode()))
            for _ in batch:
                sock.recv(512)


async def test_true_top_ten_and_a_rare_match_are_found_at_a_high_rate(cluster):
    create_zone(cluster, "high.test")
    generator = random.Random(1)
    leaders = [f"leader-{number}" for number in range(10)]
    size = limits.QUERY_EXACT_BURST
    async with (
        NodeClient(cluster.node(1).addr) as client,
        aclosing(client.queries_watch(name="a-needle.high.test")) as events,
    ):
        await wait_for_states(events, "ok", "ok", "ok")
        for node in cluster:
            noise = [generator.randbytes(4).hex() for _ in range(size)]
            labels = leaders * (3 * size // 10) + noise + ["a-needle"] * 20
            generator.shuffle(labels)
            flood(node, labels)
        assert Counter(query.node_id for query in await read_queries(events, 60)) == {1: 20, 2: 20, 3: 20}
    sent = 3 * len(labels)
    top = top_with(cluster.node(3), "zone=high.test", 0.8 * sent)
    assert top["total"] == pytest.approx(sent, rel=0.2)
    assert top["is_estimate"]
    assert top["names"]["is_estimate"]
    assert {row["key"] for row in top["names"]["rows"]} == {f"{label}.high.test." for label in leaders}
