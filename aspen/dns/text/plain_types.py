"""Fast parsers and formatters for the most common record types, which bypass dnspython.

A function returns None for data that it doesn't handle. The caller, `aspen.dns.text.presentation`, then falls
back to dnspython. A function may also raise an exception if the data is malformed.
"""

from __future__ import annotations

import ipaddress
import re
import struct
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from aspen.dns.text.tokens import decode_word, is_quoted, parse_name, quote_string
from aspen.dns.wire.message import AAAA, CNAME, DNAME, DS, MX, NS, SRV, TXT, A
from aspen.dns.wire.name import name_to_text, read_rdata_name
from aspen.dns.wire.rdata import character_strings


def _read_a(words: Sequence[str], _: bytes) -> bytes | None:
    return _read_ipv4(words[0]) if len(words) == 1 else None


def _read_aaaa(words: Sequence[str], _: bytes) -> bytes | None:
    return _read_ipv6(words[0]) if len(words) == 1 else None


def _read_ipv4(text: str) -> bytes | None:
    address = 0
    octet_count = 0
    octet = 0
    digit_count = 0
    for code in text.encode("ascii", "replace") + b".":
        if code == ord(".") and digit_count and octet_count < _IPV4_BYTES:
            address = address << 8 | octet
            octet_count += 1
            octet = digit_count = 0
            continue
        digit = _digit_value(code)
        has_leading_zero = digit_count > 0 and octet == 0
        octet = 10 * octet + digit
        digit_count += 1
        if digit > 9 or octet > 255 or has_leading_zero:
            return None
    return address.to_bytes(_IPV4_BYTES, "big") if octet_count == _IPV4_BYTES else None


def _read_ipv6(text: str) -> bytes | None:
    if "." in text:  # The last two groups may be written as an IPv4 address (RFC 4291 §2.2).
        groups, _, dotted = text.rpartition(":")
        ipv4 = _read_ipv4(dotted)
        if ipv4 is None:
            return None
        text = f"{groups}:{ipv4[:2].hex()}:{ipv4[2:].hex()}"
    before, gap, after = text.partition("::")
    head = _read_hex_groups(before)
    tail = _read_hex_groups(after)
    if head is None or tail is None:
        return None
    missing_bytes = _IPV6_BYTES - len(head) - len(tail)
    is_complete = missing_bytes > 0 if gap else missing_bytes == 0
    return head + bytes(missing_bytes) + tail if is_complete else None


def _read_hex_groups(text: str) -> bytes | None:
    if not text:
        return b""
    groups = b""
    group = 0
    digit_count = 0
    for code in text.encode("ascii", "replace") + b":":
        if code == ord(":") and digit_count and len(groups) < _IPV6_BYTES:
            groups = groups + group.to_bytes(2, "big")
            group = digit_count = 0
            continue
        digit = _digit_value(code)
        group = 16 * group + digit
        digit_count += 1
        if digit == _NO_DIGIT or digit_count > 4:
            return None
    return groups


def _digit_value(code: int) -> int:
    """Read a hexadecimal digit. Once compiled, this is much faster than `int` or a regular expression."""
    if ord("0") <= code <= ord("9"):
        return code - ord("0")
    if ord("a") <= code <= ord("f"):
        return code - ord("a") + 10
    if ord("A") <= code <= ord("F"):
        return code - ord("A") + 10
    return _NO_DIGIT


def _read_numbers_and_name(words: Sequence[str], origin: bytes, number_count: int) -> bytes | None:
    """Parse `number_count` 16-bit integers followed by a domain name, as in MX and SRV records."""
    if len(words) != number_count + 1 or is_quoted(words[number_count]):
        return None
    parts = []
    for word in words[:number_count]:
        if not (_NUMBER.fullmatch(word) and int(word) < 65_536):
            return None
        parts.append(int(word).to_bytes(2, "big"))
    return b"".join(parts) + parse_name(words[number_count], origin)


def _read_ds(words: Sequence[str], _: bytes) -> bytes | None:
    if len(words) != 4 or not all(map(_NUMBER.fullmatch, words[:3])):
        return None
    key_tag, algorithm, digest_type = map(int, words[:3])
    if key_tag > 65_535 or algorithm > 255:
        return None
    # An unknown digest type gets the length 0, which no word has, so the record is left to dnspython.
    hex_digits = 2 * _DIGEST_BYTES.get(digest_type, 0)
    if len(words[3]) != hex_digits:
        return None
    try:
        return _DS_HEADER.pack(key_tag, algorithm, digest_type) + bytes.fromhex(words[3])
    except ValueError:
        return None


