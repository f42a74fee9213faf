"""The cluster removes only the records that it has added, and doesn't forget any of them."""

import time

import pytest

from aspen.dns.wire.message import DNAME, DS, NS, A
from aspen.dns.wire.name import name_from_text
from aspen.state.settings import LmdbSettings
from tests.support.dns.signed_world import DAY_S, FILE_HEAD, ZONE, refused
from tests.zones.variants.private_site import CHILD, Site, watch_plans

GLUE = f"dc1.{CHILD}"
GRANDCHILD = f"hr.{CHILD}"
SOME_DS = "1 13 2 " + 32 * "ab"


@pytest.fixture
async def site(tmp_path, monkeypatch):
    site = Site(tmp_path / "store", now_s=time.time() - 3 * DAY_S)
    site.pin_renewals(monkeypatch)
    site.set_view("internal", "127.0.0.0/8")
    await site.signed()
    yield site
    site.store.close()


def notes(site):
    return LmdbSettings(site.store).under("delegation/")


@pytest.mark.parametrize(("view", "views"), [("", []), ("internal", []), ("internal", ["internal"])])
@pytest.mark.parametrize(
    "records",
    [
        ("corp NS ns.example.net.", f"corp DS {SOME_DS}"),
        ("corp NS dc1.corp", "dc1.corp 300 A 10.20.0.1"),
        ("dc1.corp A 10.0.0.10",),
        ("dc1.corp 300 A 10.20.0.1", "dc1.corp AAAA fd00::1"),
    ],
)
async def test_records_of_the_operator_outlast_the_child(site, view, views, records):
    with site.in_view(view):
        await site.change(*(f"set {record}" for record in records))
    before = site.shown(view)
    await site.create_child(views=views)
    await site.renew()
    assert all(node.items() <= site.shown(view)[owner].items() for owner, node in before.items())
    await site.delete(CHILD)
    assert site.shown(view) == before
    assert not notes(site)


async def test_ds_of_the_child_leaves_the_delegation_of_the_operator(site):
    await site.change("set corp NS dc1.corp", "set dc1.corp A 192.0.2.1")
    before = site.shown("")
    await site.create_child()
    await site.trust()
    assert site.holders(DS)
    await site.delete(CHILD)
    assert site.shown("") == before


@pytest.mark.parametrize("view", ["", "internal"])
async def test_history_lists_the_ds_that_signing_replaces(site, view):
    with site.in_view(view):
        await site.change("set corp NS dc1.corp", "set dc1.corp A 192.0.2.1", f"set corp DS {SOME_DS}")
    await site.create_child(views=[view] if view else [])
    (old,) = site.holders(DS).values()
    await site.trust()
    (new,) = site.holders(DS).values()
    entry = site.latest_entry(view)
    assert entry.author.way == "delegation"
    assert tuple(record.rdata for record in entry.removed) == old
    assert tuple(record.rdata for record in entry.added) == new


async def test_signing_the_parent_does_not_adopt_the_delegation_of_a_disabled_child(site):
    parent, child = "example.net", "corp.example.net"
    await site.create_child(parent)
    await site.create_child(child, enabled=False)
    await site.change("set corp NS dc1.corp", "set dc1.corp A 10.20.0.1", zone=parent)
    await site.secure(zone=parent)
    await site.delete(child)
    assert site.zones.existing(name_from_text(parent)).node(name_from_text(child))


@pytest.mark.parametrize("is_written_first", [True, False])
async def test_undo_completes_a_delegation_that_has_records_of_the_operator(site, is_written_first):
    if is_written_first:
        await site.change("set corp NS dc1.corp", "set dc1.corp A 192.0.2.1")
    await site.create_child()
    await site.change("add corp NS ns.example.net.")
    await site.change("add @ NS ns.example.net.", zone=CHILD)
    await site.trust()
    before = site.shown("")
    with site.in_view(""):
        await site.delete(CHILD)
        assert site.shown("") != before
        await site.restore_child()
    assert site.shown("") == before


async def test_server_that_the_operator_has_added_stays(site):
    await site.create_child()
    await site.change("add corp NS ns.example.net.")
    await site.delete(CHILD)
    assert site.holders() == {ZONE: (name_from_text("ns.example.net"),)}
    assert not site.holders(A, GLUE)


async def test_glue_that_the_operator_has_deleted_does_not_return(site):
    await site.create_child()
    await site.change("delete dc1.corp")
    await site.renew()
    assert not site.holders(A, GLUE)


async def test_delegation_is_removed_although_the_child_has_other_servers_by_now(site):
    before = site.shown("")
    await site.create_child()
    await site.bring_in(FILE_HEAD, CHILD)
    await site.delete(CHILD)
    assert site.shown("") == before


async def test_rejected_zone_leaves_no_claim(site):
    await site.change("set corp CNAME ns1")
    with refused("can't delegate"):
        await site.create_child()
    assert not notes(site)


async def test_zone_in_the_middle_takes_a_delegation_out_of_the_grandparent(site):
    before = site.shown("")
    await site.create_child(GRANDCHILD)
    await site.create_child()
    await site.configure_child(GRANDCHILD, views=["internal"])
    await site.configure_child(views=["internal"])
    assert site.shown("") == before


async def test_zone_stays_secure_when_the_one_in_the_middle_is_deleted(site):
    await site.create_child()
    await site.secure(zone=CHILD)
    await site.create_child(GRANDCHILD)
    await site.trust(GRANDCHILD)
    await site.delete(CHILD)
    assert "fully validated" in await site.validate(f"dc1.{GRANDCHILD}")


async def test_import_of_the_parent_keeps_the_child_secure(site):
    await site.create_child()
    await site.trust()
    await site.bring_in(FILE_HEAD)
    assert "fully validated" in await site.validate(GLUE)


async def test_disabled_parent_keeps_its_delegations(site):
    await site.create_child()
    await site.configure_child(ZONE, enabled=False)
    assert site.holders().keys() == {ZONE}


@pytest.mark.parametrize(
    ("view", "views", "shown"),
    [("", ["internal"], NS), ("internal", ["internal"], DNAME), ("internal", [], DNAME)],
)
async def test_no_view_gets_ns_and_dname_at_one_name(site, view, views, shown):
    """RFC 6672 §2.3"""
    with site.in_view(view):
        await site.change("set corp DNAME example.net.")
    before = site.shown("internal")
    await site.create_child(views=views)
    assert site.shown("internal")[name_from_text(CHILD)].keys() == {shown}
    assert any("DNAME" in reason for reason in site.conflicts()) == (shown == DNAME)
    site.check_view("internal")
    await site.delete(CHILD)
    assert site.shown("internal") == before


async def test_only_the_subtree_is_planned(site):
    for zone in (f"shop.{ZONE}", "example.net", GRANDCHILD):
        await site.create_child(zone)
    with watch_plans() as plan:
        await site.create_child()
        await site.change("set www A 192.0.2.1")
        await site.delete(CHILD)
    assert {call.args[1] for call in plan.mock_calls} == set(map(name_from_text, (CHILD, GRANDCHILD)))


async def test_repair_of_settled_delegations_proposes_nothing(site):
    await site.create_child(views=["internal"])
    await site.create_child(GRANDCHILD, query_acl=["10.0.0.0/8"])
    await site.trust()
    site.commands.clear()
    await site.renew()
    assert not site.commands
