"""TSIG (RFC 8945), which authenticates DNS messages with a shared secret.

The TSIG record is the last record in a message. Its MAC covers the request's MAC (in a response only), the
message without the TSIG record, and the TSIG variables, in that order. In a response that spans several
messages, each MAC covers the previous one (RFC 8945 §5.3.1). Callers pass in the current Unix time.

A request is checked in the order that the RFC prescribes: key (BADKEY), MAC (BADSIG), then time (BADTIME).
Responses to the first two errors are unsigned, because the parties have no key in common. A BADTIME response
is signed, so that a client with a wrong clock can trust it.
"""

from __future__ import annotations

import hashlib
import hmac
import struct
from collections.abc import Callable
from enum import IntEnum
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

from aspen.base.limits import TSIG_FUDGE_S
from aspen.dns.wire.message import (
    ARCOUNT_OFFSET,
    CLASS_ANY,
    ID_BYTES,
    TSIG,
    Rcode,
    read_record,
    section_counts,
    skip_questions,
)
from aspen.dns.wire.name import HEADER_BYTES, name_from_text, name_to_text, read_name
from aspen.errors import DnsWireError

# The name of an unknown algorithm is truncated to this length in responses and logs.
TSIG_ALGORITHM_CHARS: Final = 64
# A transfer may have this many unsigned messages between two signed ones (RFC 8945 §5.3.1).
TSIG_UNSIGNED: Final = 99

_RR_FIXED: Final = struct.Struct(">HHIH")  # Type, class, TTL, RDLENGTH.
_TIMERS: Final = struct.Struct(">HIH")  # The 48-bit signing time in two parts, and the fudge.
_TIME_BYTES: Final = 6
_MAC_SIZE: Final = struct.Struct(">H")
_TAIL: Final = struct.Struct(">HHH")  # Original ID, error, length of the other data.
_ERROR_AND_OTHER: Final = struct.Struct(">HH")
# A truncated MAC must have at least this many bytes, and at least half its full size (RFC 8945 §5.2.2.1).
_MIN_MAC_BYTES: Final = 10


class TsigError(IntEnum):
    """Values of the error field in a TSIG record (RFC 8945 §3)."""

    NONE = 0
    BADSIG = 16
    BADKEY = 17
    BADTIME = 18
    BADTRUNC = 22


class Algorithm(NamedTuple):
    text: str
    """The algorithm's common name, such as `hmac-sha256`."""
    wire: bytes
    """The algorithm's name in lower-cased wire format."""
    digest: Callable[..., Any]
    mac_bytes: int


ALGORITHMS: Final = {
    text: Algorithm(text, name_from_text(name), digest, digest().digest_size)
    for text, name, digest in (
        ("hmac-sha256", "hmac-sha256", hashlib.sha256),
        ("hmac-sha384", "hmac-sha384", hashlib.sha384),
        ("hmac-sha512", "hmac-sha512", hashlib.sha512),
        ("hmac-sha224", "hmac-sha224", hashlib.sha224),
        ("hmac-sha1", "hmac-sha1", hashlib.sha1),
        # Without this flag, MD5 raises an error in FIPS mode, and this module couldn't be imported.
        ("hmac-md5", "hmac-md5.sig-alg.reg.int", partial(hashlib.md5, usedforsecurity=False)),
    )
}
"""The supported algorithms by common name (RFC 8945 §6). SHA-1 and MD5 are only meant for existing keys."""


def algorithm_name(wire: bytes) -> str:
    """Return the common name of the algorithm in a TSIG record, or its domain name if it is unsupported."""
    matches = (algorithm.text for algorithm in ALGORITHMS.values() if algorithm.wire == wire)
    return next(matches, name_to_text(wire).rstrip(".")[:TSIG_ALGORITHM_CHARS])


class TsigKey(NamedTuple):
    """A key shared with a peer. Its `repr` omits the secret."""

    name: bytes
    """The key's name in lower-cased wire format."""
    algorithm: Algorithm
    secret: bytes
    update_rules: tuple[str, ...] = ()
    """Rules that restrict the key's dynamic updates (see `update_rules`). If empty, it is unrestricted."""

    def __repr__(self) -> str:
        return f"TsigKey({self.name!r}, {self.algorithm.text})"


class KnownTsigKeys(Protocol):
    def get(self, name: bytes) -> TsigKey | None:
        """Return the key with a lower-cased wire-format name, or None."""
        ...


class TsigRecord(NamedTuple):
    """A parsed TSIG record."""

    start: int
    """The offset of the record in the message."""
    name: bytes
    """The key's name in lower-cased wire format."""
    algorithm: bytes
    """The algorithm's name in lower-cased wire format."""
    time_s: int
    fudge_s: int
    mac: bytes
    original_id: int
    error: int
    other: bytes
    """The Other Data field, which holds the server's time in a BADTIME response."""


