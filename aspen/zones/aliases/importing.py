"""What happens to ALIAS records when the whole content of a zone is replaced."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from aspen.base import limits
from aspen.base.tasks import Pace
from aspen.dns.wire.message import CNAME
from aspen.dns.wire.name import name_from_text, name_to_text
from aspen.dns.zones.dormant_marks import DormantMark
from aspen.dns.zones.record_input import read_alias
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone_file import ZoneFileRecord
from aspen.errors import InputError, ZoneError
from aspen.operations.findings import ALIAS_DIFFERS, ZoneFinding, file_warning
from aspen.operations.zone_data import RecordChange
from aspen.state.zones.commands import UNSPECIFIED_TTL
from aspen.state.zones.reader import LmdbZones
from aspen.zones.aliases.address_writes import check_imported_addresses
from aspen.zones.aliases.displaced import displaced_by_import
from aspen.zones.aliases.edit import AliasEdit
from aspen.zones.aliases.placeholders import records_to_stage
from aspen.zones.draft.draft import ZoneDraft
from aspen.zones.draft.staging import Upload


async def imported_aliases(
    zones: LmdbZones,
    apex: bytes,
    stage_id: bytes,
    aliases: Sequence[RecordChange],
    marks: Mapping[bytes, DormantMark],
    exact: bool,
) -> tuple[AliasEdit, list[ZoneFinding]]:
    """Return the effect of an imported file on the zone's aliases, and any warnings.

    The file's aliases replace the zone's. If the file has none and `exact` is False, the zone keeps its
    aliases, except at names where the file has a CNAME. A view inherits only those that the file has.
    """
    edit = AliasEdit(zones, apex)
    warnings: list[ZoneFinding] = []
    for owner, existing in edit.before.items():
        is_inherited = existing.view != zones.view
        if aliases or exact or is_inherited or CNAME in (zones.staged(stage_id, owner) or ()):
            del edit.after[owner]
    if edit.after:
        names = ", ".join(map(name_to_text, sorted(edit.after)))
        reason = f"the zone keeps its ALIAS at {names}, which the import doesn't mention"
        warnings.append(file_warning(0, reason, ALIAS_DIFFERS))
    first_targets: dict[bytes, str] = {}
    async for [alias] in Pace().batches(aliases, 1):
        owner = name_from_text(alias.name).lower()
        if CNAME in (zones.staged(stage_id, owner) or ()):
            raise ZoneError.RuleBroken(
                "the name has both an ALIAS and a CNAME: remove one of them",
                rule="cname-alone",
                record=f"{alias.name} ALIAS {alias.data[0]}",
            )
        try:
            (target,) = alias.data
            if first_targets.setdefault(owner, target).lower() != target.lower():
                raise InputError(f"the name already has an ALIAS, so it can't follow {target} too")
            (record,) = read_alias(alias, apex).records
            ttl = UNSPECIFIED_TTL if alias.ttl is None else alias.ttl
            edit.set(owner, record.rdata, ttl, dormant=marks[owner].zones if owner in marks else ())
        except InputError as error:
            if exact:
                raise
            warnings.append(file_warning(0, f"the ALIAS at {alias.name} was skipped: {error}", ALIAS_DIFFERS))
    check_imported_addresses(zones, apex, stage_id, edit, file_has_aliases=bool(aliases))
    edit.inherit_unchanged()
    warnings += _already_approved(edit, marks)
    return edit, warnings


def _already_approved(edit: AliasEdit, marks: Mapping[bytes, DormantMark]) -> Iterator[ZoneFinding]:
    """An import leaves an unchanged ALIAS alone, and keeps the addresses of a changed one."""
    for owner, mark in marks.items():
        if owner in edit.before and not set(mark.zones).isdisjoint(edit.before[owner].approved):
            yield file_warning(
                mark.line,
                f"the ALIAS at {name_to_text(owner)} is already active, so it may still publish private "
                "addresses: delete it, and import the file again",
                ALIAS_DIFFERS,
            )


async def stage_alias_records(
    zones: LmdbZones, apex: bytes, upload: Upload, aliases: AliasEdit, *, keeps_addresses: bool
) -> list[ZoneRecord]:
    """Stage and return the records that keep names with an ALIAS in the zone (see `records_to_stage`)."""
    stage_id = upload.staged.stage_id
    records: list[ZoneRecord] = []
    async for owners in Pace().batches(aliases.after, limits.ZONE_SLICE):
        records += records_to_stage(zones, apex, stage_id, owners, keeps_addresses=keeps_addresses)
    await upload.add(ZoneFileRecord(line=0, record=record) for record in records)
    await upload.flush()
    return records


def add_imported_aliases(draft: ZoneDraft, aliases: AliasEdit, upload: Upload) -> None:
    """Call this after `stage_alias_records`."""
    draft.aliases = aliases.changes()
    draft.displaced = displaced_by_import(
        draft.zones, draft.apex, aliases.new_owners(), upload.staged.stage_id
    )
