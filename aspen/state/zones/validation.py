"""The checks of zone commands that don't depend on the state. They are part of the replicated format."""

from __future__ import annotations

import msgspec

from aspen.base.limits import format
from aspen.dns.wire.message import ALIAS
from aspen.dns.zones.annotation import ANNOTATION, FINGERPRINT_BYTES
from aspen.dns.zones.rules import ZoneRecord, total_bytes
from aspen.errors import CommandError, CommandTooLarge
from aspen.operations.zone_data import ZoneSettings
from aspen.state.settings import validate_setting_command
from aspen.state.zones.change import ZoneChange, alias_bytes, unwrap
from aspen.state.zones.commands import (
    STAGE_ID_BYTES,
    AliasLimit,
    AnnotationChanges,
    DelegationEntry,
    LayerChanges,
    VariantAction,
    ZoneActivate,
    ZoneAddSecondary,
    ZoneAttributed,
    ZoneCatalogMember,
    ZoneChunk,
    ZoneCollect,
    ZoneCommand,
    ZoneConfigure,
    ZoneConfirm,
    ZoneCreate,
    ZoneEdit,
    ZoneLayers,
    ZonePresigned,
    ZoneReconfigure,
    ZoneRefresh,
    ZoneRestore,
    ZoneRestrictedMember,
    ZoneSecondaryStatus,
    ZoneSetPrimaries,
    ZoneSign,
    ZoneSignedDiff,
    ZoneStage,
    ZoneTrimHistory,
    ZoneUpdate,
    record_bytes,
)


def validate_zone_command(command: ZoneCommand) -> None:
    """Raises `CommandError`."""
    match command:
        case ZoneCreate(records=records):
            _check_settings(command.settings)
            _check_size(len(records), sum(map(record_bytes, records)), "records")
        case ZoneAddSecondary(primaries=primaries):
            if not primaries:
                raise CommandError("a secondary zone needs at least one primary")
            _check_entries(primaries, "a zone", "primaries")
            validate_zone_command(ZoneCreate(command.apex, command.settings, command.records))
        case ZoneConfigure() | ZoneReconfigure() | ZoneActivate() | ZonePresigned():
            _check_settings(command.settings)
        case ZoneUpdate(prerequisites=prerequisites, changes=changes):
            size = sum(map(record_bytes, changes))
            size += sum(len(check.owner) + sum(map(len, check.rdatas)) for check in prerequisites)
            _check_size(len(prerequisites) + len(changes), size, "prerequisites and changes")
        case ZoneEdit(changes=changes):
            _check_size(len(changes), sum(map(record_bytes, changes)), "changes")
        case ZoneStage(records=records) | ZoneChunk(records=records):
            max_count = format.ZONE_STAGE_RECORDS
            max_bytes = format.ZONE_STAGE_BYTES
            if len(records) > max_count or total_bytes(records) > max_bytes:
                raise CommandError(f"a chunk can have at most {max_count} records and {max_bytes} bytes")
        case ZoneSignedDiff(child=child):
            _check_diff(command)
            if child is not None:
                validate_zone_command(child)
        case ZoneSign():
            _check_diff(command)
            _check_settings(command.settings)
        case ZoneSetPrimaries(primaries=primaries):
            _check_entries(primaries, "a zone", "primaries")
        case ZoneRefresh():
            _check_diff(command)
        case ZoneSecondaryStatus(error=error) if len(error) > format.ZONE_REFRESH_ERROR_CHARS:
            raise CommandError(
                f"a refresh error must be at most {format.ZONE_REFRESH_ERROR_CHARS} characters"
            )
        case ZoneConfirm(expire_s=expire_s) if expire_s < 0:
            raise CommandError("the time until a zone expires must not be negative")
        case ZoneCatalogMember():
            _check_catalog_member(command)
        case ZoneAttributed():
            _check_attributed(command)
        case ZoneLayers():
            _check_layers(command)
        case ZoneRestore(apex=apex, number=number):
            _check_history_numbers(apex, number)
        case ZoneTrimHistory(apex=apex):
            _check_history_numbers(apex, command.entries_before, command.copies_before)
        case ZoneCollect(names=names) if not 1 <= names <= format.ZONE_COLLECT_NAMES:
            raise CommandError(f"a garbage collection batch must be 1 to {format.ZONE_COLLECT_NAMES} names")
    stage_id = getattr(command, "stage_id", None)
    if stage_id is not None and len(stage_id) != STAGE_ID_BYTES:
        raise CommandError(f"an import ID must be {STAGE_ID_BYTES} bytes")


