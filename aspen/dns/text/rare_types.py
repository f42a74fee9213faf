"""Parsers and formatters for obsolete, rare and very new record types.

dnspython lacks most of these types, and handles the others differently from BIND. It is stricter about GPOS,
SMIMEA, TLSA and URI, and it drops an empty second string from ISDN.

Each type is described as a sequence of fields (RFC 1035 §3.3, RFC 2535 §5.2 and RFC 2874 §3.1; the others are
registered without an RFC). For invalid data, parsers raise `ValueError` or `InputError`, and formatters raise
`ValueError` or `IndexError`.
"""

from __future__ import annotations

import base64
import ipaddress
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

import dns.rdatatype

from aspen.dns.text.tokens import character_string, decode_word, parse_name, quote_string
from aspen.dns.wire.name import name_to_text, read_rdata_name
from aspen.errors import InputError

_IPV6_BITS: Final = 128
_NXT_TYPES: Final = 128
"""The bitmap of an NXT record covers the types below this number."""


class _Field(NamedTuple):
    """The parser and the formatter for one field of RDATA."""

    read: Callable[[list[str], bytes], bytes]
    """Takes the remaining words and the origin, pops the field's words, and returns its wire format."""
    write: Callable[[bytes, int], tuple[str, int]]
    """Takes the RDATA and the field's offset, and returns the field's text and the offset of its end."""


def _integer_field(size: int) -> _Field:
    max_value = (1 << (8 * size)) - 1
    return _Field(
        lambda words, origin: _parse_number(words.pop(0), max_value).to_bytes(size, "big"),
        lambda rdata, offset: (str(int.from_bytes(_slice(rdata, offset, size), "big")), offset + size),
    )


def _slice(rdata: bytes, offset: int, size: int) -> bytes:
    if offset + size > len(rdata):
        raise ValueError("the data is too short for its fields")
    return rdata[offset : offset + size]


def _parse_number(word: str, limit: int) -> int:
    if not (word.isascii() and word.isdigit() and int(word) <= limit):
        raise InputError(f"{word!r} is not a number up to {limit}")
    return int(word)


def _write_name(rdata: bytes, offset: int) -> tuple[str, int]:
    name, end = read_rdata_name(rdata, offset)
    return name_to_text(name), end


def _write_string(rdata: bytes, offset: int) -> tuple[str, int]:
    size = rdata[offset]
    return quote_string(_slice(rdata, offset + 1, size)), offset + 1 + size


def _pop_all(words: list[str]) -> str:
    text = "".join(words)
    words.clear()
    return text


def _read_base64(words: list[str], _: bytes) -> bytes:
    text = _pop_all(words)
    return b"" if text == "-" else base64.b64decode(text, validate=True)  # `-` stands for empty data.


def _write_hex(rdata: bytes, offset: int) -> tuple[str, int]:
    if offset == len(rdata):
        raise ValueError("no data")
    return rdata[offset:].hex().upper(), len(rdata)


def _read_atm_address(words: list[str], _: bytes) -> bytes:
    """Parse `+` followed by an E.164 number, or a hexadecimal address. Dots between digits are ignored."""
    text = words.pop(0).replace(".", "")
    # The first byte identifies the address format.
    rdata = b"\1" + text[1:].encode() if text.startswith("+") else b"\0" + bytes.fromhex(text)
    _write_atm_address(rdata, 0)  # Raises if the address is invalid.
    return rdata


def _write_atm_address(rdata: bytes, offset: int) -> tuple[str, int]:
    is_number = rdata[offset] == 1
    address = rdata[offset + 1 :]
    if not address or (is_number and not address.isdigit()):
        raise ValueError("the address is missing or invalid")
    return "+" + address.decode() if is_number else address.hex(), len(rdata)


