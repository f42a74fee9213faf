"""Validates the REGEXP field of NAPTR records.

The field is a substitution expression (RFC 3402 §3.2) such as `!pattern!replacement!`, whose pattern is a
POSIX extended regular expression. BIND rejects a whole zone transfer if one of these expressions is invalid.
"""

from __future__ import annotations

import re
from typing import Final

from aspen.errors import InputError

_INVALID_DELIMITERS: Final = frozenset(b"0123456789\\i")
_CHARACTER: Final = re.compile(rb"\\.|.", re.DOTALL)
"""Matches one character, which may be escaped with a backslash."""
_CLASS: Final = (
    rb"\[:(?:alnum|alpha|blank|cntrl|digit|graph|lower|print|punct|space|upper|xdigit):\]|"
    rb"(?>\[\..+?\.\])|(?>\[=.+?=\])"
)
"""Matches a character class, collating symbol or equivalence class inside a bracket expression."""
_TOKEN: Final = re.compile(
    rb"(?P<escape>\\.)|(?P<set>\[\^?+\]?+(?:"
    + _CLASS
    + rb"|\[(?![.:=])|[^\[\]])*+\])|(?P<bound>\{\d[^}]*\}?)|.",
    re.DOTALL,
)
"""Matches one token of a pattern: an escape, a bracket expression, a bound such as `{1,3}`, or a
character."""
_RANGE: Final = re.compile(rb"([^\[^])-([^\]])", re.DOTALL)
"""Matches a range such as `a-z` in a bracket expression."""
_TWO_RANGES: Final = re.compile(rb"[^\[^]-[^\]]-", re.DOTALL)
"""Matches a range that is directly followed by another `-`, as in `a-m-z`, which is invalid."""
_BOUND: Final = re.compile(rb"\{(\d+)(?:,(\d*))?\}")
_BOUND_MAX: Final = 255


def check_substitution(expression: bytes) -> None:
    """Raise `InputError` unless `expression` is empty or a valid substitution expression."""
    if not expression:
        return
    if expression[0] in _INVALID_DELIMITERS or b"\0" in expression:
        raise InputError("a substitution expression must start with a delimiter such as ! (RFC 3402 §3.2)")
    # Split the expression into its pattern, replacement and flags. An escaped delimiter doesn't split.
    parts: list[list[bytes]] = [[]]
    for character in _CHARACTER.findall(expression, 1):
        if character == expression[:1]:
            parts.append([])
        else:
            parts[-1].append(character)
    if len(parts) != 3 or set(parts[2]) - {b"i"}:
        raise InputError("a substitution expression must have the form !pattern!replacement! (RFC 3402 §3.2)")
    group_count = _check_pattern(b"".join(parts[0]))
    for character in parts[1]:
        is_backreference = character[1:].isdigit()  # A backslash followed by a digit.
        if is_backreference and not 1 <= int(character[1:]) <= group_count:
            raise InputError(f"the substitution expression has no group {int(character[1:])}")


def _check_pattern(pattern: bytes) -> int:
    """Validate a POSIX extended regular expression and return its number of groups. Raises `InputError`."""
    group_count = 0
    depth = 0
    has_atom = False  # The current branch has something for a quantifier or `|` to apply to.
    is_repeated = False  # The last atom already has a quantifier, or is an anchor and can't take one.
    may_be_empty = False  # The current branch is the first of its group, so `)` may follow immediately.
    for token in _TOKEN.finditer(pattern):
        text = token[0]
        if text == b"(":
            group_count += 1
            depth += 1
            has_atom = False
            is_repeated = False
            may_be_empty = True
            continue
        if text == b"|":
            _require(has_atom, text)
            has_atom = is_repeated = may_be_empty = False
            continue
        if text in b"*+?" or token["bound"]:
            _require(has_atom and not is_repeated and (text in b"*+?" or _is_valid_bound(text)), text)
            is_repeated = True
            continue
        if text == b")":
            _require(has_atom or may_be_empty or depth == 0, text)  # An unmatched `)` is a literal.
            depth = max(0, depth - 1)
        elif token["escape"]:
            _require(not text[1:].isdigit() or int(text[1:]) <= group_count, text)
        elif token["set"]:
            _require(_is_valid_bracket_expression(re.sub(_CLASS, b"", text)), text)
        else:
            _require(text not in (b"[", b"\\"), text)
        has_atom = True
        is_repeated = text in (b"^", b"$")
    _require(has_atom and depth == 0, pattern)
    return group_count


def _require(condition: bool, text: bytes) -> None:
    if not condition:
        token = text.decode("ascii", "backslashreplace")
        raise InputError(f"{token!r} is not valid at this position in the substitution expression's pattern")


def _is_valid_bracket_expression(text: bytes) -> bool:
    return not _TWO_RANGES.search(text) and all(low <= high for low, high in _RANGE.findall(text))


def _is_valid_bound(text: bytes) -> bool:
    match = _BOUND.fullmatch(text)
    if match is None:
        return False
    low = int(match[1])
    high = int(match[2] or _BOUND_MAX)
    return low <= high <= _BOUND_MAX
