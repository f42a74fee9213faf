"""DNS cookies (RFC 7873, RFC 9018), which prove that a client's source address isn't spoofed.

The client sends a *client cookie* of eight bytes. The server replies with a *server cookie*, which contains a
MAC over the client cookie, a timestamp and the client's address. A client that echoes the server cookie must
have received a reply at that address. All cluster members share the secret, so they accept each other's
cookies::

    server cookie:  version (1) | reserved (3) | timestamp (4) | SipHash-2-4 (8)

The cache and the pipeline ignore the cookie, which is added to their reply afterwards. Queries that differ
only in their cookie can therefore share a cached reply.

Secrets are rotated as described in RFC 9018 §5. All members accept the next secret before any member signs
with it. After a rotation, they keep accepting the previous secret for as long as its cookies are valid.
"""

from __future__ import annotations

import hmac
import struct
from enum import IntEnum
from typing import Final

from nacl._sodium import ffi, lib

from aspen.base.native import mypyc_attr
from aspen.dns.wire.cookie_secrets import CookieSecrets
from aspen.dns.wire.message import (
    ARCOUNT_LOW_OFFSET,
    ARCOUNT_OFFSET,
    FLAG_QR,
    FLAG_TC,
    FLAGS_OFFSET,
    ID_BYTES,
    OPCODE_MASK,
    OPT_DO_BIT,
    OPT_FIXED_BYTES,
    OPT_FLAGS_OFFSET,
    OPT_PAYLOAD_SIZE_OFFSET,
    QDCOUNT_OFFSET,
    QUESTION_FIXED_BYTES,
    RDLENGTH_BYTES,
    Edns,
    Query,
    Rcode,
    add_option,
    find_opt,
    find_option,
    opt_record,
    read_u16,
    reply_header,
)
from aspen.dns.wire.name import HEADER_BYTES, read_name, skip_name
from aspen.errors import DnsWireError

# The lifetime of a server cookie (RFC 9018 §4.3).
_DNS_COOKIE_LIFE_S: Final = 3_600
# A cookie's timestamp may be this far in the future, to allow for clock skew between members.
_DNS_COOKIE_FUTURE_S: Final = 300
# A client whose cookie is older than this gets a new one.
_DNS_COOKIE_RENEW_S: Final = 1_800
# Each UDP worker caches this many verified cookies, which takes 3 MB.
DNS_COOKIE_CACHE_ENTRIES: Final = 16_384
assert _DNS_COOKIE_RENEW_S < _DNS_COOKIE_LIFE_S


COOKIE_OPTION: Final = 10
CLIENT_BYTES: Final = 8
SERVER_BYTES: Final = 16
_OPTION_HEAD_BYTES: Final = 4  # An option starts with a 16-bit code and a 16-bit length.
REPLY_OPTION_BYTES: Final = _OPTION_HEAD_BYTES + CLIENT_BYTES + SERVER_BYTES
"""The size of the cookie option in a reply."""

# The allowed size of an option that contains both a client and a server cookie (RFC 7873 §4).
_MIN_FULL_COOKIE_BYTES: Final = CLIENT_BYTES + 8
_MAX_FULL_COOKIE_BYTES: Final = CLIENT_BYTES + 32

# The fields of our server cookies (RFC 9018 §4).
_VERSION: Final = b"\x01\x00\x00\x00"  # Version 1 and the three reserved bytes.
_TIMESTAMP_OFFSET: Final = 4
_DIGEST_OFFSET: Final = 8
_DIGEST_BYTES: Final = 8
_TIMESTAMP_MASK: Final = 0xFFFFFFFF
_TIMESTAMP_HALF_RANGE: Final = 0x80000000

_REPLY_OPTION_HEAD: Final = struct.pack(">HH", COOKIE_OPTION, CLIENT_BYTES + SERVER_BYTES)
# The RDLENGTH and option header of an OPT record whose only option is our cookie.
_COOKIE_ONLY_RDATA_HEAD: Final = REPLY_OPTION_BYTES.to_bytes(2, "big") + _REPLY_OPTION_HEAD
_OPT_PREFIX: Final = b"\x00\x00\x29"  # The root name and the type OPT.
_ZERO_RDLENGTH: Final = b"\x00\x00"
_THREE_ZERO_COUNTS: Final = bytes(6)
_QUESTION_AND_OPT_COUNTS: Final = struct.pack(">HHHH", 1, 0, 0, 1)
_QUERY_MASK: Final = FLAG_QR | OPCODE_MASK
_siphash24: Final = lib.crypto_shorthash_siphash24


class CookieStatus(IntEnum):
    """The result of validating a query's cookie."""

    NEW = 0
    """The query has only a client cookie."""
    GOOD = 1
    """The server cookie is valid."""
    BAD = 2
    """The server cookie is invalid or has expired, and is treated as absent (RFC 7873 §5.2.3)."""


# These aliases avoid an enum attribute lookup on the hot path.
_NEW: Final = CookieStatus.NEW
_GOOD: Final = CookieStatus.GOOD


