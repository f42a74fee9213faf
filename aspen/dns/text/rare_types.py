"""RDATA as text, and back, for types that dnspython doesn't read as BIND does: old, rare and new ones.

GPOS, SMIMEA, TLSA and URI are here because dnspython asks more of their data than servers do, and ISDN
because dnspython drops an empty second string.
Each type is a row of fields (RFC 1035 §3.3, RFC 2535 §5.2, RFC 2874 §3.1; the others are registered without
an RFC). Pure. Readers raise `ValueError`, or `InputError` with a reason; the writers `ValueError` or
`IndexError` for RDATA that its type doesn't allow.
"""

from __future__ import annotations

import base64
import ipaddress
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

import dns.rdatatype

from aspen.dns.text.tokens import character_string, octets_of, parse_name, quote_string
from aspen.dns.wire.name import name_to_text, read_rdata_name
from aspen.errors import InputError

_IPV6_BITS: Final = 128
_NXT_TYPES: Final = 128


class _Field(NamedTuple):
    read: Callable[[list[str], bytes], bytes]
    """Takes its words off the front; `origin` is what relative names end in."""
    write: Callable[[bytes, int], tuple[str, int]]
    """The text of what begins at an offset, and where it ends."""


def _number(size: int) -> _Field:
    return _Field(
        lambda words, origin: _digits(words.pop(0), (1 << 8 * size) - 1).to_bytes(size, "big"),
        lambda rdata, at: (str(int.from_bytes(_take(rdata, at, size), "big")), at + size),
    )


def _take(rdata: bytes, at: int, size: int) -> bytes:
    if at + size > len(rdata):
        raise ValueError("too short for its fields")
    return rdata[at : at + size]


def _digits(word: str, limit: int) -> int:
    if not (word.isascii() and word.isdigit() and int(word) <= limit):
        raise InputError(f"{word!r} is not a number up to {limit}")
    return int(word)


def _write_name(rdata: bytes, at: int) -> tuple[str, int]:
    name, end = read_rdata_name(rdata, at)
    return name_to_text(name), end


def _write_string(rdata: bytes, at: int) -> tuple[str, int]:
    size = rdata[at]
    return quote_string(_take(rdata, at + 1, size)), at + 1 + size


def _all(words: list[str]) -> str:
    text = "".join(words)
    words.clear()
    return text


def _read_base64(words: list[str], _: bytes) -> bytes:
    text = _all(words)
    return b"" if text == "-" else base64.b64decode(text, validate=True)


def _write_hex(rdata: bytes, at: int) -> tuple[str, int]:
    if at == len(rdata):
        raise ValueError("no data")
    return rdata[at:].hex().upper(), len(rdata)


def _read_atm_address(words: list[str], _: bytes) -> bytes:
    """`+` and a telephone number, or hexadecimal. Dots may stand between the digits."""
    text = words.pop(0).replace(".", "")
    rdata = b"\1" + text[1:].encode() if text.startswith("+") else b"\0" + bytes.fromhex(text)
    _write_atm_address(rdata, 0)  # checks it
    return rdata


def _write_atm_address(rdata: bytes, at: int) -> tuple[str, int]:
    is_number, address = rdata[at] == 1, rdata[at + 1 :]
    if not address or (is_number and not address.isdigit()):
        raise ValueError("no address")
    return "+" + address.decode() if is_number else address.hex(), len(rdata)