def _check_attributed(wrapper: ZoneAttributed) -> None:
    if not 1 <= len(wrapper.author.who) <= format.HISTORY_AUTHOR_CHARS:
        raise CommandError(f"an author's name must be 1 to {format.HISTORY_AUTHOR_CHARS} characters")
    command = wrapper.command
    size = sum(map(record_bytes, wrapper.displaced)) + alias_bytes(wrapper.aliases)
    for alias in wrapper.aliases:
        validate_setting_command(alias)
    if isinstance(command, ZoneEdit):
        size += sum(map(record_bytes, command.changes))
    else:
        validate_zone_command(command)
    if isinstance(command, ZoneSignedDiff) and size:
        # The diff was checked on its own above. Now check its size together with the ALIAS changes.
        size += sum(map(record_bytes, (*command.removed, *command.added)))
    if size > format.ZONE_STEP_BYTES:
        raise CommandTooLarge(f"this change has more than {format.ZONE_STEP_BYTES} bytes of records")


def _check_catalog_member(member: ZoneCatalogMember) -> None:
    _check_attributed(ZoneAttributed(member.command, member.author))
    if not all(1 <= len(name) <= format.DNS_NAME_BYTES for name in (member.catalog, member.label)):
        raise CommandError("invalid catalog name or member label")
    if isinstance(member.command, ZoneSetPrimaries) and not member.command.primaries:
        raise CommandError("a member of a catalog must have primaries")
    if isinstance(member, ZoneRestrictedMember):
        validate_zone_command(ZoneConfigure(member.command.apex, ZoneSettings(query_acl=member.query_acl)))


def _check_layers(wrapper: ZoneLayers) -> None:
    validate_zone_command(wrapper.command)
    change = unwrap(wrapper)
    limit_count = sum(isinstance(layer, AliasLimit) for layer in wrapper.layers)
    if limit_count > 1 or (limit_count and change.author is None):
        raise CommandError("only an attributed command can have a limit for ALIAS records, and only one")
    entry_count = sum(isinstance(layer, DelegationEntry) for layer in wrapper.layers)
    is_automatic = change.author is None or change.requested is not change.command
    if entry_count and not (is_automatic and isinstance(change.command, ZoneEdit | ZoneSignedDiff)):
        raise CommandError("only an automatic edit can be recorded as a change of delegations")
    if not wrapper.layers or len(wrapper.layers) - len(change.variants) - limit_count - entry_count > 1:
        raise CommandError("the command must change the layer of annotations exactly once")
    if change.annotations is not None:
        if change.author is None and not isinstance(change.command, ZoneChunk):
            raise CommandError("annotations can only accompany a chunk or an attributed command")
        _check_annotations(change.requested, change.annotations)
    if change.variants:
        _check_variants(change)


def _check_variants(change: ZoneChange) -> None:
    command = change.command
    variants = change.variants
    views = {variant.view for variant in variants}
    if len(views) < len(variants) or not all(1 <= len(view) <= format.DNS_LABEL_BYTES for view in views):
        raise CommandError("the views of a command must be distinct and have valid names")
    edited = [variant for variant in variants if variant.action is not VariantAction.RESIGN]
    if edited:
        is_plain_diff = isinstance(command, ZoneSignedDiff) and command.child is None
        is_edit = is_plain_diff or isinstance(command, ZoneEdit)
        if len(edited) > 1 or not is_edit or change.annotations is not None:
            raise CommandError("an edit of a variant must be the only change of its command")
    elif not isinstance(command, ZoneSignedDiff | ZoneSign):
        raise CommandError("the signatures of variants can only change together with the zone's")
    stage_ids = [command.signatures.stage_id] if isinstance(command, ZoneSign) else []
    if isinstance(command, ZoneSign) and command.content is not None:
        stage_ids.append(command.content.stage_id)
    for variant in variants:
        has_records = variant.records != LayerChanges() or variant.annotations
        if has_records and variant.action in (VariantAction.RESIGN, VariantAction.DELETE):
            raise CommandError("only an edit or an import can change the records of a variant")
        if variant.chain != LayerChanges() and isinstance(command, ZoneEdit):
            raise CommandError("the signatures of variants can only change together with the zone's")
        _check_annotation_records(variant.annotations)
        stage_ids += [
            changes.staged.stage_id for changes in (variant.records, variant.chain) if changes.staged
        ]
    if len(set(stage_ids)) < len(stage_ids):
        raise CommandError("a command can use each import only once")
    size = sum(variant.size for variant in variants)
    if isinstance(command, ZoneSignedDiff | ZoneSign):
        size += sum(map(record_bytes, (*command.removed, *command.added)))
    if size > format.ZONE_STEP_BYTES:
        raise CommandTooLarge(
            f"with the zone's variants, this change has more than {format.ZONE_STEP_BYTES} "
            "bytes of records: change fewer records at a time"
        )


