"""Works around the differences between dnspython and name servers for SVCB and HTTPS records (RFC 9460).

A record is rewritten into a form that dnspython accepts (`text_for_dnspython`, `wire_for_dnspython`), and the
rewrite is reversed in dnspython's result (`restore_rdata`, `restore_text`). The differences are:

- dnspython requires `ech` to be a well-formed ECHConfigList, while servers treat it as opaque. The value is
  replaced with a placeholder.
- dnspython rejects parameters in AliasMode, although the RFC only tells clients to ignore them (§2.4.2). The
  record is presented as ServiceMode.
- dnspython may ignore trailing bytes in a parameter that is written as `keyN`. They are rejected here.
- dnspython doesn't know `tls-supported-groups` and `pvd`. They are passed in the `keyN` form.

The functions raise `ValueError`, `IndexError` or `struct.error` for an invalid record.
"""

from __future__ import annotations

import base64
import re
import struct
from collections.abc import Iterator, Mapping
from typing import Final

from aspen.dns.text.tokens import decode_word, quote_string, split_words
from aspen.dns.wire.name import read_rdata_name

SVCB_TYPES: Final = frozenset({64, 65})
_AUTOMATIC_HINT: Final = re.compile(r'(?<!\S)(ipv[46]hint)=("?)auto\2(?!\S)')
"""Matches an address hint that PowerDNS fills in when it answers. Group 1 is the name of the parameter."""
_ECH: Final = 5
_DOHPATH: Final = 7
_PARAMETER: Final = struct.Struct(">HH")
"""The key and the value length that precede each parameter's value."""
_ALIAS_MODE: Final = b"\0\0"
_SERVICE_MODE: Final = b"\0\1"
"""A record starts with a 16-bit priority. Priority 0 means AliasMode, and any other value ServiceMode."""
_PRIORITY_BYTES: Final = 2
_PLACEHOLDER_ECH: Final = b"\0\4\0\0\0\0"
_PLACEHOLDER_ECH_TEXT: Final = base64.b64encode(_PLACEHOLDER_ECH).decode()
_ECH_TEXT: Final = re.compile(r'(?<=\sech=)("?)([A-Za-z0-9+/]+=*)\1(?!\S)')
"""Matches the optionally quoted value of the `ech` parameter. Group 2 is its base64 text."""
_UNSUPPORTED_KEYS: Final = {"tls-supported-groups": 9, "pvd": 11}
"""Parameters that dnspython doesn't know by name."""
_UNSUPPORTED_NAME: Final = re.compile("|".join(_UNSUPPORTED_KEYS))
_UNPORTABLE_KEYS: Final = {"ohttp": 8, "docpath": 10}
"""Parameters that are formatted as `keyN`, because BIND 9.18, Knot 3.2 and NSD 4.6 don't know their names."""
_UNPORTABLE_NAME: Final = re.compile("|".join(_UNPORTABLE_KEYS))
_GROUPS_TEXT: Final = re.compile(r'(?<=\s)tls-supported-groups=("?)(\d{1,5}(?:,\d{1,5})*)\1(?!\S)')
"""Matches the `tls-supported-groups` parameter. Group 2 is its comma-separated list of numbers."""
_PVD_TEXT: Final = re.compile(r"(?<=\s)pvd(?!\S)")
_MANDATORY_TEXT: Final = re.compile(r"(?<=\smandatory=)\S+")
_NUMERIC_PARAMETER: Final = re.compile(r'(?<=\skey)(\d{1,5})=("(?:[^"\\]|\\.)*"|\S*)')
"""Matches a parameter of the form `keyN=value`. The groups are the number and the optionally quoted value."""
_DNS_VARIABLE: Final = re.compile(rb"\{[^}]*\bdns\b[^}]*\}")
"""Matches a URI template expression that contains the variable `dns`, such as `{?dns}`."""


def text_for_dnspython(text: str) -> str:
    """Rewrite the text of a record so that dnspython accepts it."""
    if automatic := _AUTOMATIC_HINT.search(text):
        raise ValueError(f"only PowerDNS supports {automatic[1]}=auto: list the addresses or omit the hint")
    priority, _, rest = text.partition(" ")
    rest = _GROUPS_TEXT.sub(_groups_to_numeric_key, _ECH_TEXT.sub(_PLACEHOLDER_ECH_TEXT, rest))
    rest = _MANDATORY_TEXT.sub(lambda match: _UNSUPPORTED_NAME.sub(_to_numeric_key, match[0]), rest)
    if priority == "0":
        priority = "1"
    return f"{priority} {_PVD_TEXT.sub(_to_numeric_key, rest)}"


