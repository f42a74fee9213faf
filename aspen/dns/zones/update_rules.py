"""Rules that limit the changes of a TSIG key or a token to some names and types.

A rule is `NAME` or `NAME TYPE,TYPE…`. The name is absolute; `*.dyn.example.com` stands for all names below
`dyn.example.com`, `_acme-challenge.*` for that label in front of any name.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from functools import lru_cache

from aspen.dns.text.presentation import type_number
from aspen.dns.wire.name import name_from_text, name_to_text, relative_to
from aspen.errors import DnsWireError, InputError
from aspen.limits import TSIG_KEY_RULES

_ANY_NAME = b"\x01*\x00"
_NAME = re.compile(r"\*\.?|(?:\*\.)?[^*@:]+|[^*@:]+\.\*\.?")
"""Others would never match."""


def checked_rule(text: str) -> str:
    """The rule in its usual form. Raises `InputError`."""
    name, _, types = text.strip().partition(" ")
    try:
        if not _NAME.fullmatch(name):
            raise InputError("the name is whole, or has one `*` as its first or last label")
        pattern = name_from_text(name.lower())
        numbers = [type_number(each) for each in types.replace(",", " ").split()]
    except (DnsWireError, InputError) as error:
        raise InputError(f"{text[:100]!r} is no rule (NAME or NAME TYPE,TYPE): {error}") from None
    if pattern in (b"\x00", _ANY_NAME) and not numbers:
        raise InputError("a rule for all names and types limits nothing")
    return f"{name_to_text(pattern).removesuffix('.') or '.'} {types.upper()}".rstrip()


def permits(rules: Iterable[str], owner: bytes, rrtype: int) -> bool:
    """Whether one of the rules permits a change of this name and type."""
    read = map(_read, rules)
    return any(_matches(owner, pattern) and (not types or rrtype in types) for pattern, types in read)


@lru_cache(TSIG_KEY_RULES)
def _read(rule: str) -> tuple[bytes, frozenset[int]]:
    name, _, types = rule.partition(" ")
    return name_from_text(name), frozenset(map(type_number, types.replace(",", " ").split()))


def _matches(owner: bytes, pattern: bytes) -> bool:
    owner = owner.lower()
    if pattern.startswith(b"\x01*"):
        return owner != pattern[2:] and relative_to(owner, pattern[2:]) is not None
    if pattern.endswith(_ANY_NAME):
        return owner.startswith(pattern[: -len(_ANY_NAME)])
    return owner == pattern
