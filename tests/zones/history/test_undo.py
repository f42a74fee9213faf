"""Zone history over HTTP, and undoing each kind of change."""

import random
from base64 import b64encode

import dns.update
import pytest

from aspen.state.settings import LmdbSettings
from aspen.state.zones.commands import ZoneAttributed
from tests.support.dns.validators import resolved, strict_unbound, stub
from tests.support.node_handle import quiet_node
from tests.support.real_node import set_limit
from tests.support.state.zone_helpers import (
    HEAD,
    OPEN,
    ZONE,
    change_before_next,
    change_records,
    create_zone,
    expire_history,
    follow_aliases,
    load_zone,
    op,
    primary_reply,
)

pytestmark = [pytest.mark.thorough, pytest.mark.both_loops]

NAME = "example.com."
WWW = "www.example.com."
FIRST = "www A 192.0.2.1\nwww TXT old\nmail CNAME www\nodd MX 10 192.0.2.1.\n"
MANY = "$GENERATE 1-60 h$ A 192.0.2.$\n"
KEY = "256 3 13 " + b64encode(bytes(range(64))).decode()


@pytest.fixture
async def zone_node(tmp_path, monkeypatch):
    """A node with a zone, on which 50 records count as a large import."""
    for name in ("ZONE_DIFFERENCE_RECORDS", "ZONE_UPDATE_CHANGES"):
        set_limit(monkeypatch, name, 50)
    async with quiet_node(tmp_path / "node") as node:
        await load_zone(node, FIRST, zone=NAME, **OPEN)
        yield node


async def content(node):
    """Return a map of (name, type) to TTL and data, without the serial. Return None if there is no zone."""
    await follow_aliases(node)
    if (records := (await node.get_json(f"{ZONE}/records")).get("records")) is None:
        return None
    rrsets = {(each["name"], each["type"]): (each["ttl"], *each["data"]) for each in records}
    ttl, soa = rrsets[NAME, "SOA"]
    return rrsets | {(NAME, "SOA"): (ttl, soa.split()[:2], soa.split()[3:])}


async def log(node, query=""):
    return (await node.get_json(f"{ZONE}/history?{query}"))["changes"]


async def undo(node, **which):
    return await node.send("POST", f"{ZONE}/undo", which)


async def import_zone(node, text):
    return await node.send("POST", f"{ZONE}/import", (HEAD.format(1) + text).encode())


async def token(node, name, **permissions):
    return (await node.send("PUT", f"/v1/tokens/{name}", permissions)).json["token"]


async def by_update(node):
    update = dns.update.UpdateMessage(NAME)
    update.replace("www", 60, "A", "192.0.2.2")
    await primary_reply(node, update.to_wire())


async def by_powerdns(node):
    patch = {"rrsets": [{"name": WWW, "type": "TXT", "changetype": "DELETE"}]}
    headers = {"X-API-Key": await token(node, "lego", write=["zone:*"])}
    await node.send("PATCH", f"/api/v1/servers/localhost/zones/{NAME}", patch, **headers)


async def by_dyndns(node):
    basic = b64encode(f"x:{await token(node, 'router', write=['zone:*'])}".encode()).decode()
    await node.send("GET", f"/nic/update?hostname={WWW}&myip=192.0.2.3", Authorization=f"Basic {basic}")


KINDS = [
    (
        "http",
        lambda node: change_records(node, op("add", "www", "A", "192.0.2.2", ttl=60), op("delete", "mail")),
    ),
    (
        "http",
        lambda node: change_records(node, op("set", "@", "SOA", "ns1 other 1 2 3 4 5"), op("delete", "odd")),
    ),
    ("update", by_update),
    ("powerdns", by_powerdns),
    ("dyndns", by_dyndns),
    ("http", lambda node: change_records(node, op("set", "www", "ALIAS", "ns1"))),
    ("http", lambda node: import_zone(node, "www CNAME ns1\n")),
    ("http", lambda node: import_zone(node, MANY + "www ALIAS h7\n")),
    ("http", lambda node: node.send("DELETE", ZONE)),
    ("http", lambda node: undo(node, serial=1, since=True)),  # undo everything since the creation
]


