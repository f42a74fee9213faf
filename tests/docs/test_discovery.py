"""Starts nodes with the settings of the guide to peer discovery and NAT relays."""

import json
import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing

import pytest

from tests.support.cli.documented import blocks_for
from tests.support.lab.guide_settings import configure
from tests.support.lab.lab import Host
from tests.support.lab.machines import Machine
from tests.support.lab.public_dns import NODE_COMMAND
from tests.support.lab.relayed import behind_nat
from tests.support.packaging.booted import booted, install, skip_unless_systemd_boots
from tests.support.programs import needs
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, needs("curl", "openssl")]

CLUSTER_SECRET = "5be1d7a04c9f3e6280b1a7d4c3f9e062"
ENVIRONMENT = {
    "ASPEN_CLUSTER_SECRET": CLUSTER_SECRET,
    "ASPEN_DNS_SERVER_WORKERS": "0",
}
STARTED = "node_started"


@pytest.fixture
def machine_on(lab) -> Iterator[Callable[[Host], Machine]]:
    """Yield a function that turns a host into a machine, which is closed before the lab."""
    with ExitStack() as stack:
        yield lambda host: stack.enter_context(closing(Machine(host, **ENVIRONMENT)))


@pytest.fixture
def nat_site(lab, machine_on) -> list[Machine]:
    """Return a public machine, and two that are each behind a symmetric NAT."""
    internet = lab.network("internet")
    public = lab.host("public").plug(internet, "203.0.113.10/24")
    hosts = [public, behind_nat(lab, 1, internet), behind_nat(lab, 2, internet)]
    for host in hosts:
        host.set_hosts({"dns-node.example.com": public.address, "relay.example.com": public.address})
    return [machine_on(host) for host in hosts]


def wait_for_replication(writer: Machine, reader: Machine, value: str) -> None:
    wait_until(lambda: writer.succeeds(f"aspen kv put path {value}"), "the write succeeds", 60, 0.2)
    has_value = f'test "$(aspen kv get path)" = {value}'
    wait_until(lambda: reader.succeeds(has_value), "the other node has the value", 60, 0.2)


def test_nodes_meet_without_multicast(request, lab, machine_on):
    bootstrap_hosts, static_list, list_peers = blocks_for(request)["how-to/discovery.md"]
    lan = lab.network("lan")
    addresses = {f"node-{number}.example.net": f"192.0.2.{number}" for number in (1, 2)}
    machines = [machine_on(lab.host(name).plug(lan, f"{address}/24")) for name, address in addresses.items()]
    one, two = machines

    nodes = []
    for number, machine in enumerate(machines, start=1):
        machine.host.set_hosts(addresses)
        configure(machine, bootstrap_hosts, f"auto_cluster = 2\nnode_id = {number}", without=("iroh",))
        nodes.append(machine.start(NODE_COMMAND, until=""))
    for node in nodes:
        node.wait_for_output(STARTED)
    wait_for_replication(one, two, "bootstrap")
    assert re.search("connected|inbound", one.run(list_peers))

    for member in json.loads(one.run("aspen cluster status --json"))["members"]:
        static_list = re.sub(rf'(?<="{member["node_id"]}@)\w+', member["endpoint_id"], static_list)
    for node, machine in zip(nodes, machines, strict=True):
        node.stop()
        configure(machine, static_list, "auto_cluster = 2", without=("iroh",))
        machine.start(NODE_COMMAND, STARTED)
    wait_for_replication(one, two, "static")
    assert re.search("connected|inbound", one.run(list_peers))


@pytest.mark.nightly
def test_nodes_meet_through_a_public_node(request, nat_site):
    for_all, for_public = blocks_for(request)["how-to/discovery.md"]
    public, one, two = nat_site
    configure(public, for_all, for_public, "init = true", without=("iroh", "auto_cluster"))
    public.start(NODE_COMMAND, STARTED)
    for machine in (one, two):
        configure(machine, for_all, without=("iroh",))
        machine.start(NODE_COMMAND, STARTED)
    wait_for_replication(one, two, "rendezvous")
    paths = {"direct", "relay"}
    wait_until(lambda: paths <= set(one.run("aspen peers").split()), "both peers are connected", 60, 0.2)
    key = one.run("aspen pkarr show /var/lib/aspen/identity.key").strip()
    fetch = f"curl --fail --noproxy '*' http://dns-node.example.com:8080/pkarr/{key}"
    wait_until(lambda: two.succeeds(fetch), "the node has published its addresses", 60, 0.2)


@pytest.mark.nightly
def test_nodes_connect_through_a_standalone_relay(request, nat_site, tmp_path):
    skip_unless_systemd_boots()
    unit, start_relay, settings, list_peers = blocks_for(request)["how-to/discovery.md"]
    public, one, two = nat_site
    installed, work = tmp_path / "installed", tmp_path / "boot"
    install(installed)
    work.mkdir()
    with booted(work, installed, public.host.path) as relay:
        # In a container, systemd doesn't share its mounts, and so can't pass credentials to a service.
        relay.do("mount", "--make-shared", "/run")
        relay.block(f"umask 077 && echo {CLUSTER_SECRET} > /etc/aspen/cluster-secret")
        relay.write("/etc/systemd/system/aspen-relay.service", unit)
        relay.block(start_relay)
        wait_until(lambda: "relay_started" in relay.journal(), "the relay has started", 60, 0.2)

        configure(one, settings, "init = true", without=("auto_cluster",))
        one.start(NODE_COMMAND, STARTED)
        configure(two, settings)
        two.start(NODE_COMMAND, STARTED, ASPEN_TICKET=one.run("aspen cluster ticket --signed").strip())
        wait_for_replication(one, two, "relayed")
        assert "relay" in two.run(list_peers).split()
