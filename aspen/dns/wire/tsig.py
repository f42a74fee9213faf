"""TSIG (RFC 8945): messages that are signed with a shared secret.

The TSIG record is the last of a message. Its MAC covers, in this order: the MAC of the request, if this is an
answer; the message without the record; the record's own variables. In an answer of several messages, each MAC
covers the previous one (RFC 8945 §5.3.1). Times are arguments, in seconds since 1970.

A request is checked in the RFC's order: key (BADKEY), MAC (BADSIG), time (BADTIME). Answers to the first two
errors are not signed, because there is no common key. The answer to the third is, so that a client with a
wrong clock can trust it.
"""

from __future__ import annotations

import hashlib
import hmac
import struct
from collections.abc import Callable
from enum import IntEnum
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

from aspen.dns.wire.message import CLASS_ANY, TSIG, Rcode, read_record, section_counts, skip_questions
from aspen.dns.wire.name import HEADER_BYTES, name_from_text, name_to_text, read_name
from aspen.errors import DnsWireError
from aspen.limits import TSIG_ALGORITHM_CHARS, TSIG_FUDGE_S, TSIG_UNSIGNED

_ARCOUNT_AT: Final = 10
_RR_FIXED: Final = struct.Struct(">HHIH")
_TIMES: Final = struct.Struct(">HIH")  # time signed in 48 bits, fudge
_TIME_BYTES: Final = 6
_MAC_SIZE: Final = struct.Struct(">H")
_TAIL: Final = struct.Struct(">HHH")  # original id, error, length of other data
_ERROR_AND_OTHER: Final = struct.Struct(">HH")
_SHORTEST_MAC_BYTES: Final = 10  # RFC 8945 §5.2.2.1, and no less than half of the hash


class TsigError(IntEnum):
    """RFC 8945 §3."""

    NONE = 0
    BADSIG = 16
    BADKEY = 17
    BADTIME = 18
    BADTRUNC = 22


class Algorithm(NamedTuple):
    text: str
    wire: bytes
    """The algorithm's wire name, folded."""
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
        # Where FIPS mode is on, MD5 fails without this flag, and with it the import of this module.
        ("hmac-md5", "hmac-md5.sig-alg.reg.int", partial(hashlib.md5, usedforsecurity=False)),
    )
}
"""By their usual names (RFC 8945 §6). SHA-1 and MD5 are for existing keys."""


def algorithm_name(wire: bytes) -> str:
    """The usual name of an algorithm in a TSIG record, known or not."""
    known = (algorithm.text for algorithm in ALGORITHMS.values() if algorithm.wire == wire)
    return next(known, name_to_text(wire).rstrip(".")[:TSIG_ALGORITHM_CHARS])


class TsigKey(NamedTuple):
    """A key that is shared with a peer. `repr` doesn't show the secret."""

    name: bytes
    """Folded wire name."""
    algorithm: Algorithm
    secret: bytes
    only: tuple[str, ...] = ()
    """What it may change by dynamic update (`aspen.dns.zones.update_rules`); empty: everything."""

    def __repr__(self) -> str:
        return f"TsigKey({self.name!r}, {self.algorithm.text})"


class KnownTsigKeys(Protocol):
    def get(self, name: bytes) -> TsigKey | None:
        """The key of a folded wire name."""
        ...


class TsigRecord(NamedTuple):
    start: int
    """The offset of the record in the message."""
    name: bytes
    """The key's name, folded."""
    algorithm: bytes
    """Folded wire name."""
    time_s: int
    fudge_s: int
    mac: bytes
    original_id: int
    error: int
    other: bytes


