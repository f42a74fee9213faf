"""The commands that write the audit log."""

from __future__ import annotations

from typing import Final

import msgspec

from aspen.base.limits import format
from aspen.errors import CommandError
from aspen.state.settings import SettingCommand, validate_setting_command
from aspen.state.zones.commands import ZoneCommand
from aspen.state.zones.validation import validate_zone_command

# The topics of the entries that the state machine derives itself. A `Note` may have any other topic too.
RECORDS: Final = "records"
ZONE: Final = "zone"
ZONE_SETTINGS: Final = "zone_settings"
DNSSEC: Final = "dnssec"
MEMBER: Final = "member"


class Actor(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    who: str
    """Who made the change, in the same form as `Author.who`."""
    source: str
    """The value of a `ChangeChannel`, or `automatic`."""


class Note(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """A description of a change that the state machine can't interpret, written by the proposing node.

    It must never contain a secret.
    """

    topic: str
    """The kind of object that changed, such as `token`. It determines who may read the entry."""
    action: str
    name: str = ""
    """The name of the object."""
    apex: bytes = b""
    """The zone that the object belongs to, if any."""
    removed: tuple[str, ...] = ()
    added: tuple[str, ...] = ()
    """The properties that the object lost and gained, one per line."""
    omitted: int = 0
    """The number of further lines that didn't fit."""


class Audited(msgspec.Struct, frozen=True, tag=90, array_like=True, forbid_unknown_fields=True):
    """Apply a command unchanged, and atomically record its effect in the audit log.

    The result is that of the wrapped command. Nothing is recorded if the command fails or changes nothing.
    """

    command: ZoneCommand | SettingCommand | None
    """None records only the notes."""
    actor: Actor
    zones: tuple[bytes, ...] = ()
    """The apexes of the zones that the command may change. A parent zone comes before its child."""
    notes: tuple[Note, ...] = ()


class MemberDescription(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    node_id: int
    properties: tuple[str, ...]


class RecordedMembership(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """One version of the cluster's membership."""

    cluster_id: bytes
    version: int
    members: tuple[MemberDescription, ...]

    def supersedes(self, other: RecordedMembership) -> bool:
        """A restored or recovered cluster has a new ID, and may number its versions anew."""
        return self.cluster_id != other.cluster_id or self.version > other.version


class AuditMembership(msgspec.Struct, frozen=True, tag=91, array_like=True, forbid_unknown_fields=True):
    """Record how a membership differs from the one that was last recorded, unless that one is as recent.

    Raft applies membership changes outside the state machine, so `Audited` can't wrap them.
    """

    actor: Actor
    membership: RecordedMembership


class AuditTrim(msgspec.Struct, frozen=True, tag=92, array_like=True, forbid_unknown_fields=True):
    """Remove entries from the audit log. Numbers that don't exist are ignored."""

    numbers: tuple[int, ...]


AuditCommand = Audited | AuditMembership | AuditTrim


class AuditResult(msgspec.Struct, frozen=True):
    entries: int
    """The number of entries that were added or removed."""


def validate_audit_command(command: AuditCommand) -> None:
    """Check a command against the limits. Raises `CommandError`."""
    if isinstance(command, AuditTrim):
        if len(command.numbers) > format.AUDIT_TRIM_ENTRIES or min(command.numbers, default=0) < 0:
            raise CommandError(f"a command can remove at most {format.AUDIT_TRIM_ENTRIES} valid entries")
        return
    if isinstance(command, AuditMembership):
        _check_description_size(command)
        return
    _check_description_size((command.actor, command.zones, command.notes))
    if not all(1 <= len(apex) <= format.DNS_NAME_BYTES for apex in command.zones):
        raise CommandError("invalid zone name")
    if isinstance(command.command, SettingCommand):
        validate_setting_command(command.command)
    elif command.command is not None:
        validate_zone_command(command.command)


def _check_description_size(description: object) -> None:
    if len(msgspec.msgpack.encode(description)) > format.AUDIT_DESCRIPTION_BYTES:
        raise CommandError(
            f"the description of a change can have at most {format.AUDIT_DESCRIPTION_BYTES} bytes"
        )
