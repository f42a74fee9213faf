"""The `ZoneStore` contract, checked against every backend."""

from collections.abc import AsyncIterator

import pytest

from aspen.api import Consistency, NewZone, RecordChange, RecordSet, ViewClient, ZoneClient
from aspen.errors import HttpError, ViewError, ZoneError

NEW = NewZone("example.com", ("ns1",), records=(RecordSet("ns1", "A", 300, ("192.0.2.53",)),))
FILE = b"""$TTL 300
@ SOA ns1 hostmaster 40 7200 900 1209600 300
@ NS ns1
ns1 A 192.0.2.53
www 30 A 192.0.2.1
"""


async def test_writes_are_visible_on_all_members(new_cluster):
    stores = await new_cluster(3, ZoneClient)
    created = await stores[0].create(NEW)
    assert (created.serial, created.changed) == (1, 3)
    address = RecordChange("set", "www", "A", ("192.0.2.1",), 300)
    changed = await stores[1].change("example.com.", [address, RecordChange("add", "@", "MX", ("10 www",))])
    assert (changed.serial, changed.changed) == (2, 2)
    www = RecordSet("www.example.com.", "A", 300, ("192.0.2.1",))
    for store in stores:
        assert await store.records("example.com", "www") == [www]
        assert [summary.serial for summary in await store.list_zones()] == [2]
    settings = await stores[2].configure("example.com", consistency="leader", update_keys=("Key.",))
    assert (settings.consistency, settings.update_keys, settings.enabled) == ("leader", ("key.",), True)
    assert [s.settings for s in await stores[0].list_zones()] == [settings]
    await stores[0].delete("example.com")
    with pytest.raises(ZoneError.NotFound):
        await stores[1].records("example.com")


async def test_invalid_requests_report_the_rule_and_change_nothing(new_cluster):
    (store,) = await new_cluster(1, ZoneClient)
    await store.create(NEW)
    with pytest.raises(ZoneError.RuleBroken) as caught:
        await store.change("example.com", [RecordChange("add", "ns1", "CNAME", ("www",))])
    assert caught.value.rule == "cname-alone"
    assert caught.value.record == "ns1.example.com. IN CNAME www.example.com."
    nonsense = RecordChange("add", "www", "A", ("nonsense",))
    for attempt, error, pattern in (
        (store.create(NEW), ZoneError.Exists, None),
        (store.import_zone("example.com", FILE, replace=False), ZoneError.Exists, None),
        (store.change("example.com", [nonsense]), ZoneError.RuleBroken, "`www IN A nonsense`"),
        (store.configure("example.com", nonsense=True), ZoneError.RuleBroken, "not a zone setting"),
        (store.records("example.com", rrtype="NOPE"), ZoneError.RuleBroken, None),
        (store.change("example.com", []), ZoneError.Limit, None),
        (store.delete("example.org"), ZoneError.NotFound, None),
        (store.configure("example.org"), ZoneError.NotFound, None),
        (store.export_zone("example.org"), ZoneError.NotFound, None),
    ):
        with pytest.raises(error, match=pattern):
            await attempt
    assert [summary.serial for summary in await store.list_zones(Consistency.STALE)] == [1]


async def test_zone_file_import_and_export(new_cluster):
    (store,) = await new_cluster(1, ZoneClient)

    async def chunks() -> AsyncIterator[bytes]:
        for start in range(0, len(FILE), 7):
            yield FILE[start : start + 7]

    done = await store.import_zone("example.com", chunks())
    assert (done.serial, done.changed) == (40, 4)
    text = await store.export_zone("example.com")
    assert (await store.import_zone("example.com", text.encode())).serial == 40
    text = text.replace("192.0.2.53", "192.0.2.54")
    assert (await store.import_zone("example.com", text.encode())).serial == 41
    assert await store.export_zone("example.com") == text.replace(" 40 7200", " 41 7200")
    for wrong, line, rule in ((FILE + b"www CNAME ns1\n", 6, "cname-alone"), (b"$INCLUDE x\n", 1, "syntax")):
        with pytest.raises(ZoneError.RuleBroken) as caught:
            await store.import_zone("example.com", wrong)
        assert (caught.value.line, caught.value.rule) == (line, rule)
    assert len(await store.records("example.com")) == 4


@pytest.mark.parametrize("backend", ["raft"], indirect=True)  # A deterministic cluster has no views.
async def test_variant_overrides_and_inherits(new_cluster):
    ((zones, views),) = await new_cluster(1, lambda node: (ZoneClient(node), ViewClient(node)))
    await zones.import_zone("example.com", FILE)
    await views.set_view("internal", networks=["10.0.0.0/8"])
    await zones.change("example.com..internal", [RecordChange("set", "www", "A", ("10.0.0.5",))])
    addresses = {rrset.name: rrset.data for rrset in await zones.records("example.com..internal", rrtype="A")}
    assert addresses == {"ns1.example.com.": ("192.0.2.53",), "www.example.com.": ("10.0.0.5",)}
    assert "10.0.0.5" not in await zones.export_zone("example.com")
    assert (await views.views())["internal"].networks == ("10.0.0.0/8",)
    with pytest.raises(ViewError.Conflict):
        await views.set_view("other", networks=["10.0.0.0/8"])
    with pytest.raises(ViewError.NotFound):
        await views.delete_view("other")
    with pytest.raises(ViewError.InUse) as caught:
        await views.delete_view("internal")
    assert isinstance(caught.value, HttpError)
    assert (caught.value.status, caught.value.code) == (409, "view_in_use")