def remove_automatic_hints(text: str) -> str:
    """Remove PowerDNS's `ipv4hint=auto` and `ipv6hint=auto` from the text of a record.

    Hints are optional (RFC 9460 §7.3). PowerDNS also omits these unless `svc-autohints` is enabled.
    """
    return _AUTOMATIC_HINT.sub("", text)


def _to_numeric_key(name: re.Match[str]) -> str:
    return f"key{_UNSUPPORTED_KEYS[name[0]]}"


def _groups_to_numeric_key(match: re.Match[str]) -> str:
    octets = b"".join(int(group).to_bytes(2, "big") for group in match[2].split(","))
    return f"key{_UNSUPPORTED_KEYS['tls-supported-groups']}={quote_string(octets)}"


def restore_rdata(text: str, wire: bytes) -> bytes:
    """Return the RDATA of `text`, given the RDATA that dnspython parsed from `text_for_dnspython(text)`."""
    if text.startswith("0 "):
        wire = _ALIAS_MODE + wire[_PRIORITY_BYTES:]
    ech = _ECH_TEXT.search(text)
    if ech is not None:
        wire = _replace_value(wire, _ECH, base64.b64decode(ech[2], validate=True))
    values = dict(_parameters(wire))
    for number, value in _NUMERIC_PARAMETER.findall(text):
        if values.get(int(number)) != decode_word(value):  # dnspython has dropped trailing bytes.
            raise ValueError(f"the value of key{number} is too long")
    return wire


def wire_for_dnspython(wire: bytes) -> bytes:
    """Rewrite RDATA so that dnspython accepts it. Raises `ValueError` for a `dohpath` that BIND rejects."""
    values = dict(_parameters(wire))
    path = values.get(_DOHPATH)
    if path is not None and not (path.startswith(b"/") and _DNS_VARIABLE.search(path)):
        raise ValueError("dohpath must start with / and contain the variable dns (RFC 9461 §5)")
    if wire.startswith(_ALIAS_MODE) and values:
        wire = _SERVICE_MODE + wire[_PRIORITY_BYTES:]
    return _replace_value(wire, _ECH, _PLACEHOLDER_ECH) if values.get(_ECH) else wire


def restore_text(wire: bytes, text: str) -> str:
    """Return the text of `wire`, given the text that dnspython formatted from `wire_for_dnspython(wire)`."""
    _, target, *parameters = split_words(text)
    values = dict(_parameters(wire))
    ech = base64.b64encode(values.get(_ECH, b"")).decode()
    words = [
        _to_portable_form(parameter.replace(_PLACEHOLDER_ECH_TEXT, ech), values) for parameter in parameters
    ]
    priority = int.from_bytes(wire[:_PRIORITY_BYTES], "big")
    return " ".join((str(priority), target, *words))


def _to_portable_form(parameter: str, values: Mapping[int, bytes]) -> str:
    """Rewrite a parameter in the `keyN` form if older name servers don't know its name."""
    name, equals, value = parameter.partition("=")
    if name == "mandatory":
        return name + equals + _UNPORTABLE_NAME.sub(lambda match: f"key{_UNPORTABLE_KEYS[match[0]]}", value)
    number = _UNPORTABLE_KEYS.get(name)
    if number is None:
        return parameter
    return f"key{number}" + (f"={quote_string(values[number])}" if values[number] else "")


def _parameters_start(wire: bytes) -> int:
    _, target_end = read_rdata_name(wire, _PRIORITY_BYTES)
    return target_end


def _parameters(wire: bytes) -> Iterator[tuple[int, bytes]]:
    offset = _parameters_start(wire)
    while offset < len(wire):
        number, length = _PARAMETER.unpack_from(wire, offset)
        offset += _PARAMETER.size + length
        if offset > len(wire):
            raise ValueError("a parameter is truncated")
        yield number, wire[offset - length : offset]


def _replace_value(wire: bytes, key: int, new_value: bytes) -> bytes:
    parts = [wire[: _parameters_start(wire)]]
    for number, old_value in _parameters(wire):
        value = new_value if number == key else old_value
        parts.append(_PARAMETER.pack(number, len(value)) + value)
    return b"".join(parts)
