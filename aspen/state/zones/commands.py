"""Commands that change authored zones, and their results.

- **Records** are changed by `ZoneUpdate` for dynamic updates (RFC 2136), and by `ZoneEdit` for operators.
  Either makes all of its changes, or none.
- **A whole zone** is imported in chunks (`ZoneChunk`), which aren't served yet. `ZoneActivate` then makes
  them the zone's content, and `ZoneCollect` removes the old one in parts.
- **Zones that follow primaries** begin and end this by `ZoneFollow`, and change by `ZoneRefresh` only.
- **Signed zones** are changed by `ZoneStep` and `ZoneSign`, which contain the signatures. Other commands that
  change records get `CONFLICT`.
- **Presigned zones**, which another server has signed, are replaced whole by `ZonePresigned`, or follow that
  server's changes by `ZoneStep`.
- **The history** gets an entry for each command that stands in a `ZoneBy`. `ZoneRestore` brings a deleted
  zone back, and `ZoneForget` removes what is old.

While a cluster is at level 1 (`aspen.state.level`), `ZoneUpdate` and `ZoneStage` are used instead of
`ZoneEdit` and `ZoneChunk`.

Names are folded wire names, RDATA is uncompressed.
"""

from __future__ import annotations

from enum import IntEnum, StrEnum
from typing import Final

import msgspec

from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone import ZoneSettings
from aspen.errors import CommandError, CommandTooLarge
from aspen.limits import format
from aspen.state.settings import SettingDelete, SettingPut, validate_setting_command

STAGE_ID_BYTES: Final = 16
OPEN_TTL: Final = -1
"""The TTL of an `ADD` in a `ZoneEdit` without one: the RRset keeps its TTL, a new one gets the zone's
default."""


class PrerequisiteKind(IntEnum):
    """RFC 2136 §2.4."""

    RRSET_EXISTS = 1
    RRSET_IS = 2
    """Value dependent: the RRset has exactly these RDATAs; TTLs don't count."""
    RRSET_ABSENT = 3
    NAME_IN_USE = 4
    """The name has at least one record: an empty non-terminal is not in use."""
    NAME_NOT_IN_USE = 5


