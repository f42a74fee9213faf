"""Parses and validates the records, changes and zone settings that users submit through the APIs.

Names are relative to the zone unless they end with a dot, and `@` is the zone apex. Record data is split by
`aspen.dns.text.user_input`. An error contains the record as the user wrote it and the rule that it violates.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, Literal

import msgspec

from aspen.base.limits import DNS_NEGATIVE_TTL_S, TTL_MAX_S, ZONE_BATCH_RECORDS
from aspen.base.networks import exclusions_error
from aspen.dns.text.presentation import format_rdata, parse_rdata, type_name, type_number
from aspen.dns.text.tokens import parse_name, strip_origin_label
from aspen.dns.text.user_input import split_user_data
from aspen.dns.wire.message import ALIAS, NS, SOA
from aspen.dns.wire.name import ROOT, name_to_text, relative_to
from aspen.dns.wire.notification import parse_target
from aspen.dns.zones.acl import Acl, parse_query_acl
from aspen.dns.zones.annotation import record_id, record_key
from aspen.dns.zones.entry_checks import check_placement
from aspen.dns.zones.rules import ZoneRecord, check_apex, check_record
from aspen.dns.zones.update_rules import normalize_self_rule
from aspen.dns.zones.variant_name import ZoneName, check_view_name, split_view
from aspen.errors import ConfigError, InputError, Message, ZoneError, ZoneRuleError
from aspen.operations.zone_data import MAX_TIMESTAMP_S, Comment, NewZone, RecordChange, ZoneSettings

SYNTAX: Final = "syntax"
"""The name of the rule for records that can't be parsed."""
DEFAULT_SOA_TIMERS: Final = (7_200, 900, 1_209_600, DNS_NEGATIVE_TTL_S)
"""The REFRESH, RETRY, EXPIRE and MINIMUM of a new zone, based on RIPE-203 but with a short negative TTL."""
_TYPES_WITH_SEVERAL_FORMATS: Final = frozenset(
    map(type_number, ("DS", "CDS", "DLV", "SSHFP", "TLSA", "SMIMEA", "ZONEMD", "SVCB", "HTTPS", "LOC"))
)
"""The PowerDNS API has its own default format for these types, so their verbatim text is always stored."""


def _to_zone_error(error: InputError, record: str = "", rule: str = SYNTAX, field: str = "") -> ZoneError:
    """Convert an input error to a `ZoneError`. `rule` is used unless the error names its own rule."""
    rule = error.rule if isinstance(error, ZoneRuleError) else rule
    return ZoneError.RuleBroken(error.message, rule=rule, record=record, field=field)


def apex_from_text(text: str) -> bytes:
    """Parse a zone name, whose trailing dot is optional. Raises `ZoneError.RuleBroken`."""
    name = zone_name_from_text(text)
    if name.view:
        reason = f"{name} names a variant, but this applies only to a zone, such as {name_to_text(name.apex)}"
        raise ZoneError.RuleBroken(reason, rule="name")
    return name.apex


def zone_name_from_text(text: str) -> ZoneName:
    """Parse the name of a zone, or of a variant (`example.com..internal`). Raises `ZoneError.RuleBroken`."""
    try:
        name, view = split_view(text)
        apex = parse_name(name if name.endswith(".") else name + ".", ROOT).lower()
        check_apex(apex)
    except InputError as error:
        raise _to_zone_error(error, rule="name") from None
    return ZoneName(apex, view)


def owner_from_text(text: str, apex: bytes) -> bytes:
    """Parse an owner name and check that it is in the zone. Raises `InputError`."""
    owner = parse_name(strip_origin_label(text) or "@", apex).lower()
    if relative_to(owner, apex) is None:
        raise ZoneRuleError(
            "out-of-zone", f"the owner {name_to_text(owner)} is not in the zone {name_to_text(apex)}"
        )
    return owner


def data_key(type_text: str, data: str, apex: bytes) -> bytes:
    """Return a value that is equal for all spellings of a record's data. Raises `InputError`."""
    rrtype = read_type("CNAME" if type_text.upper() == "ALIAS" else type_text)
    return record_key(rrtype, parse_rdata(rrtype, split_user_data(rrtype, data), apex, stored=True))