def _check_annotations(command: ZoneCommand, changes: AnnotationChanges) -> None:
    if len(changes.replaces) not in (0, FINGERPRINT_BYTES):
        raise CommandError(f"a fingerprint must be {FINGERPRINT_BYTES} bytes")
    records = changes.records
    if records and not isinstance(command, ZoneChunk | ZoneCreate | ZoneEdit | ZoneSignedDiff):
        raise CommandError("annotations can only accompany a chunk, an edit or the creation of a zone")
    _check_annotation_records(records)


def _check_annotation_records(records: tuple[ZoneRecord, ...]) -> None:
    for _, rrtype, ttl, rdata in records:
        if not ANNOTATION < rrtype <= ANNOTATION | ALIAS or ttl:
            raise CommandError("an annotation has an invalid type or TTL")
        if len(rdata) > format.ANNOTATION_BYTES:
            raise CommandError(
                f"an RRset can have at most {format.ANNOTATION_BYTES} bytes of comments and disabled records"
            )
    max_bytes = format.ANNOTATION_COMMAND_BYTES
    if len(records) > format.ZONE_UPDATE_CHANGES or sum(map(record_bytes, records)) > max_bytes:
        raise CommandTooLarge(
            f"a change can have comments or disabled records for at most {format.ZONE_UPDATE_CHANGES} "
            f"RRsets, totalling at most {max_bytes} bytes"
        )


def _check_history_numbers(apex: bytes, *numbers: int) -> None:
    if not 1 <= len(apex) <= format.DNS_NAME_BYTES or min(numbers) < 0:
        raise CommandError("invalid zone name or history entry number")


def _check_size(count: int, size: int, noun: str) -> None:
    if count > format.ZONE_UPDATE_CHANGES or size > format.ZONE_UPDATE_BYTES:
        raise CommandError(
            f"a command can have at most {format.ZONE_UPDATE_CHANGES} {noun}, "
            f"totalling at most {format.ZONE_UPDATE_BYTES} bytes"
        )


def _check_diff(command: ZoneSignedDiff | ZoneSign | ZoneRefresh) -> None:
    if not isinstance(command, ZoneRefresh) and len(command.keys) > format.SETTING_VALUE_BYTES:
        raise CommandError(f"the encrypted signing keys must be at most {format.SETTING_VALUE_BYTES} bytes")
    if sum(map(record_bytes, (*command.removed, *command.added))) > format.ZONE_STEP_BYTES:
        raise CommandTooLarge(
            f"with its signatures, this change has more than {format.ZONE_STEP_BYTES} "
            "bytes of records: change fewer records at a time"
        )


def _check_settings(settings: ZoneSettings | None) -> None:
    if settings is None:
        return
    if not 0 <= settings.default_ttl_s <= format.TTL_MAX_S:
        raise CommandError(f"default_ttl_s must be 0 to {format.TTL_MAX_S}")
    for name, value in msgspec.structs.asdict(settings).items():
        if isinstance(value, tuple):
            _check_entries(value, name, "entries")


def _check_entries(entries: tuple[str, ...], subject: str, noun: str) -> None:
    max_count = format.ZONE_SETTING_ENTRIES
    max_chars = format.ZONE_SETTING_CHARS
    if len(entries) > max_count or any(len(entry) > max_chars for entry in entries):
        raise CommandError(
            f"{subject} can have at most {max_count} {noun} of up to {max_chars} characters each"
        )
