"""The most frequent record types as text, and back, without dnspython.

Readers and writers return None for unusual or invalid data, which `presentation` then passes to dnspython.
"""

from __future__ import annotations

import ipaddress
import re
import struct
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from aspen.dns.text.tokens import is_quoted, octets_of, parse_name, quote_string
from aspen.dns.wire.name import name_to_text, read_rdata_name
from aspen.dns.wire.rdata import character_strings


def _read_a(words: Sequence[str], _: bytes) -> bytes | None:
    try:
        return ipaddress.IPv4Address(words[0]).packed if len(words) == 1 else None
    except ValueError:
        return None


def _read_aaaa(words: Sequence[str], _: bytes) -> bytes | None:
    try:
        return ipaddress.IPv6Address(words[0]).packed if len(words) == 1 and "%" not in words[0] else None
    except ValueError:
        return None


def _read_numbers_and_name(words: Sequence[str], origin: bytes, numbers: int) -> bytes | None:
    if len(words) != numbers + 1 or is_quoted(words[numbers]):
        return None
    parts = []
    for word in words[:numbers]:
        if not (_NUMBER.fullmatch(word) and int(word) < 65_536):
            return None
        parts.append(int(word).to_bytes(2, "big"))
    return b"".join(parts) + parse_name(words[numbers], origin)


def _read_ds(words: Sequence[str], _: bytes) -> bytes | None:
    if len(words) != 4 or not all(map(_NUMBER.fullmatch, words[:3])):
        return None
    key_tag, algorithm, digest_type = map(int, words[:3])
    if key_tag > 65_535 or algorithm > 255 or len(words[3]) != 2 * _DIGEST_BYTES.get(digest_type, 0):
        return None
    try:
        return _DS.pack(key_tag, algorithm, digest_type) + bytes.fromhex(words[3])
    except ValueError:
        return None


def _read_texts(words: Sequence[str], _: bytes) -> bytes | None:
    if not words or any('"' in word and not is_quoted(word) for word in words):
        return None
    return b"".join([character_strings(octets_of(word)) for word in words])  # Knot splits long ones, too


def _write_numbers_and_name(rdata: bytes, numbers: int) -> str:
    start = 2 * numbers
    name, end = read_rdata_name(rdata, start)
    if end != len(rdata):
        raise ValueError
    words = [str(rdata[at] << 8 | rdata[at + 1]) for at in range(0, start, 2)]
    return " ".join((*words, name_to_text(name)))


def _write_ds(rdata: bytes) -> str | None:
    key_tag, algorithm, digest_type = _DS.unpack_from(rdata)
    if len(rdata) != _DS.size + _DIGEST_BYTES.get(digest_type, -1):
        return None
    return f"{key_tag} {algorithm} {digest_type} {rdata[_DS.size :].hex().upper()}"


def _write_texts(rdata: bytes) -> str:
    texts: list[str] = []
    at = 0
    while at < len(rdata) or not texts:
        end = at + 1 + rdata[at]
        texts.append(quote_string(rdata[at + 1 : end]))
        at = end
    if at != len(rdata):
        raise ValueError
    return " ".join(texts)


DELEGATION_SIGNER: Final = 43
_NUMBER: Final = re.compile("[0-9]{1,5}")  # `int` raises for thousands of digits
_DS: Final = struct.Struct(">HBB")
_DIGEST_BYTES: Final = {1: 20, 2: 32, 4: 48}
"""By digest type: SHA-1, SHA-256, SHA-384."""
_NUMBERS_BEFORE_NAME: Final = {2: 0, 5: 0, 12: 0, 15: 1, 33: 3, 39: 0}
"""NS, CNAME, PTR, MX, SRV, DNAME: how many 16-bit numbers stand before the name."""
PLAIN_READERS: Final[dict[int, Callable[[Sequence[str], bytes], bytes | None]]] = {
    1: _read_a,
    16: _read_texts,
    28: _read_aaaa,
    99: _read_texts,
    DELEGATION_SIGNER: _read_ds,
    **{
        rrtype: partial(_read_numbers_and_name, numbers=numbers)
        for rrtype, numbers in _NUMBERS_BEFORE_NAME.items()
    },
}
PLAIN_WRITERS: Final[dict[int, Callable[[bytes], str | None]]] = {
    1: lambda rdata: str(ipaddress.IPv4Address(rdata)),
    16: _write_texts,
    28: lambda rdata: str(ipaddress.IPv6Address(rdata)),
    DELEGATION_SIGNER: _write_ds,
    **{
        rrtype: partial(_write_numbers_and_name, numbers=numbers)
        for rrtype, numbers in _NUMBERS_BEFORE_NAME.items()
    },
}
