"""Zones that come from BIND, Knot and NSD."""

import json
import random

import dns.exception
import dns.message
import dns.query
import dns.rcode
import pytest
from clients import Answer, dns_query, texts
from cluster import NodeProcess
from other_primaries import PRIMARIES, SIGNING, OtherPrimary
from processes import wait_until
from secondaries import (
    CATALOG,
    HOST,
    KEY_ARGUMENT,
    CatalogBind,
    CatalogKnot,
    CatalogNsd,
    CatalogPowerDns,
    contents_at,
    serial_at,
)
from zone_primary import KEY_NAME, ZONE

HOSTS = 20_000


def set_key(node: NodeProcess) -> None:
    secret = KEY_ARGUMENT.rpartition(":")[2]
    answer = node.request(
        "PUT", f"/v1/tsig-keys/{KEY_NAME}?replace=true", b'{"secret": "%s"}' % secret.encode()
    )
    assert answer.status == 201, answer


def bring_over(node: NodeProcess, primary: str) -> Answer:
    path = f"/v1/zones/{ZONE}/import?from={primary.replace('#', '%23')}"
    return node.request("POST", path, timeout_s=60)


@pytest.fixture(params=PRIMARIES, ids=lambda kind: kind.__name__)
def kind(request):
    kind: type[OtherPrimary] = request.param
    if not kind.installed():
        pytest.skip(f"{kind.program} is not installed")
    return kind


@pytest.fixture
def primary(kind, tmp_path):
    primary = kind(tmp_path / "primary")
    try:
        yield primary
    finally:
        primary.stop()


def test_a_large_zone_is_imported_from_another_server(single, primary):
    node = single.leader()
    set_key(node)
    refused = bring_over(node, primary.address)
    assert (refused.status, refused.json["error"]) == (424, "transfer_failed")
    assert "no server answers" in refused.json["reason"]
    primary.write(7, (f"h{i} A 10.0.{i >> 8}.{i & 255}" for i in range(HOSTS)))
    primary.start()
    primary.wait_serial(7)
    refused = bring_over(node, primary.address.partition("#")[0])
    assert refused.status == 424
    assert "allow this node's address" in refused.json["reason"], refused
    done = bring_over(node, primary.address)
    assert (done.status, done.json) == (200, {"zone": ZONE, "serial": 7, "changed": HOSTS + 3})
    settings = b'{"settings": {"transfer_acl": ["127.0.0.1"]}}'
    assert node.request("PATCH", f"/v1/zones/{ZONE}", settings).status == 200
    assert contents_at(node.dns_port) == contents_at(primary.port, signed=True)
    assert node.request("DELETE", f"/v1/zones/{ZONE}").status == 200


def call(node: NodeProcess, method: str, path: str, body: object = None) -> Answer:
    return node.request(
        method, f"/v1/zones/{ZONE}{path}", json.dumps(body).encode() if body else None, timeout_s=60
    )


def contents(node: NodeProcess) -> set[str]:
    return contents_at(node.dns_port)


@pytest.mark.parametrize("seed", [1])
def test_a_followed_zone_is_the_primarys_on_all_nodes_through_changes_and_a_dead_leader(
    cluster, kind, tmp_path, seed
):
    rng = random.Random(seed)
    primary = kind(tmp_path / "primary", [node.dns_port for node in cluster])
    set_key(cluster.leader())
    records = {f"h{i} A 10.0.{i >> 8}.{i & 255}" for i in range(1_000)}
    primary.write(1, sorted(records))
    try:
        primary.start()
        primary.wait_serial(1)
        any_node = rng.choice(cluster.living)
        done = call(any_node, "POST", "/primaries", {"primaries": [primary.address], "replace": True})
        assert (done.status, done.json.get("serial")) == (200, 1), done
        assert done.json["follows"]["primaries"] == [primary.address]
        settings = {"settings": {"transfer_acl": ["127.0.0.1"]}}
        assert call(any_node, "PATCH", "", settings).status == 200
        for serial in range(2, 102):
            records -= set(rng.sample(sorted(records), rng.randrange(5)))
            for _ in range(rng.randrange(1, 5)):
                name = f"x{rng.randrange(300)}"
                records.add(f'{name} TXT "{rng.randrange(1 << 30)}"')
            primary.publish(serial, sorted(records))
            if serial == 50:
                cluster.leader().kill()
            if not serial % 10:
                for node in cluster.living:
                    wait_until(
                        lambda node=node, serial=serial: serial_at(node.dns_port) == serial,
                        f"{node} has {serial}",
                    )
            else:
                primary.wait_serial(serial)
        cluster.restore()
        for node in cluster:
            wait_until(lambda node=node: serial_at(node.dns_port) == 101, f"{node} has the last serial")
            assert contents(node) == contents_at(primary.port, signed=True)
        refused = call(
            any_node,
            "POST",
            "/records",
            {"changes": [{"op": "set", "name": "a", "type": "A", "data": ["192.0.2.1"]}]},
        )
        assert refused.status == 422
        assert f"a copy of that at {primary.address.partition('#')[0]}" in refused.json["reason"]
        metrics = cluster.leader().request("GET", "/metrics").body.decode()
        assert f'aspen_zones_followed_age_seconds{{primaries="{primary.address}",zone="{ZONE}"}} ' in metrics
        forms = [
            json.loads(line)["form"]
            for node in cluster
            for line in node.log().splitlines()
            if '"zone_refreshed"' in line
        ]
        assert forms.count("IXFR") > 10 * forms.count("AXFR"), forms
        assert call(any_node, "DELETE", "/primaries").json["follows"] is None
        cluster.wait_same_state()
    finally:
        primary.stop()
        cluster.restore()
        call(cluster.leader(), "DELETE", "")


