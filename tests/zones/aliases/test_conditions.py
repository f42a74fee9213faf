"""An edit that ends an ALIAS has the last word, however it overlaps with the leader's write."""

from itertools import count, product

import pytest

from aspen.dns.wire.message import CNAME, A
from aspen.dns.wire.name import name_from_text
from aspen.zones.aliases.conditions import ALIAS_VERSION_TRIES
from tests.support.node_handle import quiet_node
from tests.support.real_node import set_limit
from tests.support.state.zone_helpers import (
    ZONE,
    change_records,
    create_zone,
    follow_aliases,
    hook_submissions,
    op,
    rdatas_in_view,
)

pytestmark = pytest.mark.thorough

APEX = name_from_text("example.com")
TARGET = "web.hosting.test."
OLD = "192.0.2.1"
NEW = "192.0.2.2"
OWN = "192.0.2.3"
MOVES = ((OLD, NEW), (None, NEW), (OLD, None))
"""The target's address before and after."""


def only(address):
    return {A: (bytes(map(int, address.split("."))),)}


class Layer:
    def __init__(self, node, view):
        self.node = node
        self.view = view
        self.overtaking = None
        """This runs between the reads of the next change and its submission."""

    async def edit(self, *changes, zone=None):
        zone = zone or (f"{ZONE}..{self.view}" if self.view else ZONE)
        response = await change_records(self.node, *changes, zone=zone)
        assert response.status == 200, response.json

    async def outdate(self, name, before, after):
        """Give a name and `other` an ALIAS whose target has just moved."""
        await self._move_target(before)
        await self.edit(op("delete", name), op("set", name, "ALIAS", TARGET))
        await self.edit(op("set", "other", "ALIAS", TARGET))
        await self.follow()
        await self._move_target(after)

    async def _move_target(self, address):
        additions = [op("set", TARGET, "A", address)] if address else []
        await self.edit(op("delete", TARGET), *additions, zone="/v1/zones/hosting.test")

    async def follow(self):
        await follow_aliases(self.node)

    def records(self, name):
        return rdatas_in_view(self.node, APEX, self.view, name_from_text(f"{name}.example.com"))

    async def overtake(self):
        overtaking, self.overtaking = self.overtaking, None
        if overtaking is not None:
            await overtaking()


@pytest.fixture(params=["zone", "variant", "signed zone", "signed variant"])
async def layer(request, tmp_path, monkeypatch):
    set_limit(monkeypatch, "ALIAS_GRACE_MAX_MS", 0)
    async with quiet_node(tmp_path, dns={"origins": ["aspen.test"]}) as node:
        await create_zone(node)
        await create_zone(node, "hosting.test")
        await node.send("PUT", "/v1/views/inside", {"networks": ["10.0.0.0/8"]})
        if "signed" in request.param:
            assert (await node.send("POST", f"{ZONE}/dnssec", {})).status < 300
        layer = Layer(node, "inside" if "variant" in request.param else "")
        hook_submissions(node, monkeypatch, layer.overtake)
        yield layer


DELETION = op("delete", "www", "ALIAS")
ENDINGS = [
    ([DELETION], {}),
    ([op("delete", "www")], {}),
    ([DELETION, op("set", "www", "A", OWN)], only(OWN)),
    ([DELETION, op("set", "www", "CNAME", TARGET)], {CNAME: (name_from_text(TARGET),)}),
]
PINNING = ([DELETION, op("set", "www", "A", OLD)], only(OLD))


@pytest.mark.parametrize("is_busy", [False, True])
async def test_an_edit_overtakes_the_leader(layer, monkeypatch, is_busy):
    if is_busy:
        set_limit(monkeypatch, "ALIAS_VERSION_TRIES", 0)
    for (before, after), (changes, expected) in product(MOVES, ENDINGS if is_busy else [*ENDINGS, PINNING]):
        await layer.outdate("www", before, after)
        layer.overtaking = lambda changes=changes: layer.edit(*changes)
        await layer.follow()
        assert layer.overtaking is None
        assert layer.records("www") == expected, (before, after, changes)
        assert layer.records("other").get(A) == (after and only(after)[A])


async def test_the_leader_overtakes_an_edit(layer):
    for move, (changes, expected) in product(MOVES, [*ENDINGS, PINNING]):
        await layer.outdate("www", *move)
        layer.overtaking = layer.follow
        await layer.edit(*changes)
        assert layer.overtaking is None
        assert layer.records("www") == expected, (move, changes)


async def test_a_failover_gets_through_constant_edits(layer):
    edits = count()

    async def edit_again():
        await layer.edit(op("set", f"host{next(edits)}", "A", OWN))
        layer.overtaking = edit_again

    await layer.outdate("www", OLD, NEW)
    layer.overtaking = edit_again
    await layer.follow()
    assert layer.records("www") == only(NEW)
    assert next(edits) == ALIAS_VERSION_TRIES + 1


async def test_an_undisturbed_failover_takes_one_command(layer):
    await layer.outdate("www", OLD, NEW)
    assert await follow_aliases(layer.node) == 1
    assert layer.records("www") == layer.records("other") == only(NEW)
