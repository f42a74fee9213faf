"""The routes that paste records into a zone and that replace an address in all zones, with their dry runs.

A paste becomes an ordinary change of records, so it goes through that route's handler and permission checks.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import cast

from msgspec.structs import asdict, replace

from aspen.dns.zones.variant_name import ZoneName
from aspen.http.permissions import ALL_ZONES, zone_resource
from aspen.http.server.routing import Call, Caller, Router
from aspen.operations import bulk as operations
from aspen.operations.bulk_types import AddressChange, AddressReplaced, Pasted
from aspen.operations.findings import ZoneFinding
from aspen.operations.zone_data import RecordChange
from aspen.operations.zone_types import Change, DryRun, RecordChanges, RecordsChanged
from aspen.operations.zones import CHANGE, DRY_RUNS
from aspen.state.audit.actor import allow_publishing
from aspen.state.ports import Consistency, Proposer
from aspen.state.zones.audiences import Audiences
from aspen.state.zones.reader import LmdbZones
from aspen.state.zones.variant_reader import in_view
from aspen.zones.bulk.address_replacement import Access, AddressReplacement
from aspen.zones.bulk.pasting import Paste, read_paste
from aspen.zones.edit.editor import ZoneEditor
from aspen.zones.routes.callers import user_for
from aspen.zones.routes.paths import ZONE_READERS


class BulkRoutes:
    def __init__(self, proposer: Proposer, zones: LmdbZones, editor: ZoneEditor, router: Router) -> None:
        """`router` must already have the route that changes records, and its dry run."""
        self._proposer = proposer
        self._zones = zones
        self._editor = editor
        self._change = router.handlers[CHANGE]
        self._dry_run_change = router.handlers[DRY_RUNS[CHANGE]]

    def add_routes(self, router: Router) -> None:
        router.add(
            {
                operations.PASTE: self.paste,
                operations.DRY_RUNS[operations.PASTE]: self.dry_run_paste,
                operations.REPLACE_ADDRESS: self.replace_address,
                operations.DRY_RUNS[operations.REPLACE_ADDRESS]: self.dry_run_replace_address,
            },
            ZONE_READERS,
        )

    async def paste(self, call: Call, name: ZoneName, text_untrusted: bytes) -> Pasted:
        paste = await self._read_paste(call, name, text_untrusted)
        findings = await self._new_findings(call, name, paste.changes)
        changed = await self._change(call, name, _request(paste.changes, ptr=call.query["ptr"]))
        return _paste_response(paste, cast(RecordsChanged, changed), findings)

    async def dry_run_paste(self, call: Call, name: ZoneName, text_untrusted: bytes) -> DryRun:
        paste = await self._read_paste(call, name, text_untrusted)
        report = await self._dry_run(call, name, _request(paste.changes, ptr=call.query["ptr"]))
        report.answer = _paste_response(paste, report.answer, report.warnings)
        return report

    async def _read_paste(self, call: Call, name: ZoneName, text_untrusted: bytes) -> Paste:
        await self._proposer.barrier(Consistency.CONSISTENT)
        with self._zones.existing(name.apex) as zone:
            return await read_paste(
                in_view(zone, name.view),
                Audiences(self._zones),
                text_untrusted,
                replace=call.query["replace"],
            )

    async def replace_address(self, call: Call, request: AddressChange) -> AddressReplaced:
        replacement = await self._start_replacement(call.caller, request)
        author = user_for(call.caller).author
        return await replacement.run(self._editor.on_behalf_of(author))

    async def dry_run_replace_address(self, call: Call, request: AddressChange) -> AddressReplaced:
        replacement = await self._start_replacement(call.caller, request)
        return await replacement.dry_run(partial(self._new_findings, call))

    async def _start_replacement(self, caller: Caller, request: AddressChange) -> AddressReplacement:
        def may_read(name: ZoneName) -> bool:
            return caller.may_read(zone_resource(*name))

        def require_change(name: ZoneName, changed: Sequence[tuple[bytes, str]]) -> None:
            if name.apex == self._zones.catalog():
                caller.require_access(ALL_ZONES, write=True)
            caller.require_record_access(name.apex, changed, view=name.view)

        if request.publish:
            allow_publishing()
        ptr = user_for(caller).ptr_records(self._zones)
        replacement = AddressReplacement(self._zones, request, ptr, Access(may_read, require_change))
        await self._proposer.barrier(Consistency.CONSISTENT)
        return replacement

    async def _new_findings(
        self, call: Call, name: ZoneName, changes: Sequence[RecordChange]
    ) -> list[ZoneFinding]:
        """Return the findings of the zone check that some changes would introduce."""
        return (await self._dry_run(call, name, _request(changes, ptr=False))).warnings

    async def _dry_run(self, call: Call, name: ZoneName, request: RecordChanges) -> DryRun:
        inner_call = Call(call.route, call.request, {"check": False}, call.caller, call.trace)
        return cast(DryRun, await self._dry_run_change(inner_call, name, request))


def _request(changes: Sequence[RecordChange], *, ptr: bool) -> RecordChanges:
    return RecordChanges(tuple(Change(**asdict(change)) for change in changes), ptr)


def _paste_response(paste: Paste, changed: RecordsChanged, findings: Sequence[ZoneFinding]) -> Pasted:
    named = (
        replace(each, line=0, record=each.rrset, summary=each.message.summary, data="") for each in findings
    )
    warnings = (*paste.warnings, *named)
    return Pasted(changed.zone, changed.serial, changed.changed, warnings, paste.notes, changed.ptr)
