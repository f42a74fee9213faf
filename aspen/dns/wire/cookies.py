"""DNS cookies (RFC 7873, RFC 9018), which show that a client really has its source address.

A client sends eight octets of its choice. The server adds a *server cookie*: a MAC over them, the time and
the client's address. A client that returns it has received a reply at that address. All members have the same
secret, so each accepts the others' cookies.

The cookie is removed from a query before the cache and the pipeline see it, and added to the reply
afterwards. So neither of them deals with cookies, and queries that differ only in their cookie share a cached
reply.

Secrets are replaced as in RFC 9018 §5 for servers that share one: all accept the next secret before one of
them uses it, and the previous one while its cookies are valid.
"""

from __future__ import annotations

import hmac
import struct
from enum import IntEnum
from typing import Final

from nacl._sodium import ffi, lib

from aspen.dns.wire.cookie_secrets import CookieSecrets
from aspen.dns.wire.message import (
    FLAG_QR,
    FLAG_TC,
    OPCODE_MASK,
    OPT_FIXED_BYTES,
    Edns,
    Rcode,
    add_option,
    find_opt,
    opt_record,
    reply_header,
)
from aspen.dns.wire.name import HEADER_BYTES, read_name, skip_name
from aspen.errors import DnsWireError
from aspen.limits import DNS_COOKIE_FUTURE_S, DNS_COOKIE_LIFE_S, DNS_COOKIE_RENEW_S, DNS_COOKIES_PROVEN

COOKIE_OPTION: Final = 10
CLIENT_BYTES: Final = 8
SERVER_BYTES: Final = 16
_DIGEST_BYTES: Final = 8
REPLY_OPTION_BYTES: Final = 4 + CLIENT_BYTES + SERVER_BYTES
"""The size of the cookie option in a reply."""
_SHORTEST_BYTES: Final = CLIENT_BYTES + 8  # of client and server cookie together, RFC 7873 §4
_LONGEST_BYTES: Final = CLIENT_BYTES + 32
_VERSION: Final = b"\x01\x00\x00\x00"  # and three reserved octets, RFC 9018 §4.1, §4.2
_OPTION_HEAD_BYTES: Final = 4
_REPLY_OPTION: Final = struct.pack(">HH", COOKIE_OPTION, CLIENT_BYTES + SERVER_BYTES)
_EMPTY_OPT: Final = b"\x00\x00\x29"
_FULL_OPTIONS: Final = REPLY_OPTION_BYTES.to_bytes(2, "big") + _REPLY_OPTION
_NO_RECORDS: Final = bytes(6)
_QUERY_MASK: Final = FLAG_QR | OPCODE_MASK
_siphash24: Final = lib.crypto_shorthash_siphash24


class Standing(IntEnum):
    """The result of the check of a query's cookie."""

    NEW = 0
    """Only a client cookie."""
    GOOD = 1
    """With a valid server cookie."""
    BAD = 2
    """With an invalid or expired server cookie, which counts as none (RFC 7873 §5.2.3)."""


_NEW: Final = Standing.NEW  # names of their own, as they are needed for nearly every query with a cookie
_GOOD: Final = Standing.GOOD


class Cookie:
    """A query's cookie, removed from the query and checked."""

    def __init__(
        self, standing: Standing, octets: bytes, udp_bytes: int, plain: bytes, reply: bytes | None = None
    ) -> None:
        self.standing = standing
        self.octets = octets
        """Client and server cookie for the reply."""
        self.udp_bytes = udp_bytes
        """The maximum size of a datagram for the client."""
        self.plain = plain
        """The query without the cookie: the pipeline's input."""
        self.reply = reply
        """The whole reply, if the cookie alone decides it."""


class CookieMaker:
    """Makes and checks server cookies with the cluster's secrets. Used by one thread at a time."""

    def __init__(self, secrets: CookieSecrets) -> None:
        self.secrets = secrets
        # libsodium's function itself, as PyNaCl's binding calls it: the binding takes five times as long,
        # for an array made anew and lengths that are right here. In the middle of every query.
        self._digest = ffi.new("unsigned char[]", _DIGEST_BYTES)
        self._digest_octets = ffi.buffer(self._digest, _DIGEST_BYTES)
        self._current = secrets.current
        self._known = tuple(filter(None, (secrets.current, secrets.previous, secrets.next)))
        self._proven: dict[bytes, int] = {}
        """Until when a cookie that was found good needs no second check, by cookie and address. A resolver
        sends the same one with each query."""

    def _siphash24(self, text: bytes, secret: bytes) -> bytes:
        _siphash24(self._digest, text, len(text), secret)
        digest: bytes = self._digest_octets[:]
        return digest

    def make(self, client: bytes, address: bytes, now_s: int) -> bytes:
        """The server cookie for a client cookie from a packed address (RFC 9018 §4)."""
        head = _VERSION + (now_s & 0xFFFFFFFF).to_bytes(4, "big")
        return head + self._siphash24(client + head + address, self._current)

    def judge(self, client: bytes, server: bytes, address: bytes, now_s: int) -> tuple[Standing, bytes]:
        """Check a query's cookie. Returns the result, and the server cookie for the reply: the same one while
        it is recent, else a new one (RFC 9018 §4.3)."""
        if not server:
            return _NEW, self.make(client, address, now_s)
        shown = client + server + address
        if len(server) == SERVER_BYTES and now_s < self._proven.get(shown, 0):
            return _GOOD, server
        age = _age_s(server, now_s)
        if age is not None:
            head = server[:8]
            text = client + head + address
            for secret in self._known:
                if hmac.compare_digest(self._siphash24(text, secret), server[8:]):
                    # Reserved octets are under the MAC, but not ours to repeat (RFC 9018 §4.2).
                    young = age < DNS_COOKIE_RENEW_S and secret is self._current
                    if young and head.startswith(_VERSION):
                        if len(self._proven) >= DNS_COOKIES_PROVEN:
                            self._proven.clear()
                        self._proven[shown] = now_s - age + DNS_COOKIE_RENEW_S
                        return Standing.GOOD, server
                    return Standing.GOOD, self.make(client, address, now_s)
        return Standing.BAD, self.make(client, address, now_s)


