"""Where the cluster puts the delegation of a zone that only some clients may see."""

import time

import pytest

from aspen.dns.wire.message import DS, NS, A
from aspen.dns.wire.name import name_from_text
from tests.support.dns.signed_world import DAY_S, FILE_HEAD, ZONE, refused
from tests.zones.variants.private_site import CHILD, Site

pytestmark = pytest.mark.both_loops

GLUE = f"dc1.{CHILD}"
INTERNAL = "example.com..internal"
OFFICE = "example.com..office"
SOME_DS = "1 13 2 " + 32 * "ab"


@pytest.fixture
async def unsigned_site(tmp_path, monkeypatch):
    """The view `office` lies within `internal`, which includes the validator."""
    site = Site(tmp_path / "store", now_s=time.time() - 3 * DAY_S)
    site.pin_renewals(monkeypatch)
    site.set_view("internal", "127.0.0.0/8")
    site.set_view("office", "127.1.0.0/16")
    site.set_view("guests", "192.168.0.0/16")
    await site.create()
    yield site
    site.store.close()


@pytest.fixture
async def site(unsigned_site):
    await unsigned_site.secure()
    return unsigned_site


async def add_wiki(site, *views):
    for view in views:
        with site.in_view(view):
            await site.change("set wiki A 10.0.0.6")


async def test_child_in_a_view_validates_inside_and_leaves_no_public_trace(site):
    await site.create_child(views=["internal"])
    assert site.holders().keys() == site.holders(A, GLUE).keys() == {INTERNAL}
    assert "unsigned answer" in await site.validate(GLUE)
    await site.trust()
    await site.delete_and_restore_child()
    assert "fully validated" in await site.validate(GLUE)
    assert "corp" not in repr(await site.status())
    site.check_view("internal")

    await site.delete(CHILD)
    assert not site.variants()
    added = site.ever_published()
    assert added
    assert not any(b"\4corp" in record.owner + record.rdata for record in added)


@pytest.mark.parametrize("is_origin", [False, True])
async def test_signing_the_parent_delegates_in_the_view(unsigned_site, is_origin):
    site = unsigned_site
    if is_origin:
        site.restart(ZONE)
    await site.create_child(views=["internal"])
    await site.trust()
    assert not site.variants()
    assert not (await site.secure()).warnings
    assert site.holders(DS).keys() == {INTERNAL}
    assert "fully validated" in await site.validate(GLUE)


async def test_delegation_follows_the_views_of_the_child(site):
    await site.create_child()
    await site.trust()
    ds = site.holders(DS)[ZONE]
    for views, layer in (["internal"], INTERNAL), (["guests"], f"{ZONE}..guests"), ([], ZONE):
        await site.configure_child(views=views)
        assert site.holders(DS) == {layer: ds}
        assert site.holders().keys() == site.holders(A, GLUE).keys() == {layer}
        assert site.variants() == set(views)


async def test_narrower_variant_has_the_delegation_while_its_clients_see_the_child(site):
    await site.create_child(views=["internal"])
    await site.trust()
    await add_wiki(site, "office", "guests")
    old = site.holders(DS)
    assert old.keys() == {INTERNAL, OFFICE}
    await site.roll_over(zone=CHILD)
    await site.renew(DAY_S, 6)
    new = site.holders(DS)
    assert new[INTERNAL] == new[OFFICE] != old[OFFICE]

    site.set_view("office", "127.1.0.0/16", "198.51.100.0/24")
    await site.renew()
    assert site.holders().keys() == {INTERNAL}


async def test_no_variant_is_created_that_would_hide_the_records_of_an_enclosing_view(site):
    await add_wiki(site, "internal")
    await site.create_child(views=["office"])
    assert site.variants() == {"internal"}
    assert not site.holders()
    await add_wiki(site, "office")
    assert site.holders().keys() == {OFFICE}


async def test_new_variant_gets_the_delegations_of_the_enclosing_view(site):
    await site.create_child(views=["internal"])
    await site.create_child("desks.example.com", views=["office"])
    assert site.holders().keys() == {INTERNAL, OFFICE}
    assert site.holders(name="desks.example.com").keys() == {OFFICE}


