"""Reads the output of `aws route53 list-resource-record-sets`, a bare list of its sets, or a change batch.

A routing policy gives one name and type several record sets, of which Route 53 picks one for each query.
Aspen serves the one that is most like a default, and keeps the others as disabled records.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Annotated, Final

import msgspec

from aspen.base.limits import TTL_MAX_S, ZONE_FILE_ENTRY_BYTES
from aspen.dns.formats.rows import Item, Notice, Row, absolute
from aspen.errors import InputError, MasterFileError

# The file is held in memory, so it may contain at most this many JSON values.
_CONVERTED_JSON_VALUES: Final = 500_000


_OWN_KEY: Final = re.compile(r'"(?:ResourceRecordSets?|ResourceRecords|AliasTarget)"\s*:')
_ESCAPE: Final = re.compile(r"\\(?:([0-3][0-7]{2})|.)")
_ERROR_OFFSET: Final = re.compile(r" \(byte (\d+)\)")
_NAME_TYPES: Final = frozenset({"CNAME", "MX", "NS", "PTR", "SRV"})
"""The types whose data ends with a name. For Route 53, that name is absolute even without a trailing dot."""


class _Value(msgspec.Struct, rename="pascal"):
    value: str


class _AliasTarget(msgspec.Struct):
    name: str = msgspec.field(name="DNSName")


class _RecordSet(msgspec.Struct, rename="pascal"):
    name: Annotated[str, msgspec.Meta(min_length=1)]
    type: str
    ttl: Annotated[int, msgspec.Meta(ge=0, le=TTL_MAX_S)] | None = msgspec.field(name="TTL", default=None)
    resource_records: list[_Value] | None = None
    alias_target: _AliasTarget | None = None
    set_identifier: str | None = None
    weight: int | None = None
    failover: str | None = None
    region: str | None = None
    geo_location: dict[str, str | None] | None = None
    cidr_routing_config: dict[str, str | None] | None = None
    multi_value_answer: bool | None = None
    health_check_id: str | None = None
    traffic_policy_instance_id: str | None = None

    @property
    def policy(self) -> str:
        """The routing policy that chooses between this set and others, or an empty string."""
        if self.set_identifier is None or self.multi_value_answer:
            return ""
        if self.weight is not None:
            return "weighted"
        if self.failover:
            return "failover"
        return "latency" if self.region else "location-based"

    @property
    def rank(self) -> tuple[bool, int]:
        location = self.geo_location or self.cidr_routing_config or {}
        return self.failover == "PRIMARY" or "*" in location.values(), self.weight or 0

    @property
    def key(self) -> tuple[str, str]:
        return absolute(self.name).lower(), self.type


class _Change(msgspec.Struct, rename="pascal"):
    action: str = "CREATE"
    resource_record_set: _RecordSet | None = None


class _Document(msgspec.Struct, rename="pascal"):
    resource_record_sets: list[msgspec.Raw] = []
    changes: list[msgspec.Raw] = []
    change_batch: _Document | None = None
    is_truncated: bool = False
    next_token: str | None = None
    next_record_name: str | None = None


def has_record_sets(text: str) -> bool:
    return _OWN_KEY.search(text) is not None


def read(text: str, _zone: str) -> Iterator[Item]:
    record_sets: list[tuple[int, _RecordSet]] = []
    preferred: dict[tuple[str, str], _RecordSet] = {}
    for line, entry in _numbered_entries(text.encode()):
        yield None
        try:
            record_set = _decode_entry(entry)
        except InputError as error:
            yield MasterFileError(line, error.message)
            continue
        record_sets.append((line, record_set))
        if record_set.rank > preferred.setdefault(record_set.key, record_set).rank:
            preferred[record_set.key] = record_set
    for line, record_set in record_sets:
        is_disabled = bool(record_set.policy) and record_set is not preferred[record_set.key]
        yield from _read_set(line, record_set, is_disabled)


def _numbered_entries(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the JSON of each record set or change, and the line on which it starts."""
    line = 1
    end = 0
    for raw in _split_document(data):
        entry = bytes(raw)
        start = data.index(entry, end)
        line += data.count(b"\n", end, start)
        yield line, entry
        line += entry.count(b"\n")
        end = start + len(entry)


