"""SVCB and HTTPS records (RFC 9460) for dnspython, where it is stricter than the servers that load zones.

- `ech` must be a whole ECHConfigList for dnspython; servers leave that to those who use it. A value that
  dnspython takes stands in its place meanwhile.
- Parameters in AliasMode are to be ignored by clients (§2.4.2), not refused by servers. Such a record is
  read as if it were in ServiceMode.
- Of a parameter given by its number, dnspython may pass over octets that are too many.
- Parameters that it doesn't know are read by number: `tls-supported-groups` and `pvd`.

Pure. The functions raise `ValueError`, `IndexError` or `struct.error` for what is no such record.
"""

from __future__ import annotations

import base64
import re
import struct
from collections.abc import Iterator, Mapping
from typing import Final

from aspen.dns.text.tokens import octets_of, quote_string, split_words
from aspen.dns.wire.name import read_rdata_name

_ECH, _DOHPATH = 5, 7
_PARAMETER: Final = struct.Struct(">HH")
_ANY_ECH: Final = b"\0\4\0\0\0\0"
_ANY_ECH_TEXT: Final = base64.b64encode(_ANY_ECH).decode()
_ECH_TEXT: Final = re.compile(r'(?<=\sech=)("?)([A-Za-z0-9+/]+=*)\1(?!\S)')
_NEWER_NUMBERS: Final = {"tls-supported-groups": 9, "pvd": 11}
_NEWER: Final = re.compile("|".join(_NEWER_NUMBERS))
_RECENT_NUMBERS: Final = {"ohttp": 8, "docpath": 10}
"""Written by number, because BIND 9.18, Knot 3.2 and NSD 4.6 don't know the names."""
_RECENT: Final = re.compile("|".join(_RECENT_NUMBERS))
_GROUPS_TEXT: Final = re.compile(r'(?<=\s)tls-supported-groups=("?)(\d{1,5}(?:,\d{1,5})*)\1(?!\S)')
_PVD_TEXT: Final = re.compile(r"(?<=\s)pvd(?!\S)")
_MANDATORY_TEXT: Final = re.compile(r"(?<=\smandatory=)\S+")
_BY_NUMBER: Final = re.compile(r'(?<=\skey)(\d{1,5})=("(?:[^"\\]|\\.)*"|\S*)')
_DNS_VARIABLE: Final = re.compile(rb"\{[^}]*\bdns\b[^}]*\}")


def text_for_dnspython(text: str) -> str:
    mode, _, rest = text.partition(" ")
    rest = _GROUPS_TEXT.sub(_groups_by_number, _ECH_TEXT.sub(_ANY_ECH_TEXT, rest))
    rest = _MANDATORY_TEXT.sub(lambda found: _NEWER.sub(_by_number, found[0]), rest)
    return f"{'1' if mode == '0' else mode} {_PVD_TEXT.sub(_by_number, rest)}"


def _by_number(name: re.Match[str]) -> str:
    return f"key{_NEWER_NUMBERS[name[0]]}"


def _groups_by_number(found: re.Match[str]) -> str:
    octets = b"".join(int(group).to_bytes(2, "big") for group in found[2].split(","))
    return f"key{_NEWER_NUMBERS['tls-supported-groups']}={quote_string(octets)}"


def restored(text: str, wire: bytes) -> bytes:
    """The RDATA that `text` says, from what dnspython has made of `text_for_dnspython`."""
    if text.startswith("0 "):
        wire = b"\0\0" + wire[2:]
    ech = _ECH_TEXT.search(text)
    if ech is not None:
        wire = _with_value(wire, _ECH, base64.b64decode(ech[2], validate=True))
    values = dict(_parameters(wire))
    for number, value in _BY_NUMBER.findall(text):
        if values.get(int(number)) != octets_of(value):
            raise ValueError(f"the value of key{number} is longer than it may be")
    return wire


def wire_for_dnspython(wire: bytes) -> bytes:
    """Raises `ValueError` for what BIND refuses and dnspython takes."""
    values = dict(_parameters(wire))
    path = values.get(_DOHPATH)
    if path is not None and not (path.startswith(b"/") and _DNS_VARIABLE.search(path)):
        raise ValueError("dohpath begins with / and has the variable dns (RFC 9461 §5)")
    if wire[:2] == b"\0\0" and values:
        wire = b"\0\1" + wire[2:]
    return _with_value(wire, _ECH, _ANY_ECH) if values.get(_ECH) else wire


def restored_text(wire: bytes, text: str) -> str:
    """The text of `wire`, from dnspython's of `wire_for_dnspython`."""
    _, target, *parameters = split_words(text)
    values = dict(_parameters(wire))
    ech = base64.b64encode(values.get(_ECH, b"")).decode()
    words = [_readable(parameter.replace(_ANY_ECH_TEXT, ech), values) for parameter in parameters]
    return " ".join((str(wire[0] << 8 | wire[1]), target, *words))


def _readable(parameter: str, values: Mapping[int, bytes]) -> str:
    name, equals, value = parameter.partition("=")
    if name == "mandatory":
        return name + equals + _RECENT.sub(lambda found: f"key{_RECENT_NUMBERS[found[0]]}", value)
    number = _RECENT_NUMBERS.get(name)
    if number is None:
        return parameter
    return f"key{number}" + (f"={quote_string(values[number])}" if values[number] else "")


def _parameters_start(wire: bytes) -> int:
    return read_rdata_name(wire, 2)[1]


def _parameters(wire: bytes) -> Iterator[tuple[int, bytes]]:
    at = _parameters_start(wire)
    while at < len(wire):
        number, length = _PARAMETER.unpack_from(wire, at)
        at += _PARAMETER.size + length
        if at > len(wire):
            raise ValueError("a parameter is cut short")
        yield number, wire[at - length : at]


def _with_value(wire: bytes, wanted: int, new: bytes) -> bytes:
    parts = [wire[: _parameters_start(wire)]]
    for number, value in _parameters(wire):
        value = new if number == wanted else value
        parts.append(_PARAMETER.pack(number, len(value)) + value)
    return b"".join(parts)
