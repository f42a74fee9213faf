"""The union of all replicated commands and their results, with encoding and validation.

A command is a MessagePack array that starts with a tag for its type. Its effect depends only on the state and
on the timestamp that the leader stored with it in the log. Tags are never reused, and the fields of a command
type never change (see `aspen.state.level`). The tags are allocated as follows:

| area | tags |
|---|---|
| pkarr packets | 1, 10 to 19 |
| key-value store | 2, 3, 20 to 39 |
| zones | 40 to 59, 74 to 79 |
| settings | 60 to 63 |
| cluster | 64 to 66 |
| eviction | 67 to 70 |
| leases | 71 to 73 |
| zone history | 80 to 89 |
| audit log | 90 to 92 |
| idempotency keys | 93, 94 |
| conditions | 95 |
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, get_args

import msgspec

from aspen.base.files import DECODE_ERRORS
from aspen.base.limits.format import KV_REQUEST_RESULT_BYTES, REQUEST_CONTINUATION_BYTES
from aspen.errors import CommandError, StorageError
from aspen.state.audit.commands import AuditCommand, AuditResult, validate_audit_command
from aspen.state.idempotency.commands import Idempotent, RequestResult, StoredResponse, continuations_size
from aspen.state.idempotency.conditions import Conditional, ConditionalResult, validate_subject
from aspen.state.kv.commands import KvBatchResult, KvCommand, KvCommandResult
from aspen.state.kv.requests import REQUEST_DIGEST_BYTES
from aspen.state.kv.validation import validate_kv_command
from aspen.state.packets.commands import PacketCommand, PacketCommandResult, validate_packet_command
from aspen.state.settings import SettingCommand, SettingResult, validate_setting_command
from aspen.state.zones.commands import ZoneCommand, ZoneResult
from aspen.state.zones.validation import validate_zone_command

DIGEST_BYTES: Final = 32
_INT32: Final = range(-(2**31), 2**31)


class Checkpoint(msgspec.Struct, frozen=True, tag=64, array_like=True, forbid_unknown_fields=True):
    """Start a state hash check: every member hashes its state at this entry. The state is unchanged."""


class CheckpointReport(msgspec.Struct, frozen=True, tag=65, array_like=True, forbid_unknown_fields=True):
    """Publish one member's hash for a state hash check. The state is unchanged."""

    index: int
    """The log index of the `Checkpoint` command."""
    node_id: int
    digest: bytes


class ClockRewind(msgspec.Struct, frozen=True, tag=66, array_like=True, forbid_unknown_fields=True):
    """Rewind the state machine's time to this entry's timestamp (`aspen.state.rewind`)."""


CheckpointCommand = Checkpoint | CheckpointReport
Command = (
    PacketCommand
    | KvCommand
    | SettingCommand
    | ZoneCommand
    | CheckpointCommand
    | ClockRewind
    | AuditCommand
    | Idempotent
    | Conditional
)


class CheckpointResult(msgspec.Struct, frozen=True):
    index: int
    """The log index of the `Checkpoint` command."""


class ClockRewindResult(msgspec.Struct, frozen=True):
    more: bool
    """True if some stored timestamps may still be in the future, so another `ClockRewind` is needed."""


class Rejected(msgspec.Struct, frozen=True):
    """The result of a command that was committed but is invalid. The state is unchanged."""

    reason: str


Result = (
    PacketCommandResult
    | KvCommandResult
    | KvBatchResult
    | SettingResult
    | ZoneResult
    | CheckpointResult
    | ClockRewindResult
    | AuditResult
    | RequestResult
    | ConditionalResult
    | Rejected
)

_ENCODER: Final = msgspec.msgpack.Encoder()
_DECODER: Final[msgspec.msgpack.Decoder[Command]] = msgspec.msgpack.Decoder(Command)
_ARRAY_DECODER: Final = msgspec.msgpack.Decoder(list[msgspec.Raw])


def encode_command(command: Command) -> bytes:
    return _ENCODER.encode(command)


def decode_command(data_untrusted: bytes) -> Command:
    """Decode a command. Raises `CommandError` if the data is malformed.

    Raises `StorageError` if the data looks like a command that this version doesn't know. It probably comes
    from a newer version, and other members may be able to apply it (see `state.level`).
    """
    try:
        return _DECODER.decode(data_untrusted)
    except DECODE_ERRORS as error:
        # A string that isn't valid UTF-8 doesn't indicate a newer version. The decoder has already accepted
        # the tag, so the command type is known, and every member will reject the command alike. msgspec
        # reports such a string as `UnicodeDecodeError`, or since version 0.23 as a plain `DecodeError`.
        is_bad_string = isinstance(error, UnicodeDecodeError) or type(error) is msgspec.DecodeError
        if not is_bad_string and (tag := _read_tag(data_untrusted)) is not None:
            raise StorageError(
                f"a command (kind {tag}) that this version of Aspen doesn't know: {error}"
            ) from None
        raise CommandError(f"malformed command: {error}") from None


def _read_tag(data_untrusted: bytes) -> int | None:
    """Return the tag if the data has the shape of a command, otherwise None."""
    try:
        elements = _ARRAY_DECODER.decode(data_untrusted)
        return msgspec.msgpack.decode(elements[0], type=int) if elements else None
    except DECODE_ERRORS:
        return None


def _validate_checkpoint_command(command: CheckpointCommand) -> None:
    if isinstance(command, CheckpointReport) and len(command.digest) != DIGEST_BYTES:
        raise CommandError(f"a state hash must be {DIGEST_BYTES} bytes")


def _validate_idempotent(command: Idempotent) -> None:
    if not len(command.key_hash) == len(command.digest) == REQUEST_DIGEST_BYTES:
        raise CommandError(f"the hashes of a request must be {REQUEST_DIGEST_BYTES} bytes")
    if (command.planned_count or 0) not in _INT32 or command.extra_count not in _INT32:
        raise CommandError("a number of records must be a signed 32-bit integer")
    if continuations_size(command.continuations or {}) > REQUEST_CONTINUATION_BYTES:
        raise CommandError(f"a request's continuations must be at most {REQUEST_CONTINUATION_BYTES} bytes")
    if not isinstance(command.step, StoredResponse):
        validate_command(command.step)
    elif len(command.step.body or b"") > KV_REQUEST_RESULT_BYTES:
        raise CommandError(f"a stored response must be at most {KV_REQUEST_RESULT_BYTES} bytes")


def _validate_conditional(command: Conditional) -> None:
    validate_subject(command.subject)
    validate_command(command.step)


_VALIDATORS: Final[dict[type, Callable[[Any], object]]] = {
    command_type: validate
    for command_types, validate in (
        (PacketCommand, validate_packet_command),
        (KvCommand, validate_kv_command),
        (SettingCommand, validate_setting_command),
        (ZoneCommand, validate_zone_command),
        (AuditCommand, validate_audit_command),
        (Idempotent, _validate_idempotent),
        (Conditional, _validate_conditional),
        (CheckpointCommand, _validate_checkpoint_command),
        (ClockRewind, lambda _command: None),  # The command has no fields to validate.
    )
    # `get_args` returns the members of a union, or an empty tuple for a single class.
    for command_type in get_args(command_types) or (command_types,)
}


def validate_command(command: Command) -> None:
    """Check a command against the limits. Raises `CommandError` or a subclass of `KeyValueStoreError`."""
    _VALIDATORS[type(command)](command)
