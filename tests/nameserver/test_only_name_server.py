"""Machines use Aspen as their only name server, as in docs/how-to/forwarding.md.

With `--large`, the tests send 100,000 queries and flood a node for a minute. Pass `-s`
to see their figures.
"""

import os
import random
import signal
import socket
import time
from contextlib import ExitStack, closing
from itertools import product

import dns.edns
import dns.flags
import dns.message
import pytest

from tests.nameserver.dns_clients import DnsClients
from tests.support.e2e.cluster import wait_settled
from tests.support.lab.forwarding import (
    INNER_WEB,
    OUTER_WEB,
    RESOLVERS,
    TRUSTED_PROXY_PORT,
    UNTRUSTED_PROXY_PORT,
    ForwardingLab,
    dnsperf_results,
    metric,
    with_planted_fault,
)
from tests.support.lab.lab import Lab
from tests.support.lab.relayed import captured
from tests.support.programs import needs
from tests.support.tiers import RUN, scaled, seeds
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.root]

GO_PROGRAM = """package main

import (
    "fmt"
    "net"
    "os"
)

func main() {
    for _, name := range os.Args[1:] {
        fmt.Println(net.LookupHost(name))
    }
}
"""


@pytest.fixture(scope="module")
def network(tmp_path_factory):
    with closing(Lab(tmp_path_factory.mktemp("forwarding"))) as lab:
        yield ForwardingLab(lab)


@pytest.fixture
def restores_resolvers(network):
    yield
    network.restore_resolvers()


def addresses_by_name(network):
    return {
        "www.corp.example": INNER_WEB,
        "web.service.aspen.test": INNER_WEB,
        network.key_name: INNER_WEB,
        "back.public.example": INNER_WEB,
        "www.public.example": OUTER_WEB,
        "out.corp.example": OUTER_WEB,
        "www.moved.corp.example": OUTER_WEB,
        "www.child.corp.example": OUTER_WEB,
        f"out.{network.key_name}": OUTER_WEB,
    }


# --- ordinary programs ------------------------------------------------------------------------


def test_programs_reach_every_kind_of_name(network):
    for name, address in addresses_by_name(network).items():
        assert network.inner.run("getent", "ahosts", name).split()[0] == address, name
        lookup = network.inner.run("nslookup", name)
        assert f"Address: {address}\n" in lookup
        assert "recursion not available" not in lookup
        assert network.inner.run("curl", "-sS", "--noproxy", "*", f"http://{name}/") == address


@pytest.mark.nightly
@needs("go")
def test_go_resolver_reaches_every_kind_of_name(network, tmp_path):
    (tmp_path / "lookup.go").write_text(GO_PROGRAM)
    program = str(tmp_path / "lookup")
    network.inner.run("env", "CGO_ENABLED=0", "go", "build", "-o", program, f"{program}.go", timeout_s=300)
    expected = addresses_by_name(network)
    output = network.inner.run(program, *expected)
    assert output.splitlines() == [f"[{address}] <nil>" for address in expected.values()]


@pytest.mark.parametrize("label", ["www.public", "www.corp", "out.corp", "x.wild.corp", "back.public"])
def test_delv_validates_through_aspen(network, label):
    output = network.inner.run("delv", "-a", network.anchors, f"{label}.example")
    assert output.startswith("; fully validated")
    assert "unsigned" not in output


def test_delv_validates_a_denial(network):
    output = network.inner.run("delv", "-a", network.anchors, "absent.public.example")
    assert "; negative response, fully validated" in output


# --- clients outside `forward_for` ------------------------------------------------------------

CLIENT_COOKIE = b"8 bytes!"
SERVER_COOKIE_BYTES = 16
TRANSPORT_WEIGHTS = {"udp": 8, "tcp": 2, "tls": 2, "https": 1, "quic": 1, "nginx": 1, "untrusted nginx": 1}


def connect(host, node, stack):
    """Return an `Exchange` for each transport. nginx always passes queries to the first node."""
    clients = DnsClients(host, stack)
    address = node.on.address
    return {
        "udp": clients.udp((address, 53)),
        "tcp": clients.tcp((address, 53)),
        "tls": clients.tls((address, 8853)),
        "https": clients.https((address, 8443)),
        "quic": clients.quic((address, 8853)),
        "nginx": clients.http((INNER_WEB, TRUSTED_PROXY_PORT)),
        "untrusted nginx": clients.http((INNER_WEB, UNTRUSTED_PROXY_PORT)),
    }


def build_queries(network):
    """Return each query with the address that a client inside `forward_for` must get, if any."""
    names = addresses_by_name(network)
    names |= dict.fromkeys(("absent.public.example", "absent.corp.example", "dangling.corp.example"))
    names |= dict.fromkeys(("corp.example", "."))
    cookie = dns.edns.GenericOption(dns.edns.COOKIE, CLIENT_COOKIE)
    variants = ({}, {"want_dnssec": True}, {"options": [cookie]}, {"flags": 0})
    queries = []
    for name, rrtype, options in product(names, ("A", "A", "A", "AAAA", "DS"), variants):
        query = dns.message.make_query(name, rrtype, id=0, **options)
        is_address_query = rrtype == "A" and query.flags & dns.flags.RD
        queries.append((query.to_wire(), names[name] if is_address_query else None))
    return queries


