"""Lint checks for records that are valid but probably not what their author intended.

The mistakes in this module come from wrong quoting, or from copying a record out of a web page or a document.
`lint_types` has those that are specific to a record type, and `lint_mail` those in mail policies.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Sequence
from typing import Final

from aspen.dns.text.lint_mail import lint_mail_policy
from aspen.dns.text.lint_types import lint_by_type
from aspen.dns.wire.name import label_offsets, split_labels

_TXT_AND_SPF: Final = frozenset({16, 99})
_TYPES_WITH_TEXT_OR_NAMES: Final = frozenset({2, 5, 12, 13, 15, 16, 33, 35, 39, 99, 256, 257})
"""NS, CNAME, PTR, HINFO, MX, TXT, SRV, NAPTR, DNAME, SPF, URI and CAA.

Only these types are searched for typographic characters, because binary data could match by chance.
"""
_TYPOGRAPHIC: Final = re.compile(
    "[\u00a0\u00ab\u00ad\u00bb\u2000-\u201f\u2026\u202f\u2032\u2033\u2060\u2212\u3000\ufeff]"
)
"""Quotes, dashes and spaces that word processors and web pages substitute for the ASCII ones."""
_CONTROL: Final = re.compile(rb"[\x00-\x1f\x7f]")
_VERSION_TAG: Final = re.compile(rb"v=[a-z0-9]+", re.IGNORECASE)
"""The tag that starts an SPF, DKIM or similar policy, such as `v=spf1`."""
_TRUNCATED_POLICY: Final = re.compile(
    rb"v=(?:DKIM1|DMARC1|STSv1|TLSRPTv1|BIMI1)|k=(?:rsa|ed25519)", re.IGNORECASE
)
"""What is left of an unquoted policy if its first `;` was parsed as the start of a comment."""
_REPORT_LABELS: Final = b"\x07_report\x06_dmarc"
"""Below these labels, `v=DMARC1` is a complete record (RFC 7489 §7.1)."""
_PASTED_RECORD: Final = re.compile(rb'\S+\s+(?:\d+\s+)?IN\s+TXT\s+["(]')
"""The start of a whole line from a zone file."""
_URL_LABEL: Final = re.compile(rb"https?://")


def lint_record(owner: bytes, rrtype: int, rdata: bytes) -> str:
    """Return a lint warning for a record, or an empty string if the record looks fine."""
    if rrtype not in _TXT_AND_SPF:
        return _lint_characters(owner, rrtype, rdata) or lint_by_type(owner, rrtype, rdata)
    return (
        _lint_text(owner, rdata)
        or _lint_characters(owner, rrtype, rdata)
        or lint_mail_policy(split_labels(owner), joined_text(rdata))
    )


def joined_text(rdata: bytes) -> str:
    """Return the strings of a TXT record as one text, as clients read it (RFC 7208 §3.3)."""
    strings = []
    offset = 0
    while offset < len(rdata):
        end = offset + 1 + rdata[offset]
        strings.append(rdata[offset + 1 : end])
        offset = end
    return b"".join(strings).decode("latin-1")


def _lint_characters(owner: bytes, rrtype: int, rdata: bytes) -> str:
    # Searching for an integer is several times faster than searching for `bytes`.
    if ord(":") in owner and _URL_LABEL.match(owner, 1):
        return "the name is a URL; remove everything but the host name"
    # The byte before the start of a label is the last character of the previous label.
    if ord(" ") in owner and any(owner[offset - 1 : offset] == b" " for offset in label_offsets(owner)[1:]):
        return "a label of the name ends with a space"
    if ord("*") in owner:
        name = owner.removeprefix(b"\1*")  # Ignore a proper wildcard label.
        if any(b"*" in label for label in split_labels(name)):
            return "`*` is a wildcard only if it is the entire first label (RFC 4592 §2.1.1)"
    octets = owner + rdata if rrtype in _TYPES_WITH_TEXT_OR_NAMES else owner
    if octets.isascii():
        return ""
    characters = dict.fromkeys(_TYPOGRAPHIC.findall(octets.decode("utf-8", "replace")))
    if characters:
        names = ", ".join(f"{unicodedata.name(char, '?').lower()} (U+{ord(char):04X})" for char in characters)
        return (
            f"the record contains typographic characters instead of ASCII quotes, hyphens or spaces: {names}"
        )
    return ""


def lint_txt_rrset(owner: bytes, rdatas: Sequence[bytes]) -> str:
    """Return a lint warning if a name has several TXT records for one policy, or else an empty string."""
    # The match starts at offset 1, after the length byte of the first string.
    versions = [match[0].lower() for rdata in rdatas if (match := _VERSION_TAG.match(rdata, 1))]
    has_duplicate_policy = len(set(versions)) < len(versions)
    has_several_dkim_keys = len(rdatas) > 1 and b"\x0a_domainkey" in owner
    if has_duplicate_policy or has_several_dkim_keys:
        return "clients expect only one such record and may ignore them all; remove or merge the extra ones"
    return ""


def _lint_text(owner: bytes, rdata: bytes) -> str:
    """Check the RDATA of a TXT record, which is a sequence of length-prefixed strings."""
    first_end = 1 + rdata[0]
    first = rdata[1:first_end]
    rest = rdata[first_end:]
    if _CONTROL.search(first):
        return "the text contains a line break or another control character"
    if _PASTED_RECORD.match(first):
        return "the text is a whole line from a zone file; keep only what is between its quotes"
    if first[:1] in (b"'", b'"') or first.count(b'"') % 2:
        return "the text contains a literal quote character; check for an extra quote"
    if not rest and _TRUNCATED_POLICY.fullmatch(first) and _REPORT_LABELS not in owner:
        return "the text seems to be cut off at a `;`, which starts a comment; put the whole text in quotes"
    second_first_char = rest[1:2]
    is_joined_without_separator = second_first_char not in (b" ", b";", b"")
    if is_joined_without_separator and _VERSION_TAG.fullmatch(first):
        second = rest[1 : 1 + rest[0]]
        joined = (first + second).decode("ascii", "replace")
        return f"clients will join the strings without spaces, as `{joined}…`; put the whole text in quotes"
    return ""