def _split_document(data: bytes) -> list[msgspec.Raw]:
    if data.count(b",") > _CONVERTED_JSON_VALUES:
        raise MasterFileError(0, f"the JSON has more than {_CONVERTED_JSON_VALUES} values")
    try:
        if data.lstrip().startswith(b"["):
            return msgspec.json.decode(data, type=list[msgspec.Raw])
        document = msgspec.json.decode(data, type=_Document)
    except (msgspec.ValidationError, RecursionError) as error:
        raise MasterFileError(0, f"the JSON is not a Route 53 listing: {error}") from None
    except msgspec.DecodeError as error:
        offset = _ERROR_OFFSET.search(str(error))
        if offset is None:
            raise MasterFileError(data.rstrip().count(b"\n") + 1, "the JSON is incomplete") from None
        line = data.count(b"\n", 0, int(offset[1])) + 1
        raise MasterFileError(line, _ERROR_OFFSET.sub("", str(error))) from None
    if document.is_truncated or document.next_token or document.next_record_name:
        reason = "this is only one page of Route 53's listing: export all of the zone's record sets"
        raise MasterFileError(0, reason)
    changes = (document.change_batch or document).changes
    if bool(changes) == bool(document.resource_record_sets):
        raise MasterFileError(
            0, "Route 53's JSON must list either ResourceRecordSets or Changes at its top level"
        )
    return changes or document.resource_record_sets


def _decode_entry(entry: bytes) -> _RecordSet:
    if len(entry) > ZONE_FILE_ENTRY_BYTES:
        raise InputError(f"a record set is longer than {ZONE_FILE_ENTRY_BYTES} bytes")
    try:
        change = msgspec.json.decode(entry, type=_Change, strict=False)
        record_set = change.resource_record_set or msgspec.json.decode(entry, type=_RecordSet, strict=False)
    except (msgspec.DecodeError, RecursionError) as error:
        raise InputError(f"this is not a Route 53 record set: {error}") from None
    if change.action not in ("CREATE", "UPSERT"):
        raise InputError(f"the action is {change.action!r}, but only CREATE and UPSERT can be read")
    return record_set


def _read_set(line: int, record_set: _RecordSet, is_disabled: bool) -> Iterator[Item]:
    name = absolute(_with_decimal_escapes(record_set.name))
    rrtype = record_set.type
    subject = f"{name} {rrtype}"
    row = Row(line, name, rrtype, "", record_set.ttl, is_disabled=is_disabled)
    if policy := record_set.policy:
        reason = f"Aspen has no {policy} routing, so one record set is served and any others are disabled"
        yield Notice(line, reason, subject)
        row = row._replace(comment=f"Route 53 {policy} set {record_set.set_identifier}")
    if record_set.health_check_id:
        yield Notice(line, "Route 53's health checks were not carried over", subject)
    if record_set.traffic_policy_instance_id:
        yield Notice(line, "Route 53's traffic policies were not carried over", subject)
    if record_set.alias_target is not None:
        if rrtype in ("A", "AAAA"):
            yield row._replace(
                type="ALIAS", data=absolute(_with_decimal_escapes(record_set.alias_target.name))
            )
        else:
            yield Notice(line, "aliases for types other than A and AAAA were skipped", subject)
    elif record_set.resource_records:
        for record in record_set.resource_records:
            data = _with_decimal_escapes(record.value.strip())
            yield row._replace(data=absolute(data) if data and rrtype in _NAME_TYPES else data)
    elif not record_set.traffic_policy_instance_id:
        yield MasterFileError(line, "the record set has neither ResourceRecords nor an AliasTarget")


def _with_decimal_escapes(text: str) -> str:
    """Convert Route 53's octal escapes to those of a zone file (RFC 1035 §5.1)."""

    def convert(escape: re.Match[str]) -> str:
        if escape[1] is None:
            return escape[0]
        character = chr(int(escape[1], 8))
        is_plain = character == "*" or (character.isascii() and character.isalnum())
        return character if is_plain else f"\\{ord(character):03}"

    return _ESCAPE.sub(convert, text)
