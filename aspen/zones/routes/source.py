"""The routes for the source of a zone or variant (see `aspen.dns.zones.source`), which `aspen apply` uses."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final, Literal

import msgspec

from aspen.base import limits
from aspen.base.tasks import Pace
from aspen.dns.dnssec.keys import Role
from aspen.dns.dnssec.records import NSEC3PARAM
from aspen.dns.dnssec.rollover import Stage
from aspen.dns.text.presentation import format_rdata
from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.source import by_key, from_node
from aspen.dns.zones.variant_name import ZoneName
from aspen.errors import InputError, ZoneError, ZoneRuleError
from aspen.http.permissions import ALL_ZONES
from aspen.http.server.reply import Response
from aspen.http.server.routing import Call, Router
from aspen.operations.source import (
    APPLY_CONTEXT,
    EDIT_SOURCE,
    SOURCE,
    ApplyContext,
    DeletedZone,
    SourceChange,
    SourceChanged,
    ZoneSource,
)
from aspen.operations.zone_data import PolicyChange, RecordChange, SourceRRset
from aspen.state.zones.aliases import read_aliases
from aspen.state.zones.history import HistoryTable
from aspen.state.zones.reader import LmdbZone
from aspen.state.zones.variant_reader import in_view
from aspen.zones.aliases.reader import Aliases
from aspen.zones.dnssec.admin import DnssecAdmin
from aspen.zones.edit.source import read_source, source_edit
from aspen.zones.lookup.audiences import Clients
from aspen.zones.review.change import Review
from aspen.zones.routes.callers import reader_for, user_for
from aspen.zones.routes.paths import ZONE_READERS
from aspen.zones.routes.routes import send_zone
from aspen.zones.secondary.catalog_state import ConsumedCatalogs
from aspen.zones.signing.placement import Placement
from aspen.zones.user_zone import read_owner
from aspen.zones.variants.stage import require_view

_SELECTABLE_ALGORITHMS: Final[dict[int, Literal[13, 15]]] = {13: 13, 15: 15}


class SourceRoutes:
    def __init__(self, dnssec: DnssecAdmin, aliases: Aliases) -> None:
        self._dnssec = dnssec
        self._aliases = aliases
        self._changes = dnssec.changes
        self._zones = dnssec.changes.zones

    def add_routes(self, router: Router) -> None:
        router.add({SOURCE: self.get, EDIT_SOURCE: self.edit, APPLY_CONTEXT: self.context}, ZONE_READERS)

    async def context(self, call: Call) -> ApplyContext:
        await call.wait_for_consistency(self._changes.proposer)
        may_read = reader_for(call.caller).may_read
        deleted = {}
        with self._zones.store.read() as txn:
            history = HistoryTable(self._zones.store, txn)
            latest = {
                apex: (history.entry(apex, number), copy.serial, copy.info)
                for apex, number, copy in list(history.retained_copies())
                if copy.deleted
            }
        for apex, (entry, serial, info) in latest.items():
            is_ordinary = not info.primaries and info.presigned is None
            if is_ordinary and may_read(ZoneName(apex)):
                variants = tuple(each.view for each in info.variants if may_read(ZoneName(apex, each.view)))
                aliases = read_aliases((name, value) for name, value, _ in entry.aliases if value)
                targets = {name_to_text(each.owner): each.target for each in aliases if not each.view}
                deleted[name_to_text(apex)] = DeletedZone(
                    entry.number, serial, bool(info.signatures_id), info.settings, variants, targets
                )
        origins = tuple(name_to_text(each) for each in self._changes.origins if may_read(ZoneName(each)))
        return ApplyContext(
            self._aliases.resolver is not None, origins, deleted, self._aliases.trusts_subnets()
        )

    async def get(self, call: Call, name: ZoneName) -> Response:
        await call.wait_for_consistency(self._changes.proposer)
        require_view(self._zones, *name)
        with self._zones.existing(name.apex) as zone:
            if name.view:
                document = ZoneSource(shadows=bool(Placement(self._zones).shadowed_by(zone, name.view)))
            else:
                consumer = ConsumedCatalogs(self._changes.proposer, self._zones).config(zone.zone_id)
                document = ZoneSource(self._policy(zone), (consumer.query_acl or ()) if consumer else ())
            rrsets: Iterable[SourceRRset] = ()
            if call.query["records"]:
                source = await read_source(self._zones, in_view(zone, name.view))
                async for (item,) in Pace().batches(source.maintained.items(), 1):
                    document.maintained += from_node(*item)
                rrsets = source.rrsets(Clients(self._zones))
            return await send_zone(call, zone, "application/json", _json_chunks(document, rrsets))

    def _policy(self, zone: LmdbZone) -> PolicyChange | None:
        keys = self._dnssec.keys_of(zone.apex)
        if keys is None or keys.ring.rollover_at(Stage.LEAVE) is not None:
            return None
        final_keys = keys.ring.final_keys
        return PolicyChange(
            algorithm=_SELECTABLE_ALGORITHMS.get(max(key.algorithm for key in final_keys)),
            single_type_signing=all(key.role is Role.CSK for key in final_keys),
            denial="nsec3" if zone.nsec3param else "nsec",
            nsec3param=format_rdata(NSEC3PARAM, zone.nsec3param) if zone.nsec3param else None,
            **msgspec.structs.asdict(keys.ring.policy),
        )

    async def edit(self, call: Call, name: ZoneName, body: SourceChange) -> SourceChanged:
        apex = name.apex
        rrsets = body.before + body.after
        if sum(max(1, len(rrset.data)) for rrset in rrsets) > limits.ZONE_DIFF_COMMAND_RECORDS:
            raise ZoneError.Limit(f"a change can have at most {limits.ZONE_DIFF_COMMAND_RECORDS} records")
        if any(len(by_key(listed)) < len(listed) for listed in (body.before, body.after)):
            raise InputError("an RRset is listed twice")
        if apex == self._zones.catalog(existing=False):
            call.caller.require_access(ALL_ZONES, write=True)
        changed = ((read_owner(rrset.name, apex), rrset.type) for rrset in rrsets)
        call.caller.require_record_access(apex, changed, name.view)
        user = user_for(call.caller)
        review = Review(
            self._zones, user.reader, origins=self._changes.origins, served=self._aliases.served()
        )
        build = await source_edit(apex, body.before, body.after)
        try:
            async with review.of_records(
                name, [RecordChange("comment", *each.key) for each in rrsets]
            ) as findings:
                result = await self._changes.commit(name, build, user.author)
        except ZoneRuleError as error:
            raise ZoneError.RuleBroken(error.message, rule=error.rule) from None
        # A child of a signed zone needs the cluster's delegation as soon as the user's is gone.
        if cuts := {read_owner(rrset.name, apex) for rrset in body.before if rrset.type == "NS"} - {apex}:
            await self._changes.delegations.repair(cuts)
        return SourceChanged(str(name), result.serial, tuple(findings))


def _json_chunks(document: ZoneSource, rrsets: Iterable[SourceRRset]) -> Iterator[str]:
    """Encode the document with `rrsets` in its last field."""
    yield msgspec.json.encode(document).decode().removesuffix("]}")
    for position, rrset in enumerate(rrsets):
        yield ("," if position else "") + msgspec.json.encode(rrset).decode()
    yield "]}"