def _read_texts(words: Sequence[str], _: bytes) -> bytes | None:
    if not words or any('"' in word and not is_quoted(word) for word in words):
        return None
    # A string longer than 255 bytes is split into several, as Knot does.
    return b"".join([character_strings(decode_word(word)) for word in words])


def _write_numbers_and_name(rdata: bytes, number_count: int) -> str:
    start = 2 * number_count
    name, end = read_rdata_name(rdata, start)
    if end != len(rdata):
        raise ValueError
    words = [str(rdata[offset] << 8 | rdata[offset + 1]) for offset in range(0, start, 2)]
    return " ".join((*words, name_to_text(name)))


def _write_ds(rdata: bytes) -> str | None:
    key_tag, algorithm, digest_type = _DS_HEADER.unpack_from(rdata)
    digest_bytes = _DIGEST_BYTES.get(digest_type)
    if digest_bytes is None or len(rdata) != _DS_HEADER.size + digest_bytes:
        return None
    return f"{key_tag} {algorithm} {digest_type} {rdata[_DS_HEADER.size :].hex().upper()}"


def _write_a(rdata: bytes) -> str | None:
    return ".".join([_DECIMALS[octet] for octet in rdata]) if len(rdata) == 4 else None


def _write_aaaa(rdata: bytes) -> str:
    """Format an address as `ipaddress` does (RFC 5952 §4), but several times faster."""
    if len(rdata) != _IPV6_BYTES or rdata.startswith(_IPV4_MAPPED):
        return str(ipaddress.IPv6Address(rdata))
    text = ":".join([group.lstrip("0") or "0" for group in rdata.hex(":", 2).split(":")])
    delimited = f":{text}:"
    for zeros in _ZERO_RUNS:
        if zeros in delimited:
            before, _, after = delimited.partition(zeros)
            return f"{before[1:]}::{after[:-1]}"
    return text


def _write_texts(rdata: bytes) -> str:
    texts: list[str] = []
    offset = 0
    # TXT data must contain at least one string, so the loop runs at least once. Reading the first length
    # byte then raises IndexError if the RDATA is empty.
    while offset < len(rdata) or not texts:
        end = offset + 1 + rdata[offset]
        texts.append(quote_string(rdata[offset + 1 : end]))
        offset = end
    if offset != len(rdata):
        raise ValueError
    return " ".join(texts)


_DECIMALS: Final = [str(octet) for octet in range(256)]
_NO_DIGIT: Final = 16
_IPV4_BYTES: Final = 4
_IPV6_BYTES: Final = 16
_IPV4_MAPPED: Final = bytes(10) + b"\xff\xff"
_ZERO_RUNS: Final = [":" + "0:" * groups for groups in range(8, 1, -1)]
"""What `::` can stand for, longest first."""
_PTR: Final = 12
_SPF: Final = 99
_NUMBER: Final = re.compile("[0-9]{1,5}")  # The length is limited because `int` rejects very long numbers.
_DS_HEADER: Final = struct.Struct(">HBB")
"""The key tag, algorithm and digest type of a DS record."""
_DIGEST_BYTES: Final = {1: 20, 2: 32, 4: 48}
"""The length of each DS digest type: SHA-1, SHA-256 and SHA-384."""
_NUMBERS_BEFORE_NAME: Final = {NS: 0, CNAME: 0, _PTR: 0, MX: 1, SRV: 3, DNAME: 0}
"""For types that end with a domain name, the number of 16-bit integers that precede the name."""
PLAIN_READERS: Final[dict[int, Callable[[Sequence[str], bytes], bytes | None]]] = {
    A: _read_a,
    TXT: _read_texts,
    AAAA: _read_aaaa,
    _SPF: _read_texts,
    DS: _read_ds,
    **{
        rrtype: partial(_read_numbers_and_name, number_count=number_count)
        for rrtype, number_count in _NUMBERS_BEFORE_NAME.items()
    },
}
PLAIN_WRITERS: Final[dict[int, Callable[[bytes], str | None]]] = {
    A: _write_a,
    TXT: _write_texts,
    AAAA: _write_aaaa,
    DS: _write_ds,
    **{
        rrtype: partial(_write_numbers_and_name, number_count=number_count)
        for rrtype, number_count in _NUMBERS_BEFORE_NAME.items()
    },
}