def read_record(
    name: str,
    rrtype: int,
    ttl: int | None,
    data: str,
    apex: bytes,
    *,
    stored: bool = False,
    is_edit: bool = False,
) -> ZoneRecord:
    """Parse and validate one record. Raises `ZoneError.RuleBroken`.

    A missing TTL becomes 0. Set `stored` to identify an existing record, for example to delete it. The checks
    for new records are then skipped. Set `is_edit` if the record is added to an existing zone (see
    `check_placement`).
    """
    ttl_text = "" if ttl is None else f" {ttl}"
    text = f"{name}{ttl_text} IN {type_name(rrtype)} {data}"
    try:
        rdata = parse_rdata(rrtype, split_user_data(rrtype, data), apex, stored=stored)
    except InputError as error:
        raise _to_zone_error(error, text, field="data") from None
    try:
        record = ZoneRecord(owner_from_text(name, apex), rrtype, ttl or 0, rdata)
        check_record(record, apex, lenient=stored)
        if not stored:
            check_placement(record, apex, is_edit=is_edit)
    except InputError as error:
        raise _to_zone_error(error, text) from None
    return record


def read_type(text: str) -> int:
    """Parse the name of a record type. Raises `ZoneError.RuleBroken`."""
    try:
        return type_number(text)
    except InputError as error:
        raise _to_zone_error(error) from None


def new_zone_records(new: NewZone, apex: bytes, serial: int) -> list[ZoneRecord]:
    """Build the SOA, NS and initial records of a new zone. Raises `ZoneError.RuleBroken`."""
    if not new.nameservers:
        raise ZoneError.RuleBroken("a zone needs at least one nameserver", rule="ns")
    ttl = new.settings.default_ttl_s if new.ttl is None else new.ttl
    responsible = new.responsible or "hostmaster"
    if not 0 <= new.negative_ttl_s <= TTL_MAX_S:
        raise ZoneError.RuleBroken(f"negative_ttl_s must be 0 to {TTL_MAX_S} seconds", rule="ttl")
    *timers, _default_minimum = DEFAULT_SOA_TIMERS
    numbers = " ".join(map(str, (serial, *timers, new.negative_ttl_s)))
    records = [read_record("@", SOA, ttl, f"{new.nameservers[0]} {responsible} {numbers}", apex)]
    records += [read_record("@", NS, ttl, server, apex) for server in new.nameservers]
    for rrset in new.records:
        rrtype = read_type(rrset.type)
        records += [read_record(rrset.name, rrtype, rrset.ttl, data, apex) for data in rrset.data]
    return records


def new_zone_annotations(new: NewZone, apex: bytes) -> list[Edit]:
    """Parse the comments and disabled records of a new zone. Raises `ZoneError.RuleBroken`."""
    changes = [
        RecordChange("set", rrset.name, rrset.type, rrset.data, rrset.ttl, rrset.comments, rrset.disabled)
        for rrset in new.records
        if rrset.comments or rrset.disabled
    ]
    return [read_change(change, apex, new.settings.default_ttl_s) for change in changes]


class Edit(msgspec.Struct, frozen=True):
    """A parsed `RecordChange`."""

    owner: bytes
    rrtype: int | None
    removes: Literal["name", "rrset", "records", "nothing"]
    """What to remove first: everything at the name, the RRset, or the given records."""
    records: tuple[ZoneRecord, ...]
    """The records to remove if `removes` is "records", and otherwise the records to add."""
    text: str
    """The change as the user wrote it, for error messages."""
    ttl: int | None = None
    """The TTL of the added records, or None if the user gave none."""
    switch: Literal["disable", "enable"] | None = None
    """If set, `records` selects the existing records to disable or enable. No records means all of them."""
    comments: tuple[Comment, ...] | None = None
    disabled: tuple[ZoneRecord, ...] | None = None
    as_sent: dict[bytes, str] | None = None
    """For a verbatim change, the texts that differ from the standard format, by `record_id`."""
    is_reset: bool = False
    """True if a variant is to discard what it has for the type, or for the whole name if there is no type."""

    @property
    def needs_annotation(self) -> bool:
        """True if the edit adds comments or disabled records, or disables or enables records."""
        return bool(self.switch or self.comments or self.disabled)

    @property
    def changes_served_records(self) -> bool:
        return self.is_reset or self.removes in ("name", "rrset") or bool(self.records)

    @property
    def changes_only_comments(self) -> bool:
        return self.removes == "nothing" and not (self.records or self.switch or self.disabled)