class Prerequisite(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    kind: PrerequisiteKind
    owner: bytes
    rrtype: int = 0
    rdatas: tuple[bytes, ...] = ()
    """Only for `RRSET_IS`."""


class ChangeKind(IntEnum):
    """RFC 2136 §2.5."""

    ADD = 1
    DELETE_RRSET = 2
    DELETE_NAME = 3
    """All RRsets of the name; at the apex, all but SOA and NS."""
    DELETE_RECORD = 4


class RecordUpdate(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    kind: ChangeKind
    owner: bytes
    rrtype: int = 0
    ttl: int = 0
    """Only for `ADD`. The whole RRset gets it (RFC 2181 §5.2)."""
    rdata: bytes = b""


class ZoneCreate(msgspec.Struct, frozen=True, tag=40, array_like=True, forbid_unknown_fields=True):
    """Create a zone with these records, which include SOA and NS."""

    apex: bytes
    settings: ZoneSettings
    records: tuple[ZoneRecord, ...]


class ZoneConfigure(msgspec.Struct, frozen=True, tag=41, array_like=True, forbid_unknown_fields=True):
    apex: bytes
    settings: ZoneSettings


class ZoneDelete(msgspec.Struct, frozen=True, tag=42, array_like=True, forbid_unknown_fields=True):
    """Delete a zone, but not the zones below it."""

    apex: bytes


class ZoneUpdate(msgspec.Struct, frozen=True, tag=43, array_like=True, forbid_unknown_fields=True):
    """Change records of one zone if all prerequisites hold: all of the changes, or none."""

    apex: bytes
    prerequisites: tuple[Prerequisite, ...] = ()
    changes: tuple[RecordUpdate, ...] = ()
    strict: bool = False
    """Used for operators at level 1: changes that break a rule are refused, and TTLs have narrower limits.
    Without it, changes are ignored as in RFC 2136 §3.4.2 (other data beside a CNAME, deletion of the last NS,
    …)."""


class ZoneStage(msgspec.Struct, frozen=True, tag=44, array_like=True, forbid_unknown_fields=True):
    """As `ZoneChunk`, but the records of one RRset must have one TTL."""

    stage_id: bytes
    apex: bytes
    sequence: int
    records: tuple[ZoneRecord, ...]


class ZoneActivate(msgspec.Struct, frozen=True, tag=45, array_like=True, forbid_unknown_fields=True):
    """Make the `chunks` chunks of an import the content of the zone."""

    stage_id: bytes
    chunks: int
    settings: ZoneSettings | None = None
    """None: unchanged, or the defaults for a new zone."""
    replace: bool = True
    """Whether an existing zone may be replaced."""


class ZoneAbandon(msgspec.Struct, frozen=True, tag=46, array_like=True, forbid_unknown_fields=True):
    stage_id: bytes


class ZoneCollect(msgspec.Struct, frozen=True, tag=47, array_like=True, forbid_unknown_fields=True):
    """End abandoned imports, and remove `names` names of unused contents."""

    names: int = format.ZONE_COLLECT_NAMES


class ZoneEdit(msgspec.Struct, frozen=True, tag=48, array_like=True, forbid_unknown_fields=True):
    """Change records of one zone for an operator. If one change breaks a rule, none is made."""

    apex: bytes
    changes: tuple[RecordUpdate, ...]


class ZoneChunk(msgspec.Struct, frozen=True, tag=49, array_like=True, forbid_unknown_fields=True):
    """A chunk of an import, which begins with chunk 0. It isn't served before `ZoneActivate`.

    If records of one RRset have different TTLs, the RRset gets the lowest (RFC 2181 §5.2).
    """

    stage_id: bytes
    apex: bytes
    sequence: int
    records: tuple[ZoneRecord, ...]


class ZoneStep(msgspec.Struct, frozen=True, tag=50, array_like=True, forbid_unknown_fields=True):
    """Change a signed zone from one serial to the next: records and signatures, as in an IXFR (RFC 1995
    §4)."""

    apex: bytes
    zone_id: int
    serial: int
    """The serial that the signatures were made for. If the zone has another one, nothing is changed."""
    removed: tuple[ZoneRecord, ...]
    added: tuple[ZoneRecord, ...]
    keys: bytes = b""
    """The private keys, sealed, that sign the zone from now on; empty: the same as before."""
    child: ZoneCreate | ZoneActivate | ZoneDelete | None = None
    """What happens to a zone below at the same time. Both happen, or nothing; the result is that of this
    command."""


class StagedContent(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    stage_id: bytes
    chunks: int


class ZoneSign(msgspec.Struct, frozen=True, tag=51, array_like=True, forbid_unknown_fields=True):
    """Serve a zone with signatures that were sent as `ZoneChunk`s. Then apply `removed` and `added`, as in a
    `ZoneStep`."""

    apex: bytes
    zone_id: int
    serial: int
    signatures: StagedContent
    removed: tuple[ZoneRecord, ...]
    added: tuple[ZoneRecord, ...]
    keys: bytes = b""
    """As in `ZoneStep`."""
    content: StagedContent | None = None
    """An import's, which replaces the records."""
    settings: ZoneSettings | None = None


class ZonePresigned(msgspec.Struct, frozen=True, tag=53, array_like=True, forbid_unknown_fields=True):
    """Serve a zone that another server has signed. Its records and signatures were sent as `ZoneChunk`s."""

    apex: bytes
    content: StagedContent
    signatures: StagedContent
    expires_s: int = 0
    """When the first signature expires."""
    nsec3: StagedContent | None = None
    """The NSEC3 records with their signatures."""
    nsec3param: bytes = b""
    """RDATA. Set with `nsec3`."""
    settings: ZoneSettings | None = None
    """As in `ZoneActivate`."""
    replace: bool = True
    """As in `ZoneActivate`."""


class ZoneUnsign(msgspec.Struct, frozen=True, tag=52, array_like=True, forbid_unknown_fields=True):
    """Serve a zone without signatures."""

    apex: bytes
    serial: int = 0
    """If the zone has another one, nothing is changed; 0: whatever it has."""


class StagedZone(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A whole zone from a primary."""

    records: StagedContent
    signatures: StagedContent | None = None
    """DNSSEC records; None for an unsigned zone."""
    nsec3: StagedContent | None = None
    nsec3param: bytes = b""
    """As in `ZonePresigned`."""
    expires_s: int = 0
    """When the first signature expires."""


class ZoneFollow(msgspec.Struct, frozen=True, tag=56, array_like=True, forbid_unknown_fields=True):
    """Begin to follow primaries, with the records that one has sent. Without `content`, exchange the
    primaries of a zone that has some; an empty list makes it an ordinary zone."""

    apex: bytes
    primaries: tuple[str, ...]
    """As `notification.parse_target` reads them."""
    content: StagedZone | None = None
    replace: bool = False
    """Whether an ordinary zone may be replaced."""


class ZoneRefresh(msgspec.Struct, frozen=True, tag=57, array_like=True, forbid_unknown_fields=True):
    """The result of a refresh of a zone that follows primaries (RFC 1034 §4.3.5): it is the primary's current
    one, or becomes it by a whole `content` (AXFR) or a difference (IXFR)."""

    apex: bytes
    zone_id: int
    serial: int
    """The zone's serial when the refresh began. If it has another one, nothing is changed."""
    notices: int
    """As in `FollowState` when the refresh began."""
    content: StagedZone | None = None
    removed: tuple[ZoneRecord, ...] = ()
    added: tuple[ZoneRecord, ...] = ()


class ZoneNotice(msgspec.Struct, frozen=True, tag=58, array_like=True, forbid_unknown_fields=True):
    """What else there is to know of a zone that follows primaries."""

    apex: bytes
    zone_id: int
    notified: bool = False
    """A primary has sent NOTIFY."""
    expired: bool = False
    """The zone has expired: it isn't served until the next `ZoneRefresh`."""
    error: str = ""
    """Why the last refresh failed."""


class ZoneRestore(msgspec.Struct, frozen=True, tag=81, array_like=True, forbid_unknown_fields=True):
    """Serve a deleted zone again as it was: id, serial, records, signatures, keys, settings, primaries."""

    apex: bytes
    number: int
    """Of the deletion's entry in the history."""


class ZoneForget(msgspec.Struct, frozen=True, tag=82, array_like=True, forbid_unknown_fields=True):
    """Remove the oldest of a zone's history, by the numbers of entries."""

    apex: bytes
    entries_before: int
    kept_before: int
    """These entries may stay, but lose the contents that they replaced or deleted."""


class Way(StrEnum):
    HTTP = "http"
    POWERDNS = "powerdns"
    DYNDNS = "dyndns"
    UPDATE = "update"
    TRANSFER = "transfer"
    PYTHON = "python"


class Author(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    who: str
    """`token NAME`, `admin token`, `this machine`, `key NAME`, an address, or `this process`."""
    way: Way


_OfRecords = ZoneUpdate | ZoneEdit | ZoneStep | ZoneRefresh
_OfWholeZones = ZoneCreate | ZoneDelete | ZoneActivate | ZoneSign | ZonePresigned | ZoneFollow | ZoneRestore
AuthoredCommand = _OfRecords | _OfWholeZones


class ZoneBy(msgspec.Struct, frozen=True, tag=80, array_like=True, forbid_unknown_fields=True):
    """Carry out a command and change the zone's ALIAS, all or none, and enter it into the zone's history. A
    `ZoneEdit` within it may have as many bytes as a `ZoneStep`."""

    command: AuthoredCommand
    author: Author
    serial: int | None = None
    """If the zone has another one, the result is `PREREQUISITE`."""
    aliases: tuple[SettingPut | SettingDelete, ...] = ()
    displaced: tuple[ZoneRecord, ...] = ()
    """Addresses that those of a new ALIAS will replace. The entry lists them as removed."""


_OfStages = ZoneStage | ZoneChunk | ZoneAbandon | ZoneCollect
ZoneCommand = AuthoredCommand | _OfStages | ZoneConfigure | ZoneUnsign | ZoneNotice | ZoneBy | ZoneForget


class ZoneStatus(StrEnum):
    DONE = "done"
    NO_ZONE = "no_such_zone"
    EXISTS = "zone_exists"
    PREREQUISITE = "prerequisite_failed"
    REFUSED = "rule_broken"
    NO_STAGE = "import_lost"
    """The import was abandoned, or a chunk is missing."""
    LIMIT = "limit"
    CONFLICT = "zone_changed"
    """The command was made for another serial, or the zone is signed and the command has no signatures."""


class ZoneResult(msgspec.Struct, frozen=True):
    """The result of a command. Unless it is `DONE`, nothing was changed."""

    status: ZoneStatus
    serial: int = 0
    """The zone's serial after the command."""
    changed: int = 0
    """The number of added and removed records. For an import, the records so far; for `ZoneCollect`, the
    removed names."""
    at: int = -1
    """The place of the refused prerequisite, change or record, from 0."""
    rule: str = ""
    """The short name of the broken rule."""
    reason: str = ""
    rcode: int = 0
    """The RCODE for a DNS update (RFC 2136 §2.2)."""
    more: bool = False
    """For `ZoneCollect`: whether there is more to remove."""
    other_ttls: tuple[int, ...] = ()
    """For a chunk: the places of records whose TTL differed from that of their RRset, from 0. Empty for a
    repeated chunk."""


def validate_zone_command(command: ZoneCommand) -> None:
    """Check what doesn't depend on the zone. Raises `CommandError`."""
    match command:
        case ZoneCreate(records=records):
            _check_settings(command.settings)
            _check_size(len(records), sum(map(_record_bytes, records)), "records")
        case ZoneConfigure() | ZoneActivate() | ZonePresigned():
            _check_settings(command.settings)
        case ZoneUpdate(prerequisites=prerequisites, changes=changes):
            size = sum(map(_record_bytes, changes))
            size += sum(len(each.owner) + sum(map(len, each.rdatas)) for each in prerequisites)
            _check_size(len(prerequisites) + len(changes), size, "prerequisites and changes")
        case ZoneEdit(changes=changes):
            _check_size(len(changes), sum(map(_record_bytes, changes)), "changes")
        case ZoneStage(records=records) | ZoneChunk(records=records):
            most, most_bytes = format.ZONE_STAGE_RECORDS, format.ZONE_STAGE_BYTES
            if len(records) > most or sum(map(_record_bytes, records)) > most_bytes:
                raise CommandError(f"a chunk has at most {most} records of {most_bytes} bytes in all")
        case ZoneStep(child=child):
            _check_step(command)
            if child is not None:
                validate_zone_command(child)
        case ZoneSign():
            _check_step(command)
            _check_settings(command.settings)
        case ZoneFollow(primaries=primaries):
            _check_entries(primaries, "a zone", "primaries")
        case ZoneRefresh():
            _check_step(command)
        case ZoneNotice(error=error) if len(error) > format.ZONE_REFRESH_ERROR_CHARS:
            raise CommandError(f"the reason has at most {format.ZONE_REFRESH_ERROR_CHARS} characters")
        case ZoneBy():
            _check_by(command)
        case ZoneRestore(apex=apex, number=number):
            _check_entry(apex, number)
        case ZoneForget(apex=apex):
            _check_entry(apex, command.entries_before, command.kept_before)
        case ZoneCollect(names=names) if not 1 <= names <= format.ZONE_COLLECT_NAMES:
            raise CommandError(f"1 to {format.ZONE_COLLECT_NAMES} names are collected at a time")
    stage_id = getattr(command, "stage_id", None)
    if stage_id is not None and len(stage_id) != STAGE_ID_BYTES:
        raise CommandError(f"an import's id is {STAGE_ID_BYTES} bytes")


def _check_by(by: ZoneBy) -> None:
    if not 1 <= len(by.author.who) <= format.HISTORY_AUTHOR_CHARS:
        raise CommandError(f"an author's name has 1 to {format.HISTORY_AUTHOR_CHARS} characters")
    command, size = by.command, sum(map(_record_bytes, by.displaced))
    for alias in by.aliases:
        validate_setting_command(alias)
        size += len(alias.name) + (len(alias.value) if isinstance(alias, SettingPut) else 0)
    if isinstance(command, ZoneEdit):
        size += sum(map(_record_bytes, command.changes))
    else:
        validate_zone_command(command)
    if isinstance(command, ZoneStep) and size:
        size += sum(map(_record_bytes, (*command.removed, *command.added)))
    if size > format.ZONE_STEP_BYTES:
        raise CommandTooLarge(f"this change has more than {format.ZONE_STEP_BYTES} bytes of records")


def _check_entry(apex: bytes, *numbers: int) -> None:
    if not 1 <= len(apex) <= format.DNS_NAME_BYTES or min(numbers) < 0:
        raise CommandError("no zone's history has such an entry")


def _record_bytes(record: ZoneRecord | RecordUpdate) -> int:
    return len(record.owner) + len(record.rdata)


def _check_size(count: int, size: int, what: str) -> None:
    if count > format.ZONE_UPDATE_CHANGES or size > format.ZONE_UPDATE_BYTES:
        raise CommandError(
            f"at most {format.ZONE_UPDATE_CHANGES} {what} of {format.ZONE_UPDATE_BYTES} bytes in one command"
        )


def _check_step(step: ZoneStep | ZoneSign | ZoneRefresh) -> None:
    if not isinstance(step, ZoneRefresh) and len(step.keys) > format.SETTING_VALUE_BYTES:
        raise CommandError(f"sealed keys have at most {format.SETTING_VALUE_BYTES} bytes")
    if sum(map(_record_bytes, (*step.removed, *step.added))) > format.ZONE_STEP_BYTES:
        raise CommandTooLarge(
            f"with its signatures, this change has more than {format.ZONE_STEP_BYTES} "
            "bytes of records: change fewer at a time"
        )


def _check_settings(settings: ZoneSettings | None) -> None:
    if settings is None:
        return
    if not 0 <= settings.default_ttl_s <= format.TTL_MAX_S:
        raise CommandError(f"default_ttl_s is 0 to {format.TTL_MAX_S}")
    for name, value in msgspec.structs.asdict(settings).items():
        if isinstance(value, tuple):
            _check_entries(value, name, "entries")


def _check_entries(entries: tuple[str, ...], whose: str, what: str) -> None:
    most, chars = format.ZONE_SETTING_ENTRIES, format.ZONE_SETTING_CHARS
    if len(entries) > most or any(len(entry) > chars for entry in entries):
        raise CommandError(f"{whose} has at most {most} {what} of {chars} characters")