@mypyc_attr(acyclic=True, free_list_len=1)
class Cookie:
    """A query's cookie, after its validation."""

    def __init__(
        self, status: CookieStatus, value: bytes, udp_bytes: int, reply: bytes | None = None
    ) -> None:
        self.status = status
        self.value = value
        """The client and server cookie to send in the reply."""
        self.udp_bytes = udp_bytes
        """The client's advertised UDP payload size."""
        self.reply = reply
        """The complete reply, if the cookie determines it and no lookup is needed."""


class CookieMaker:
    """Creates and validates server cookies with the cluster's secrets. This class is not thread-safe."""

    def __init__(self, secrets: CookieSecrets) -> None:
        self.secrets = secrets
        # We call libsodium directly and reuse one output buffer. PyNaCl's wrapper takes five times as long,
        # because it allocates a buffer and checks lengths on each call, and this runs for every query.
        self._digest = ffi.new("unsigned char[]", _DIGEST_BYTES)
        self._digest_buffer = ffi.buffer(self._digest, _DIGEST_BYTES)
        self._current = secrets.current
        self._accepted_secrets = tuple(filter(None, (secrets.current, secrets.previous, secrets.next)))
        self._verified_until: dict[bytes, int] = {}
        """The time until which each verified cookie needs no new check, by cookie and client address.

        This cache is effective because a resolver sends the same cookie with every query.
        """

    def _siphash24(self, data: bytes, secret: bytes) -> bytes:
        _siphash24(self._digest, data, len(data), secret)
        digest: bytes = self._digest_buffer[:]
        return digest

    def make(self, client_cookie: bytes, address: bytes, now_s: int) -> bytes:
        """Create the server cookie for a client cookie and a packed client address (RFC 9018 §4)."""
        head = _VERSION + (now_s & _TIMESTAMP_MASK).to_bytes(4, "big")
        return head + self._siphash24(client_cookie + head + address, self._current)

    def validate(
        self, client_cookie: bytes, server_cookie: bytes, address: bytes, now_s: int
    ) -> tuple[CookieStatus, bytes]:
        """Validate a query's cookie, and return the result and the server cookie for the reply.

        A valid, recent cookie is echoed. In all other cases, the client gets a new one (RFC 9018 §4.3).
        """
        if not server_cookie:
            return _NEW, self.make(client_cookie, address, now_s)
        cache_key = client_cookie + server_cookie + address
        if len(server_cookie) == SERVER_BYTES and now_s < self._verified_until.get(cache_key, 0):
            return _GOOD, server_cookie
        age = _age_s(server_cookie, now_s)
        if age is not None:
            head = server_cookie[:_DIGEST_OFFSET]
            data = client_cookie + head + address
            for secret in self._accepted_secrets:
                if hmac.compare_digest(self._siphash24(data, secret), server_cookie[_DIGEST_OFFSET:]):
                    # Echo the cookie only if it is recent and its reserved bytes are zero. We must accept
                    # nonzero reserved bytes, but must not send them (RFC 9018 §4.2).
                    is_recent = age < _DNS_COOKIE_RENEW_S and secret is self._current
                    if is_recent and head.startswith(_VERSION):
                        if len(self._verified_until) >= DNS_COOKIE_CACHE_ENTRIES:
                            self._verified_until.clear()
                        self._verified_until[cache_key] = now_s - age + _DNS_COOKIE_RENEW_S
                        return CookieStatus.GOOD, server_cookie
                    return CookieStatus.GOOD, self.make(client_cookie, address, now_s)
        return CookieStatus.BAD, self.make(client_cookie, address, now_s)


def _age_s(server_cookie: bytes, now_s: int) -> int | None:
    """Return a server cookie's age, or None if its format is unknown or its timestamp is out of range."""
    if len(server_cookie) != SERVER_BYTES or server_cookie[0] != _VERSION[0]:
        return None
    # Use serial number arithmetic (RFC 1982), because the 32-bit timestamp wraps around in 2106.
    timestamp = int.from_bytes(server_cookie[_TIMESTAMP_OFFSET:_DIGEST_OFFSET], "big")
    age = ((now_s - timestamp + _TIMESTAMP_HALF_RANGE) & _TIMESTAMP_MASK) - _TIMESTAMP_HALF_RANGE
    return age if -_DNS_COOKIE_FUTURE_S <= age <= _DNS_COOKIE_LIFE_S else None


def _find_cookie(message: bytes, query: Query | None) -> tuple[bytes | None, int]:
    """Return the data of a standard query's cookie option, if it has one, and its UDP payload size."""
    if query is not None:
        return (None, 0) if query.edns is None else (query.edns.option(COOKIE_OPTION), query.edns.udp_bytes)
    if len(message) < HEADER_BYTES or message[FLAGS_OFFSET] & _QUERY_MASK or not message[ARCOUNT_LOW_OFFSET]:
        return None, 0
    opt_start, opt_end, is_signed = find_opt(message)
    if not opt_start or is_signed:
        return None, 0
    cookie = find_option(message[opt_start + OPT_FIXED_BYTES : opt_end], COOKIE_OPTION)
    return cookie, read_u16(message, opt_start + OPT_PAYLOAD_SIZE_OFFSET)


