"""Variants through a node's zone routes."""

import asyncio

import pytest

from aspen.state.zones.commands import ZoneLayers
from tests.support.node_handle import quiet_node
from tests.support.real_node import set_limit
from tests.support.state.zone_helpers import (
    HEAD,
    OPEN,
    ZONE,
    change_records,
    create_zone,
    follow_aliases,
    load_zone,
    op,
)

pytestmark = [pytest.mark.thorough, pytest.mark.both_loops]

VARIANT = ZONE + "..internal"
PUBLIC = "www A 192.0.2.1\nwww AAAA 2001:db8::1\nold A 192.0.2.9 ; to be retired\nweb A 192.0.2.80\n"
SET_WWW = op("set", "www", "A", "10.0.0.5", ttl=300)


@pytest.fixture
async def view_node(tmp_path):
    async with quiet_node(tmp_path / "node") as node:
        await load_zone(node, PUBLIC, zone="example.com.", **OPEN)
        await node.send("PUT", "/v1/views/internal", {"networks": ["10.0.0.0/8"]})
        yield node


async def call(node, method, path, body=None):
    answer = await node.send(method, path, body)
    assert answer.status == 200, answer.body
    return answer.json


async def change(node, *changes, zone=VARIANT):
    return await call(node, "POST", zone + "/records", {"changes": changes})


async def rrsets(node, query="", zone=VARIANT):
    listed = (await call(node, "GET", f"{zone}/records?{query}"))["records"]
    return {f"{each['name'].removesuffix('.example.com.')} {each['type']}": each for each in listed}


async def differences(node):
    return {
        key: (each["state"], *each["data"]) for key, each in (await rrsets(node, "differences=true")).items()
    }


async def data(node, key, zone=VARIANT):
    return (await rrsets(node, zone=zone)).get(key, {}).get("data")


async def export(node, query=""):
    return (await node.send("GET", f"{VARIANT}/export?{query}")).body


async def undo(node, zone=VARIANT, **selection):
    return await call(node, "POST", zone + "/undo", selection)


async def test_first_change_creates_the_variant(view_node):
    assert (await view_node.get_json(VARIANT))["exists"] is False
    changed = await change(view_node, SET_WWW, op("set", "wiki", "A", "10.0.0.6"))
    assert changed["zone"] == "example.com..internal"
    zone = await view_node.get_json(ZONE)
    assert zone["variants"] == ["internal"]
    assert zone["serial"] == changed["serial"] == 2
    assert (await view_node.get_json(VARIANT))["records"] == zone["records"] + 1
    assert await data(view_node, "www A", ZONE) == ["192.0.2.1"]


async def test_records_have_a_state(view_node):
    await change(view_node, SET_WWW, op("set", "wiki", "A", "10.0.0.6"), op("delete", "old"))
    listed = await rrsets(view_node, "inactive=true")
    assert listed["www AAAA"]["state"] == "inherited"
    assert listed["www A"]["zone_data"] == ["192.0.2.1"]
    assert listed["old A"]["zone_data"] == ["192.0.2.9"]
    assert "old A" not in await rrsets(view_node)
    assert await differences(view_node) == {
        "old A": ("hidden",),
        "wiki A": ("added", "10.0.0.6"),
        "www A": ("overridden", "10.0.0.5"),
    }


async def test_deleted_name_hides_later_types(view_node):
    await change(view_node, op("delete", "old"))
    await change(view_node, op("set", "old", "TXT", "public"), zone=ZONE)
    assert await rrsets(view_node, "name=old") == {}


async def test_reset_follows_the_zone_again(view_node):
    await change(view_node, op("delete", "www"), op("delete", "old"))
    await change(view_node, op("reset", "www", "A"), op("reset", "old"))
    assert await differences(view_node) == {"www AAAA": ("hidden",)}