def read_tsig(message_untrusted: bytes) -> TsigRecord | None:
    """The TSIG record that ends a message, None if there is none.

    Raises `DnsWireError` carrying FORMERR if the message doesn't parse, or has a TSIG record that
    is not alone, not last, or not of its form (RFC 8945 §5.2).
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
            raise DnsWireError("a TSIG record that isn't the last of the additional section")
        if record.rrclass != CLASS_ANY or record.ttl:
            raise DnsWireError("a TSIG record is of class ANY and has no TTL")
        if offset != len(message):
            raise DnsWireError("bytes after the end of the message")
        return _read_rdata(message, start, record.owner.lower(), record.rdata_start, offset)
    return None


def _read_rdata(message: bytes, start: int, name: bytes, rdata_start: int, end: int) -> TsigRecord:
    algorithm, offset = read_name(message, rdata_start)
    try:
        high, low, fudge_s = _TIMES.unpack_from(message, offset)
        offset += _TIMES.size
        (size,) = _MAC_SIZE.unpack_from(message, offset)
        offset += _MAC_SIZE.size
        mac = message[offset : offset + size]
        offset += size
        original_id, error, other_bytes = _TAIL.unpack_from(message, offset)
    except struct.error:
        raise DnsWireError("a TSIG record runs past its end") from None
    offset += _TAIL.size
    if offset + other_bytes != end:
        raise DnsWireError("a TSIG record of another length than its fields")
    time_s, other = high << 32 | low, message[offset:end]
    return TsigRecord(start, name, algorithm.lower(), time_s, fudge_s, mac, original_id, error, other)


def unsigned_form(message: bytes, tsig: TsigRecord) -> bytes:
    """The message as it was before the record was added: what its MAC covers (RFC 8945 §4.3.2)."""
    return tsig.original_id.to_bytes(2, "big") + _recounted(message[: tsig.start], -1)[2:]


def _recounted(message: bytes, more: int) -> bytes:
    """The message with a header that counts `more` additional records."""
    count = int.from_bytes(message[_ARCOUNT_AT:HEADER_BYTES], "big") + more
    return message[:_ARCOUNT_AT] + count.to_bytes(2, "big") + message[HEADER_BYTES:]


def _times(time_s: int, fudge_s: int) -> bytes:
    return _TIMES.pack(time_s >> 32 & 0xFFFF, time_s & 0xFFFFFFFF, fudge_s)


def _variables(key: TsigKey, times: bytes, error: int, other: bytes) -> bytes:
    """RFC 8945 §4.3.3."""
    owner = key.name + CLASS_ANY.to_bytes(2, "big") + bytes(4)  # with class and TTL
    return owner + key.algorithm.wire + times + _ERROR_AND_OTHER.pack(error, len(other)) + other


def _with_length(mac: bytes) -> bytes:
    return _MAC_SIZE.pack(len(mac)) + mac if mac else b""


def _append(
    message: bytes, name: bytes, algorithm: bytes, times: bytes, mac: bytes, error: int, other: bytes
) -> bytes:
    """The message with a TSIG record at its end. The message's id is the record's original id."""
    tail = message[:2] + _ERROR_AND_OTHER.pack(error, len(other)) + other
    rdata = algorithm + times + _MAC_SIZE.pack(len(mac)) + mac + tail
    return _recounted(message, 1) + name + _RR_FIXED.pack(TSIG, CLASS_ANY, 0, len(rdata)) + rdata


class TsigSigner:
    """Signs a request, or all messages of an answer."""

    def __init__(self, key: TsigKey, request_mac: bytes = b"") -> None:
        """For an answer, `request_mac` is the MAC of the request."""
        self.key = key
        self.mac = request_mac
        """The MAC of the last signed message."""
        self._first = True

    @property
    def room(self) -> int:
        """The maximum number of octets that a signature adds."""
        algorithm = self.key.algorithm
        fixed = _RR_FIXED.size + _TIMES.size + _MAC_SIZE.size + _TAIL.size + _TIME_BYTES
        return len(self.key.name) + fixed + len(algorithm.wire) + algorithm.mac_bytes

    def sign(
        self, message: bytes, now_s: int, error: int = TsigError.NONE, request: TsigRecord | None = None
    ) -> bytes:
        """The message signed. For BADTIME, `request` is the one whose time was wrong: its time is
        signed, and ours told beside (RFC 8945 §5.2.3)."""
        other = b""
        times = _times(now_s, TSIG_FUDGE_S)
        if request is not None:
            times, other = _times(request.time_s, request.fudge_s), now_s.to_bytes(_TIME_BYTES, "big")
        covered = times if not self._first else _variables(self.key, times, error, other)
        algorithm = self.key.algorithm
        self.mac = hmac.digest(self.key.secret, _with_length(self.mac) + message + covered, algorithm.digest)
        self._first = False
        return _append(message, self.key.name, algorithm.wire, times, self.mac, error, other)


class TsigRefusal(NamedTuple):
    """The error of a signed request, and how its answer is signed."""

    error: TsigError
    tsig: TsigRecord
    signer: TsigSigner | None
    """Signs the answer; None for an answer without a MAC."""
    key_algorithm: Algorithm | None = None
    """The key's own, if the request was signed by another."""

    @property
    def rcode(self) -> Rcode:
        return Rcode.NOTAUTH

    def reply(self, message: bytes, now_s: int) -> bytes:
        """The answer `message` with a TSIG record that contains the error."""
        if self.signer is not None:
            return self.signer.sign(message, now_s, self.error, self.tsig)
        times = _times(now_s, self.tsig.fudge_s)
        return _append(message, self.tsig.name, self.tsig.algorithm, times, b"", self.error, b"")


