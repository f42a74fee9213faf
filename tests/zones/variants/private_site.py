"""A `VariantWorld` with views that have networks, and with private zones below its zone."""

import time
from unittest.mock import patch

import msgspec

from aspen.dns.wire.message import NS
from aspen.dns.wire.name import name_from_text
from aspen.dns.zones.variant_name import ZoneName
from aspen.dns.zones.views import ViewDefinition
from aspen.operations.zone_data import NewZone, RecordSet, ZoneSettings
from aspen.state.zones.change import unwrap
from aspen.state.zones.commands import ZoneSignedDiff
from aspen.state.zones.history import ZoneHistory
from aspen.state.zones.variant_reader import in_view
from aspen.state.zones.view_definitions import VIEW_DEFINITIONS
from aspen.zones.edit.delegation_plan import Plan, read_child
from aspen.zones.signing.placement import Placement
from tests.support.dns.signed_world import APEX, DAY_S, ZONE
from tests.support.dns.validators import delv
from tests.support.dns.variant_world import VariantWorld

CHILD = "corp.example.com"


def watch_plans():
    """Record the plans that the reconciler makes. Their second argument is the name."""
    return patch("aspen.zones.edit.delegations.Plan", wraps=Plan)


class Site(VariantWorld):
    def set_view(self, name, *networks, **more):
        self.apply(VIEW_DEFINITIONS.put(name, ViewDefinition(networks=networks, **more)))

    async def create_child(self, zone=CHILD, glue=("10.20.0.1",), **settings):
        records = (RecordSet("dc1", "A", 300, glue),)
        settings = msgspec.convert(settings, ZoneSettings)
        await self._editor.create(NewZone(zone, ("dc1",), records=records, settings=settings))

    async def configure_child(self, zone=CHILD, **settings):
        await self._editor.configure(name_from_text(zone), settings)

    def conflicts(self):
        name = name_from_text(CHILD)
        plan = Plan(Placement(self.zones), name, read_child(self.zones, name))
        return [conflict.reason for conflict in plan.conflicts]

    async def delete_and_restore_child(self):
        with self.in_view(""):
            await self.delete(CHILD)
            assert not self.holders()
            await self.restore_child()

    async def restore_child(self):
        with ZoneHistory(self.store, name_from_text(CHILD)) as history:
            deletion = next(history.entries())
        await self._editor.restore(name_from_text(CHILD), deletion)

    def latest_entry(self, view):
        with ZoneHistory(self.store, APEX, view) as history:
            return next(history.entries(with_delegations=True))

    async def trust(self, zone=CHILD):
        await self.secure(zone=zone)
        await self.renew(DAY_S, 3)

    def holders(self, rrtype=NS, name=CHILD):
        """Return the data that the zones and variants above a name store for it, apart from its own zone."""
        owner = name_from_text(name)
        closest = self.zones.find(owner).apex
        found = {}
        for apex, info in self.zones.infos().items():
            for view in ("", *(variant.view for variant in info.variants)):
                zone = in_view(self.zones.existing(apex), view)
                node = (zone.own if view else zone).node(owner) or {}
                if rrtype in node and (apex == APEX or apex != closest):
                    found[str(ZoneName(apex, view)).removesuffix(".")] = node[rrtype].rdatas
        return found

    def ever_published(self):
        """Return all records that have been added to the parent itself since it was signed."""
        commands = [unwrap(command).command for command in self.commands]
        diffs = [each for each in commands if isinstance(each, ZoneSignedDiff) and each.apex == APEX]
        return [record for diff in diffs for record in diff.added]

    def variants(self):
        return {variant.view for variant in self.zones.info(APEX).variants}

    async def validate(self, name):
        """Return what delv says from inside, trusting only the parent's key."""
        self.worker_key_messages()
        server = self.server(time.time())
        anchors = [f"DNSKEY {(await self.status()).dnskey}"]
        async with server.serving() as port:
            return await delv(self.folder, port, ZONE, anchors, name, "A")
