"""Tests zone changes, dynamic updates, imports and ALIAS on three real nodes, including node failures."""

import random
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from http.client import HTTPException
from typing import Any

import dns.dnssec
import dns.message
import dns.query
import dns.rcode
import pytest

from aspen.identity import Identity
from tests.support.e2e.clients import Answer, sign, texts
from tests.support.e2e.cluster import Cluster, NodeProcess, started
from tests.support.e2e.secondaries import KEY_ARGUMENT, ZONE, contents_at, nsupdate
from tests.support.programs import needs
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

PATH = f"/v1/zones/{ZONE}"
NAMES = {1: 1_000, 2: 1_500, 3: 6_000}
"""The number of names in each version of the zone file."""
needs_nsupdate = needs("nsupdate")


def set_record(node: NodeProcess, name: str, rrtype: str, data: str) -> Answer:
    change = {"op": "set", "name": name, "type": rrtype, "data": [data]}
    return node.request("POST", f"{PATH}/records", {"changes": [change]})


def wait_served(nodes: Any, name: str, rrtype: str, *data: str) -> None:
    """Wait until each node serves this data over UDP and TCP."""
    asks = [partial(node.dig, name, rrtype, tcp=tcp) for node in nodes for tcp in (False, True)]
    wait_until(lambda: all(texts(ask(), rrtype) == list(data) for ask in asks), f"{name} {rrtype} is {data}")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    cluster = Cluster(tmp_path_factory.mktemp("zones"), 3)
    for node in cluster:  # keep lookups of a signed zone's parent on loopback
        node.settings = {**node.settings, "ASPEN_DNS_SERVER_RESOLVERS": f"127.0.0.1:{node.dns_port}"}
    with started(cluster):
        yield cluster


@pytest.fixture(autouse=True)
def _zone(cluster):
    """Start all nodes and create a fresh zone that a TSIG key may update."""
    cluster.restore()
    node = cluster.leader()
    secret = KEY_ARGUMENT.rpartition(":")[2]
    node.request("PUT", "/v1/tsig-keys/transfer.example", {"secret": secret})
    node.request("DELETE", PATH)
    settings = {"update_keys": ["transfer.example"], "transfer_acl": ["127.0.0.0/8"]}
    new = {"name": ZONE, "nameservers": ["n."], "settings": settings}
    assert node.request("POST", "/v1/zones", new).status == 201
    cluster.wait_caught_up()


def test_records_set_at_one_node_are_answered_by_all(cluster):
    for serial, node in enumerate(cluster, 2):
        assert set_record(node, "www", "TXT", f"v{serial}").json["serial"] == serial
        wait_served(cluster, f"www.{ZONE}", "TXT", f'"v{serial}"')
    assert set_record(cluster.followers()[0], "www", "CNAME", "@").status == 422
    cluster.wait_same_state()


def test_zone_at_a_pkarr_origin_coexists_with_packets(cluster):
    def wait_for_soa(responsible: str) -> None:
        """Wait for this SOA in negative answers, both below a key and elsewhere in the zone."""
        for name in (f"none.{packet.z32}.aspen.local", "x.aspen.local"):
            for ask in (partial(node.dig, name, tcp=tcp) for node in cluster for tcp in (False, True)):
                wait_until(lambda ask=ask: responsible in str(ask().authority[0]), f"SOA of {responsible}")
        assert all(node.resolves(packet) for node in cluster)

    (one, two, three) = cluster
    packet = sign("relay=https://relay.example./")
    assert one.put(packet).status == 204
    www = {"name": "www", "type": "TXT", "ttl": 60, "data": ["static"]}
    new = {"name": "aspen.local", "nameservers": ["ns1"], "responsible": "author", "records": [www]}
    assert two.request("POST", "/v1/zones", new).status == 201
    wait_served(cluster, "www.aspen.local", "TXT", '"static"')
    wait_for_soa("author.aspen.local.")
    assert three.request("DELETE", "/v1/zones/aspen.local").status == 200
    wait_for_soa("hostmaster.aspen.local.")


def test_apex_alias_tracks_a_pkarr_key_across_failover_and_signing(cluster):
    key = Identity.generate()
    leader = cluster.leader()
    others = cluster.followers()

    def publish(*records: str) -> None:
        wait_until(
            lambda: others[0].put(sign("x", identity=key, more=records)).status == 204,
            "the packet is accepted",
            30,
        )
        for rrtype in ("A", "AAAA"):
            data = [record.split()[2] for record in records if record.split()[1] == rrtype]
            wait_served(cluster.running_nodes, ZONE, rrtype, *data)

    assert set_record(leader, "@", "ALIAS", f"{key.z32}.aspen.local.").status == 200
    publish("@ A 192.0.2.1", "@ AAAA 2001:db8::1")
    publish("@ A 192.0.2.2")
    serial = leader.request("GET", PATH).json["serial"]
    leader.kill()
    publish("@ A 192.0.2.3")
    cluster.restore()
    assert leader.request("GET", PATH).json["serial"] == serial + 1
    assert leader.request("POST", f"{PATH}/dnssec", {}).status == 200
    publish("@ A 192.0.2.4")
    for node in cluster:
        query = dns.message.make_query(ZONE, "A", want_dnssec=True)
        addresses, signatures = dns.query.udp(query, "127.0.0.1", 30, node.dns_port).answer
        dns.dnssec.validate(addresses, signatures, {addresses.name: node.dig(ZONE, "DNSKEY").answer[0]})
    leader.request("POST", f"{PATH}/records", {"changes": [{"op": "delete", "name": "@", "type": "ALIAS"}]})
    wait_served(cluster, ZONE, "A")