async def test_inherited_address_family_is_a_warning(view_node):
    [warning] = (await change(view_node, SET_WWW))["warnings"]
    assert (warning["type"], warning["rule"]) == ("AAAA", "inherited-address")
    checked = await view_node.get_json(ZONE + "/check?as=10.0.0.7")
    assert (checked["view"], checked["network"], checked["differing_names"]) == ("internal", "10.0.0.0/8", 1)
    assert warning in checked["findings"]
    assert "view" not in await view_node.get_json(ZONE + "/check?as=192.0.2.7")


INVALID_CHANGES = [
    (VARIANT, [op("set", "@", "SOA", "ns1 other 9 1 1 1 1")], 422, "shares the SOA"),
    (VARIANT, [op("delete", "@", "NS")], 422, "no NS records"),
    (VARIANT, [op("set", "www", "CNAME", "web")], 422, "is an alias"),
    (VARIANT, [op("set", "@", "CDS", "0 0 0 00")], 422, "shares the DNSSEC data"),
    (VARIANT, [op("set", "www", "TYPE65411", r"\# 0")], 422, "marks what a variant hides"),
    (VARIANT, [op("reset", "www"), SET_WWW], 422, "both reset"),
    (ZONE, [op("reset", "www")], 422, "only to a variant"),
    (ZONE + "..other", [SET_WWW], 404, "no view other"),
    (ZONE + "..a!b", [SET_WWW], 422, "not a valid view name"),
    ("/v1/zones/example.net..internal", [SET_WWW], 404, "no zone"),
]


async def test_invalid_changes_are_refused(view_node):
    for path, changes, status, reason in INVALID_CHANGES:
        answer = await change_records(view_node, *changes, zone=path)
        assert answer.status == status, changes
        assert reason in answer.json["reason"]
    assert "variants" not in await view_node.get_json(ZONE)


async def test_settings_belong_to_the_zone(view_node):
    answer = await view_node.send("PATCH", VARIANT, {"settings": {"enabled": False}})
    assert "applies only to a zone" in answer.json["reason"]


async def test_secondary_zone_has_no_variants(view_node, tmp_path):
    await change(view_node, SET_WWW)
    async with quiet_node(tmp_path / "other") as other:
        await other.send("PUT", "/v1/views/internal", {})
        await call(other, "POST", ZONE + "/primaries", {"primaries": [view_node.dns_host_port]})
        assert "can't have variants" in (await change_records(other, SET_WWW, zone=VARIANT)).json["reason"]
        await other.send("PATCH", ZONE, {"settings": {"transfer_acl": ["127.0.0.0/8"]}})
        answer = await view_node.send(
            "POST", ZONE + "/primaries", {"primaries": [other.dns_host_port], "replace": True}
        )
        assert "first delete those for internal" in answer.json["reason"]


async def test_dry_run_changes_nothing(view_node):
    path = VARIANT.replace("/v1/", "/v1/dry-run/")
    report = await change(view_node, SET_WWW, zone=path)
    assert [rrset["after"]["data"] for rrset in report["rrsets"]] == [["10.0.0.5"]]
    assert "inherited-address" in [warning["rule"] for warning in report["warnings"]]
    assert (await call(view_node, "POST", path + "/import", b"wiki A 10.0.0.6\n"))["added"] == 1
    assert "variants" not in await view_node.get_json(ZONE)


async def test_import_with_soa_is_the_whole_view(view_node):
    file = HEAD.format(77) + "www A 10.0.0.5\nwww AAAA 2001:db8::1\nweb A 192.0.2.80\n"
    imported = await call(view_node, "POST", VARIANT + "/import", file.encode())
    assert (imported["scope"], imported["serial"]) == ("view", 2)
    assert await differences(view_node) == {"old A": ("hidden",), "www A": ("overridden", "10.0.0.5")}


