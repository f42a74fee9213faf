"""Zones over three real nodes: changes, updates, imports and ALIAS, whoever is asked and whoever dies."""

import random
import shutil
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
from tests.support.e2e.processes import wait_until
from tests.support.e2e.secondaries import KEY_ARGUMENT, ZONE, contents_at, nsupdate

PATH = f"/v1/zones/{ZONE}"
NAMES = {1: 1_000, 2: 1_500, 3: 6_000}
"""Of each version of the zone's master file."""
needs_nsupdate = pytest.mark.skipif(not shutil.which("nsupdate"), reason="needs nsupdate and dig")


def set_record(node: NodeProcess, name: str, rrtype: str, data: str) -> Answer:
    change = {"op": "set", "name": name, "type": rrtype, "data": [data]}
    return node.request("POST", f"{PATH}/records", {"changes": [change]})


def answered(nodes: Any, name: str, rrtype: str, *data: str) -> None:
    """Wait until each node answers this, by UDP and TCP."""
    asks = [partial(node.dig, name, rrtype, tcp=tcp) for node in nodes for tcp in (False, True)]
    wait_until(lambda: all(texts(ask(), rrtype) == list(data) for ask in asks), f"{name} {rrtype} is {data}")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    cluster = Cluster(tmp_path_factory.mktemp("zones"), 3)
    for node in cluster:  # nobody else is to be asked for the parent of a signed zone
        node.settings = {**node.settings, "ASPEN_DNS_SERVER_RESOLVERS": f"127.0.0.1:{node.dns_port}"}
    with started(cluster):
        yield cluster


@pytest.fixture(autouse=True)
def _zone(cluster):
    """All nodes run, and have a new zone, which a key may update."""
    cluster.restore()
    node, secret = cluster.leader(), KEY_ARGUMENT.rpartition(":")[2]
    node.request("PUT", "/v1/tsig-keys/transfer.example", {"secret": secret})
    node.request("DELETE", PATH)
    settings = {"update_keys": ["transfer.example"], "transfer_acl": ["127.0.0.0/8"]}
    new = {"name": ZONE, "nameservers": ["n."], "settings": settings}
    assert node.request("POST", "/v1/zones", new).status == 201
    cluster.wait_caught_up()


def test_records_set_at_one_node_are_answered_by_all(cluster):
    for serial, node in enumerate(cluster, 2):
        assert set_record(node, "www", "TXT", f"v{serial}").json["serial"] == serial
        answered(cluster, f"www.{ZONE}", "TXT", f'"v{serial}"')
    assert set_record(cluster.followers()[0], "www", "CNAME", "@").status == 422
    cluster.wait_same_state()


def test_a_zone_of_an_origins_name_gives_it_records_and_its_keys_stay(cluster):
    def wait_for_soa(responsible: str) -> None:
        """In what is denied under a key, and beside it."""
        for name in (f"none.{packet.z32}.aspen.local", "x.aspen.local"):
            for ask in (partial(node.dig, name, tcp=tcp) for node in cluster for tcp in (False, True)):
                wait_until(lambda ask=ask: responsible in str(ask().authority[0]), f"SOA of {responsible}")
        assert all(node.resolves(packet) for node in cluster)

    (one, two, three), packet = cluster, sign("relay=https://relay.example./")
    assert one.put(packet).status == 204
    www = {"name": "www", "type": "TXT", "ttl": 60, "data": ["static"]}
    new = {"name": "aspen.local", "nameservers": ["ns1"], "responsible": "author", "records": [www]}
    assert two.request("POST", "/v1/zones", new).status == 201
    answered(cluster, "www.aspen.local", "TXT", '"static"')
    wait_for_soa("author.aspen.local.")
    assert three.request("DELETE", "/v1/zones/aspen.local").status == 200
    wait_for_soa("hostmaster.aspen.local.")


@pytest.mark.long
def test_the_apex_follows_a_key_by_alias_under_any_leader_and_is_signed(cluster):
    key, leader, others = Identity.generate(), cluster.leader(), cluster.followers()

    def publish(*records: str) -> None:
        wait_until(lambda: others[0].put(sign("x", identity=key, more=records)).status == 204, "put", 30)
        for rrtype in ("A", "AAAA"):
            data = [record.split()[2] for record in records if record.split()[1] == rrtype]
            answered(cluster.living, ZONE, rrtype, *data)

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
    answered(cluster, ZONE, "A")


# --- dynamic updates ------------------------------------------------------------------------------