def _read_bitmap(words: list[str], _: bytes) -> bytes:
    bits = bytearray(_NXT_TYPES // 8)
    while words:
        word = words.pop(0)
        number = int(word) if word.isdigit() else dns.rdatatype.from_text(word)
        if number >= _NXT_TYPES:
            raise InputError(f"an NXT record can only list types below {_NXT_TYPES}")
        bits[number // 8] |= 0x80 >> (number % 8)
    return bytes(bits).rstrip(b"\0")


def _write_bitmap(rdata: bytes, offset: int) -> tuple[str, int]:
    bits = rdata[offset:]
    if bits and (bits[0] & 0x80 or not bits[-1] or len(bits) > _NXT_TYPES // 8):
        raise ValueError("the bitmap lists type 0, has trailing zero bytes, or is too long")
    present = (bit for bit in range(8 * len(bits)) if bits[bit // 8] & (0x80 >> (bit % 8)))
    return " ".join(map(dns.rdatatype.RdataType.to_text, present)), len(rdata)


def _read_a6(words: list[str], origin: bytes) -> bytes:
    """Parse the prefix length, the address suffix and, unless the length is 0, the name of the prefix."""
    prefix_bits = _parse_number(words.pop(0), _IPV6_BITS)
    suffix = b""
    if prefix_bits < _IPV6_BITS:
        suffix_mask = (1 << (_IPV6_BITS - prefix_bits)) - 1
        address = int(ipaddress.IPv6Address(words.pop(0))) & suffix_mask
        suffix = address.to_bytes(16, "big")[prefix_bits // 8 :]
    return bytes((prefix_bits,)) + suffix + (parse_name(words.pop(0), origin) if prefix_bits else b"")


def _write_a6(rdata: bytes, offset: int) -> tuple[str, int]:
    prefix_bits = rdata[offset]
    suffix_bytes = (_IPV6_BITS - prefix_bits + 7) // 8
    end = offset + 1 + suffix_bytes
    words = [str(prefix_bits)]
    if prefix_bits < _IPV6_BITS:
        words.append(str(ipaddress.IPv6Address(rdata[offset + 1 : end].rjust(16, b"\0"))))
    if prefix_bits:
        name, end = _write_name(rdata, end)
        words.append(name)
    return " ".join(words), end


_NAME: Final = _Field(lambda words, origin: parse_name(words.pop(0), origin), _write_name)
_STRING: Final = _Field(lambda words, _: character_string(decode_word(words.pop(0))), _write_string)
_OPTIONAL_STRING: Final = _Field(
    lambda words, origin: _STRING.read(words, origin) if words else b"",
    lambda rdata, offset: _write_string(rdata, offset) if offset < len(rdata) else ("", offset),
)
_TEXT: Final = _Field(
    lambda words, _: decode_word(words.pop(0)),
    lambda rdata, offset: (quote_string(rdata[offset:]), len(rdata)),
)
# `_HEX` and `_REQUIRED_BASE64` must not be empty, but their decoders accept an empty string. Missing data is
# therefore replaced with "-", which both decoders reject.
_HEX: Final = _Field(lambda words, _: bytes.fromhex(_pop_all(words) or "-"), _write_hex)
_BASE64_OR_DASH: Final = _Field(
    _read_base64, lambda rdata, offset: (base64.b64encode(rdata[offset:]).decode() or "-", len(rdata))
)
_REQUIRED_BASE64: Final = _Field(
    lambda words, _: base64.b64decode(_pop_all(words) or "-", validate=True),
    lambda rdata, offset: (base64.b64encode(rdata[offset:]).decode(), len(rdata)),
)
_OPTIONAL_BASE64: Final = _Field(
    lambda words, _: base64.b64decode(_pop_all(words), validate=True), _REQUIRED_BASE64.write
)
_U8: Final = _integer_field(1)
_U16: Final = _integer_field(2)
_U32: Final = _integer_field(4)

RARE_TYPES: Final[dict[str, tuple[int, tuple[_Field, ...]]]] = {
    "MD": (3, (_NAME,)),
    "MF": (4, (_NAME,)),
    "MB": (7, (_NAME,)),
    "MG": (8, (_NAME,)),
    "MR": (9, (_NAME,)),
    "MINFO": (14, (_NAME, _NAME)),
    "ISDN": (20, (_STRING, _OPTIONAL_STRING)),
    "GPOS": (27, (_STRING, _STRING, _STRING)),
    "NXT": (30, (_NAME, _Field(_read_bitmap, _write_bitmap))),
    "EID": (31, (_HEX,)),
    "NIMLOC": (32, (_HEX,)),
    "ATMA": (34, (_Field(_read_atm_address, _write_atm_address),)),
    "A6": (38, (_Field(_read_a6, _write_a6),)),
    "SINK": (40, (_U8, _U8, _U8, _OPTIONAL_BASE64)),
    "TLSA": (52, (_U8, _U8, _U8, _HEX)),
    "SMIMEA": (53, (_U8, _U8, _U8, _HEX)),
    "RKEY": (57, (_U16, _U8, _U8, _BASE64_OR_DASH)),
    "TALINK": (58, (_NAME, _NAME)),
    "HHIT": (67, (_REQUIRED_BASE64,)),
    "BRID": (68, (_REQUIRED_BASE64,)),
    "URI": (256, (_U16, _U16, _TEXT)),
    "DOA": (259, (_U32, _U32, _U8, _STRING, _BASE64_OR_DASH)),
    "TA": (32_768, (_U16, _U8, _U8, _HEX)),
}
"""Maps the name of each type to its number and its fields."""


def read_rare(name: str, words: Sequence[str], origin: bytes) -> bytes:
    remaining = list(words)
    try:
        rdata = b"".join(field.read(remaining, origin) for field in RARE_TYPES[name][1])
    except IndexError:
        raise InputError("a field is missing") from None
    if remaining:
        raise InputError(f"unexpected {remaining[0]!r} after the last field")
    return rdata


def write_rare(name: str, rdata: bytes) -> str:
    texts = []
    offset = 0
    for field in RARE_TYPES[name][1]:
        text, offset = field.write(rdata, offset)
        texts.append(text)
    if offset != len(rdata):
        raise ValueError("the fields don't match the data length")
    return " ".join(filter(None, texts))