async def test_import_without_soa_replaces_the_differences(view_node):
    await change(
        view_node, SET_WWW, op("delete", "old"), op("comment", "www", "A", comments=[{"content": "lab"}])
    )
    before = await rrsets(view_node, "inactive=true")
    exported = await export(view_node, "differences=true")
    assert (await call(view_node, "POST", VARIANT + "/import", b"wiki A 10.0.0.6\n"))[
        "scope"
    ] == "differences"
    assert await differences(view_node) == {"wiki A": ("added", "10.0.0.6")}
    await call(view_node, "POST", VARIANT + "/import", exported)
    after = await rrsets(view_node, "inactive=true")
    assert after | {"example.com. SOA": None} == before | {"example.com. SOA": None}


@pytest.mark.parametrize("route", ["import", "paste"])
async def test_export_of_a_variant_is_refused_by_the_zone(view_node, route):
    await change(view_node, op("set", "wiki", "A", "10.0.0.6"))
    exported = await export(view_node, "differences=true" if route == "paste" else "")
    answer = await view_node.send("POST", f"{ZONE}/{route}", exported)
    assert b"use example.com..internal" in answer.body
    assert await data(view_node, "wiki A", ZONE) is None
    await call(view_node, "POST", f"{VARIANT}/{route}", exported)


async def test_setting_the_zones_records_is_a_warning(view_node):
    [warning] = (await change(view_node, op("set", "web", "A", "192.0.2.80", ttl=300)))["warnings"]
    assert warning["rule"] == "same-as-zone"
    assert not (await change(view_node, op("set", "web", "A", "192.0.2.80", ttl=77))).get("warnings")


async def test_differences_with_a_dname_can_be_imported_again(view_node):
    await change(view_node, op("set", "host.lab", "A", "192.0.2.7"), zone=ZONE)
    await change(view_node, op("delete", "host.lab"))
    await change(view_node, op("set", "lab", "DNAME", "example.net."))
    await call(view_node, "POST", VARIANT + "/import", await export(view_node, "differences=true"))
    assert await data(view_node, "host.lab A") is None


async def test_comments_are_inherited_until_changed(view_node):
    await change(view_node, SET_WWW)
    assert (await rrsets(view_node))["old A"]["comments"] == [{"content": "to be retired"}]
    changed = await change(view_node, op("comment", "old", "A", comments=[]))
    assert changed["serial"] == 2
    assert "comments" not in (await rrsets(view_node))["old A"]
    assert "comments" in (await rrsets(view_node, zone=ZONE))["old A"]


async def test_enabled_record_is_inherited_again(view_node):
    await change(view_node, op("disable", "web", "A"))
    assert (await rrsets(view_node, "inactive=true"))["web A"]["disabled"] == ["192.0.2.80"]
    assert await data(view_node, "web A") is None
    await change(view_node, op("enable", "web", "A"))
    assert await differences(view_node) == {}


async def test_variant_has_its_own_history(view_node):
    await change(view_node, SET_WWW)
    await change(view_node, op("delete", "old", "A"))
    latest, first = (await view_node.get_json(VARIANT + "/history"))["changes"]
    assert (first["kind"], latest["kind"]) == ("created", "changed")
    assert (latest["added"][0]["type"], latest["added"][0]["state"]) == ("A", "hidden")
    assert len((await view_node.get_json(ZONE + "/history"))["changes"]) == 1


async def test_undo_inherits_the_zones_newer_record(view_node):
    await change(view_node, op("delete", "old"))
    await change(view_node, SET_WWW)
    await change(view_node, op("set", "www", "A", "192.0.2.2"), zone=ZONE)
    await undo(view_node)
    assert await data(view_node, "www A") == ["192.0.2.2"]


async def test_undo_of_the_first_change_deletes_the_variant(view_node):
    await change(view_node, SET_WWW)
    await undo(view_node)
    assert "variants" not in await view_node.get_json(ZONE)


async def test_undo_refuses_to_overwrite_a_later_change(view_node):
    await change(view_node, SET_WWW)
    await change(view_node, op("set", "www", "A", "10.0.0.6"))
    assert (await view_node.send("POST", VARIANT + "/undo", {"number": 1})).status == 409


