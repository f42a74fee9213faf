"""Reads the records and settings that operators write, and makes changes of a zone from them.

Names are relative to the zone unless they end with a dot. `@` is the zone itself. `typed_data` reads the data
of records. Errors contain the record as it was written, and the rule that it breaks.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, Literal

import msgspec

from aspen.dns.text.presentation import parse_rdata, type_name, type_number
from aspen.dns.text.tokens import parse_name
from aspen.dns.text.user_input import typed_words
from aspen.dns.wire.message import ALIAS, NS, SOA
from aspen.dns.wire.name import ROOT, name_to_text, relative_to
from aspen.dns.wire.networks import Networks
from aspen.dns.wire.notification import parse_target
from aspen.dns.zones.acl import Acl
from aspen.dns.zones.entry_checks import check_place
from aspen.dns.zones.rules import ZoneRecord, check_apex, check_record
from aspen.dns.zones.zone import ZoneSettings
from aspen.errors import ConfigError, InputError, ZoneError, ZoneRuleError
from aspen.limits import DNS_NEGATIVE_S, TTL_MAX_S, ZONE_BATCH_RECORDS

SYNTAX: Final = "syntax"
"""The rule that an unreadable record breaks."""
SOA_TIMES: Final = (7_200, 900, 1_209_600, DNS_NEGATIVE_S)
"""REFRESH, RETRY, EXPIRE and MINIMUM of a new zone (RIPE-203, but for negative answers)."""


class RecordSet(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """All records of one name and type."""

    name: str
    type: str
    ttl: int
    data: tuple[str, ...]


class RecordChange(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One change. `set` replaces all records of a name and type, `add` adds to them. `delete` removes the
    records with this data, or without data all of the type, or without a type all of the name."""

    op: Literal["set", "add", "delete"]
    name: str
    type: str | None = None
    data: tuple[str, ...] = ()
    """As in a master file, but texts of TXT, SPF and CAA need no quotes."""
    ttl: int | None = None
    """Seconds. Without it, `add` keeps the TTL of existing records, and new records get the zone's
    default."""


