"""The change types EXTEND and PRUNE, which add one record to an RRset, or remove one from it.

They are translated into the REPLACE or DELETE that has the same effect, so all other rules apply unchanged.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, Literal

from msgspec.structs import replace

from aspen.base import limits
from aspen.base.tasks import Pace
from aspen.dns.text.presentation import type_name
from aspen.dns.text.tokens import parse_name
from aspen.dns.wire.name import ROOT, name_to_text
from aspen.dns.zones.record_input import data_key, owner_from_text
from aspen.errors import InputError
from aspen.operations.zone_data import RecordChange
from aspen.state.zones.reader import LmdbZone
from aspen.zones.powerdns.apex_records import hidden_types
from aspen.zones.powerdns.record_changes import to_record_changes
from aspen.zones.powerdns.representations import content_as_sent
from aspen.zones.powerdns.requests import PowerDnsRecord, PowerDnsRRset
from aspen.zones.user_zone import UserZone, read_user_type

_OPS: Final[dict[str, Literal["add", "delete"]]] = {"EXTEND": "add", "PRUNE": "delete"}

Steps = dict[tuple[str, str | None], list[RecordChange]]
"""For each name and type, an `add` or a `delete` per record, in the order of the request."""


async def read_patch(
    rrsets: Sequence[PowerDnsRRset], apex: bytes, now_s: int, ignored: list[str]
) -> tuple[list[RecordChange], Steps]:
    """Return the changes of whole RRsets, and the steps whose effect depends on what the zone has."""
    whole = [rrset for rrset in rrsets if _changetype(rrset) not in _OPS]
    changes = await to_record_changes(whole, apex, now_s, ignored)
    steps: Steps = {}
    if len(whole) == len(rrsets):
        return changes, steps
    async for batch in Pace().batches(rrsets, limits.ZONE_SLICE):
        for rrset in batch:
            if _changetype(rrset) in _OPS:
                step = await _read_step(rrset, apex, now_s, ignored)
                steps.setdefault((step.name, step.type), []).append(step)
            elif _changetype(rrset) == "DELETE" or rrset.records is not None:  # It overrides earlier steps.
                name = name_to_text(owner_from_text(rrset.name, apex))
                steps.pop((name, type_name(read_user_type(rrset.type))), None)
    for index, change in enumerate(changes):
        if change.op != "comment" and (later := steps.pop((change.name, change.type), None)):
            changes[index] = await _apply_steps(change, later)
    return changes, steps


async def resolve_steps(steps: Steps, zone: LmdbZone) -> list[RecordChange]:
    """Return the changes of whole RRsets that the steps make to this version of a zone."""
    user_zone = UserZone(zone)
    hidden = {(name_to_text(zone.apex), type_text) for type_text in hidden_types(zone)}
    changes = []
    async for [(name, type_text)] in Pace().batches(steps, 1):
        before = RecordChange("set", name, type_text)
        for rrset in user_zone.rrsets(parse_name(name, ROOT)):
            if rrset.type == type_text and (name, type_text) not in hidden:
                served = tuple(content_as_sent(rrset, data) for data in rrset.data)
                disabled = tuple(content_as_sent(rrset, data) for data in rrset.disabled)
                before = replace(before, data=served, disabled=disabled, ttl=rrset.ttl)
        after = await _apply_steps(before, steps[name, type_text])
        if after is not before:
            changes.append(after)
    return changes


def _changetype(rrset: PowerDnsRRset) -> str:
    return (rrset.changetype or "").upper()


async def _read_step(rrset: PowerDnsRRset, apex: bytes, now_s: int, ignored: list[str]) -> RecordChange:
    changetype = _changetype(rrset)
    if len(rrset.records or ()) != 1:
        raise InputError(f"RRset {rrset.name[:300]} {rrset.type[:20]}: {changetype} needs exactly one record")
    if rrset.comments:
        ignored.append(f"comments: {changetype} doesn't change them")
    rrset = replace(rrset, comments=None, ttl=0 if changetype == "PRUNE" else rrset.ttl)
    (change,) = await to_record_changes([rrset], apex, now_s, ignored, "REPLACE")
    return replace(change, op=_OPS[changetype])


async def _apply_steps(before: RecordChange, steps: Sequence[RecordChange]) -> RecordChange:
    """Return a change with the effect of `before` and then `steps`, or `before` itself if they have none."""
    label = f"RRset {before.name} {before.type}"
    original = _records(before)
    records = dict(original)
    ttl = before.ttl
    async for [step] in Pace().batches(steps, 1):
        ((key, record),) = _records(step).items()
        if step.op == "delete":
            records.pop(key, None)
        elif key not in records or records[key].disabled != record.disabled:
            records.pop(key, None)
            if records and step.ttl != ttl:
                raise InputError(f"{label}: EXTEND must have the TTL of the other records, which is {ttl}")
            records[key] = record
            ttl = step.ttl
    if records == original and (ttl == before.ttl or not records):
        return before
    if not records:
        return RecordChange("delete", before.name, before.type)
    served = tuple(record.content for record in records.values() if not record.disabled)
    disabled = tuple(record.content for record in records.values() if record.disabled)
    if before.type in ("ALIAS", "SOA") and len(served) > 1:
        raise InputError(f"{label}: a name can have only one such record")
    comments = () if before.op == "delete" else before.comments
    return RecordChange("set", before.name, before.type, served, ttl, comments, disabled, verbatim=True)


def _records(change: RecordChange) -> dict[bytes, PowerDnsRecord]:
    records = [PowerDnsRecord(content) for content in change.data]
    records += [PowerDnsRecord(content, disabled=True) for content in change.disabled or ()]
    return {data_key(change.type or "", record.content, ROOT): record for record in records}