@pytest.mark.parametrize("deleted", [VARIANT, ZONE])
async def test_deletion_can_be_undone(view_node, deleted):
    await change(view_node, SET_WWW, op("delete", "old"), op("set", "app", "ALIAS", "www"))
    await follow_aliases(view_node)
    before = await differences(view_node)
    await call(view_node, "DELETE", deleted)
    assert not view_node.node.settings.under("alias/")
    await undo(view_node, deleted)
    assert await differences(view_node) == before


async def test_large_import_is_staged_and_can_be_undone(view_node, monkeypatch):
    set_limit(monkeypatch, "VARIANT_INLINE_NAMES", 10)
    await change(view_node, SET_WWW)
    await call(view_node, "POST", VARIANT + "/import", b"$GENERATE 1-30 h$ A 10.0.1.$\n")
    assert len(await differences(view_node)) == 30
    await undo(view_node)
    assert await differences(view_node) == {"www A": ("overridden", "10.0.0.5")}


async def test_size_of_a_variant_is_limited(view_node, monkeypatch):
    set_limit(monkeypatch, "VARIANT_RECORDS", 10)
    answer = await view_node.send("POST", VARIANT + "/import", b"$GENERATE 1-30 h$ A 10.0.1.$\n")
    assert "can differ from its zone in at most" in answer.json["reason"]


async def test_alias_is_resolved_in_its_view(view_node):
    await change(view_node, op("set", "@", "ALIAS", "www"), zone=ZONE)
    await follow_aliases(view_node)
    warnings = (await change(view_node, SET_WWW))["warnings"]
    assert "inherited-alias" in [warning["rule"] for warning in warnings]
    await change(view_node, op("set", "@", "ALIAS", "www"))
    await follow_aliases(view_node)
    assert await data(view_node, "example.com. A") == ["10.0.0.5"]
    assert await data(view_node, "example.com. A", ZONE) == ["192.0.2.1"]
    assert await follow_aliases(view_node) == 0


@pytest.mark.parametrize("how", ["reset", "undo"])
async def test_removed_alias_follows_the_zone_again(view_node, how):
    await change(view_node, SET_WWW)
    await change(view_node, op("set", "web", "ALIAS", "www"))
    await follow_aliases(view_node)
    await (undo(view_node) if how == "undo" else change(view_node, op("reset", "web", "ALIAS")))
    assert await differences(view_node) == {"www A": ("overridden", "10.0.0.5")}


async def test_inherited_alias_can_be_deleted(view_node):
    await change(view_node, op("set", "app", "ALIAS", "www"), zone=ZONE)
    await follow_aliases(view_node)
    await call(view_node, "POST", VARIANT + "/import", await export(view_node))
    assert await differences(view_node) == {}
    await change(view_node, op("delete", "app", "ALIAS"))
    assert await rrsets(view_node, "name=app") == {}
    assert await data(view_node, "app ALIAS", ZONE) == ["www.example.com."]


async def test_import_overrides_an_alias_that_the_file_lacks(view_node):
    await change(view_node, op("set", "@", "ALIAS", "www"), zone=ZONE)
    await follow_aliases(view_node)
    await call(view_node, "POST", VARIANT + "/import", (HEAD.format(1) + "@ A 10.0.0.5\n").encode())
    assert await data(view_node, "example.com. A") == ["10.0.0.5"]
    assert await data(view_node, "example.com. ALIAS") is None


async def test_undo_of_the_zones_creation_spares_its_variants(view_node):
    await create_zone(view_node, "example.net")
    await change(view_node, SET_WWW, zone="/v1/zones/example.net..internal")
    assert "has variants" in (await view_node.send("POST", "/v1/zones/example.net/undo", {})).json["reason"]


async def test_conflicting_edit_starts_over(view_node):
    await change(view_node, SET_WWW)
    propose = view_node.propose

    async def overtaken(command):
        if isinstance(command, ZoneLayers):
            view_node.instead = None
            await call(view_node, "POST", VARIANT + "/import", b"www A 10.0.0.7\n")
        return await propose(command)

    view_node.instead = overtaken
    await change(view_node, op("add", "www", "A", "10.0.0.6"))
    assert await data(view_node, "www A") == ["10.0.0.6", "10.0.0.7"]