# --- dynamic updates ------------------------------------------------------------------------------


@needs_nsupdate
def test_concurrent_conditional_updates_have_one_winner(cluster):
    """The prerequisite and the change are one log entry, so only one client sees the name as free."""

    def claim(who: int, node: NodeProcess, name: str) -> bool:
        commands = f"prereq nxdomain {name}.{ZONE}\nadd {name}.{ZONE} TXT owner-{who}"
        result = nsupdate(node.dns_port, commands, *(("-v",) if who % 2 else ()))
        assert result.returncode == 0 or "YXDOMAIN" in result.stderr, result.stderr
        assert result.returncode or texts(node.dig(f"{name}.{ZONE}")) == [f'"owner-{who}"'], (
            "the update is visible immediately"
        )
        return result.returncode == 0

    follower = cluster.followers()[0]
    assert [claim(who, follower, name) for who, name in enumerate("abab")] == [True, True, False, False]
    with ThreadPoolExecutor(6) as pool:
        (won,) = [who for who, got in enumerate(pool.map(claim, range(12), [*cluster] * 4, "c" * 12)) if got]
    cluster.wait_caught_up()
    (contents,) = {frozenset(contents_at(node.dns_port)) for node in cluster}
    owners = {f'{name}.{ZONE} 300 in txt "owner-{who}"' for name, who in (("a", 0), ("b", 1), ("c", won))}
    assert {record for record in contents if " txt " in record} == owners


@needs_nsupdate
def test_update_without_a_quorum_is_servfail(cluster):
    leader = cluster.leader()
    name = f"lonely.{ZONE}"
    for node in cluster.followers():
        node.kill()
    result = nsupdate(leader.dns_port, f"add {name} A 192.0.2.9", "-v", "-t", "15")
    assert (result.returncode, "SERVFAIL" in result.stderr) == (2, True), result.stderr
    assert leader.dig(name, "A").rcode() == dns.rcode.NXDOMAIN, "uncommitted data must not be served"
    cluster.restore()
    # The outcome was unknown, so either result is valid as long as all nodes agree.
    wait_until(
        lambda: len({node.dig(name, "A").rcode() for node in cluster}) == 1, "all nodes return the same rcode"
    )


# --- imports --------------------------------------------------------------------------------------


def import_version(node: NodeProcess, version: int) -> Answer:
    head = f"$TTL 60\n@ SOA ns1 hostmaster {100 * version} 7200 900 1209600 60\n@ NS ns1\nns1 A 192.0.2.53\n"
    file = head + "".join(f'h{i} TXT "{version}"\n' for i in range(NAMES[version]))
    return node.request("POST", f"{PATH}/import", file.encode(), timeout_s=60)


def version_at(node: NodeProcess) -> int:
    """Return the version of the zone at this node, and check that all records belong to it."""
    lines = node.request("GET", f"{PATH}/export?consistency=stale", timeout_s=30).body.decode().splitlines()
    versions = [int(line.split('"')[1]) for line in lines if "\tTXT\t" in line]
    assert versions == versions[:1] * NAMES[versions[0]]
    return versions[0]


def test_import_is_atomic_and_monotonic(cluster):
    (one, *others) = cluster
    rng = random.Random(4)
    assert import_version(one, 1).status == 200
    cluster.wait_caught_up()
    seen = {node: [] for node in others}
    with ThreadPoolExecutor() as pool:
        importing = pool.submit(lambda: [import_version(one, version).json["serial"] for version in (2, 3)])
        while not importing.done():
            for node, versions in seen.items():
                version_at(node)
                versions += [texts(node.dig(f"h{rng.randrange(NAMES[1])}.{ZONE}"))[0] for _ in range(20)]
    assert importing.result() == [200, 300]
    assert all(versions and versions == sorted(versions) for versions in seen.values())
    cluster.wait_caught_up()
    assert [version_at(node) for node in cluster] == [3] * 3


@pytest.mark.parametrize("who", ["the node that imports", "the leader"])
def test_kill_during_import_leaves_the_old_or_the_new_zone(cluster, who):
    leader = cluster.leader()
    (importer, other) = cluster.followers()
    status = 0
    assert import_version(leader, 1).status == 200

    def is_staging() -> bool:
        return any(each["records"] > 1_000 for each in other.request("GET", f"{PATH}/import").json["imports"])

    with ThreadPoolExecutor() as pool:
        importing = pool.submit(import_version, importer, 3)
        wait_until(lambda: is_staging() or importing.done(), "part of the import is staged", 60)
        (leader if who == "the leader" else importer).kill()
        with suppress(OSError, HTTPException):
            status = importing.result().status
    cluster.restore()
    cluster.wait_caught_up()
    assert status == 200 or who != "the leader", "the import continues under the new leader"
    assert {version_at(node) for node in cluster} in ([{3}] if status == 200 else [{1}, {3}])
    cluster.wait_same_state()
