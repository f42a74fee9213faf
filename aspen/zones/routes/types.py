"""Bodies and answers of the routes of zones (`aspen.zones.routes.routes`)."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated, Any, Literal

import msgspec

from aspen.base.aliases import DEPRECATED, accept_old_fields, fill_old_fields
from aspen.dns.answer.zone_check import ZoneFinding
from aspen.dns.dnssec.rollover import PolicyChange
from aspen.dns.text.presentation import format_rdata, type_name
from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.acl import AclWarning
from aspen.dns.zones.import_checks import Remark
from aspen.dns.zones.record_input import RecordChange, apex_from_text
from aspen.dns.zones.zone import Node, ZoneSettings
from aspen.http.server.request import unquote
from aspen.zones.dnssec.admin import KeyView


class FollowView(msgspec.Struct, frozen=True):
    """How a zone stands that follows other servers."""

    primaries: tuple[str, ...]
    refreshed_at_ms: int
    """When a primary last had this serial or sent a newer one."""
    expired: bool
    """No primary was reached for the SOA's EXPIRE: the zone isn't served."""
    error: str = ""
    """Why the last refresh failed; empty if it didn't."""
    failed_at_ms: int = 0


class ZoneView(msgspec.Struct, frozen=True):
    """A zone, its records left out."""

    name: str
    """Absolute, with its final dot."""
    serial: int
    records: int
    changed_at_ms: int
    settings: ZoneSettings
    missing_keys: tuple[str, ...] = ()
    """TSIG keys that the settings name but that don't exist: no client can sign with them."""
    signed: bool = False
    """With DNSSEC."""
    secondary: FollowView | None = None
    """Null for a zone that is edited here."""
    presigned: bool = False
    """Another server has signed it, so its records can't be changed one by one."""
    catalog: bool = False
    """It is the catalog zone. Changing it needs the right to write all zones."""
    warnings: tuple[AclWarning, ...] = ()
    """Settings that allow more than was probably meant, such as unsigned updates from everywhere."""
    follows: Annotated[FollowView | None, DEPRECATED] = None

    def __post_init__(self) -> None:
        fill_old_fields(self, follows="secondary")


class ZoneList(msgspec.Struct, frozen=True):
    zones: tuple[ZoneView, ...]
    more: bool
    """There are zones after the last one: ask for those `after` its name."""


class RecordSetView(msgspec.Struct, frozen=True):
    """All records of one name and type."""

    name: str
    """Absolute."""
    type: str
    ttl: int
    data: tuple[str, ...]
    """As in a master file."""


class RecordList(msgspec.Struct, frozen=True):
    zone: str
    serial: int
    records: tuple[RecordSetView, ...]
    more: bool
    """There are names after the last one: ask for those `after` it."""


class ZoneChanged(msgspec.Struct, frozen=True):
    zone: str
    serial: int
    """After the change."""
    changed: int
    """Records added and removed."""


class ZoneImported(ZoneChanged, frozen=True, omit_defaults=True):
    warnings: tuple[Remark, ...] = ()
    """What the importer may not have meant: `line` 0 is the whole file."""


class ImportProgress(msgspec.Struct, frozen=True):
    records: int
    """Staged so far, or received from another server."""
    steps: int = 0
    """Rises as long as the import is worked on, also while its signatures are verified."""


class ImportList(msgspec.Struct, frozen=True):
    imports: tuple[ImportProgress, ...]


class ZoneChecked(msgspec.Struct, frozen=True):
    zone: str
    serial: int
    problems: int
    warnings: int
    findings: tuple[ZoneFinding, ...]
    """The first of them, problems before warnings."""
    more: int
    """Findings that are counted only."""


class RRsetDifference(msgspec.Struct, frozen=True):
    before: RecordSetView | None
    after: RecordSetView | None


class DryRun(msgspec.Struct):
    """What an operation would do."""

    answer: Any
    """That of the real operation."""
    records: int = 0
    """In the zone now. An ALIAS counts instead of its addresses."""
    removed: int = 0
    added: int = 0
    lost: int = 0
    """By how many records RRsets shrink. One that gets other data loses none."""
    rrsets: list[RRsetDifference] = []
    more: bool = False
    """Further RRsets differ."""
    check: Any = None
    """What `check` would answer afterwards, without signatures; for a single change, of its name."""
    warnings: list[ZoneFinding] = []
    """For changes of records: the findings that the zone doesn't have yet."""


class Seen(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An RRset, as `GET …/records` gives it. Without data there is none."""

    data: tuple[str, ...] = ()
    ttl: int = 0


class Change(RecordChange, frozen=True):
    expected: Seen | None = None
    """Make the changes only if the RRset of this name and type is still so."""
    was: Annotated[Seen | None, DEPRECATED] = None

    def __post_init__(self) -> None:
        accept_old_fields(self, was="expected")


class RecordChanges(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Made all or none."""

    changes: tuple[Change, ...]


class SigningStep(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    step: Annotated[
        Literal["secure", "rollover", "check-parent", "ds-seen", "key-seen", "look"],
        msgspec.Meta(extra_json_schema={"x-deprecated-values": ["look"]}),  # the old name of `check-parent`
    ] = "secure"
    policy: PolicyChange = PolicyChange()
    """For `secure`: the kind of keys and their lifetimes. A signed zone exchanges its keys for such ones."""
    role: Literal["csk", "ksk", "zsk"] = "csk"
    """For `rollover`: which keys to exchange; `csk`: all."""


class Primaries(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    primaries: tuple[str, ...]
    """`ADDRESS`, `ADDRESS:PORT`, then `#KEY` to sign."""
    replace: bool = False
    """Whether an ordinary zone may be replaced."""


class ImportedKey(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    private_key: bytes
    """Octets in base64: 32 as in a `.private` file, but for RSA the key in PKCS #8."""
    algorithm: int = 13
    role: Literal["csk", "ksk", "zsk"] = "csk"


class KeyImport(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    keys: Annotated[tuple[ImportedKey, ...], msgspec.Meta(max_length=2)]
    """A CSK, or a KSK and a ZSK."""


class KeyList(msgspec.Struct, frozen=True):
    keys: tuple[KeyView, ...]


class SettingsChange(msgspec.Struct, frozen=True):
    """Any of a zone's settings; those left out stay."""

    settings: dict[str, Any]


def record_sets(owner: bytes, node: Node, rrtype: int | None = None) -> Iterable[RecordSetView]:
    for kind in sorted(node):
        if rrtype is None or kind == rrtype:
            rrset = node[kind]
            data = tuple(format_rdata(kind, rdata) for rdata in rrset.rdatas)
            yield RecordSetView(name_to_text(owner), type_name(kind), rrset.ttl, data)


def apex_of(raw_untrusted: str) -> bytes:
    """The zone in a path. Raises `HttpError`, `ZoneError.RuleBroken`."""
    text = unquote(raw_untrusted).decode("utf-8", "replace")
    return apex_from_text("." if text == "..." else text)  # browsers remove `.` and `%2E` from a path