@pytest.mark.parametrize("signed", [False, True])
async def test_every_change_can_be_undone_and_redone(zone_node, signed, tmp_path):
    ds = (await zone_node.send("POST", f"{ZONE}/dnssec", {})).json["ds"].split(" DS ")[-1] if signed else None
    await change_records(zone_node, op("set", "@", "ALIAS", "ns1"))
    first = await content(zone_node)
    for way, change in KINDS:
        await change(zone_node)
        changed = await content(zone_node)
        (entry,) = await log(zone_node, "limit=1")
        assert (changed != first, entry["source"]) == (True, way)
        for which, expected in (({"serial": entry["serial"]}, first), ({}, changed), ({}, first)):
            assert (await undo(zone_node, **which)).status == 200
            assert await content(zone_node) == expected
            if signed and expected:
                (folder := tmp_path / str(len(await log(zone_node)))).mkdir()
                with strict_unbound(
                    folder, NAME, [f"DS {ds}"], stub(NAME, zone_node.dns_address[1])
                ) as resolver:
                    for name, rrtype in (*first, (f"h7.{NAME}", "A"), (f"nope.{NAME}", "A")):
                        if rrtype != "ALIAS":
                            _, is_secure, rrsets = await resolved(resolver, name, rrtype)
                            assert is_secure
                            assert rrsets or (name, rrtype) not in expected


@pytest.mark.parametrize(("name", "since"), [("www", True), ("app", False)])
async def test_undoing_a_deletion_preserves_aliases(zone_node, name, since):
    await change_records(zone_node, op("set", "app", "ALIAS", "ns1"))
    before = await content(zone_node)
    serial = (await change_records(zone_node, op("set", name, "ALIAS", "mail"))).json["serial"]
    await zone_node.send("DELETE", ZONE)
    await undo(zone_node)
    assert (await undo(zone_node, serial=serial, since=since)).status == 200
    assert await content(zone_node) == before


@pytest.mark.parametrize("signed", [False, True])
async def test_random_changes_and_undos_agree_with_a_model(zone_node, signed):
    rng = random.Random(7 + signed)
    names = ("a", "b", "c", "a.b", "d", "e")
    if signed:
        await zone_node.send("POST", f"{ZONE}/dnssec", {})
    states = [await content(zone_node)]
    numbers = [1]
    outcomes = set()

    def differing(at):
        before = states[at - 1]
        after = states[at]
        return {key for key in {*before, *after} if before.get(key) != after.get(key)}

    for _ in range(70):
        name = rng.choice(names)
        ttl = rng.choice((60, 300))
        data = str(rng.randrange(3))
        dice = rng.random()
        if dice < 0.4 or len(states) == 1:
            await change_records(
                zone_node, op(rng.choice(("set", "add", "delete")), name, "TXT", data, ttl=ttl)
            )
        elif dice < 0.55:
            kept = [(key, each) for key, each in states[-1].items() if key[1] == "TXT" and rng.random() < 0.8]
            text = "".join(f"{key[0]} {ttl} TXT {data}\n" for key, (ttl, *datas) in kept for data in datas)
            await import_zone(zone_node, text + rng.choice(("", MANY)))
        else:
            at = rng.randrange(max(1, len(states) - 6), len(states))
            since = dice > 0.93
            later = {key for each in range(at + 1, len(states)) for key in differing(each)}
            keys = differing(at) | (later if since else set())
            is_refused = differing(at) & later and not since
            status = (await undo(zone_node, number=numbers[at], since=since)).status
            assert status == (409 if is_refused else 200)
            expected = states[-1] | {key: states[at - 1].get(key) for key in keys if not is_refused}
            assert await content(zone_node) == {key: each for key, each in expected.items() if each}
            outcomes.add(status)
        if (number := (await log(zone_node, "limit=1"))[0]["number"]) != numbers[-1]:
            states.append(await content(zone_node))
            numbers.append(number)
    assert outcomes == {200, 409}


async def test_concurrent_change_is_kept_or_fails_the_undo(zone_node):
    for text, name, status in (("", "late", 200), (MANY, "later", 200), (MANY, "h1", 409)):
        await import_zone(zone_node, text)
        change_before_next(zone_node, ZoneAttributed, op("set", name, "A", "192.0.2.99", ttl=5))
        assert (await undo(zone_node)).status == status
        assert (await content(zone_node))[f"{name}.{NAME}", "A"] == (5, "192.0.2.99")


async def test_undo_of_another_providers_key(zone_node):
    await zone_node.send("POST", f"{ZONE}/dnssec", {})
    await change_records(zone_node, op("add", "@", "DNSKEY", KEY))
    assert (await undo(zone_node)).json["changed"] == 1
    assert [each["type"] for each in (await log(zone_node))[0]["removed"]] == ["DNSKEY"]


async def test_large_undo_restores_another_providers_key(zone_node):
    await zone_node.send("POST", f"{ZONE}/dnssec", {})
    await change_records(zone_node, op("add", "@", "DNSKEY", KEY))
    serial = (await change_records(zone_node, op("delete", "@", "DNSKEY", KEY))).json["serial"]
    await import_zone(zone_node, MANY)
    assert (await undo(zone_node, serial=serial, since=True)).status == 200
    assert [each["type"] for each in (await log(zone_node))[0]["added"]] == ["DNSKEY"]