def _age_s(server: bytes, now_s: int) -> int | None:
    """The age of a server cookie; None if it has another version, has expired, or is from the future."""
    if len(server) != SERVER_BYTES or server[0] != _VERSION[0]:
        return None
    # Serial number arithmetic (RFC 1982), so that 2106 passes unnoticed.
    age = (now_s - int.from_bytes(server[4:8], "big") + 0x80000000 & 0xFFFFFFFF) - 0x80000000
    return age if -DNS_COOKIE_FUTURE_S <= age <= DNS_COOKIE_LIFE_S else None


def take_cookie(
    query_untrusted: bytes, address: bytes, now_s: int, maker: CookieMaker, *, required: bool = False
) -> Cookie | None:
    """Take the cookie off a query from `address`. None if it has none, or is for the pipeline to judge as it
    stands.

    Signed messages (RFC 8945) stay whole: their cookie is under the signature. `required`: whoever sends a
    cookie, but none of ours that is good, gets BADCOOKIE (RFC 7873 §5.2.3). Raises `DnsWireError` for a
    cookie of a length that RFC 7873 §4 doesn't allow.
    """
    query = query_untrusted
    if len(query) < HEADER_BYTES or query[2] & _QUERY_MASK or not query[11]:
        return None
    opt, end, is_signed = find_opt(query)
    if not opt or is_signed:
        return None
    options = start = opt + OPT_FIXED_BYTES
    while start + _OPTION_HEAD_BYTES <= end:
        stop = start + _OPTION_HEAD_BYTES + (query[start + 2] << 8 | query[start + 3])
        if stop > end:
            return None
        if query[start] == 0 and query[start + 1] == COOKIE_OPTION:
            break
        start = stop
    else:
        return None
    cookie = query[start + _OPTION_HEAD_BYTES : stop]
    if len(cookie) != CLIENT_BYTES and not _SHORTEST_BYTES <= len(cookie) <= _LONGEST_BYTES:
        raise DnsWireError("a cookie is 8 octets, or 16 to 40")
    standing, server = maker.judge(cookie[:CLIENT_BYTES], cookie[CLIENT_BYTES:], address, now_s)
    octets, udp_bytes = cookie[:CLIENT_BYTES] + server, query[opt + 3] << 8 | query[opt + 4]
    if not query[5] and query[4:10] == _NO_RECORDS:  # RFC 7873 §5.4: only the cookie is asked for
        rcode = Rcode.BADCOOKIE if standing is Standing.BAD else Rcode.NOERROR
        return Cookie(standing, octets, udp_bytes, b"", cookie_alone(query, octets, rcode))
    if required and standing is not _GOOD:
        return Cookie(standing, octets, udp_bytes, b"", cookie_alone(query, octets))
    if start == options and stop == len(query):  # nothing else, as nearly always
        return Cookie(standing, octets, udp_bytes, query[: options - 2] + b"\x00\x00")
    size = end - options - (stop - start)
    plain = query[: options - 2] + size.to_bytes(2, "big") + query[options:start] + query[stop:]
    return Cookie(standing, octets, udp_bytes, plain)


def add_cookie(reply: bytes, cookie: bytes, limit: int) -> bytes:
    """The reply with a cookie, if it has an OPT record (`add_option`). One that would become longer than
    `limit` loses its answer, under TC."""
    if len(reply) + REPLY_OPTION_BYTES > limit:
        opt, _, _ = find_opt(reply)
        question = reply[HEADER_BYTES : skip_name(reply, HEADER_BYTES) + 4]
        head = reply[:2] + bytes((reply[2] | FLAG_TC, reply[3])) + b"\x00\x01" + bytes(4) + b"\x00\x01"
        reply = head + question + reply[opt : opt + OPT_FIXED_BYTES - 2] + b"\x00\x00"
    if reply[-OPT_FIXED_BYTES:-8] == _EMPTY_OPT and reply.endswith(b"\x00\x00") and reply[11]:
        # Whoever has a cookie has an OPT record, so that is it: no need to look for it.
        return reply[:-2] + _FULL_OPTIONS + cookie
    return add_option(reply, _REPLY_OPTION + cookie)


def cookie_alone(query: bytes, cookie: bytes, rcode: Rcode = Rcode.BADCOOKIE) -> bytes:
    """A reply of question and OPT alone, to a query that has an OPT record."""
    opt, _, _ = find_opt(query)
    dnssec_ok = bool(query[opt + 7] & 0x80)  # echoed
    questions = query[5]
    end = read_name(query, HEADER_BYTES)[1] + 4 if questions else HEADER_BYTES
    edns = opt_record(Edns(0, 0, dnssec_ok), rcode, _REPLY_OPTION + cookie)
    return reply_header(query, rcode, counts=(questions, 0, 0, 1)) + query[HEADER_BYTES:end] + edns
