"""Tests secondary zones with BIND, Knot and NSD as primaries, and secondaries that consume a catalog zone."""

import json
import random
from contextlib import suppress
from itertools import count

import dns.exception
import dns.message
import dns.query
import dns.rcode
import pytest

from tests.support.e2e import secondaries as others
from tests.support.e2e.clients import Answer, dns_query, texts
from tests.support.e2e.cluster import NodeProcess
from tests.support.e2e.secondaries import CATALOG, HOST, KEY_ARGUMENT, Bind, Knot, Nsd, contents_at, serial_at
from tests.support.e2e.zone_primary import KEY_NAME, ZONE
from tests.support.tiers import matrix, scaled
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

SERIALS = count(10, 10)
"""The cases share a node, where an import keeps its serial only if that is newer than the deleted zone's."""


def call(node: NodeProcess, method: str, path: str = "", body: object = None, zone: str = ZONE) -> Answer:
    return node.request(method, f"/v1/zones/{zone}{path}".rstrip("/"), body, timeout_s=60)


def set_key(node: NodeProcess) -> None:
    secret = {"secret": KEY_ARGUMENT.rpartition(":")[2]}
    assert node.request("PUT", f"/v1/tsig-keys/{KEY_NAME}?replace=true", secret).status == 201


def allow_transfers(node: NodeProcess) -> None:
    assert call(node, "PATCH", "", {"settings": {"transfer_acl": [HOST]}}).status == 200


def transfer_types(*nodes: NodeProcess) -> list[str]:
    """Return the transfer type of each zone refresh that the nodes have logged."""
    lines = (line for node in nodes for line in node.log().splitlines())
    return [json.loads(line)["form"] for line in lines if '"zone_refreshed"' in line]


@pytest.fixture
def keyed_node(single):
    set_key(node := single.leader())
    yield node
    for zone in call(node, "GET", zone="").json["zones"]:
        call(node, "DELETE", zone=zone["name"])


@pytest.mark.parametrize(
    ("server_class", "hosts"),
    matrix([(Bind, 2_000), (Knot, scaled(5_000, large=20_000)), (Nsd, 2_000)], in_ci=[(Nsd, 2_000)]),
)
def test_large_zone_is_imported_by_transfer(server_class, hosts, keyed_node, tmp_path):
    def import_from(address: str) -> Answer:
        return call(keyed_node, "POST", f"/import?from={address.replace('#', '%23')}")

    serial = next(SERIALS)
    with server_class(tmp_path) as primary:
        refused = import_from(primary.address)
        assert (refused.status, refused.json["error"]) == (424, "transfer_failed")
        assert "no server answers" in refused.json["reason"]
        primary.publish(serial, (f"h{i} A 10.0.{i >> 8}.{i & 255}" for i in range(hosts)))
        primary.wait_serial(serial)
        refused = import_from(f"{HOST}:{primary.port}")
        assert (refused.status, "allow this node's address" in refused.json["reason"]) == (424, True), refused
        response = import_from(primary.address)
        assert response.status == 200
        assert response.json == {"zone": ZONE, "serial": serial, "changed": hosts + 3}
        allow_transfers(keyed_node)
        assert contents_at(keyed_node.dns_port) == contents_at(primary.port, signed=True)
        assert call(keyed_node, "DELETE").status == 200


@pytest.mark.parametrize("server_class", matrix([Bind, Knot, Nsd], in_ci=[Bind]))
def test_secondary_zone_stays_in_sync_across_a_failover(cluster, server_class, tmp_path):
    def wait_for_serial(serial: int) -> None:
        wait_until(
            lambda: {serial_at(each.dns_port) for each in cluster.running_nodes} == {serial},
            "all nodes have the serial",
        )

    rng = random.Random(1)
    node = cluster.followers()[0]
    earlier = transfer_types(*cluster).count("IXFR")
    records = {f"h{i} A 10.0.{i >> 8}.{i & 255}" for i in range(1_000)}
    set_key(node)
    with server_class(tmp_path, notified=[each.dns_port for each in cluster]) as primary:
        primary.publish(1, records)
        primary.wait_serial(1)
        response = call(node, "POST", "/primaries", {"primaries": [primary.address], "replace": True})
        assert (response.status, response.json.get("serial")) == (200, 1), response
        assert response.json["secondary"]["primaries"] == [primary.address]
        allow_transfers(node)
        for serial in range(2, 21):
            records -= set(rng.sample(sorted(records), rng.randrange(5)))
            added = rng.randrange(1, 5)
            records |= {f"x{rng.randrange(30)} TXT {rng.randrange(1 << 30)}" for _ in range(added)}
            primary.publish(serial, records)
            if serial == 10:
                cluster.leader().kill()
            primary.wait_serial(serial)
            if not serial % 5:
                wait_for_serial(serial)
        cluster.restore()
        wait_for_serial(20)
        for each in cluster:
            assert contents_at(each.dns_port) == contents_at(primary.port, signed=True)
    change = {"op": "set", "name": "a", "type": "A", "data": ["192.0.2.1"]}
    refused = call(node, "POST", "/records", {"changes": [change]})
    assert refused.status == 422
    assert f"on its primary {HOST}:{primary.port}" in refused.json["reason"]
    metrics = cluster.leader().request("GET", "/metrics").body.decode()
    assert f'aspen_secondary_zones_age_seconds{{primaries="{primary.address}",zone="{ZONE}"}} ' in metrics
    assert transfer_types(*cluster).count("IXFR") > max(
        earlier, 3 * transfer_types(*cluster).count("AXFR")
    ), transfer_types(*cluster)
    assert call(node, "DELETE", "/primaries").json["secondary"] is None
    cluster.wait_same_state()