def may_have_cookie(query: Query | None) -> bool:
    """Return False if `extract_cookie` is certain to find nothing. `query` is the same as there."""
    return query is None or (query.edns is not None and query.edns.has_option(COOKIE_OPTION))


def extract_cookie(
    query_untrusted: bytes,
    address: bytes,
    now_s: int,
    maker: CookieMaker,
    parsed: Query | None = None,
    *,
    required: bool = False,
) -> Cookie | None:
    """Validate the cookie of a query from `address`. `parsed` is the result of `parse_ordinary_query`.

    Return None if the message has no cookie, is malformed, or is not a standard query. Messages signed with
    TSIG (RFC 8945) are also left alone, because the signature covers the cookie.

    If `required` is set, a query with a cookie but without a valid server cookie gets BADCOOKIE
    (RFC 7873 §5.2.3). Raises `DnsWireError` if the cookie has an invalid length (RFC 7873 §4).
    """
    query = query_untrusted
    cookie, udp_bytes = _find_cookie(query, parsed)
    if cookie is None:
        return None
    if len(cookie) != CLIENT_BYTES and not _MIN_FULL_COOKIE_BYTES <= len(cookie) <= _MAX_FULL_COOKIE_BYTES:
        raise DnsWireError("a cookie must be 8 bytes or 16 to 40 bytes long")
    client_cookie = cookie[:CLIENT_BYTES]
    status, server_cookie = maker.validate(client_cookie, cookie[CLIENT_BYTES:], address, now_s)
    value = client_cookie + server_cookie

    # A query without a question only requests a server cookie (RFC 7873 §5.4). Testing the low byte of
    # QDCOUNT first avoids the cost of a slice for ordinary queries.
    if not query[QDCOUNT_OFFSET + 1] and query[QDCOUNT_OFFSET:ARCOUNT_OFFSET] == _THREE_ZERO_COUNTS:
        rcode = Rcode.BADCOOKIE if status is CookieStatus.BAD else Rcode.NOERROR
        return Cookie(status, value, udp_bytes, cookie_only_reply(query, value, rcode))
    if required and status is not _GOOD:
        return Cookie(status, value, udp_bytes, cookie_only_reply(query, value))
    return Cookie(status, value, udp_bytes)


def add_cookie(reply: bytes, cookie: bytes, limit: int) -> bytes:
    """Add a cookie to a reply that has an OPT record (see `add_option`).

    If the result would exceed `limit`, the reply's records are dropped and TC is set.
    """
    if len(reply) + REPLY_OPTION_BYTES > limit:
        reply = without_records(reply)
    # The reply to a query with a cookie normally ends with an empty OPT record, which saves searching for it.
    owner_and_type = reply[-OPT_FIXED_BYTES : OPT_PAYLOAD_SIZE_OFFSET - OPT_FIXED_BYTES]
    if owner_and_type == _OPT_PREFIX and reply.endswith(_ZERO_RDLENGTH) and reply[ARCOUNT_LOW_OFFSET]:
        return b"%b%b%b" % (reply[:-RDLENGTH_BYTES], _COOKIE_ONLY_RDATA_HEAD, cookie)
    return add_option(reply, _REPLY_OPTION_HEAD + cookie)


def without_records(reply: bytes) -> bytes:
    """Set TC in a reply that has an OPT record, and drop its other records and its options."""
    opt_start, _, _ = find_opt(reply)
    flags = bytes((reply[FLAGS_OFFSET] | FLAG_TC, reply[FLAGS_OFFSET + 1]))
    question = reply[HEADER_BYTES : skip_name(reply, HEADER_BYTES) + QUESTION_FIXED_BYTES]
    empty_opt = reply[opt_start : opt_start + OPT_FIXED_BYTES - RDLENGTH_BYTES] + _ZERO_RDLENGTH
    return reply[:ID_BYTES] + flags + _QUESTION_AND_OPT_COUNTS + question + empty_opt


def cookie_only_reply(query: bytes, cookie: bytes, rcode: Rcode = Rcode.BADCOOKIE) -> bytes:
    """Build a reply that contains only the question and the cookie. The query must have an OPT record."""
    opt_start, _, _ = find_opt(query)
    dnssec_ok = bool(query[opt_start + OPT_FLAGS_OFFSET] & OPT_DO_BIT)
    question_count = query[QDCOUNT_OFFSET + 1]
    question_end = HEADER_BYTES
    if question_count:
        _, name_end = read_name(query, HEADER_BYTES)
        question_end = name_end + QUESTION_FIXED_BYTES
    edns = Edns(udp_bytes=0, version=0, dnssec_ok=dnssec_ok)
    opt = opt_record(edns, rcode, _REPLY_OPTION_HEAD + cookie)
    return (
        reply_header(query, rcode, counts=(question_count, 0, 0, 1)) + query[HEADER_BYTES:question_end] + opt
    )