@needs_nsupdate
def test_of_many_who_want_a_name_on_all_nodes_one_gets_it(cluster):
    """Prerequisite and change are one command of the log: no two see the name free."""

    def claim(who: int, node: NodeProcess, name: str) -> bool:
        commands = f"prereq nxdomain {name}.{ZONE}\nadd {name}.{ZONE} TXT owner-{who}"
        done = nsupdate(node.dns_port, commands, *(("-v",) if who % 2 else ()))
        assert done.returncode == 0 or "YXDOMAIN" in done.stderr, done.stderr
        assert done.returncode or texts(node.dig(f"{name}.{ZONE}")) == [f'"owner-{who}"'], "at once"
        return done.returncode == 0

    follower = cluster.followers()[0]
    assert [claim(who, follower, name) for who, name in enumerate("abab")] == [True, True, False, False]
    with ThreadPoolExecutor(6) as pool:
        (won,) = [who for who, got in enumerate(pool.map(claim, range(12), [*cluster] * 4, "c" * 12)) if got]
    cluster.wait_caught_up()
    (whole,) = {frozenset(contents_at(node.dns_port)) for node in cluster}
    owners = {f'{name}.{ZONE} 300 in txt "owner-{who}"' for name, who in (("a", 0), ("b", 1), ("c", won))}
    assert {record for record in whole if " txt " in record} == owners


@pytest.mark.long
@needs_nsupdate
def test_without_a_quorum_an_update_is_servfail_and_never_noerror(cluster):
    leader, name = cluster.leader(), f"lonely.{ZONE}"
    for node in cluster.followers():
        node.kill()
    done = nsupdate(leader.dns_port, f"add {name} A 192.0.2.9", "-v", "-t", "15")
    assert (done.returncode, "SERVFAIL" in done.stderr) == (2, True), done.stderr
    assert leader.dig(name, "A").rcode() == dns.rcode.NXDOMAIN, "nothing is shown that isn't committed"
    cluster.restore()
    # Its fate was unknown: either is right now, but the same on all nodes.
    wait_until(lambda: len({node.dig(name, "A").rcode() for node in cluster}) == 1, "all agree")


# --- imports --------------------------------------------------------------------------------------


def bring_in(node: NodeProcess, version: int) -> Answer:
    head = f"$TTL 60\n@ SOA ns1 hostmaster {10 * version} 7200 900 1209600 60\n@ NS ns1\nns1 A 192.0.2.53\n"
    file = head + "".join(f'h{i} TXT "{version}"\n' for i in range(NAMES[version]))
    return node.request("POST", f"{PATH}/import", file.encode(), timeout_s=60)


def version_at(node: NodeProcess) -> int:
    """The one version that all records are of, as a node has them at one moment."""
    lines = node.request("GET", f"{PATH}/export?consistency=stale", timeout_s=30).body.decode().splitlines()
    versions = [int(line.split('"')[1]) for line in lines if "\tTXT\t" in line]
    assert versions == versions[:1] * NAMES[versions[0]]
    return versions[0]


@pytest.mark.long
def test_no_node_shows_half_of_an_import_and_no_name_goes_back(cluster):
    (one, *others), rng = cluster, random.Random(4)
    assert bring_in(one, 1).status == 200
    cluster.wait_caught_up()
    seen = {node: [] for node in others}
    with ThreadPoolExecutor() as pool:
        importing = pool.submit(lambda: [bring_in(one, version).json["serial"] for version in (2, 3)])
        while not importing.done():
            for node, versions in seen.items():
                version_at(node)
                versions += [texts(node.dig(f"h{rng.randrange(NAMES[1])}.{ZONE}"))[0] for _ in range(20)]
    assert importing.result() == [20, 30]
    assert all(versions and versions == sorted(versions) for versions in seen.values())
    cluster.wait_caught_up()
    assert [version_at(node) for node in cluster] == [3] * 3


@pytest.mark.long
@pytest.mark.parametrize("who", ["the node that imports", "the leader"])
def test_a_kill_in_the_midst_of_an_import_leaves_the_old_zone_or_the_new(cluster, who):
    leader, (importer, other), status = cluster.leader(), cluster.followers(), 0
    assert bring_in(leader, 1).status == 200

    def under_way() -> bool:
        return any(each["records"] > 1_000 for each in other.request("GET", f"{PATH}/import").json["imports"])

    with ThreadPoolExecutor() as pool:
        importing = pool.submit(bring_in, importer, 3)
        wait_until(lambda: under_way() or importing.done(), "a part of it is staged", 60)
        (leader if who == "the leader" else importer).kill()
        with suppress(OSError, HTTPException):
            status = importing.result().status
    cluster.restore()
    cluster.wait_caught_up()
    assert status == 200 or who != "the leader", "whoever takes over goes on with it"
    assert {version_at(node) for node in cluster} in ([{3}] if status == 200 else [{1}, {3}])
    cluster.wait_same_state()
