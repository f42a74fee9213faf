"""Finds the name, type and class among the arguments of `aspen dig`, and builds the query."""

from __future__ import annotations

import secrets
import struct
from collections.abc import Sequence
from typing import Final, NamedTuple

from aspen.cli.dig.query_options import QueryOptions
from aspen.cli.names import name_argument, reverse_name
from aspen.dns.text.presentation import type_number
from aspen.dns.text.tokens import parse_name
from aspen.dns.wire import message
from aspen.dns.wire.name import ROOT
from aspen.dns.zones.variant_name import split_view
from aspen.errors import InputError

_QUERY_ONLY_TYPES: Final = {"ANY": message.ANY, "IXFR": message.IXFR, "AXFR": message.AXFR}
_CLASSES: Final = {"IN": message.CLASS_IN, "CH": message.CLASS_CHAOS, "CHAOS": message.CLASS_CHAOS, "HS": 4}
_HEADER_FLAGS: Final = {"recurse": 0x0100, "adflag": 0x0020, "cdflag": 0x0010}
"""The header bit that each query option sets: RD (RFC 1035 §4.1.1), AD and CD (RFC 4035 §3.2)."""


class Question(NamedTuple):
    name: bytes
    rrtype: int
    rrclass: int

    @property
    def is_transfer(self) -> bool:
        return self.rrtype == message.AXFR


def read_question(
    words: Sequence[str], name: str | None, rrtype: str | None, rrclass: str | None, *, is_reverse: bool
) -> Question:
    """Combine the arguments with the name, type and class that options gave. Raises `InputError`.

    The name is the first word that is neither a type nor a class. If there is none, as in `ch NS`, it is the
    first word.
    """
    others = list(words)
    if name is None:
        if not words:
            raise InputError("give a name to look up, or -x ADDRESS")
        name = next((word for word in words if not _is_type_or_class(word)), words[0])
        others.remove(name)
    for word in others:
        if word.upper() in _CLASSES:
            rrclass = _only_one("class", rrclass, word)
        elif "." in word:
            raise InputError(f"give one name at a time, not {name} and {word}. A server is written @{word}")
        else:
            rrtype = _only_one("type", rrtype, word)

    _, view = split_view(name)
    if view:
        raise InputError(f"the client's address selects the view: remove ..{view}, and add --as ADDRESS")
    name = name_argument(name)
    if rrtype is None or rrtype.upper() == "PTR":
        pointer_name = reverse_name(name)
        is_reverse = is_reverse or pointer_name != name
        name = pointer_name
    default_type = "PTR" if is_reverse else "A"
    return Question(
        name=parse_name(name, ROOT),
        rrtype=_type_number(default_type if rrtype is None else rrtype),
        rrclass=_class_number("IN" if rrclass is None else rrclass),
    )


def _only_one(kind: str, earlier: str | None, word: str) -> str:
    if earlier is not None and earlier.upper() != word.upper():
        raise InputError(f"give one {kind} at a time, not {earlier} and {word}")
    return word


def _is_type_or_class(word: str) -> bool:
    try:
        _type_number(word)
    except InputError:
        return word.upper() in _CLASSES
    return True


def _type_number(text: str) -> int:
    if text.upper().startswith("IXFR="):
        raise InputError("`aspen dig` doesn't support incremental transfers: use AXFR, or dig")
    return _QUERY_ONLY_TYPES.get(text.upper()) or type_number(text)


def _class_number(text: str) -> int:
    if text.upper() not in _CLASSES:
        raise InputError(f"unknown class {text!r}: use IN, CH or HS")
    return _CLASSES[text.upper()]


def build_message(question: Question, options: QueryOptions) -> bytes:
    """Build a query (RFC 1035 §4.1), with an OPT record (RFC 6891 §6.1.2) unless EDNS is turned off."""
    has_edns = "edns" in options.enabled
    flags = sum(bit for name, bit in _HEADER_FLAGS.items() if name in options.enabled)
    section_counts = (1, 0, 0, int(has_edns))
    query = struct.pack(">6H", secrets.randbits(16), flags, *section_counts)
    query += question.name + struct.pack(">HH", question.rrtype, question.rrclass)
    if has_edns:
        edns_flags = message.DNSSEC_OK if "dnssec" in options.enabled else 0
        data = message.option(message.NSID_OPTION, b"") if "nsid" in options.enabled else b""
        query += ROOT + struct.pack(">HHIH", message.OPT, options.udp_bytes, edns_flags, len(data)) + data
    return query