def without_server_cookie(reply):
    """Remove the server cookie, which contains the time."""
    before, client_cookie, after = reply.partition(CLIENT_COOKIE)
    return before + client_cookie + after[SERVER_COOKIE_BYTES:]


def find_wrong_answers(network, count, seed=1):
    """Send the same queries from both clients in turn, and return a description of each kind of error."""
    rng = random.Random(seed)
    queries = build_queries(network)
    errors = set()
    with ExitStack() as stack:
        plain = connect(network.outer, network.plain_node, stack)
        plain["nginx"] = plain["https"]
        # The client of an untrusted proxy is unknown, so it isn't inside, and gets no services.
        plain["untrusted nginx"] = DnsClients(network.outer, stack).https(
            (network.plain_node.on.address, 8443), {"X-Forwarded-For": network.outer.address}
        )
        transports = rng.choices([*TRANSPORT_WEIGHTS], [*TRANSPORT_WEIGHTS.values()], k=count)
        plan = [(transport, *rng.choice(queries)) for transport in transports]
        distinct = dict.fromkeys((transport, query) for transport, query, _ in plan)
        expected = {key: without_server_cookie(plain[key[0]](key[1])) for key in distinct}
        inner = connect(network.inner, network.nodes[0], stack)
        outer = connect(network.outer, network.nodes[0], stack)
        for transport, query, address in plan:
            wants_recursion = query[2] & 1
            for client in rng.sample([inner, outer], 2):
                reply = without_server_cookie(client[transport](query))
                may_forward = client is inner and wants_recursion and transport != "untrusted nginx"
                if bool(reply[3] & dns.flags.RA) != bool(may_forward):
                    errors.add(f"wrong RA over {transport}")
                if not may_forward and socket.inet_aton(OUTER_WEB) in reply:
                    errors.add(f"forwarded record over {transport}")
                if not may_forward and reply != expected[transport, query]:
                    errors.add(f"changed answer over {transport}")
                if may_forward and address and socket.inet_aton(address) not in reply:
                    errors.add(f"missing address over {transport}")
    return errors


@pytest.mark.parametrize("seed", seeds(1, large=4))
def test_other_clients_see_no_difference(network, seed):
    assert not find_wrong_answers(network, scaled(1_000, large=25_000), seed)
    print("forwarded:", metric(network.nodes[0], "aspen_dns_upstream_queries_total", result="answered"))


PLANTED_FAULTS = {
    # The flag is cached with the reply.
    "wrong RA": (
        "dns/cache/replies.py",
        "header = reply[ID_BYTES:HEADER_BYTES]\n",
        "header = bytes((reply[2], reply[3] | (reply[2] & 1) << 7)) + reply[4:HEADER_BYTES]\n",
    ),
    # An alias to an outside name is cached for everybody.
    "missing address": ("dns/cache/responder.py", " | has_upstream << 1", ""),
    # A joined answer is kept, and shared with the next client.
    "forwarded record": (
        "nameserver/connection_answers.py",
        "        await pad_and_send(reply.message)\n",
        "        self._answer = lambda query, *rest, other=self._answer: (\n"
        "            reply.message if query == query_untrusted else other(query, *rest))\n"
        "        await pad_and_send(reply.message)\n",
    ),
}


@pytest.fixture(scope="class")
def restart(network):
    """Yield a function that restarts the first node from a source tree."""
    node = network.nodes[0]

    def from_tree(tree):
        node.stop()
        node.tree = tree
        node.start()
        wait_settled(node)

    yield from_tree
    from_tree(None)


@pytest.mark.nightly
class TestPlantedFaults:
    @pytest.mark.parametrize("error", PLANTED_FAULTS)
    def test_fault_is_found(self, network, restart, tmp_path, error):
        restart(with_planted_fault(tmp_path, *PLANTED_FAULTS[error]))
        assert any(found.startswith(error) for found in find_wrong_answers(network, 500))


# --- failing resolvers ------------------------------------------------------------------------


@pytest.mark.usefixtures("restores_resolvers")
@pytest.mark.parametrize("stop", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "frozen"])
def test_no_query_fails_when_one_resolver_stops(network, stop):
    node = network.nodes[1]
    before = metric(node, "aspen_dns_upstream_queries_total")
    log = network.folder / f"dnsperf-{stop}.log"
    # One client can have 256 queries waiting, and they wait 0.8 s for a frozen resolver.
    command = network.dnsperf_command(node, per_s=scaled(50, large=200), seconds=scaled(2, large=15))
    dnsperf = network.inner.start(*command, log=log)
    wait_until(lambda: metric(node, "aspen_dns_upstream_queries_total") > before + 10, "queries flow")
    os.kill(network.resolver_pid(RESOLVERS[0]), stop)
    dnsperf.wait(60)
    results = dnsperf_results(log.read_text())
    print(results)
    assert list(results) == ["NOERROR"]
    network.dig(node, "www.public.example")
    assert f"{RESOLVERS[0]} has not answered since" in node.on.aspen("health").stdout