def denial(port: int, name: str) -> set[str]:
    """What proves that a name doesn't exist."""
    query = dns.message.make_query(name, "A", want_dnssec=True)
    answer = dns.query.tcp(query, HOST, port=port, timeout=5)
    assert answer.rcode() == dns.rcode.NXDOMAIN
    return {line.lower() for rrset in answer.authority for line in rrset.to_text().splitlines()}


@pytest.mark.parametrize("kind", SIGNING, ids=lambda kind: kind.__name__)
def test_a_zone_that_its_primary_signs_is_followed_with_its_signatures(single, kind, tmp_path):
    if not kind.installed():
        pytest.skip(f"{kind.program} is not installed")
    node = single.leader()
    set_key(node)
    primary = kind(tmp_path / "primary", [node.dns_port])
    records = [f"h{i} A 192.0.2.{i}" for i in range(100)]
    primary.write(1, records)

    def is_signed() -> bool:
        """Whether the chain is complete."""
        here = contents_at(primary.port, signed=True)
        return any(f" {kind} " in line for line in here for kind in ("nsec", "nsec3param")) and any(
            line.startswith(f"{ZONE} ") and " rrsig soa " in line for line in here
        )

    try:
        primary.start()
        wait_until(lambda: serial_at(primary.port), "the primary answers", 30)
        wait_until(is_signed, "the zone is signed", 60)
        followed = call(node, "POST", "/primaries", {"primaries": [primary.address]})
        assert (followed.status, followed.json.get("signed")) == (200, True), followed
        assert call(node, "PATCH", "", {"settings": {"transfer_acl": ["127.0.0.1"]}}).status == 200
        for step in range(2, 12):
            records = [*records[3:], f"x{step} TXT {step}", f"y{step}.sub A 192.0.2.1"]
            before = serial_at(primary.port)
            primary.publish(step, records)
            wait_until(lambda before=before: serial_at(primary.port) != before, f"change {step}", 20)
            wait_until(lambda: serial_at(node.dns_port) == serial_at(primary.port), f"{step} has come", 20)
        wait_until(lambda: contents(node) == contents_at(primary.port, signed=True), "both are equal", 20)
        for name in (f"a.{ZONE}", f"zz.x3.{ZONE}", f"m.sub.{ZONE}"):
            assert denial(node.dns_port, name) == denial(primary.port, name)
        forms = [json.loads(line)["form"] for line in node.log().splitlines() if '"zone_refreshed"' in line]
        assert "IXFR" in forms
    finally:
        primary.stop()
        call(node, "DELETE", "")


@pytest.mark.parametrize(
    "kind", [CatalogBind, CatalogKnot, CatalogNsd, CatalogPowerDns], ids=lambda kind: kind.__name__
)
def test_a_secondary_learns_from_the_catalog_which_zones_there_are(single, kind, tmp_path):
    if not kind.installed():
        pytest.skip(f"{kind.program} is not installed")
    node = single.leader()
    set_key(node)
    secondary = kind(tmp_path / "secondary", node.dns_port)
    names = [f"member{number}.example." for number in range(5)]

    def create(name: str, text: str) -> None:
        records = [{"name": "www", "type": "TXT", "ttl": 60, "data": [text]}]
        new = {"name": name, "nameservers": ["ns1.other.example."], "records": records}
        assert node.request("POST", "/v1/zones", json.dumps(new).encode()).status == 201

    def text_at(port: int, name: str) -> list[str]:
        try:
            return texts(dns_query(port, f"www.{name}", "TXT"))
        except dns.exception.Timeout:  # it still starts
            return []

    addresses = ["127.0.0.1"] if kind is CatalogPowerDns else []
    allowed = {"transfer_keys": [KEY_NAME], "transfer_acl": addresses}
    settings = {"settings": {**allowed, "notify": [secondary.target]}}
    path = f"/v1/zones/{CATALOG}"
    try:
        create(names[0], "first")
        made = node.request("POST", f"{path}/catalog", json.dumps(settings).encode())
        assert made.status == 201, made
        secondary.start()
        for name in names[1:]:
            create(name, "first")
        for name in names:
            wait_until(
                lambda name=name: text_at(secondary.port, name) == ['"first"'],
                f"{name} is at the secondary",
                40,
            )
        change = {"changes": [{"op": "set", "name": "www", "type": "TXT", "data": ["changed"]}]}
        changed = node.request("POST", f"/v1/zones/{names[0]}/records", json.dumps(change).encode())
        assert changed.status == 200
        wait_until(
            lambda: text_at(secondary.port, names[0]) == ['"changed"'], "it is notified of changes", 40
        )
        for name in names[1:3]:
            assert node.request("DELETE", f"/v1/zones/{name}").status == 200
        create(names[2], "second")
        wait_until(lambda: serial_at(secondary.port, names[1]) is None, "a deleted zone is gone", 40)
        wait_until(lambda: text_at(secondary.port, names[2]) == ['"second"'], "a new one replaces it", 40)
        assert text_at(secondary.port, names[3]) == ['"first"']
    finally:
        secondary.stop()
        for name in (*names, CATALOG):
            node.request("DELETE", f"/v1/zones/{name}")
