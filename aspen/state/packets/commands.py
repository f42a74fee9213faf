"""Commands that change signed packets, and their results."""

from __future__ import annotations

from enum import IntEnum

import msgspec

from aspen.base.limits.format import (
    PKARR_EXPIRE_BATCH,
    PKARR_PAYLOAD_BYTES,
    PKARR_PUT_BATCH,
    PKARR_SOURCE_BYTES,
)
from aspen.errors import CommandError

_KEY_BYTES = 32
_MESSAGE_START = 72
"""The offset of the DNS message in a payload, after the signature and the timestamp."""


class PacketPut(msgspec.Struct, frozen=True, tag=1, array_like=True, forbid_unknown_fields=True):
    """Store a verified pkarr packet, unless a more recent one is already stored.

    A packet without answers unpublishes its key and is stored as a tombstone.
    """

    public_key: bytes
    payload: bytes
    """The pkarr relay payload: signature (64) ‖ timestamp u64 BE µs (8) ‖ DNS message."""
    unless_after_us: int | None = None
    """A precondition: the packet is stored only if the stored packet's timestamp is at most this."""


class PacketDelete(msgspec.Struct, frozen=True, tag=10, array_like=True, forbid_unknown_fields=True):
    """Delete a key's packet on behalf of an operator.

    The packet is replaced by a tombstone, which prevents it and older packets from being published again.
    """

    public_key: bytes


class PacketsExpire(msgspec.Struct, frozen=True, tag=11, array_like=True, forbid_unknown_fields=True):
    """Remove the packets and tombstones that were last published before these times, oldest first."""

    packets_before_ms: int
    tombstones_before_ms: int
    limit: int = PKARR_EXPIRE_BATCH
    """The maximum number of packets and tombstones to remove in total."""


class PacketReplace(msgspec.Struct, frozen=True, tag=12, array_like=True, forbid_unknown_fields=True):
    """A compare-and-swap version of `PacketPut` that replaces one specific packet."""

    public_key: bytes
    payload: bytes
    replaced: bytes = b""
    """The signature of the expected packet. If empty, the key must have no packet or a deleted one."""


class PacketsPut(msgspec.Struct, frozen=True, tag=13, array_like=True, forbid_unknown_fields=True):
    """A batch of `PacketPut` commands, applied in order."""

    packets: tuple[tuple[bytes, bytes], ...]
    """The (public key, payload) of each packet."""


PutCommand = PacketPut | PacketReplace | PacketsPut


class PacketsFrom(msgspec.Struct, frozen=True, tag=67, array_like=True, forbid_unknown_fields=True):
    """Apply `put`, and record who sent each new key.

    Only keys that were added by this command can later be evicted (`aspen.state.packets.admissions`).
    """

    put: PutCommand
    sources: tuple[bytes, ...] = ()
    """An opaque tag for the sender of each packet, or an empty tuple if all keys were already stored.

    A key may still be removed before the command is applied. It is then added with
    `admissions.UNKNOWN_SOURCE`.
    """


class PacketsEvict(msgspec.Struct, frozen=True, tag=68, array_like=True, forbid_unknown_fields=True):
    """Remove the packets and tombstones of these keys, skipping non-evictable keys."""

    public_keys: tuple[bytes, ...]


PacketCommand = PutCommand | PacketDelete | PacketsExpire | PacketsFrom | PacketsEvict


def public_keys_in(put: PutCommand) -> list[bytes]:
    """Return the public key of each packet, in order."""
    if isinstance(put, PacketsPut):
        return [public_key for public_key, _ in put.packets]
    return [put.public_key]


class PacketOutcome(IntEnum):
    """The outcome of a `PacketPut`, `PacketReplace` or `PacketDelete`."""

    STORED = 1
    IDENTICAL = 2
    """The same packet was already stored. Its publication time was updated."""
    OLDER = 3
    """A more recent packet or its tombstone is stored. Nothing changed."""
    DELETED = 4
    ABSENT = 5
    """There was nothing to delete."""
    MODIFIED = 6
    """The precondition failed. Nothing changed."""


class PacketResult(msgspec.Struct, frozen=True):
    outcome: PacketOutcome
    timestamp_us: int
    """The signer's timestamp of the packet that is stored after the command."""


class PacketsResult(msgspec.Struct, frozen=True):
    results: tuple[PacketResult, ...]
    """The result for each packet in the batch."""


class ExpireResult(msgspec.Struct, frozen=True):
    removed: int
    more: bool
    """True if the limit was reached, so there may be more to remove."""


class EvictResult(msgspec.Struct, frozen=True):
    removed: int


PacketCommandResult = PacketResult | PacketsResult | ExpireResult | EvictResult


def validate_packet_command(command: PacketCommand) -> None:
    """Check a command against the limits. Raises `CommandError`."""
    match command:
        case PacketPut() | PacketReplace():
            _check_packet(command.public_key, command.payload)
        case PacketsPut():
            if not 1 <= len(command.packets) <= PKARR_PUT_BATCH:
                raise CommandError(f"a batch must contain 1 to {PKARR_PUT_BATCH} packets")
            for public_key, payload in command.packets:
                _check_packet(public_key, payload)
        case PacketDelete():
            if len(command.public_key) != _KEY_BYTES:
                raise CommandError("a public key must be 32 bytes")
        case PacketsExpire():
            if not 1 <= command.limit <= PKARR_EXPIRE_BATCH:
                raise CommandError(f"the expiry limit must be 1 to {PKARR_EXPIRE_BATCH} packets")
        case PacketsFrom():
            validate_packet_command(command.put)
            if command.sources and len(command.sources) != len(public_keys_in(command.put)):
                raise CommandError("either all packets or none must have a source")
            if any(len(source) != PKARR_SOURCE_BYTES for source in command.sources):
                raise CommandError(f"a source must be {PKARR_SOURCE_BYTES} bytes")
        case PacketsEvict():
            if not 1 <= len(command.public_keys) <= PKARR_EXPIRE_BATCH:
                raise CommandError(f"an eviction must name 1 to {PKARR_EXPIRE_BATCH} keys")
            if any(len(public_key) != _KEY_BYTES for public_key in command.public_keys):
                raise CommandError("a public key must be 32 bytes")


def _check_packet(public_key: bytes, payload: bytes) -> None:
    if len(public_key) != _KEY_BYTES or not _MESSAGE_START < len(payload) <= PKARR_PAYLOAD_BYTES:
        raise CommandError("a packet must have a 32-byte key and a payload of a valid length")