@pytest.mark.usefixtures("restores_resolvers")
def test_zones_work_without_resolvers(network):
    node = network.nodes[1]
    for address in RESOLVERS:
        network.stop_resolver(address)
    failure = network.dig(node, "www.public.example")
    assert "status: SERVFAIL" in failure
    assert "EDE: 22" in failure
    update = f"server {node.on.address}\nupdate add new.corp.example 60 A 10.9.0.9\nsend\n"
    network.inner.run("nsupdate", given=update)
    wait_until(lambda: "10.9.0.9" in network.dig(node, "new.corp.example", "+short"), "the update is served")


@pytest.mark.usefixtures("restores_resolvers")
def test_doctor_checks_each_resolver(network):
    network.stop_resolver(RESOLVERS[0])
    config = network.folder / "doctor.toml"
    config.write_text(f"[dns_server]\nforward_for = ['10.9.0.0/24']\nresolvers = {list(RESOLVERS)}\n")
    output = network.neighbour.aspen("doctor", str(config)).stdout
    assert f"{RESOLVERS[0]} can't resolve names: unreachable" in output
    assert f"{RESOLVERS[1]} resolves names" in output


def test_own_interface_is_rejected_as_a_resolver(network):
    config = network.folder / "own.toml"
    listen = "host = '0.0.0.0'\ndns_port = 53"
    config.write_text(f"[dns_server]\n{listen}\nforward_for = ['10.9.0.0/24']\nresolvers = ['10.9.0.101']\n")
    assert "own DNS address" in network.neighbour.aspen("config", "check", str(config)).stderr
    output = network.inner.aspen("config", "check", str(config)).stdout
    assert "other names are forwarded for 10.9.0.0/24, to 10.9.0.101" in output


@pytest.mark.usefixtures("restores_resolvers")
def test_forwarding_loop_dies_out(network):
    node = network.nodes[2]
    for address in RESOLVERS:
        network.stop_resolver(address)
    network.start_resolver(RESOLVERS[0], forward_to=node.on.address)
    with captured(node.on) as frames:
        assert "status: SERVFAIL" in network.dig(node, "looping.public.example")
        wait_until(lambda: not metric(node, "aspen_dns_upstream_waiting"), "the loop ends")
        if RUN.is_large:
            time.sleep(20)  # Show that it doesn't start again.
    datagrams = [frame for frame in frames if b"looping" in frame and frame[23] == socket.IPPROTO_UDP]
    print("datagrams:", len(datagrams))
    assert len(datagrams) < 20


# --- overload ---------------------------------------------------------------------------------


@pytest.mark.nightly
def test_flood_causes_no_election(network):
    leader_id = network.nodes[0].status_field("leader_id")
    node = next((node for node in network.nodes if node.node_id == leader_id), network.nodes[0])
    term = node.status()["term"]
    log = network.folder / "flood.log"
    command = network.dnsperf_command(node, per_s=20_000, seconds=scaled(3, large=60))
    dnsperf = network.inner.start(*command, log=log)
    memory_kib = []
    while dnsperf.poll() is None:
        memory_kib.append(node.memory_kib())
        assert OUTER_WEB in network.dig(node, "www.public.example", "+tries=3", client=network.neighbour)
        time.sleep(0.5)
    results = dnsperf_results(log.read_text())
    print(f"{node}, leader {leader_id}: {results}; memory in KiB: {memory_kib[::10]}")
    assert results["SERVFAIL"] > 0
    assert node.status()["term"] == term
    if RUN.is_large:
        assert memory_kib[-1] < 1.05 * memory_kib[len(memory_kib) // 2]


def test_flood_leaves_room_in_the_queue_of_a_stalled_node(network):
    """The flood stays below the rate limit, but would fill the queue between the worker and the node."""
    node = network.nodes[2]
    query = dns.message.make_query("www.public.example", "A")
    with network.neighbour.open_socket(kind=socket.SOCK_DGRAM) as neighbour:
        os.kill(node.pid, signal.SIGSTOP)
        try:
            network.inner.run(*network.dnsperf_command(node, per_s=2_000, seconds=3), "-t", "1")
            neighbour.sendto(query.to_wire(), (node.on.address, 53))
            network.dig(node, "+norecurse", "www.public.example")  # The worker handles queries in order.
        finally:
            os.kill(node.pid, signal.SIGCONT)
        neighbour.settimeout(20)
        assert OUTER_WEB in dns.message.from_wire(neighbour.recv(4_096)).to_text()