def read_tsig(message_untrusted: bytes) -> TsigRecord | None:
    """Return the TSIG record of a message, or None if it has none.

    Raises `DnsWireError` with the response code FORMERR if the message or the TSIG record is malformed, or if
    a TSIG record appears anywhere but at the end (RFC 8945 §5.2).
    """
    message = message_untrusted
    questions, answers, authority, additional = section_counts(message)
    offset = skip_questions(message, questions)
    count = answers + authority + additional
    for index in range(count):
        start = offset
        record = read_record(message, offset)
        offset = record.rdata_end
        if record.rrtype != TSIG:
            continue
        if index != count - 1 or not additional:
            raise DnsWireError("the TSIG record must be the last record in the additional section")
        if record.rrclass != CLASS_ANY or record.ttl:
            raise DnsWireError("the TSIG record must have class ANY and TTL 0")
        if offset != len(message):
            raise DnsWireError("trailing bytes after the TSIG record")
        return _read_rdata(message, start, record.owner.lower(), record.rdata_start, offset)
    return None


def _read_rdata(message: bytes, start: int, name: bytes, rdata_start: int, end: int) -> TsigRecord:
    algorithm, offset = read_name(message, rdata_start)
    try:
        high, low, fudge_s = _TIMERS.unpack_from(message, offset)
        offset += _TIMERS.size
        (size,) = _MAC_SIZE.unpack_from(message, offset)
        offset += _MAC_SIZE.size
        mac = message[offset : offset + size]
        offset += size
        original_id, error, other_bytes = _TAIL.unpack_from(message, offset)
    except struct.error:
        raise DnsWireError("the TSIG record is truncated") from None
    offset += _TAIL.size
    if offset + other_bytes != end:
        raise DnsWireError("the length of the TSIG record doesn't match its fields")
    time_s = high << 32 | low
    other = message[offset:end]
    return TsigRecord(start, name, algorithm.lower(), time_s, fudge_s, mac, original_id, error, other)


def strip_tsig(message: bytes, tsig: TsigRecord) -> bytes:
    """Return the message as it was before signing, which is what the MAC covers (RFC 8945 §4.3.2)."""
    without_tsig = _adjust_arcount(message[: tsig.start], delta=-1)
    return tsig.original_id.to_bytes(ID_BYTES, "big") + without_tsig[ID_BYTES:]


def _adjust_arcount(message: bytes, delta: int) -> bytes:
    """Return the message with `delta` added to its ARCOUNT."""
    count = int.from_bytes(message[ARCOUNT_OFFSET:HEADER_BYTES], "big") + delta
    return message[:ARCOUNT_OFFSET] + count.to_bytes(2, "big") + message[HEADER_BYTES:]


def _encode_timers(time_s: int, fudge_s: int) -> bytes:
    time_high = (time_s >> 32) & 0xFFFF
    time_low = time_s & 0xFFFFFFFF
    return _TIMERS.pack(time_high, time_low, fudge_s)


def _encode_variables(key: TsigKey, timers: bytes, error: int, other: bytes) -> bytes:
    """Encode the TSIG variables that the MAC covers (RFC 8945 §4.3.3)."""
    owner = key.name + CLASS_ANY.to_bytes(2, "big") + bytes(4)  # Name, class, and a TTL of 0.
    return owner + key.algorithm.wire + timers + _ERROR_AND_OTHER.pack(error, len(other)) + other


def _with_length(mac: bytes) -> bytes:
    return _MAC_SIZE.pack(len(mac)) + mac if mac else b""


def _append_tsig(
    message: bytes, name: bytes, algorithm: bytes, timers: bytes, mac: bytes, error: int, other: bytes
) -> bytes:
    """Append a TSIG record to a message, using the message's ID as the original ID."""
    tail = message[:ID_BYTES] + _ERROR_AND_OTHER.pack(error, len(other)) + other
    rdata = algorithm + timers + _MAC_SIZE.pack(len(mac)) + mac + tail
    return _adjust_arcount(message, 1) + name + _RR_FIXED.pack(TSIG, CLASS_ANY, 0, len(rdata)) + rdata


class TsigSigner:
    """Signs a request, or each message of a response."""

    def __init__(self, key: TsigKey, request_mac: bytes = b"") -> None:
        """To sign a response, pass the MAC of the request as `request_mac`."""
        self.key = key
        self.mac = request_mac
        """The MAC of the last signed message."""
        self._is_first = True

    @property
    def overhead_bytes(self) -> int:
        """The maximum number of bytes that signing adds to a message."""
        algorithm = self.key.algorithm
        fixed = _RR_FIXED.size + _TIMERS.size + _MAC_SIZE.size + _TAIL.size + _TIME_BYTES
        return len(self.key.name) + fixed + len(algorithm.wire) + algorithm.mac_bytes

    def sign(
        self, message: bytes, now_s: int, error: int = TsigError.NONE, request: TsigRecord | None = None
    ) -> bytes:
        """Return the message with a TSIG record appended.

        For a BADTIME response, pass the offending `request`. The record then echoes the request's time and
        reports ours in its other data (RFC 8945 §5.2.3).
        """
        other = b""
        timers = _encode_timers(now_s, TSIG_FUDGE_S)
        if request is not None:
            timers = _encode_timers(request.time_s, request.fudge_s)
            other = now_s.to_bytes(_TIME_BYTES, "big")
        # After the first message, the MAC covers only the timers instead of all variables.
        covered = _encode_variables(self.key, timers, error, other) if self._is_first else timers
        algorithm = self.key.algorithm
        self.mac = hmac.digest(self.key.secret, _with_length(self.mac) + message + covered, algorithm.digest)
        self._is_first = False
        return _append_tsig(message, self.key.name, algorithm.wire, timers, self.mac, error, other)


