"""The encrypted record layer for TCP connections between members. This module is sans-IO.

A member that accepts TCP connections sends an `Offer` over QUIC, which is already authenticated and
encrypted. The offer contains a token and a fresh key for each direction, and is valid for one connection::

    dialler                                   listener
    token ‖ empty record              ──►     … finds the offer, and checks the record
                                      ◄──     empty record
    records                           ──►

Each side thus proves that it has the offer before any data is sent. A captured connection cannot be replayed,
because its token has been used and its keys have been discarded.

A record is a length (u32, big-endian) followed by that many bytes, encrypted with ChaCha20-Poly1305
(RFC 8439). The nonce is the record's sequence number, so records cannot be modified, dropped, repeated or
reordered undetected. Records carry a byte stream, and their boundaries have no meaning.
"""

from __future__ import annotations

import os
import struct
from typing import Final, NamedTuple

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

from aspen.errors import HandshakeError
from aspen.peers.streams import LENGTH_BYTES, FrameReader

# One encrypted record carries at most this much plaintext.
NET_TCP_RECORD_BYTES: Final = 65_536

TOKEN_BYTES: Final = 32
_KEY_BYTES: Final = 32
_TAG_BYTES: Final = 16
_NONCE_BYTES: Final = 12
EMPTY_RECORD_BYTES: Final = LENGTH_BYTES + _TAG_BYTES
"""The size of an encrypted record with no plaintext."""
OPENING_BYTES: Final = TOKEN_BYTES + EMPTY_RECORD_BYTES
"""The size of the dialler's first message."""
_OFFER: Final = struct.Struct(f">H{TOKEN_BYTES}s{_KEY_BYTES}s{_KEY_BYTES}s")


class Offer(NamedTuple):
    """The port, token and keys that a dialler needs for one TCP connection."""

    port: int
    """The TCP port. The host is the same as for the QUIC connection."""
    token: bytes
    dialler_key: bytes
    listener_key: bytes

    @classmethod
    def new(cls, port: int) -> Offer:
        return cls(port, os.urandom(TOKEN_BYTES), os.urandom(_KEY_BYTES), os.urandom(_KEY_BYTES))

    def encode(self) -> bytes:
        return _OFFER.pack(*self)

    @classmethod
    def decode(cls, frame_untrusted: bytes) -> Offer:
        """Parse an offer. Raises `HandshakeError` if it is malformed."""
        try:
            return cls(*_OFFER.unpack(frame_untrusted))
        except struct.error:
            raise HandshakeError("malformed", "invalid TCP connection offer") from None


class RecordEncryptor:
    """Encrypts one direction of a connection."""

    __slots__ = ("_cipher", "_sequence")

    def __init__(self, key: bytes) -> None:
        self._cipher = ChaCha20Poly1305(key)
        self._sequence = 0

    def encrypt(self, data: bytes) -> bytes:
        """Encrypt `data` as one or more records."""
        if len(data) <= NET_TCP_RECORD_BYTES:
            return self._encrypt_record(data)
        starts = range(0, len(data), NET_TCP_RECORD_BYTES)
        return b"".join(self._encrypt_record(data[start : start + NET_TCP_RECORD_BYTES]) for start in starts)

    def _encrypt_record(self, data: bytes) -> bytes:
        ciphertext = self._cipher.encrypt(self._sequence.to_bytes(_NONCE_BYTES, "big"), data, None)
        self._sequence += 1
        return len(ciphertext).to_bytes(LENGTH_BYTES, "big") + ciphertext


class RecordDecryptor:
    """Decrypts one direction of a connection, buffering at most one incomplete record."""

    __slots__ = ("_cipher", "_reader", "_sequence")

    def __init__(self, key: bytes) -> None:
        self._cipher = ChaCha20Poly1305(key)
        self._sequence = 0
        self._reader = FrameReader(NET_TCP_RECORD_BYTES + _TAG_BYTES)

    def decrypt(self, data_untrusted: bytes) -> bytes:
        """Consume received bytes, and return the plaintext of all records that are now complete.

        Raises `HandshakeError` if a record is too long, is out of sequence or fails authentication.
        """
        plaintexts = [self._decrypt_record(record) for record in self._reader.feed(data_untrusted)]
        return plaintexts[0] if len(plaintexts) == 1 else b"".join(plaintexts)

    def check_empty(self, record_untrusted: bytes) -> None:
        """Verify the initial empty record, which authenticates the peer. Raises `HandshakeError`."""
        self.decrypt(record_untrusted)
        if self._sequence != 1:  # Exactly one record must have been decrypted.
            raise HandshakeError("malformed", "the first record is incomplete")

    def _decrypt_record(self, record_untrusted: bytes) -> bytes:
        try:
            data = self._cipher.decrypt(self._sequence.to_bytes(_NONCE_BYTES, "big"), record_untrusted, None)
        except InvalidTag:
            raise HandshakeError("malformed", "a record failed authentication") from None
        self._sequence += 1
        return data