def count_records(changes: Sequence[RecordChange]) -> int:
    """Return the size of a batch. A change without records counts as one."""
    return sum(max(1, len(change.data) + len(change.disabled or ())) for change in changes)


def read_changes(
    changes: Sequence[RecordChange], apex: bytes, default_ttl_s: int, max_records: int = ZONE_BATCH_RECORDS
) -> list[Edit]:
    """Parse a batch of changes with at most `max_records` records.

    Raises `ZoneError.RuleBroken` or `ZoneError.Limit`, or `InputError` for an invalid ALIAS.
    """
    count = count_records(changes)
    if not 1 <= count <= max_records:
        raise ZoneError.Limit(f"the batch has {count} records, but 1 to {max_records} are allowed")
    edits = [read_change(change, apex, default_ttl_s) for change in changes]
    ttls: dict[tuple[bytes, int], int] = {}
    for edit in edits:
        if edit.ttl is None or edit.rrtype is None:
            continue
        ttl = ttls.setdefault((edit.owner, edit.rrtype), edit.ttl)
        if ttl != edit.ttl:
            raise ZoneError.RuleBroken(
                f"all records of an RRset must have the same TTL, not {ttl} and {edit.ttl} (RFC 2181 §5.2)",
                rule="rrset-ttl",
                record=edit.text,
            )
    return edits


def read_change(change: RecordChange, apex: bytes, default_ttl_s: int) -> Edit:
    """Parse one change. Raises `ZoneError.RuleBroken`, or `InputError` for an invalid ALIAS."""
    text = " ".join(filter(None, (change.op, change.name, change.type, *change.data)))
    is_plain = change.comments is None and change.disabled is None and not change.verbatim
    if change.op == "reset":
        if not is_plain or change.data or change.ttl is not None:
            raise ZoneError.RuleBroken("reset takes only a name and a type", rule=SYNTAX, record=text)
        deletion = _read_served_records(RecordChange("delete", change.name, change.type), apex, 0, text)
        return Edit(deletion.owner, deletion.rrtype, removes="nothing", records=(), text=text, is_reset=True)
    if is_plain and change.op in ("set", "add", "delete"):
        return _read_served_records(change, apex, default_ttl_s, text)
    try:
        _check_annotation_fields(change)
        owner = owner_from_text(change.name, apex)
    except InputError as error:
        raise _to_zone_error(error, text) from None
    type_text = change.type or ""
    rrtype = ALIAS if type_text.upper() == "ALIAS" else read_type(type_text)
    edit = Edit(owner, rrtype, removes="nothing", records=(), text=text, comments=change.comments)
    if change.op == "comment":
        return edit
    if change.op in ("disable", "enable"):
        selected = tuple(_read_one(change, rrtype, data, apex, stored=True) for data in change.data)
        return msgspec.structs.replace(edit, records=selected, switch=change.op)
    if change.data:
        edit = _read_served_records(change, apex, default_ttl_s, text)
    elif change.op == "set":
        ttl = default_ttl_s if change.ttl is None else change.ttl
        edit = msgspec.structs.replace(edit, removes="rrset", ttl=ttl)
    else:
        edit = msgspec.structs.replace(edit, ttl=change.ttl)
    return _with_annotations(edit, change, rrtype, apex)


