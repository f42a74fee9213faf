"""Commands that change signed packets, and their results."""

from __future__ import annotations

from enum import IntEnum

import msgspec

from aspen.errors import CommandError
from aspen.limits.format import PKARR_EXPIRE_BATCH, PKARR_PAYLOAD_BYTES, PKARR_PUT_BATCH, PKARR_SOURCE_BYTES

_KEY_BYTES = 32


class PacketPut(msgspec.Struct, frozen=True, tag=1, array_like=True, forbid_unknown_fields=True):
    """Store a verified pkarr packet, unless a more recent one is stored when the command is applied.

    A packet without answers unpublishes its key and is stored as a tombstone.
    """

    public_key: bytes
    payload: bytes
    """Relay payload: signature (64) ‖ timestamp u64 BE µs (8) ‖ DNS message."""
    unless_after_us: int | None = None
    """Compare and swap: only if no packet with a higher timestamp than this is stored."""


class PacketDelete(msgspec.Struct, frozen=True, tag=10, array_like=True, forbid_unknown_fields=True):
    """Delete a key's packet on behalf of an operator.

    Its tombstone keeps the same and older packets from being published again.
    """

    public_key: bytes


class PacketsExpire(msgspec.Struct, frozen=True, tag=11, array_like=True, forbid_unknown_fields=True):
    """Remove packets and tombstones that were last published before these times when this is applied, the
    oldest first."""

    packets_before_ms: int
    tombstones_before_ms: int
    limit: int = PKARR_EXPIRE_BATCH
    """The highest number of both together."""


class PacketReplace(msgspec.Struct, frozen=True, tag=12, array_like=True, forbid_unknown_fields=True):
    """Compare and swap: a `PacketPut` that replaces one particular packet. Level 2."""

    public_key: bytes
    payload: bytes
    replaced: bytes = b""
    """The signature of the packet that must be stored; empty if there must be none, or a deleted one."""


class PacketsPut(msgspec.Struct, frozen=True, tag=13, array_like=True, forbid_unknown_fields=True):
    """Several `PacketPut`s that have arrived together, in order. Level 4."""

    packets: tuple[tuple[bytes, bytes], ...]
    """Public key and payload of each."""


PutCommand = PacketPut | PacketReplace | PacketsPut


class PacketsFrom(msgspec.Struct, frozen=True, tag=67, array_like=True, forbid_unknown_fields=True):
    """Apply `put`, and make the keys that it adds evictable (`aspen.state.packets.admissions`). Level 6."""

    put: PutCommand
    sources: tuple[bytes, ...] = ()
    """An opaque tag for the sender of each packet. Renewals have none: they add a key only if it was removed
    while they were under way, and it then gets the unknown source."""


class PacketsEvict(msgspec.Struct, frozen=True, tag=68, array_like=True, forbid_unknown_fields=True):
    """Remove the packets and tombstones of those of these keys that are evictable. Level 6."""

    public_keys: tuple[bytes, ...]


PacketCommand = PutCommand | PacketDelete | PacketsExpire | PacketsFrom | PacketsEvict


def keys_of(put: PutCommand) -> list[bytes]:
    """The public key of each packet, in order."""
    if isinstance(put, PacketsPut):
        return [public_key for public_key, _ in put.packets]
    return [put.public_key]


class PacketOutcome(IntEnum):
    """Of a `PacketPut`, `PacketReplace` or `PacketDelete`."""

    STORED = 1
    IDENTICAL = 2
    """The same packet was stored already; its time of publication was updated."""
    OLDER = 3
    """A more recent packet, or the tombstone of one, is stored; nothing changed."""
    DELETED = 4
    ABSENT = 5
    """There was nothing to delete."""
    MODIFIED = 6
    """The condition doesn't hold; nothing changed."""


class PacketResult(msgspec.Struct, frozen=True):
    outcome: PacketOutcome
    timestamp_us: int
    """The signer's timestamp of the packet that is stored after the command."""


class PacketsResult(msgspec.Struct, frozen=True):
    results: tuple[PacketResult, ...]
    """Of each `PacketPut`."""


class ExpireResult(msgspec.Struct, frozen=True):
    removed: int
    more: bool
    """Whether the limit was reached."""


class EvictResult(msgspec.Struct, frozen=True):
    removed: int


PacketCommandResult = PacketResult | PacketsResult | ExpireResult | EvictResult


def validate_packet_command(command: PacketCommand) -> None:
    """Raises `CommandError`."""
    match command:
        case PacketPut() | PacketReplace():
            _check_packet(command.public_key, command.payload)
        case PacketsPut():
            if not 1 <= len(command.packets) <= PKARR_PUT_BATCH:
                raise CommandError(f"1 to {PKARR_PUT_BATCH} packets are stored together")
            for public_key, payload in command.packets:
                _check_packet(public_key, payload)
        case PacketDelete():
            if len(command.public_key) != _KEY_BYTES:
                raise CommandError("a public key is 32 bytes")
        case PacketsExpire():
            if not 1 <= command.limit <= PKARR_EXPIRE_BATCH:
                raise CommandError(f"1 to {PKARR_EXPIRE_BATCH} packets expire at a time")
        case PacketsFrom():
            validate_packet_command(command.put)
            if command.sources and len(command.sources) != len(keys_of(command.put)):
                raise CommandError("either every packet has a source, or none")
            if any(len(source) != PKARR_SOURCE_BYTES for source in command.sources):
                raise CommandError(f"a source is {PKARR_SOURCE_BYTES} bytes")
        case PacketsEvict():
            if not 1 <= len(command.public_keys) <= PKARR_EXPIRE_BATCH:
                raise CommandError(f"1 to {PKARR_EXPIRE_BATCH} packets are evicted at a time")
            if any(len(public_key) != _KEY_BYTES for public_key in command.public_keys):
                raise CommandError("a public key is 32 bytes")


def _check_packet(public_key: bytes, payload: bytes) -> None:
    if len(public_key) != _KEY_BYTES or not 72 < len(payload) <= PKARR_PAYLOAD_BYTES:
        raise CommandError("a packet needs a 32-byte key and a payload within bounds")