async def test_public_zone_below_a_private_one_has_two_parents(site):
    shop = f"shop.{CHILD}"
    await site.create_child()
    await site.secure(zone=CHILD)
    await site.create_child(shop)
    await site.trust(shop)
    await site.configure_child(views=["internal"])
    assert site.holders(DS, shop).keys() == {ZONE, CHILD}
    assert (await site.status(shop)).parent == f"{ZONE}."
    assert "fully validated" in await site.validate(f"dc1.{shop}")
    await site.configure_child(views=[])
    assert site.holders(NS, shop).keys() == {CHILD}


async def test_parent_in_the_same_view_needs_a_variant_only_once_it_is_public(site, monkeypatch):
    await site.create_child(views=["internal"])
    await site.secure(zone=CHILD)
    await site.create_child(f"lab.{CHILD}", views=["internal"])
    assert site.holders(name=f"lab.{CHILD}").keys() == {CHILD}

    def apply_and_check(*commands):
        result = Site.apply(site, *commands)
        assert site.zones.info(name_from_text(CHILD)).settings.views or not site.node(f"lab.{CHILD}", CHILD)
        return result

    monkeypatch.setattr(site, "apply", apply_and_check)
    await site.configure_child(views=[])
    assert site.holders(name=f"lab.{CHILD}").keys() == {f"{CHILD}..internal"}


async def test_override_of_a_delegated_name_leaves_the_public_delegation_alone(site):
    await site.change(f"set corp NS {GLUE}.", "set dc1.corp A 192.0.2.1", f"set corp DS {SOME_DS}")
    public = site.shown("")
    await site.create_child(views=["internal"])
    await site.renew()
    assert "unsigned answer" in await site.validate(GLUE)
    await site.delete(CHILD)
    assert site.shown("") == site.shown("internal") == public


async def test_variant_keeps_the_delegation_of_a_child_in_its_view(site):
    await site.create_child(views=["internal"])
    await site.trust()
    stored = site.stored("internal")
    with site.in_view("internal"):
        for more in "", f"corp 3600 NS dc1.corp\ncorp 300 DS {SOME_DS}\n":
            await site.bring_in(site.export("") + more)
            assert site.stored("internal") == stored
        for change in "delete corp", "reset corp":
            with refused("needs its delegation"):
                await site.change(change)
        await site.delete()
    assert site.stored("internal") == stored


async def test_variant_always_inherits_the_ds_of_a_public_child(site):
    with site.in_view("internal"):
        await site.change("set corp NS ns1", f"set corp DS {SOME_DS}")
    files = site.export("internal"), site.export("internal", differences=True), FILE_HEAD
    await site.create_child()
    assert site.conflicts() == ["has its own DS records for other keys: reset them"]
    with site.in_view("internal"):
        await site.change("reset corp DS")
    assert not site.holders(DS)
    await site.trust()
    with site.in_view("internal"):
        for file in files:
            await site.bring_in(file)
            assert site.shown("internal")[name_from_text(CHILD)][DS] == site.node(CHILD)[DS]
        for change in f"set corp DS {SOME_DS}", "delete corp DS":
            with refused("inherits its DS"):
                await site.change(change)


async def test_query_acl_keeps_only_routable_glue_in_the_parent(site):
    await site.create_child(glue=("10.20.0.1", "192.0.2.1"), query_acl=["127.0.0.0/8"])
    await site.delete_and_restore_child()
    assert site.holders(A, GLUE) == {ZONE: (bytes((192, 0, 2, 1)),)}


async def test_private_glue_follows_the_query_acl(site):
    await site.create_child()
    await site.configure_child(query_acl=["127.0.0.0/8"])
    await site.renew()
    assert not site.holders(A, GLUE)
    await site.configure_child(query_acl=[])
    assert site.holders(A, GLUE).keys() == {ZONE}


async def test_delegation_that_the_operator_has_moved_stays_in_the_variant(site):
    await site.create_child(query_acl=["127.0.0.0/8"])
    with site.in_view("internal"):
        await site.change(f"set corp 60 NS {GLUE}.")
    await site.change("delete corp")
    await site.trust()
    assert site.holders().keys() == site.holders(DS).keys() == {INTERNAL}
    assert not (await site.status()).warnings
    await site.delete(CHILD)
    assert not site.holders()


async def test_public_servers_are_not_asked_about_a_zone_in_views(site):
    await site.create_child("office.lan", views=["internal"])
    await site.trust("office.lan")
    assert "only listed parent servers" in (await site.status("office.lan")).next