def denial(port: int, name: str) -> set[str]:
    """Return the records that prove that the name doesn't exist."""
    answer = dns.query.tcp(dns.message.make_query(name, "A", want_dnssec=True), HOST, 20, port)
    assert answer.rcode() == dns.rcode.NXDOMAIN
    return {line.lower() for rrset in answer.authority for line in rrset.to_text().splitlines()}


@pytest.mark.parametrize(
    "server_class",
    matrix([others.SigningBind, others.SigningKnot, others.HashingKnot], in_ci=[others.SigningKnot]),
)
def test_signed_secondary_zone_keeps_its_signatures(server_class, keyed_node, tmp_path):
    """A signing primary manages its own serial, so the test compares contents instead."""

    def is_signed() -> bool:
        """Return True once the apex is in the NSEC chain. BIND serves a zone while still signing it."""
        rows = map(str.split, contents_at(primary.port, signed=True))
        return any(row[0] == ZONE and row[3] in ("nsec", "nsec3param") for row in rows)

    records = [f"h{i} A 192.0.2.{i}" for i in range(100)]
    ixfr_count = transfer_types(keyed_node).count("IXFR")
    with server_class(tmp_path, notified=[keyed_node.dns_port]) as primary:
        primary.publish(1, records)
        wait_until(lambda: primary.serial() and is_signed(), "the zone is signed", 60)
        response = call(keyed_node, "POST", "/primaries", {"primaries": [primary.address]})
        assert (response.status, response.json.get("signed")) == (200, True), response
        allow_transfers(keyed_node)
        for step in range(2, 6):
            records = [*records[3:], f"x{step} TXT {step}", f"y{step}.sub A 192.0.2.1"]
            primary.publish(step, records)
            wait_until(
                lambda new=f"x{step}.{ZONE}": new in str(contents_at(keyed_node.dns_port)),
                "the new record is transferred",
            )
        wait_until(
            lambda: contents_at(keyed_node.dns_port) == contents_at(primary.port, signed=True),
            "the zone contents are equal",
        )
        for name in (f"a.{ZONE}", f"zz.x3.{ZONE}", f"m.sub.{ZONE}"):
            wait_until(
                lambda name=name: denial(keyed_node.dns_port, name) == denial(primary.port, name), name
            )
    assert transfer_types(keyed_node).count("IXFR") > ixfr_count


@pytest.mark.parametrize(
    "server_class",
    matrix([Bind, others.CatalogKnot, others.CatalogNsd, others.CatalogPowerDns], in_ci=[others.CatalogKnot]),
)
def test_secondary_discovers_zones_from_the_catalog(server_class, keyed_node, tmp_path):
    def create(name: str, text: str) -> None:
        records = [{"name": "www", "type": "TXT", "ttl": 60, "data": [text]}]
        new = {"name": name, "nameservers": ["ns1.other.example."], "records": records}
        assert call(keyed_node, "POST", "", new, zone="").status == 201

    def wait_served(name: str, text: str) -> None:
        def is_served() -> bool:
            with suppress(dns.exception.Timeout):  # the secondary is still starting
                return texts(dns_query(secondary.port, f"www.{name}", "TXT")) == [f'"{text}"']
            return False

        wait_until(is_served, f"{name} is {text} at the secondary", 60)

    names = changed, deleted, replaced, kept = [f"member{number}.example." for number in range(4)]
    with server_class(tmp_path, keyed_node.dns_port, zone=CATALOG) as secondary:
        addresses = [HOST] if server_class is others.CatalogPowerDns else []
        settings = {"transfer_keys": [KEY_NAME], "transfer_acl": addresses, "notify": [secondary.address]}
        create(changed, "first")
        assert call(keyed_node, "POST", "/catalog", {"settings": settings}, CATALOG).status == 201
        secondary.start()
        for name in names[1:]:
            create(name, "first")
        for name in names:
            wait_served(name, "first")
        change = {"op": "set", "name": "www", "type": "TXT", "data": ["changed"]}
        assert call(keyed_node, "POST", "/records", {"changes": [change]}, changed).status == 200
        wait_served(changed, "changed")
        for name in (deleted, replaced):
            assert call(keyed_node, "DELETE", zone=name).status == 200
        create(replaced, "second")
        wait_until(lambda: serial_at(secondary.port, deleted) is None, "a deleted zone is gone", 60)
        wait_served(replaced, "second")
        wait_served(kept, "first")
