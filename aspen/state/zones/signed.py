"""Applies the commands for signed zones: `ZoneSignedDiff`, `ZoneSign`, `ZonePresigned` and `ZoneUnsign`.

The node that proposes a change to a signed zone also computes the signatures, and one command carries both.
The command is valid for only one serial, so the zone can't change between signing and applying the command.

Members don't recompute the signatures, because a later version of the signer might produce different output.
They check only structural properties that the output of every signer must have.

A zone's records are stored in *contents*, which are sets of records with a numeric ID. A signed zone has one
content for the user's records and one for the DNSSEC records. A presigned zone, which another server has
signed, may have a third for its NSEC3 records.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from aspen.base.limits.format import DNSSEC_MIN_VALIDITY_S, ZONE_RECORDS
from aspen.dns.dnssec.records import (
    NSEC3PARAM,
    RRSIG,
    ZonePart,
    original_ttl,
    seconds_left,
    seconds_since_inception,
    signer_name,
    type_covered,
    zone_part,
)
from aspen.dns.wire.message import DS, NS
from aspen.dns.wire.rdata import canonical_rdata
from aspen.dns.zones.rules import ZoneRecord, check_record
from aspen.errors import ZoneRuleError
from aspen.operations.zone_data import ZoneSettings
from aspen.state.context import ApplyContext
from aspen.state.zones import apply
from aspen.state.zones.apply import (
    check_can_create,
    find_stages,
    require_primary_zone,
    require_zone,
    serial_conflict,
    wrap_handlers,
)
from aspen.state.zones.commands import (
    ZonePresigned,
    ZoneRefresh,
    ZoneResult,
    ZoneSign,
    ZoneSignedDiff,
    ZoneStatus,
    ZoneUnsign,
)
from aspen.state.zones.content import count_records, nsec3_half
from aspen.state.zones.edit import NodeEdit
from aspen.state.zones.serving import put_serial, serve_changes, serve_contents
from aspen.state.zones.tables import (
    Presigned,
    ZoneCounters,
    ZoneDifference,
    ZoneInfo,
    ZoneTables,
    is_newer,
    next_serial,
)

_SIGNATURE_RULE: Final = "signature"


def apply_signed_diff(context: ApplyContext, tables: ZoneTables, command: ZoneSignedDiff) -> ZoneResult:
    info = require_zone(tables, command.apex)
    counters = tables.counters(info.zone_id)
    if not info.signatures_id or (info.zone_id, counters.serial) != (command.zone_id, command.serial):
        return serial_conflict(counters)
    zone = ChangedZone(context, tables, command.apex, info)
    after = zone.apply_diff(command, counters)
    result = ZoneResult(ZoneStatus.DONE, after.serial, len(command.removed) + len(command.added))
    if command.child is not None:
        result = apply.HANDLERS[type(command.child)](context, command.child)
        if result.status is not ZoneStatus.DONE:
            return result
    _put_keys(context, info.zone_id, command.keys)
    zone.write(command, after)
    return result


def apply_zone_sign(context: ApplyContext, tables: ZoneTables, command: ZoneSign) -> ZoneResult:
    old = require_primary_zone(tables, command.apex)
    counters = tables.counters(old.zone_id)
    if (old.zone_id, counters.serial) != (command.zone_id, command.serial):
        return serial_conflict(counters)
    stage_ids, stages = find_stages(tables, command.apex, command.signatures, command.content)
    signatures_id = stages[0].content_id
    content_id = old.content_id
    before = counters
    if command.content is not None:
        imported = stages[1]
        content_id = imported.content_id
        before = counters._replace(records=imported.records)
    new = ZoneInfo(old.zone_id, content_id, command.settings or old.settings, signatures_id)
    zone = ChangedZone(context, tables, command.apex, new)
    after = zone.apply_diff(command, before)
    _put_keys(context, new.zone_id, command.keys)
    changed = zone.contents.values()
    return serve_contents(
        context, tables, command.apex, new, after.serial, after.records, changed=changed, stage_ids=stage_ids
    )


def apply_zone_presigned(context: ApplyContext, tables: ZoneTables, command: ZonePresigned) -> ZoneResult:
    apex = command.apex
    old = check_can_create(tables, apex, command.replace)
    apply.check_no_variants(old)
    stage_ids, stages = find_stages(tables, apex, command.content, command.signatures, command.nsec3)
    record_upload, signature_stage, *nsec3_stages = stages
    content = tables.content(record_upload.content_id, apex)
    old_serial = 0 if old is None else tables.serial(old.zone_id)
    try:
        content.check(apex)
        serial = content.serial()
        if old is not None and not is_newer(serial, old_serial):
            reason = (
                f"serial {serial} isn't newer than the current serial {old_serial}, so secondaries wouldn't "
                "transfer the zone; the SOA is signed, so only its signer can increase the serial"
            )
            raise ZoneRuleError("serial", reason)
    except ZoneRuleError as error:
        return ZoneResult(ZoneStatus.REFUSED, old_serial, rule=error.rule, reason=error.reason)
    nsec3_id = nsec3_stages[0].content_id if nsec3_stages else 0
    new = ZoneInfo(
        zone_id=tables.allocate_id() if old is None else old.zone_id,
        content_id=record_upload.content_id,
        settings=command.settings or (ZoneSettings() if old is None else old.settings),
        signatures_id=signature_stage.content_id,
        presigned=Presigned(command.expires_s, nsec3_id, command.nsec3param),
    )
    return serve_contents(context, tables, apex, new, serial, record_upload.records, stage_ids=stage_ids)


def apply_zone_unsign(context: ApplyContext, tables: ZoneTables, command: ZoneUnsign) -> ZoneResult:
    old = require_primary_zone(tables, command.apex)
    counters = tables.counters(old.zone_id)
    if not old.signatures_id:
        return ZoneResult(ZoneStatus.DONE, counters.serial)
    if command.serial != 0 and command.serial != counters.serial:
        return serial_conflict(counters)
    content = tables.content(old.content_id, command.apex)
    serial = next_serial(counters.serial)
    put_serial(content, serial)
    new = ZoneInfo(old.zone_id, old.content_id, old.settings)
    return serve_contents(context, tables, command.apex, new, serial, counters.records, changed=[content])


def _put_keys(context: ApplyContext, zone_id: int, encrypted_keys: bytes) -> None:
    if encrypted_keys:
        name = apply.SEALED_RINGS.name(zone_id).encode()
        context.txn.put(name, encrypted_keys, db=context.store.tables["settings"])


class ChangedZone:
    """Applies a diff of records and signatures to a zone: first in memory, then to the store."""

    def __init__(self, context: ApplyContext, tables: ZoneTables, apex: bytes, info: ZoneInfo) -> None:
        self._context = context
        self._tables = tables
        self._apex = apex
        self._info = info
        self._records = tables.content(info.content_id, apex)
        self.signatures = tables.content(info.signatures_id, apex)
        self.contents = {ZonePart.RECORDS: self._records, ZonePart.SIGNATURES: self.signatures}
        self._is_signed_locally = info.presigned is None
        """True if Aspen signs the zone. Signatures made by another server aren't checked."""
        if info.nsec3_id:
            self.contents[ZonePart.NSEC3] = tables.content(info.nsec3_id, apex)

    def apply_diff(
        self, command: ZoneSignedDiff | ZoneSign | ZoneRefresh, before: ZoneCounters
    ) -> ZoneCounters:
        """Apply the diff in memory, and return the zone's new counters. Raises `ZoneRuleError`."""
        self._edit(command.removed, command.added)
        self._records.check(self._apex)  # For an import, this is the first complete check of the apex.
        if not is_newer(self._records.serial(), before.serial):
            raise ZoneRuleError("serial", "the change doesn't increase the serial")
        changed = self._records.changed_owners()
        records = before.records + count_records(map(self._records.get, changed))
        records -= count_records(map(self._records.stored, changed))
        if records > ZONE_RECORDS:
            raise ZoneRuleError("records", f"a zone can have at most {ZONE_RECORDS} records")
        return before._replace(serial=self._records.serial(), records=records)

    def write(self, command: ZoneSignedDiff | ZoneRefresh, after: ZoneCounters) -> None:
        """Write the changes to the store."""
        difference = ZoneDifference(command.serial, after.serial, command.removed, command.added)
        serve_changes(self._context, self._tables, self._info, after, difference, self.contents.values())

    def _edit(self, removed: Iterable[ZoneRecord], added: Iterable[ZoneRecord]) -> None:
        edits: dict[tuple[bytes, ZonePart], NodeEdit] = {}
        changed_types: dict[bytes, set[int]] = {}  # The record types that the diff changes at each name.
        new_rrsigs: set[bytes] = set()

        def get_edit(record: ZoneRecord) -> NodeEdit:
            check_record(record, self._apex, lenient=True)
            part = zone_part(record, self._apex)
            if part is ZonePart.NSEC3 and nsec3_half(self._info.signatures_id):
                part = ZonePart.SIGNATURES  # That content holds the NSEC3 records too.
            if part not in self.contents or record.rrtype == NSEC3PARAM:
                raise ZoneRuleError(
                    "nsec3", "an incremental change can't enable NSEC3 or alter its parameters"
                )
            key = record.owner, part
            if key not in edits:
                edits[key] = NodeEdit(self.contents[part].get(record.owner))
            changed_types.setdefault(record.owner, set()).add(record.rrtype)
            return edits[key]

        for record in removed:
            edit = get_edit(record)
            if not edit.delete_record(record.rrtype, canonical_rdata(record.rrtype, record.rdata)):
                raise ZoneRuleError("not-exact", "the diff removes a record that doesn't exist")
        for record in added:
            # An RRSIG is stored with TTL 0. It is served with the original TTL from its RDATA.
            ttl = 0 if record.rrtype == RRSIG else record.ttl
            is_new = get_edit(record).add(record.rrtype, ttl, record.rdata)
            if not is_new:
                raise ZoneRuleError("not-exact", "the diff adds a record that already exists")
            if record.rrtype == RRSIG:
                new_rrsigs.add(record.rdata)
                self._check_rrsig(record.rdata)
        for (owner, part), edit in edits.items():
            self.contents[part].put(owner, edit.node())
        for owner, rrtypes in changed_types.items():
            self._records.check(owner, lenient=True)
            self._check_signed(owner, rrtypes, new_rrsigs)

    def _check_rrsig(self, rrsig: bytes) -> None:
        if not self._is_signed_locally:
            return
        if signer_name(rrsig) != self._apex:
            raise ZoneRuleError(_SIGNATURE_RULE, "the signer name of an RRSIG is not the zone's apex")
        now_s = self._context.time_ms // 1_000
        if seconds_since_inception(rrsig, now_s) < 0 or seconds_left(rrsig, now_s) < DNSSEC_MIN_VALIDITY_S:
            raise ZoneRuleError(
                _SIGNATURE_RULE,
                "a new signature isn't valid yet, or expires within a day: check the clocks of the leader "
                "and of the node that signed it",
            )

    def _check_signed(self, owner: bytes, changed_types: set[int], new_rrsigs: set[bytes]) -> None:
        """Check that every RRset of a name that needs a signature has one, and that none is stale."""
        dnssec_node = self.signatures.get(owner)
        if not dnssec_node or not self._is_signed_locally:
            return  # The name is below a delegation or was deleted, or another server signs the zone.
        node = self._records.get(owner)
        at_cut = NS in node and owner != self._apex
        # `ttls_to_sign` and `signed_ttls` map record types to TTLs, and must end up equal. At a zone cut, DS
        # is the only one of the user's RRsets that is signed.
        ttls_to_sign = {rrtype: rrset.ttl for rrtype, rrset in node.items() if not at_cut or rrtype == DS}
        ttls_to_sign |= {rrtype: rrset.ttl for rrtype, rrset in dnssec_node.items() if rrtype != RRSIG}
        signed_ttls: dict[int, int] = {}
        for rrsig in dnssec_node[RRSIG].rdatas if RRSIG in dnssec_node else ():
            rrtype = type_covered(rrsig)
            signed_ttls[rrtype] = original_ttl(rrsig)
            if rrtype in changed_types and rrsig not in new_rrsigs:
                raise ZoneRuleError(
                    _SIGNATURE_RULE, f"the RRset of type {rrtype} was changed but not re-signed"
                )
        if signed_ttls != ttls_to_sign:
            raise ZoneRuleError(
                _SIGNATURE_RULE, "an RRset has no signature with a matching TTL, or a signature has no RRset"
            )


HANDLERS: Final = wrap_handlers(
    {
        ZoneSignedDiff: apply_signed_diff,
        ZoneSign: apply_zone_sign,
        ZonePresigned: apply_zone_presigned,
        ZoneUnsign: apply_zone_unsign,
    }
)