class TsigRejection(NamedTuple):
    """The reason why a signed request was rejected, and what is needed to respond to it."""

    error: TsigError
    tsig: TsigRecord
    signer: TsigSigner | None
    """The signer for the response, or None if the response must not have a MAC."""
    key_algorithm: Algorithm | None = None
    """The key's algorithm, if the request was rejected for using a different one."""

    @property
    def rcode(self) -> Rcode:
        return Rcode.NOTAUTH

    def reply(self, message: bytes, now_s: int) -> bytes:
        """Append a TSIG record that reports the error to the response `message`."""
        if self.signer is not None:
            return self.signer.sign(message, now_s, self.error, self.tsig)
        timers = _encode_timers(now_s, self.tsig.fudge_s)
        tsig = self.tsig
        return _append_tsig(message, tsig.name, tsig.algorithm, timers, mac=b"", error=self.error, other=b"")


def verify_request(
    message: bytes, tsig: TsigRecord, keys: KnownTsigKeys, now_s: int
) -> TsigSigner | TsigRejection:
    """Verify a request's TSIG record (RFC 8945 §5.2), and return a signer for the response or the rejection.

    Raises `DnsWireError` with the response code FORMERR if the MAC has an invalid size.
    """
    key = keys.get(tsig.name)
    if key is None:
        return TsigRejection(TsigError.BADKEY, tsig, signer=None)
    if key.algorithm.wire != tsig.algorithm:
        return TsigRejection(TsigError.BADKEY, tsig, signer=None, key_algorithm=key.algorithm)
    if not _mac_matches(key, message, tsig, prefix=b"", is_first=True):
        return TsigRejection(TsigError.BADSIG, tsig, signer=None)
    signer = TsigSigner(key, tsig.mac)
    if abs(now_s - tsig.time_s) > tsig.fudge_s:
        return TsigRejection(TsigError.BADTIME, tsig, signer)
    return signer


def _mac_matches(key: TsigKey, message: bytes, tsig: TsigRecord, prefix: bytes, *, is_first: bool) -> bool:
    """Return True if the MAC is valid for `key`. `prefix` is the data that it covers ahead of the message.

    Truncated MACs are accepted within the limits of RFC 8945 §5.2.2.1. Other sizes raise `DnsWireError`.
    """
    full_size = key.algorithm.mac_bytes
    if not max(_MIN_MAC_BYTES, full_size // 2) <= len(tsig.mac) <= full_size:
        if tsig.mac:
            raise DnsWireError("the TSIG MAC has an invalid size")
        return False  # An empty MAC is well-formed, but authenticates nothing.
    timers = _encode_timers(tsig.time_s, tsig.fudge_s)
    covered = _encode_variables(key, timers, tsig.error, tsig.other) if is_first else timers
    data = prefix + strip_tsig(message, tsig) + covered
    expected = hmac.digest(key.secret, data, key.algorithm.digest)
    return hmac.compare_digest(expected[: len(tsig.mac)], tsig.mac)


class AnswerVerifier:
    """Verifies each message of the response to a request that we signed."""

    def __init__(self, key: TsigKey, request_mac: bytes) -> None:
        self._key = key
        self._mac = request_mac
        self._is_first = True
        self._unsigned: list[bytes] = []
        """The unsigned messages since the last signature. The next signature must cover them."""

    @property
    def is_complete(self) -> bool:
        """True if every message so far is covered by a signature."""
        return not self._is_first and not self._unsigned

    def verify(self, message_untrusted: bytes, now_s: int, *, in_stream: bool = False) -> TsigError:
        """Verify the next message, and return `TsigError.NONE` if its signature and time are valid.

        With `in_stream`, up to `TSIG_UNSIGNED` consecutive messages after the first may be unsigned
        (RFC 8945 §5.3.1). The caller must then check `is_complete` after the last message.

        Raises `DnsWireError` if the message is malformed.
        """
        tsig = read_tsig(message_untrusted)
        if tsig is None:
            if not in_stream or self._is_first or len(self._unsigned) == TSIG_UNSIGNED:
                return TsigError.BADSIG
            self._unsigned.append(message_untrusted)
            return TsigError.NONE
        if tsig.name != self._key.name or tsig.algorithm != self._key.algorithm.wire:
            return TsigError.BADKEY
        prefix = b"".join((_with_length(self._mac), *self._unsigned))
        if not _mac_matches(self._key, message_untrusted, tsig, prefix, is_first=self._is_first):
            return TsigError.BADSIG
        if abs(now_s - tsig.time_s) > tsig.fudge_s:
            return TsigError.BADTIME
        self._mac = tsig.mac
        self._is_first = False
        self._unsigned.clear()
        return TsigError.NONE
