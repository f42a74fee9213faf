"""All replicated commands and their results.

A command is MessagePack with a tag for its type. Applying it needs nothing else but the time that the leader
wrote beside it (`proposed_at_ms`). Tags are never reused, and the fields of a tag never change
(`state.level`): packets have 1 and 10 to 19, keys 2, 3 and 20 to 39, zones 40 to 59, settings 60 to 63, the
cluster 64 to 66, eviction 67 to 79, the history of zones 80 to 89.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, get_args

import msgspec

from aspen.base.files import UNDECODABLE
from aspen.errors import CommandError, StorageError
from aspen.state.kv.commands import KvCommand, KvCommandResult, validate_kv_command
from aspen.state.packets.commands import PacketCommand, PacketCommandResult, validate_packet_command
from aspen.state.settings import SettingCommand, SettingResult, validate_setting_command
from aspen.state.zones.commands import ZoneCommand, ZoneResult, validate_zone_command

DIGEST_BYTES: Final = 32


class Checkpoint(msgspec.Struct, frozen=True, tag=64, array_like=True, forbid_unknown_fields=True):
    """Have every member hash its state as it is after this entry. Changes nothing."""


class CheckpointReport(msgspec.Struct, frozen=True, tag=65, array_like=True, forbid_unknown_fields=True):
    """The hash of a member's state at a checkpoint. Changes nothing."""

    index: int
    """Log index of the `Checkpoint`."""
    node_id: int
    digest: bytes


class ClockRewind(msgspec.Struct, frozen=True, tag=66, array_like=True, forbid_unknown_fields=True):
    """Set the machine's time back to this entry's timestamp (`aspen.state.rewind`). Level 6."""


CheckpointCommand = Checkpoint | CheckpointReport
Command = PacketCommand | KvCommand | SettingCommand | ZoneCommand | CheckpointCommand | ClockRewind


class CheckpointResult(msgspec.Struct, frozen=True):
    index: int
    """Log index of the checkpoint."""


class ClockRewindResult(msgspec.Struct, frozen=True):
    more: bool
    """Whether another `ClockRewind` is needed to clamp the remaining timestamps."""


class Rejected(msgspec.Struct, frozen=True):
    """The command was committed, but is invalid; nothing changed."""

    reason: str


Result = (
    PacketCommandResult
    | KvCommandResult
    | SettingResult
    | ZoneResult
    | CheckpointResult
    | ClockRewindResult
    | Rejected
)

_ENCODER: Final = msgspec.msgpack.Encoder()
_DECODER: Final[msgspec.msgpack.Decoder[Command]] = msgspec.msgpack.Decoder(Command)
_BUILT: Final = msgspec.msgpack.Decoder(list[msgspec.Raw])


def encode_command(command: Command) -> bytes:
    return _ENCODER.encode(command)


def decode_command(data_untrusted: bytes) -> Command:
    """Raises `CommandError`, or `StorageError` for a command with an unknown tag: it is a newer version's,
    and other members may be able to apply it (`state.level`)."""
    try:
        return _DECODER.decode(data_untrusted)
    except UNDECODABLE as error:
        # For a text that isn't UTF-8, msgspec raises `UnicodeDecodeError`, from version 0.23 on a plain
        # `DecodeError`. Then the tag is known, since a field of it is text: all members find it invalid.
        is_text = isinstance(error, UnicodeDecodeError) or type(error) is msgspec.DecodeError
        if not is_text and (tag := _tag(data_untrusted)) is not None:
            raise StorageError(
                f"a command (kind {tag}) that this version of Aspen doesn't know: {error}"
            ) from None
        raise CommandError(f"not a command: {error}") from None


def _tag(data_untrusted: bytes) -> int | None:
    """The tag, if this has the form of a command."""
    try:
        found = _BUILT.decode(data_untrusted)
        return msgspec.msgpack.decode(found[0], type=int) if found else None
    except UNDECODABLE:
        return None


def _validate_checkpoint_command(command: CheckpointCommand) -> None:
    if isinstance(command, CheckpointReport) and len(command.digest) != DIGEST_BYTES:
        raise CommandError(f"a state's hash is {DIGEST_BYTES} bytes")


_VALIDATORS: Final[dict[type, Callable[[Any], None]]] = {
    kind: validate
    for kinds, validate in (
        (PacketCommand, validate_packet_command),
        (KvCommand, validate_kv_command),
        (SettingCommand, validate_setting_command),
        (ZoneCommand, validate_zone_command),
        (CheckpointCommand, _validate_checkpoint_command),
        (ClockRewind, lambda _command: None),  # it has no fields
    )
    for kind in get_args(kinds) or (kinds,)
}


def validate_command(command: Command) -> None:
    """Check a command against the limits. Raises a kind of `KeyValueStoreError`, or `CommandError`."""
    _VALIDATORS[type(command)](command)