async def test_view_keeps_the_delegation_of_a_child_zone(view_node):
    await call(view_node, "POST", ZONE + "/dnssec", {})
    await create_zone(view_node, "lab.example.com")
    delegation = await data(view_node, "lab NS", ZONE)
    await call(view_node, "POST", VARIANT + "/import", HEAD.format(1).encode())
    answer = await change_records(view_node, op("delete", "lab"), zone=VARIANT)
    assert "needs its delegation" in answer.json["reason"]
    assert await data(view_node, "lab NS") == delegation


async def test_delegation_at_a_hidden_name_is_a_warning(view_node):
    await call(view_node, "POST", ZONE + "/dnssec", {})
    await change(view_node, op("delete", "old"))
    await create_zone(view_node, "old.example.com")
    findings = (await view_node.get_json(VARIANT + "/check"))["findings"]
    assert "hidden-delegation" in [finding["rule"] for finding in findings]


@pytest.mark.parametrize(
    ("record", "settings", "rule"),
    [
        (("corp.eu", "CNAME", "www"), {}, "hidden-delegation"),
        (("corp.eu", "CNAME", "www"), {"views": ["internal"]}, "hidden-delegation"),
        (("eu", "DNAME", "example.net."), {}, "hidden-delegation"),
        (("wiki", "A", "10.0.0.6"), {"views": ["office"]}, "not-delegated"),
    ],
)
async def test_creating_a_child_warns_about_its_delegation(view_node, record, settings, rule):
    await call(view_node, "POST", ZONE + "/dnssec", {})
    await view_node.send("PUT", "/v1/views/office", {"networks": ["10.1.0.0/16"]})
    await change(view_node, op("set", *record))
    created = await create_zone(view_node, "corp.eu.example.com", settings=settings)
    assert rule in [warning["rule"] for warning in created.json["warnings"]]


async def test_variant_that_only_delegates_is_reported_once_it_hides_another(view_node):
    await call(view_node, "POST", ZONE + "/dnssec", {})
    await view_node.send("PUT", "/v1/views/office", {"networks": ["10.1.0.0/16"]})
    created = await create_zone(view_node, "corp.example.com", settings={"views": ["office"]})
    assert not created.json.get("warnings")
    for route in "/dnssec", "/history", "/export":
        assert "corp" not in str((await view_node.send("GET", ZONE + route)).body)
    changed = await change(view_node, op("set", "wiki", "A", "10.0.0.6"))
    assert [warning["rule"] for warning in changed["warnings"]] == ["shadowing-variant"]


async def test_concurrent_edits_of_a_signed_zone_all_succeed(view_node):
    await call(view_node, "POST", ZONE + "/dnssec", {})
    edits = [
        change(view_node, op("set", f"h{n}", "A", "10.0.1.1"), zone=(ZONE, VARIANT)[n % 2]) for n in range(20)
    ]
    await asyncio.gather(*edits)
    assert len(await differences(view_node)) == 10
    assert (await view_node.get_json(VARIANT + "/check"))["problems"] == 0


@pytest.mark.parametrize(
    ("resource", "allowed"),
    [("zone:example.com", {ZONE, VARIANT, ZONE + "..lab"}), ("zone:example.com..internal", {VARIANT})],
)
async def test_token_for_a_zone_includes_its_variants(view_node, resource, allowed):
    await view_node.send("PUT", "/v1/views/lab", {})
    token = (await view_node.send("PUT", "/v1/tokens/office", {"write": [resource]})).json["token"]
    for zone in (ZONE, VARIANT, ZONE + "..lab"):
        for method, body in (("GET", None), ("POST", {"changes": [SET_WWW]})):
            answer = await view_node.send(method, zone + "/records", body, Authorization=f"Bearer {token}")
            assert answer.status == (200 if zone in allowed else 403)