class NewZone(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    name: str
    nameservers: tuple[str, ...]
    """At least one; the first is the SOA's MNAME."""
    responsible: str = ""
    """The SOA's RNAME, a mail address as a name; `hostmaster` in the zone if there is none."""
    ttl: int | None = None
    """Of SOA and NS."""
    records: tuple[RecordSet, ...] = ()
    settings: ZoneSettings = ZoneSettings()


def _refusal(error: InputError, record: str = "", rule: str = SYNTAX) -> ZoneError:
    """`rule` is for an error that names none."""
    rule = error.rule if isinstance(error, ZoneRuleError) else rule
    return ZoneError.RuleBroken(str(error), rule=rule, record=record)


def apex_from_text(text: str) -> bytes:
    """Raises `ZoneError.RuleBroken`."""
    try:
        apex = parse_name(text if text.endswith(".") else text + ".", ROOT).lower()
        check_apex(apex)
    except InputError as error:
        raise _refusal(error, rule="name") from None
    return apex


def owner_from_text(text: str, apex: bytes) -> bytes:
    """Raises `InputError`."""
    owner = parse_name(text or "@", apex).lower()
    if relative_to(owner, apex) is None:
        raise ZoneRuleError(
            "out-of-zone", f"the owner {name_to_text(owner)} is not in the zone {name_to_text(apex)}"
        )
    return owner


def read_record(
    name: str,
    rrtype: int,
    ttl: int | None,
    data: str,
    apex: bytes,
    *,
    stored: bool = False,
    changes: bool = False,
) -> ZoneRecord:
    """Read a new record, or one that is `stored` and is to be removed. Without a TTL it gets 0. `changes` as
    for `check_place`.

    Raises `ZoneError.RuleBroken`.
    """
    shown = f"{name}{'' if ttl is None else f' {ttl}'} IN {type_name(rrtype)} {data}"
    try:
        rdata = parse_rdata(rrtype, typed_words(rrtype, data), apex, stored=stored)
        record = ZoneRecord(owner_from_text(name, apex), rrtype, ttl or 0, rdata)
        check_record(record, apex, lenient=stored)
        if not stored:
            check_place(record, apex, changes=changes)
    except InputError as error:
        raise _refusal(error, shown) from None
    return record


def read_type(text: str) -> int:
    """Raises `ZoneError.RuleBroken`."""
    try:
        return type_number(text)
    except InputError as error:
        raise _refusal(error) from None


def new_zone_records(new: NewZone, apex: bytes, serial: int) -> list[ZoneRecord]:
    """SOA, NS and the other records of a new zone. Raises `ZoneError.RuleBroken`."""
    if not new.nameservers:
        raise ZoneError.RuleBroken("a zone has at least one nameserver", rule="ns")
    ttl = new.settings.default_ttl_s if new.ttl is None else new.ttl
    responsible = new.responsible or "hostmaster"
    numbers = " ".join(map(str, (serial, *SOA_TIMES)))
    records = [read_record("@", SOA, ttl, f"{new.nameservers[0]} {responsible} {numbers}", apex)]
    records += [read_record("@", NS, ttl, server, apex) for server in new.nameservers]
    for given in new.records:
        rrtype = read_type(given.type)
        records += [read_record(given.name, rrtype, given.ttl, data, apex) for data in given.data]
    return records


class Edit(msgspec.Struct, frozen=True):
    """A change that was read: the records to remove and to add."""

    owner: bytes
    rrtype: int | None
    removes: Literal["name", "rrset", "records", "nothing"]
    records: tuple[ZoneRecord, ...]
    shown: str
    """The text of its author."""
    ttl: int | None = None
    """The TTL of the added records; None if the author gave none."""


def read_changes(
    changes: Sequence[RecordChange], apex: bytes, default_ttl_s: int, most: int = ZONE_BATCH_RECORDS
) -> list[Edit]:
    """Raises `ZoneError.RuleBroken` or `ZoneError.Limit`; for an ALIAS, `InputError`."""
    count = sum(max(1, len(change.data)) for change in changes)
    if not 1 <= count <= most:
        raise ZoneError.Limit(f"{count} records in one batch; 1 to {most} are allowed")
    edits = [_read_change(change, apex, default_ttl_s) for change in changes]
    ttls: dict[tuple[bytes, int], int] = {}
    for edit in edits:
        if edit.ttl is None or edit.rrtype is None:
            continue
        ttl = ttls.setdefault((edit.owner, edit.rrtype), edit.ttl)
        if ttl != edit.ttl:
            raise ZoneError.RuleBroken(
                f"the records of one RRset have one TTL (RFC 2181 §5.2): {ttl} or {edit.ttl}",
                rule="rrset-ttl",
                record=edit.shown,
            )
    return edits


def _read_change(change: RecordChange, apex: bytes, default_ttl_s: int) -> Edit:
    shown = " ".join(filter(None, (change.op, change.name, change.type, *change.data)))
    if (change.type or "").upper() == "ALIAS":
        return read_alias(change, apex)
    try:
        owner = owner_from_text(change.name, apex)
    except InputError as error:
        raise _refusal(error, shown) from None
    rrtype = None if change.type is None else read_type(change.type)
    if change.op == "delete":
        if rrtype is None:
            if change.data:
                raise ZoneError.RuleBroken("data is of a type: name it", rule=SYNTAX, record=shown)
            return Edit(owner, None, "name", (), shown)
        if not change.data:
            return Edit(owner, rrtype, "rrset", (), shown)
        gone = tuple(read_record(change.name, rrtype, None, data, apex, stored=True) for data in change.data)
        return Edit(owner, rrtype, "records", gone, shown)
    if rrtype is None or not change.data:
        raise ZoneError.RuleBroken(
            f"what to {change.op} is missing: a type, and data", rule=SYNTAX, record=shown
        )
    ttl = default_ttl_s if change.ttl is None and change.op == "set" else change.ttl
    records = tuple(read_record(change.name, rrtype, ttl, data, apex, changes=True) for data in change.data)
    return Edit(owner, rrtype, "rrset" if change.op == "set" else "nothing", records, shown, ttl)


def read_alias(change: RecordChange, apex: bytes) -> Edit:
    """Raises `InputError`."""
    owner = owner_from_text(change.name, apex)
    if change.op == "delete":
        return Edit(owner, ALIAS, "rrset", (), "")
    if change.op == "add" or len(change.data) != 1:
        raise InputError("a name has one ALIAS: set it to one target")
    if not 0 <= (change.ttl or 0) <= TTL_MAX_S:
        raise InputError(f"a TTL is 0 to {TTL_MAX_S} seconds, not {change.ttl}")
    record = ZoneRecord(owner, ALIAS, change.ttl or 0, parse_name(change.data[0], apex))
    return Edit(owner, ALIAS, "nothing", (record,), "", change.ttl)


# --- settings -----------------------------------------------------------------------------------


def changed_settings(settings: ZoneSettings, changes: dict[str, Any]) -> ZoneSettings:
    """The settings after changes (field → JSON value). Raises `ZoneError.RuleBroken`."""
    unknown = sorted(set(changes) - set(ZoneSettings.__struct_fields__))
    if unknown:
        known = ", ".join(ZoneSettings.__struct_fields__)
        raise ZoneError.RuleBroken(f"{unknown[0]!r} is not a setting of a zone ({known})", rule="setting")
    try:
        changed = msgspec.convert({**msgspec.structs.asdict(settings), **changes}, ZoneSettings)
    except msgspec.ValidationError as error:
        raise ZoneError.RuleBroken(f"a setting can't be used: {error}", rule="setting") from None
    return checked_settings(changed)


def checked_settings(settings: ZoneSettings) -> ZoneSettings:
    """The settings with normalized names of keys. Raises `ZoneError.RuleBroken`."""
    if not 0 <= settings.default_ttl_s <= TTL_MAX_S:
        raise ZoneError.RuleBroken(
            f"default_ttl_s is 0 to {TTL_MAX_S} seconds, not {settings.default_ttl_s}", rule="ttl"
        )
    keys: dict[str, tuple[str, ...]] = {}
    for field in ("query_acl", "transfer_acl", "update_acl", "notify", "transfer_keys", "update_keys"):
        texts = getattr(settings, field)
        try:
            if field == "query_acl":
                Networks(texts)
            elif field.endswith("_acl"):
                Acl(texts)
            elif field.endswith("_keys"):
                keys[field] = tuple(name_to_text(parse_name(text, ROOT).lower()) for text in texts)
            else:
                for text in texts:
                    parse_target(text)
        except (ConfigError, InputError) as error:
            raise ZoneError.RuleBroken(f"{field}: {error}", rule="setting") from None
    return msgspec.structs.replace(settings, **keys)
