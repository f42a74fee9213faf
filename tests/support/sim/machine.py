"""The simulated cluster's state machine: a few registers, and two hashes of them.

A command is a write or a compare-and-swap on one register. It carries a request ID that is unique within the
run, so every written value is unique. `digest` covers the sequence of applied commands, and `sum` covers the
current register values. Nodes at the same applied index must agree on both.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass, field
from typing import Final, NamedTuple
from zlib import crc32

import msgspec

from aspen.raft.core.ports import HEAD_BYTES, MARKER

_COMMAND: Final = struct.Struct(">IBBII")
_SUM_MASK: Final = 2**64 - 1

WRITE: Final = 1
COMPARE_AND_SWAP: Final = 2


class Image(NamedTuple):
    """The whole state, as a snapshot carries it."""

    digest: int
    registers: dict[int, int]


_IMAGE: Final = msgspec.msgpack.Decoder(Image)


def encode_command(request_id: int, kind: int, key: int, value: int, expected: int, padding: int) -> bytes:
    """Encode a command, with `padding` extra bytes to exercise size limits."""
    return _COMMAND.pack(request_id, kind, key, value, expected) + bytes(padding)


def request_id_of(data: bytes) -> int:
    """Return the request ID in a normal entry's data, or 0 if the data is a marker or empty."""
    if not data or data.startswith(MARKER, HEAD_BYTES):
        return 0
    request_id: int = _COMMAND.unpack_from(data, HEAD_BYTES)[0]
    return request_id


def _mixed(key: int, value: int) -> int:
    return ((key + 1) * 0x9E3779B97F4A7C15 ^ value * 0xC2B2AE3D27D4EB4F) * 0x165667B19E3779F9


@dataclass(slots=True)
class Machine:
    """Registers of integers; each is 0 until it is written."""

    registers: dict[int, int] = field(default_factory=dict)
    digest: int = 0
    sum: int = 0

    @property
    def state_hash(self) -> tuple[int, int]:
        return self.digest, self.sum

    def __copy__(self) -> Machine:
        return Machine(dict(self.registers), self.digest, self.sum)

    def apply(self, command: bytes) -> int:
        """Apply one command and return the register's previous value."""
        _, kind, key, value, expected = _COMMAND.unpack_from(command)
        found = self.registers.get(key, 0)
        if kind == WRITE or found == expected:
            self.registers[key] = value
            self.sum = (self.sum - _mixed(key, found) + _mixed(key, value)) & _SUM_MASK
        self.digest = crc32(command, self.digest)
        return found

    def save(self) -> bytes:
        """Serialize the state, prefixed with a checksum."""
        body = msgspec.msgpack.encode(Image(self.digest, dict(sorted(self.registers.items()))))
        return crc32(body).to_bytes(4, "big") + body

    def restore(self, data: bytes) -> None:
        """Replace the state. Raises `ValueError` if the checksum says that `data` is damaged."""
        body = data[4:]
        if crc32(body).to_bytes(4, "big") != data[:4]:
            raise ValueError("the snapshot's checksum does not match")
        image = _IMAGE.decode(body)
        self.digest = image.digest
        self.registers = image.registers
        self.sum = 0
        for key, value in self.registers.items():
            self.sum = (self.sum - _mixed(key, 0) + _mixed(key, value)) & _SUM_MASK