def verify_request(
    message: bytes, tsig: TsigRecord, keys: KnownTsigKeys, now_s: int
) -> TsigSigner | TsigRefusal:
    """Check a request's TSIG record (RFC 8945 §5.2). Returns the signer of the answer, or the error.

    Raises `DnsWireError` with FORMERR if the MAC has a forbidden size.
    """
    key = keys.get(tsig.name)
    if key is None:
        return TsigRefusal(TsigError.BADKEY, tsig, None)
    if key.algorithm.wire != tsig.algorithm:
        return TsigRefusal(TsigError.BADKEY, tsig, None, key.algorithm)
    if not _mac_matches(key, message, tsig, b"", first=True):
        return TsigRefusal(TsigError.BADSIG, tsig, None)
    signer = TsigSigner(key, tsig.mac)
    if abs(now_s - tsig.time_s) > tsig.fudge_s:
        return TsigRefusal(TsigError.BADTIME, tsig, signer)
    return signer


def _mac_matches(key: TsigKey, message: bytes, tsig: TsigRecord, before: bytes, *, first: bool) -> bool:
    """Whether the MAC is that of `key`. It also covers what came `before`. One that was truncated within the
    RFC's bounds is good.

    Raises `DnsWireError` for one outside them (RFC 8945 §5.2.2.1).
    """
    full = key.algorithm.mac_bytes
    if not max(_SHORTEST_MAC_BYTES, full // 2) <= len(tsig.mac) <= full:
        if tsig.mac:
            raise DnsWireError("a MAC of a size that isn't allowed")
        return False
    times = _times(tsig.time_s, tsig.fudge_s)
    covered = _variables(key, times, tsig.error, tsig.other) if first else times
    data = before + unsigned_form(message, tsig) + covered
    expected = hmac.digest(key.secret, data, key.algorithm.digest)
    return hmac.compare_digest(expected[: len(tsig.mac)], tsig.mac)


class AnswerVerifier:
    """Verifies the messages of an answer to a request that this node has signed."""

    def __init__(self, key: TsigKey, request_mac: bytes) -> None:
        self._key = key
        self._mac = request_mac
        self._first = True
        self._unsigned: list[bytes] = []
        """The messages since the last signature, which the next one covers."""

    @property
    def is_complete(self) -> bool:
        """Whether all messages so far are covered by a signature."""
        return not self._first and not self._unsigned

    def verify(self, message_untrusted: bytes, now_s: int, *, in_stream: bool = False) -> TsigError:
        """Verify the next message. Returns `TsigError.NONE` if signature and time are valid.

        `in_stream`: after the first message, up to `TSIG_UNSIGNED` may be unsigned until the next signature,
        which covers them (RFC 8945 §5.3.1). Check `is_complete` at the end.

        Raises `DnsWireError` if the message is malformed.
        """
        tsig = read_tsig(message_untrusted)
        if tsig is None:
            if not in_stream or self._first or len(self._unsigned) == TSIG_UNSIGNED:
                return TsigError.BADSIG
            self._unsigned.append(message_untrusted)
            return TsigError.NONE
        if tsig.name != self._key.name or tsig.algorithm != self._key.algorithm.wire:
            return TsigError.BADKEY
        before = b"".join((_with_length(self._mac), *self._unsigned))
        if not _mac_matches(self._key, message_untrusted, tsig, before, first=self._first):
            return TsigError.BADSIG
        if abs(now_s - tsig.time_s) > tsig.fudge_s:
            return TsigError.BADTIME
        self._mac = tsig.mac
        self._first = False
        self._unsigned.clear()
        return TsigError.NONE
