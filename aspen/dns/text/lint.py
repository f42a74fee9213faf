"""Finds records that can be stored, but whose readers will hardly see what their author meant. Pure."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Sequence
from typing import Final

from aspen.dns.wire.name import label_offsets

_TEXTS: Final = frozenset({16, 99})
"""TXT, SPF."""
_WITH_TEXT: Final = frozenset({2, 5, 12, 13, 15, 16, 33, 35, 39, 99, 256, 257})
"""Types whose data is mostly text or names, and not octets that may look like any character."""
_ODD: Final = re.compile(
    "[\u00a0\u00ab\u00ad\u00bb\u2000-\u201f\u2026\u202f\u2032\u2033\u2060\u2212\u3000\ufeff]"
)
"""Quotes, dashes and blanks that word processors and web pages put in the place of ASCII's."""
_CONTROL: Final = re.compile(rb"[\x00-\x1f\x7f]")
_VERSION: Final = re.compile(rb"v=[a-z0-9]+", re.IGNORECASE)
_CUT_OFF: Final = re.compile(rb"v=(?:DKIM1|DMARC1|STSv1|TLSRPTv1|BIMI1)|k=(?:rsa|ed25519)", re.IGNORECASE)


def doubt(owner: bytes, rrtype: int, rdata: bytes) -> str:
    """What is doubtful about a record; empty if nothing is."""
    if rrtype in _TEXTS and (reason := _of_text(rdata)):
        return reason
    if b" " in owner and any(owner[at - 1 : at] == b" " for at in label_offsets(owner)[1:]):
        return "a label of the name ends with a blank"
    rest = owner.removeprefix(b"\1*")
    if b"*" in rest and any(b"*" in rest[at + 1 : at + 1 + rest[at]] for at in label_offsets(rest)):
        return "`*` is a wildcard only as the whole first label (RFC 4592 §2.1.1)"
    octets = owner + rdata if rrtype in _WITH_TEXT else owner
    if not octets.isascii() and (odd := dict.fromkeys(_ODD.findall(octets.decode("utf-8", "replace")))):
        names = ", ".join(f"{unicodedata.name(each, '?').lower()} (U+{ord(each):04X})" for each in odd)
        return f"it has characters that programs don't read as quotes, hyphens or blanks: {names}"
    return ""


def doubt_of_texts(owner: bytes, rdatas: Sequence[bytes]) -> str:
    """What is doubtful about the TXT records of a name together; empty if nothing is."""
    versions = [found[0].lower() for each in rdatas if (found := _VERSION.match(each, 1))]
    if len(set(versions)) < len(versions) or (len(rdatas) > 1 and b"\x0a_domainkey" in owner):
        return (
            "readers expect one such record, and may ignore several: is one too many, or a part of another?"
        )
    return ""


def _of_text(rdata: bytes) -> str:
    first, rest = rdata[1 : 1 + rdata[0]], rdata[1 + rdata[0] :]
    if _CONTROL.search(first):
        return "it has a line break or another control character"
    if first[:1] in (b"'", b'"') or first.count(b'"') % 2:
        return "a quote is a part of the text: is it one too many?"
    if not rest and _CUT_OFF.fullmatch(first):
        return "the text ends where `;` begins a comment: put the whole text in quotes"
    if rest and rest[1:2] not in (b" ", b";", b"") and _VERSION.fullmatch(first):
        joined = (first + rest[1 : 1 + rest[0]]).decode("ascii", "replace")
        return f"readers join its strings, to `{joined}…`: put the whole text in quotes"
    return ""
