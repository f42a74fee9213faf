"""Keys and pkarr packets, good and bad, for the tests of all layers."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from nacl.bindings import crypto_sign

from aspen.identity import Identity
from aspen.pkarr.core.packet import SignedPacket, signable
from aspen.pkarr.core.records import build_message
from aspen.state.packets.commands import PacketPut

ALICE = Identity.from_seed(bytes(range(32)))
BOB = Identity.from_seed(bytes(range(1, 33)))
KEY = ALICE.endpoint_id
PATH = f"/pkarr/{ALICE.z32}"
NOW_US = 1_700_000_000_000_000
A = "@ A 192.0.2.1"
MESSAGE = build_message(KEY, ['_iroh TXT "relay=https://relay.example./"'])
PACKET = SignedPacket.sign(ALICE, MESSAGE, NOW_US)
PAYLOAD = PACKET.payload


def somebody(number: int) -> Identity:
    return Identity.from_seed(number.to_bytes(32, "big"))


def packet(*records: str, later_us: int = 0, by: Identity = ALICE) -> SignedPacket:
    return SignedPacket.sign(by, build_message(by.endpoint_id, records or [A]), NOW_US + later_us)


def signed(message: bytes, timestamp_us: int = NOW_US, identity: Identity = ALICE) -> bytes:
    """Return a correctly signed payload with arbitrary contents."""
    signature = crypto_sign(signable(timestamp_us, message), identity.seed + identity.endpoint_id)[:64]
    return signature + timestamp_us.to_bytes(8, "big") + message


def later(by_us: int) -> bytes:
    """Return `PAYLOAD` with its timestamp advanced by the given amount."""
    return signed(MESSAGE, NOW_US + by_us)


def put(timestamp_us: int, *records: str, by: Identity = ALICE) -> PacketPut:
    """Build the command that the pkarr relay proposes. The state machine doesn't verify the signature."""
    message = build_message(by.endpoint_id, records)
    return PacketPut(by.endpoint_id, bytes(64) + timestamp_us.to_bytes(8, "big") + message)


def edited(at: int, octets: bytes) -> bytes:
    return PAYLOAD[:at] + octets + PAYLOAD[at + len(octets) :]


@contextmanager
def refused(kind: Any, code: str, match: str = ".") -> Iterator[None]:
    with pytest.raises(kind, match=match) as raised:
        yield
    assert raised.value.code == code


BAD_PAYLOADS = {
    "empty": ("size", b""),
    "no message": ("size", PAYLOAD[:72]),
    "1001 bytes": ("size", signed(MESSAGE.ljust(1_001, b"\0"))),
    "no signature": ("signature", edited(0, bytes(64))),
    "a bit of R": ("signature", edited(0, bytes([PAYLOAD[0] ^ 1]))),
    "a bit of S": ("signature", edited(63, bytes([PAYLOAD[63] ^ 0x20]))),
    "another time": ("signature", edited(71, b"\1")),
    "another message": ("signature", PAYLOAD[:-1] + b"x"),
    "a trailing byte, unsigned": ("signature", PAYLOAD + b"\0"),
    "another key's": ("signature", signed(MESSAGE, identity=BOB)),
    "timestamp 0": ("timestamp", signed(MESSAGE, 0)),
    "timestamp 2^63": ("timestamp", signed(MESSAGE, 2**63)),
    "timestamp 2^64-1": ("timestamp", signed(MESSAGE, 2**64 - 1)),
    "not DNS": ("dns", signed(b"hello, this is not DNS at all")),
    "one byte": ("dns", signed(b"x")),
    "a trailing byte, signed": ("dns", signed(MESSAGE + b"\0")),
    "cut short": ("dns", signed(MESSAGE[:-1])),
    "bytes after an empty message": ("dns", signed(bytes(12) + b"\xc0\x0c")),
    "a loop": ("dns", signed(bytes.fromhex("000084000000000100000000c00c000100010000001e000401020304"))),
    "a loop in a question": ("dns", signed(bytes.fromhex("0000840000010000000000000161c00c00100001"))),
    "a pointer to itself": ("dns", signed(bytes.fromhex("000084000001000000000000c00c00100001"))),
}
"""Maps each defect to its error code and payload."""