def _read_bitmap(words: list[str], _: bytes) -> bytes:
    bits = bytearray(_NXT_TYPES // 8)
    while words:
        word = words.pop(0)
        number = int(word) if word.isdigit() else dns.rdatatype.from_text(word)
        if number >= _NXT_TYPES:
            raise InputError(f"an NXT record can only list types below {_NXT_TYPES}")
        bits[number // 8] |= 0x80 >> number % 8
    return bytes(bits).rstrip(b"\0")


def _write_bitmap(rdata: bytes, at: int) -> tuple[str, int]:
    bits = rdata[at:]
    if bits and (bits[0] & 0x80 or not bits[-1] or len(bits) > _NXT_TYPES // 8):
        raise ValueError("its bitmap lists type 0, ends in zeros or is too long")
    present = (bit for bit in range(8 * len(bits)) if bits[bit // 8] & 0x80 >> bit % 8)
    return " ".join(map(dns.rdatatype.RdataType.to_text, present)), len(rdata)


def _read_a6(words: list[str], origin: bytes) -> bytes:
    """Prefix length, the address's other octets, and the prefix's name if there is a prefix."""
    prefix = _digits(words.pop(0), _IPV6_BITS)
    suffix = b""
    if prefix < _IPV6_BITS:
        address = int(ipaddress.IPv6Address(words.pop(0))) & (1 << _IPV6_BITS - prefix) - 1
        suffix = address.to_bytes(16, "big")[prefix // 8 :]
    return bytes((prefix,)) + suffix + (parse_name(words.pop(0), origin) if prefix else b"")


def _write_a6(rdata: bytes, at: int) -> tuple[str, int]:
    prefix = rdata[at]
    end = at + 1 + (_IPV6_BITS - prefix + 7) // 8
    words = [str(prefix)]
    if prefix < _IPV6_BITS:
        words.append(str(ipaddress.IPv6Address(rdata[at + 1 : end].rjust(16, b"\0"))))
    if prefix:
        name, end = _write_name(rdata, end)
        words.append(name)
    return " ".join(words), end


_NAME: Final = _Field(lambda words, origin: parse_name(words.pop(0), origin), _write_name)
_STRING: Final = _Field(lambda words, _: character_string(octets_of(words.pop(0))), _write_string)
_PERHAPS_STRING: Final = _Field(
    lambda words, origin: _STRING.read(words, origin) if words else b"",
    lambda rdata, at: _write_string(rdata, at) if at < len(rdata) else ("", at),
)
_TEXT: Final = _Field(
    lambda words, _: octets_of(words.pop(0)), lambda rdata, at: (quote_string(rdata[at:]), len(rdata))
)
_HEX: Final = _Field(lambda words, _: bytes.fromhex(_all(words) or "-"), _write_hex)
_BASE64: Final = _Field(
    _read_base64, lambda rdata, at: (base64.b64encode(rdata[at:]).decode() or "-", len(rdata))
)
_SOME_BASE64: Final = _Field(
    lambda words, _: base64.b64decode(_all(words) or "-", validate=True),
    lambda rdata, at: (base64.b64encode(rdata[at:]).decode(), len(rdata)),
)
_PERHAPS_BASE64: Final = _Field(
    lambda words, _: base64.b64decode(_all(words), validate=True), _SOME_BASE64.write
)
_U8, _U16, _U32 = _number(1), _number(2), _number(4)

RARE_TYPES: Final[dict[str, tuple[int, tuple[_Field, ...]]]] = {
    "MD": (3, (_NAME,)),
    "MF": (4, (_NAME,)),
    "MB": (7, (_NAME,)),
    "MG": (8, (_NAME,)),
    "MR": (9, (_NAME,)),
    "MINFO": (14, (_NAME, _NAME)),
    "ISDN": (20, (_STRING, _PERHAPS_STRING)),
    "GPOS": (27, (_STRING, _STRING, _STRING)),
    "NXT": (30, (_NAME, _Field(_read_bitmap, _write_bitmap))),
    "EID": (31, (_HEX,)),
    "NIMLOC": (32, (_HEX,)),
    "ATMA": (34, (_Field(_read_atm_address, _write_atm_address),)),
    "A6": (38, (_Field(_read_a6, _write_a6),)),
    "SINK": (40, (_U8, _U8, _U8, _PERHAPS_BASE64)),
    "TLSA": (52, (_U8, _U8, _U8, _HEX)),
    "SMIMEA": (53, (_U8, _U8, _U8, _HEX)),
    "RKEY": (57, (_U16, _U8, _U8, _BASE64)),
    "TALINK": (58, (_NAME, _NAME)),
    "HHIT": (67, (_SOME_BASE64,)),
    "BRID": (68, (_SOME_BASE64,)),
    "URI": (256, (_U16, _U16, _TEXT)),
    "DOA": (259, (_U32, _U32, _U8, _STRING, _BASE64)),
    "TA": (32_768, (_U16, _U8, _U8, _HEX)),
}
"""Name → number and fields."""


def read_rare(name: str, words: Sequence[str], origin: bytes) -> bytes:
    rest = list(words)
    try:
        rdata = b"".join(field.read(rest, origin) for field in RARE_TYPES[name][1])
    except IndexError:
        raise InputError("some of the data is missing") from None
    if rest:
        raise InputError(f"{rest[0]!r} is too much")
    return rdata


def write_rare(name: str, rdata: bytes) -> str:
    texts, at = [], 0
    for field in RARE_TYPES[name][1]:
        text, at = field.write(rdata, at)
        texts.append(text)
    if at != len(rdata):
        raise ValueError("the data is shorter or longer than its fields")
    return " ".join(filter(None, texts))
