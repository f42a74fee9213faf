"""Follows docs/how-to/hidden-primary.md, and publishes a catalog as in docs/how-to/secondary-zones.md.

Three nodes and a real Knot, NSD or BIND secondary have the guide's addresses. The secondary `ns2` is down.
"""

import re
from contextlib import closing

import pytest

from tests.support.cli.documented import blocks_for, fill_placeholders
from tests.support.e2e.cluster import wait_settled
from tests.support.lab.lab import Host, HostNode
from tests.support.lab.machines import Machine
from tests.support.lab.relayed import NO_MDNS, bootstrap_cluster
from tests.support.peers.bind import BindPeer
from tests.support.peers.daemon import Peer
from tests.support.peers.knot import KnotPeer
from tests.support.peers.nsd import NsdPeer
from tests.support.programs import needs
from tests.support.tiers import matrix
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, needs("dig")]

NODES = ("192.0.2.1", "192.0.2.2", "192.0.2.3")
SECONDARY = "198.51.100.53"
OTHER_CLIENT = "203.0.113.99"


def start_cluster(hosts: list[Host]) -> list[HostNode]:
    """Start nodes that listen on port 53 of their own addresses, as in the production guide."""
    nodes = [host.node(number, **NO_MDNS) for number, host in enumerate(hosts, 1)]
    for node in nodes:
        node.bind = node.on.address
        node.arguments = ["--dns-port", "53"]
    bootstrap_cluster(nodes)
    return nodes


def start_secondary(program: type[Peer], host: Host, text: str) -> None:
    """Start a server whose keys, primaries and zones come from the guide."""
    folder = host.folder
    if program is KnotPeer:
        # Without `storage`, Knot would write zone files to its system-wide directory.
        template = "  - id: from-aspen\n"
        assert template in text
        text = text.replace(template, f'{template}    storage: "{folder}"\n')
    if catalog_options := re.search(r"^options \{\n(.*?)^\};\n", text, re.M | re.DOTALL):
        # BIND allows only one `options` block.
        server = BindPeer(folder, text.replace(catalog_options[0], ""), host=host)
        server.options = catalog_options[1]
    else:
        server = program(folder, text, host=host)
    server.start()


def kill_leader(nodes: list[HostNode]) -> HostNode:
    """Kill the leader, and return its successor."""
    wait_settled(*nodes)
    leader = nodes[nodes[0].status_field("leader_id") - 1]
    leader.kill()
    others = {node.node_id: node for node in nodes if node is not leader}
    witness, _ = others.values()
    return wait_until(lambda: others.get(witness.status_field("leader_id")), "there is a new leader")


@pytest.mark.parametrize(
    ("program", "has_catalog"),
    matrix(
        [(KnotPeer, False), (NsdPeer, False), (BindPeer, False), (KnotPeer, True), (BindPeer, True)],
        in_ci=[(KnotPeer, True)],
    ),
)
def test_secondary_serves_the_zones(request, lab, program, has_catalog):
    blocks = blocks_for(request)
    *create_zone, knot, nsd, bind, restrict, transfer, change = blocks["how-to/hidden-primary.md"]
    create_catalog, knot_catalog, bind_catalog, create_member = blocks["how-to/secondary-zones.md"]
    configuration = {KnotPeer: knot, NsdPeer: nsd, BindPeer: bind}[program]
    if has_catalog:
        without_zone = re.split(r"^zone\b", configuration, flags=re.MULTILINE)[0]
        configuration = without_zone + {KnotPeer: knot_catalog, BindPeer: bind_catalog}[program]

    lan = lab.network("lan")
    for number, address in enumerate((*NODES, SECONDARY, OTHER_CLIENT)):
        lab.host(str(number)).plug(lan, f"{address}/24").ip("route add default dev lan")
    *node_hosts, secondary_host, client = lab.hosts
    nodes = start_cluster(node_hosts)

    def served(name: str, rrtype: str) -> str:
        return client.run("dig", f"@{SECONDARY}", "+short", name, rrtype).strip()

    with closing(Machine(node_hosts[0])) as first, closing(Machine(secondary_host)) as secondary:
        first.run("".join(create_zone))
        if has_catalog:
            first.run(create_catalog)
        key = first.run("cat transfer.key")
        secret = re.search(r'secret "(.+)"', key)[1]
        start_secondary(program, secondary_host, fill_placeholders(configuration, secret=secret))
        soa = wait_until(lambda: served("example.com", "SOA"), "the secondary has the zone", 60, 0.1)
        assert soa == "ns1.example.com. hostmaster.example.com. 2 7200 900 1209600 300"

        first.run(restrict)
        query = f"dig +tcp @{NODES[0]} example.com SOA"
        assert "status: REFUSED" in client.run(*query.split())
        assert "status: NOERROR" in first.run(query)

        secondary.write("transfer.key", key)
        assert "XFR size" in secondary.run(transfer)
        first.run(change)
        wait_until(lambda: served("www.example.com", "A") == "192.0.2.80", "the change arrives", 60, 0.1)

        if has_catalog:
            first.run(create_member)
            wait_until(lambda: served("example.org", "SOA"), "the catalog adds the zone", 60, 0.1)

    result = kill_leader(nodes).on.aspen("record", "set", "www.example.com", "A", "192.0.2.81")
    assert result.returncode == 0, result
    wait_until(lambda: served("www.example.com", "A") == "192.0.2.81", "the next change arrives", 60, 0.1)