@pytest.mark.parametrize("restored", [False, True])
@pytest.mark.parametrize(
    ("method", "path", "body"), [("POST", "/dnssec", {}), ("PATCH", "", {"settings": {"default_ttl_s": 5}})]
)
async def test_undo_does_not_delete_a_reconfigured_zone(zone_node, restored, method, path, body):
    await zone_node.send("DELETE", ZONE)
    await (undo(zone_node) if restored else create_zone(zone_node))
    await zone_node.send(method, ZONE + path, body)
    assert (await undo(zone_node)).error == (409, "changed_since")
    assert (await undo(zone_node, since=True)).status == 200
    assert await content(zone_node) is None


async def test_impossible_undo_is_rejected_with_a_reason(zone_node):
    async def refusal(**which):
        return "{error}: {reason}".format(**(await undo(zone_node, **which)).json)

    await change_records(zone_node, op("delete", "mail"))
    await change_records(zone_node, op("set", "mail", "TXT", "x"))
    await change_records(zone_node, op("set", "mail", "TXT", "y"))
    again = f"mail.{NAME} TXT was changed again in serial 4 by this machine"
    assert await refusal(serial=3) == f"changed_since: {again}"
    assert "rule_broken" in await refusal(serial=2)
    assert "the zone was changed again in serial 4" in await refusal(serial=1)
    assert "no_such_change" in await refusal(serial=9)
    assert "bad_request" in await refusal(serial=2, number=2)
    await zone_node.send("DELETE", ZONE)
    assert "deleted later" in await refusal(serial=3)
    await create_zone(zone_node)
    assert "zone_exists" in await refusal(serial=4)
    assert "another zone" in await refusal(serial=3)
    assert [(await undo(zone_node, serial=serial)).status for serial in (5, 4, 4)] == [200] * 3
    assert (await content(zone_node))[f"mail.{NAME}", "TXT"][1] == '"x"'
    await import_zone(zone_node, MANY)
    await expire_history(zone_node, days=8)
    assert "not_kept" in await refusal()


async def test_deleted_zone_remembers_nsec3_while_it_can_be_restored(zone_node):
    settings = LmdbSettings(zone_node.node.zones.store)

    async def unsign_and_delete():
        assert (await zone_node.send("DELETE", f"{ZONE}/dnssec?force=true")).status == 200
        await zone_node.send("DELETE", ZONE)

    await zone_node.send("POST", f"{ZONE}/dnssec", {"policy": {"denial": "nsec3"}})
    await unsign_and_delete()
    await expire_history(zone_node)
    assert (await undo(zone_node)).status == 200
    await zone_node.send("POST", f"{ZONE}/dnssec", {})
    assert (await zone_node.get_json(f"{ZONE}/dnssec"))["denial"] == "nsec3"

    await unsign_and_delete()
    assert settings.any_under("zone-attribute/")
    await expire_history(zone_node, days=8)  # This evicts the zone, and the next check finds the attributes.
    await expire_history(zone_node, days=8)
    assert not settings.any_under("zone-attribute/")


async def test_history_is_paginated_and_includes_large_imports(zone_node):
    await import_zone(zone_node, FIRST + MANY)
    await change_records(zone_node, op("delete", "h1"))
    page = [(each["serial"], each["kind"], each["complete"]) for each in await log(zone_node, "before=3")]
    assert page == [(2, "imported", False), (1, "created", False)]
    (entry,) = await log(zone_node, "serial=2")
    assert (len(entry["added"]), entry["removed"], entry["complete"]) == (60, [], True)
    assert (await zone_node.get_json("/v1/zones/other.example/history"))["error"] == "no_such_zone"


async def test_limited_token_can_undo_only_what_it_may_change(zone_node):
    await zone_node.zones.configure(NAME, notify=("127.0.0.1:9",), enabled=False)
    await change_records(zone_node, op("delete", "mail"))
    permissions = [{"write": ["zone:other.example"]}, {"read": [f"zone:{NAME}"]}, {"write": [f"zone:{NAME}"]}]
    for number, statuses in enumerate(([403, 403], [200, 403], [200, 200])):
        headers = {"Authorization": f"Bearer {await token(zone_node, f't{number}', **permissions[number])}"}
        asked = ("GET", f"{ZONE}/history"), ("POST", f"{ZONE}/undo")
        assert [(await zone_node.send(*each, **headers)).status for each in asked] == statuses
    assert (await log(zone_node))[0]["by"] == "token t2"
    await zone_node.send("DELETE", ZONE)
    assert (await zone_node.send("POST", f"{ZONE}/undo", **headers)).status == 403  # the zone sends NOTIFY
