"""Signed pkarr packets (https://pkarr.org).

A packet is a DNS message, signed with the key under which it is published. In the HTTP API of a pkarr relay,
the key is part of the URL, and the request or response body is the following *payload*::

    signature (64 bytes) ‖ timestamp (8 bytes, big-endian microseconds) ‖ DNS message (up to 1000 bytes)

The signature is that of a BEP 44 mutable item without a salt, so it covers the bytes
`3:seqi<timestamp>e1:v<length>:<message>`.

Of two packets for the same key, the one with the higher timestamp is more recent. If the timestamps are
equal, the lexicographically larger message wins.

The constructor of `SignedPacket` performs all checks, so every instance is valid.
"""

from __future__ import annotations

from typing import Final, Self, final

from nacl.bindings import crypto_core_ed25519_is_valid_point, crypto_sign_open
from nacl.exceptions import BadSignatureError

from aspen.base.limits import PKARR_PACKET_BYTES, PKARR_PAYLOAD_BYTES
from aspen.base.z32 import decode_key, encode_key
from aspen.dns.wire.message import validate_message
from aspen.errors import DnsWireError, IdentityError, PacketError
from aspen.identity import Identity

KEY_BYTES: Final = 32
SIGNATURE_BYTES: Final = 64
MESSAGE_START: Final = 72
"""The offset of the DNS message in a payload."""
TIMESTAMP_MAX_US: Final = 2**63 - 1
"""The highest timestamp. In the DHT, it becomes a sequence number, which is a signed 64-bit integer."""


@final
class SignedPacket:
    """A packet whose signature and DNS message have been verified."""

    __slots__ = ("payload", "public_key", "record_types", "timestamp_us")

    public_key: bytes
    payload: bytes
    """The concatenation of the signature, the timestamp and the DNS message."""
    timestamp_us: int
    record_types: set[int]

    def __init__(self, public_key: bytes, payload_untrusted: bytes) -> None:
        """Verify a payload.

        Raises `PacketError` if a check fails. Its code is `key`, `size`, `timestamp`, `signature` or `dns`.
        """
        if len(public_key) != KEY_BYTES:
            raise PacketError("key", f"a public key must be {KEY_BYTES} bytes long, not {len(public_key)}")
        size = len(payload_untrusted)
        if not MESSAGE_START < size <= PKARR_PAYLOAD_BYTES:
            raise PacketError(
                "size",
                f"a payload must be {MESSAGE_START + 1} to {PKARR_PAYLOAD_BYTES} bytes "
                f"(signature 64, timestamp 8, DNS message up to {PKARR_PACKET_BYTES}), not {size}",
            )
        timestamp_us = int.from_bytes(payload_untrusted[SIGNATURE_BYTES:MESSAGE_START], "big")
        if not 0 < timestamp_us <= TIMESTAMP_MAX_US:
            raise PacketError(
                "timestamp",
                f"the timestamp must be 1 to 2^63 - 1 microseconds since 1970, not {timestamp_us}",
            )
        message = payload_untrusted[MESSAGE_START:]
        signed = payload_untrusted[:SIGNATURE_BYTES] + signable(timestamp_us, message)
        try:
            crypto_sign_open(signed, public_key)
        except BadSignatureError:
            raise _verification_error(public_key) from None
        try:
            self.record_types = validate_message(message)
        except DnsWireError as error:
            raise PacketError("dns", f"invalid DNS message: {error}") from None
        self.public_key = public_key
        self.payload = payload_untrusted
        self.timestamp_us = timestamp_us

    @classmethod
    def parse(cls, public_key: bytes, payload_untrusted: bytes) -> Self:
        """Verify a payload. This is equivalent to calling the constructor."""
        return cls(public_key, payload_untrusted)

    @classmethod
    def verified(cls, public_key: bytes, payload: bytes) -> Self:
        """Wrap a payload that this node has already verified. The result has no `record_types`."""
        packet = cls.__new__(cls)
        packet.public_key = public_key
        packet.payload = payload
        packet.timestamp_us = int.from_bytes(payload[SIGNATURE_BYTES:MESSAGE_START], "big")
        return packet

    @classmethod
    def sign(cls, identity: Identity, message: bytes, timestamp_us: int) -> Self:
        """Sign a DNS message. Raises `PacketError` if it is invalid."""
        if not 0 < timestamp_us <= TIMESTAMP_MAX_US:
            raise PacketError("timestamp", "the timestamp must be 1 to 2^63 - 1 microseconds since 1970")
        signature = identity.sign(signable(timestamp_us, message))
        return cls(identity.endpoint_id, signature + timestamp_us.to_bytes(8, "big") + message)

    @property
    def signature(self) -> bytes:
        return self.payload[:SIGNATURE_BYTES]

    @property
    def message(self) -> bytes:
        return self.payload[MESSAGE_START:]

    @property
    def z32(self) -> str:
        return encode_key(self.public_key)

    def more_recent_than(self, other: SignedPacket) -> bool:
        return order(self.payload) > order(other.payload)

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, SignedPacket):
            return NotImplemented
        return self.public_key == other.public_key and self.payload == other.payload

    def __hash__(self) -> int:
        return hash((self.public_key, self.payload))

    def __repr__(self) -> str:
        return f"SignedPacket({self.z32}, timestamp_us={self.timestamp_us}, {len(self.message)} bytes)"


def parse_key(text_untrusted: str) -> bytes:
    """Decode a public key from lower-case z-base-32. Raises `PacketError`."""
    try:
        return decode_key(text_untrusted)
    except IdentityError as error:
        raise PacketError("key", str(error)) from None


def signable(timestamp_us: int, message: bytes) -> bytes:
    """Return the bytes that the signature covers (BEP 44, "Mutable items", without a salt)."""
    return b"3:seqi%de1:v%d:%b" % (timestamp_us, len(message), message)


def order(payload: bytes) -> bytes:
    """Return a sort key that orders the payloads of one public key from oldest to newest."""
    # The timestamp is big-endian and precedes the message, so a plain byte comparison gives the right order.
    return payload[SIGNATURE_BYTES:]


def _verification_error(public_key: bytes) -> PacketError:
    """Explain a failed verification. libsodium reports the same error for a bad signature and a bad key."""
    if not crypto_core_ed25519_is_valid_point(public_key):
        return PacketError("key", "invalid Ed25519 public key (not a point in the main subgroup)")
    return PacketError("signature", "the signature is not valid for this key, timestamp and message")