def _check_annotation_fields(change: RecordChange) -> None:
    """Check that a change has the fields that its operation needs, and no others. Raises `InputError`."""
    op = change.op
    if op not in ("set", "add") and (change.disabled is not None or change.verbatim):
        raise InputError(f"{op} takes neither `disabled` nor `verbatim`")
    if op == "delete":
        raise InputError("delete takes no `comments`")
    if change.type is None:
        raise InputError(f"{op} requires a type")
    if op == "comment" and (change.comments is None or change.data):
        raise InputError("comment requires `comments`, and takes no `data`")
    if op not in ("set", "add") and change.ttl is not None:
        raise InputError(f"{op} takes no `ttl`")
    if op in ("set", "add") and not (change.data or change.disabled) and change.comments is None:
        raise InputError(f"{op} requires `data`, `disabled` or `comments`")
    if not 0 <= (change.ttl or 0) <= TTL_MAX_S:
        raise ZoneRuleError("ttl", f"a TTL must be 0 to {TTL_MAX_S} seconds, not {change.ttl}")
    if op == "set" and not change.data and change.disabled is None:
        raise InputError("set requires `data` or `disabled`; to change only comments, use comment")
    for comment in change.comments or ():
        if not 0 <= comment.modified_at <= MAX_TIMESTAMP_S:
            raise InputError(f"`modified_at` must be 0 to {MAX_TIMESTAMP_S}")
        try:
            (comment.content + comment.account).encode()
        except UnicodeEncodeError:
            raise InputError("a comment must be valid UTF-8") from None


def _read_one(change: RecordChange, rrtype: int, data: str, apex: bytes, *, stored: bool) -> ZoneRecord:
    """Parse one record of a change, which may be an ALIAS."""
    if rrtype == ALIAS:
        return read_alias(RecordChange("set", change.name, "ALIAS", (data,), change.ttl), apex).records[0]
    return read_record(change.name, rrtype, change.ttl, data, apex, stored=stored, is_edit=True)


def _with_annotations(edit: Edit, change: RecordChange, rrtype: int, apex: bytes) -> Edit:
    """Add the comments, disabled records and verbatim texts of a `set` or `add` to its edit."""
    disabled_texts = change.disabled or ()
    disabled = tuple(_read_one(change, rrtype, data, apex, stored=False) for data in disabled_texts)
    if disabled:
        served_keys = {record_key(rrtype, record.rdata) for record in edit.records}
        if any(record_key(rrtype, record.rdata) in served_keys for record in disabled):
            reason = "a record can't be both served and disabled"
            raise ZoneError.RuleBroken(reason, rule=SYNTAX, record=edit.text)
    as_sent = None
    if change.verbatim and rrtype != SOA:  # The text of an SOA record is outdated by the next serial.
        pairs = zip((*edit.records, *disabled), (*change.data, *disabled_texts), strict=True)
        as_sent = {
            record_id(record.rdata): data
            for record, data in pairs
            if rrtype in _TYPES_WITH_SEVERAL_FORMATS or data != format_rdata(rrtype, record.rdata)
        }
    return msgspec.structs.replace(
        edit,
        comments=change.comments,
        disabled=None if change.disabled is None else disabled,
        as_sent=as_sent,
    )


def _read_served_records(change: RecordChange, apex: bytes, default_ttl_s: int, text: str) -> Edit:
    if (change.type or "").upper() == "ALIAS":
        return read_alias(change, apex)
    try:
        owner = owner_from_text(change.name, apex)
    except InputError as error:
        raise _to_zone_error(error, text) from None
    rrtype = None if change.type is None else read_type(change.type)
    if change.op == "delete":
        if rrtype is None:
            if change.data:
                raise ZoneError.RuleBroken("a type is required to delete by data", rule=SYNTAX, record=text)
            return Edit(owner, rrtype=None, removes="name", records=(), text=text)
        if not change.data:
            return Edit(owner, rrtype, removes="rrset", records=(), text=text)
        records = tuple(
            read_record(change.name, rrtype, None, data, apex, stored=True) for data in change.data
        )
        return Edit(owner, rrtype, removes="records", records=records, text=text)
    if rrtype is None or not change.data:
        raise ZoneError.RuleBroken(f"{change.op} requires a type and data", rule=SYNTAX, record=text)
    ttl = default_ttl_s if change.ttl is None and change.op == "set" else change.ttl
    records = tuple(read_record(change.name, rrtype, ttl, data, apex, is_edit=True) for data in change.data)
    return Edit(
        owner,
        rrtype,
        removes="rrset" if change.op == "set" else "nothing",
        records=records,
        text=text,
        ttl=ttl,
    )


def read_alias(change: RecordChange, apex: bytes) -> Edit:
    """Parse a change to an ALIAS. Raises `InputError`."""
    owner = owner_from_text(change.name, apex)
    if change.op == "delete":
        return Edit(owner, ALIAS, removes="rrset", records=(), text="")
    if change.op == "add" or len(change.data) != 1:
        raise InputError("a name can have only one ALIAS; use set with a single target")
    if not 0 <= (change.ttl or 0) <= TTL_MAX_S:
        raise InputError(f"a TTL must be 0 to {TTL_MAX_S} seconds, not {change.ttl}")
    record = ZoneRecord(owner, ALIAS, change.ttl or 0, parse_name(change.data[0], apex))
    return Edit(owner, ALIAS, removes="nothing", records=(record,), text="", ttl=change.ttl)


# --- settings -----------------------------------------------------------------------------------


def apply_setting_changes(settings: ZoneSettings, changes: dict[str, Any]) -> ZoneSettings:
    """Apply changes, which map field names to JSON values, and validate the result.

    Raises `ZoneError.RuleBroken`.
    """
    unknown = sorted(set(changes) - set(ZoneSettings.__struct_fields__))
    if unknown:
        names = ", ".join(ZoneSettings.__struct_fields__)
        raise ZoneError.RuleBroken(f"{unknown[0]!r} is not a zone setting ({names})", rule="setting")
    try:
        changed = msgspec.convert({**msgspec.to_builtins(settings), **changes}, ZoneSettings)
    except msgspec.ValidationError as error:
        raise ZoneError.RuleBroken(f"invalid setting: {error}", rule="setting") from None
    return validate_zone_settings(changed, settings)


def _invalid_setting(field: str, summary: str) -> ZoneError:
    return ZoneError.RuleBroken(Message(f"{field}: {summary}", summary), rule="setting", field=field)


def validate_zone_settings(settings: ZoneSettings, stored: ZoneSettings | None = None) -> ZoneSettings:
    """Validate the settings and return them with normalized key names. Raises `ZoneError.RuleBroken`.

    An ACL that has only negated entries passes if it is the same in `stored`.
    """
    for field in ("query_acl", "transfer_acl", "update_acl"):
        acl = getattr(settings, field)
        if (stored is None or acl != getattr(stored, field)) and (reason := exclusions_error(acl)):
            raise _invalid_setting(field, f"the list {reason}")
    if not 0 <= settings.default_ttl_s <= TTL_MAX_S:
        rule_text = f"must be 0 to {TTL_MAX_S} seconds, not {settings.default_ttl_s}"
        message = Message(f"default_ttl_s {rule_text}", summary=f"the TTL {rule_text}")
        raise ZoneError.RuleBroken(message, rule="ttl", field="default_ttl_s")
    if settings.include_generated is False:
        raise _invalid_setting(
            "include_generated",
            "an origin's restrictions always cover its generated names: "
            "to keep packets public, serve them under another origin",
        )
    normalized_keys: dict[str, tuple[str, ...]] = {}
    for field in ("query_acl", "transfer_acl", "update_acl", "notify", "transfer_keys", "update_keys"):
        texts = getattr(settings, field)
        try:  # The parsers are only called for their errors.
            if field == "query_acl":
                parse_query_acl(tuple(texts))
            elif field.endswith("_acl"):
                Acl(texts)
            elif field.endswith("_keys"):
                normalized_keys[field] = tuple(name_to_text(parse_name(text, ROOT).lower()) for text in texts)
            else:
                for text in texts:
                    parse_target(text)
        except (ConfigError, InputError) as error:
            raise _invalid_setting(field, str(error)) from None
    for field in ("update_self", "update_selfsub"):
        try:
            normalized_keys[field] = tuple(map(normalize_self_rule, getattr(settings, field)))
        except InputError as error:
            raise _invalid_setting(field, str(error)) from None
    try:
        views = tuple(dict.fromkeys(map(check_view_name, settings.views)))
    except InputError as error:
        raise _invalid_setting("views", str(error)) from None
    return msgspec.structs.replace(settings, views=views, **normalized_keys)
