"""Update rules, which limit a TSIG key or an access token to certain names and record types.

A rule has the form `NAME` or `NAME TYPE,TYPE…`, with an absolute name. `*.dyn.example.com` matches all names
below `dyn.example.com`, and `_acme-challenge.*` matches all names that start with that label.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from functools import lru_cache

from aspen.dns.text.presentation import type_number
from aspen.dns.wire.name import ROOT, name_from_text, name_to_text, relative_to
from aspen.errors import DnsWireError, InputError
from aspen.limits import TSIG_KEY_RULES

_WILDCARD_LABEL = b"\x01*"
_ANY_NAME = _WILDCARD_LABEL + ROOT
"""The name `*.` in wire format."""
_NAME = re.compile(
    r"\*\.?"  # Just `*`.
    r"|(?:\*\.)?[^*@:]+"  # A name, optionally with `*` as its first label.
    r"|[^*@:]+\.\*\.?"  # A name with `*` as its last label.
)
"""Matches the name in a rule.

A `*` in any other position isn't a wildcard, so the rule would never match. `@` and `:` are rejected for the
same reason: here they would be literal characters, rather than the apex or a separator.
"""


def normalize_rule(text: str) -> str:
    """Validate a rule and return it in normalized form. Raises `InputError`."""
    name, _, types = text.strip().partition(" ")
    try:
        if not _NAME.fullmatch(name):
            raise InputError("expected a domain name, optionally with one `*` as its first or last label")
        pattern = name_from_text(name.lower())
        rrtypes = [type_number(type_text) for type_text in types.replace(",", " ").split()]
    except (DnsWireError, InputError) as error:
        raise InputError(f"{text[:100]!r} is not a valid rule (NAME or NAME TYPE,TYPE): {error}") from None
    if pattern in (ROOT, _ANY_NAME) and not rrtypes:
        raise InputError("a rule that matches all names and types does not restrict anything")
    return f"{name_to_text(pattern).removesuffix('.') or '.'} {types.upper()}".rstrip()


def permits(rules: Iterable[str], owner: bytes, rrtype: int) -> bool:
    """Return True if one of the rules allows changing records with this name and type."""
    parsed = map(_parse_rule, rules)
    return any(_matches(owner, pattern) and (not types or rrtype in types) for pattern, types in parsed)


@lru_cache(TSIG_KEY_RULES)
def _parse_rule(rule: str) -> tuple[bytes, frozenset[int]]:
    name, _, types = rule.partition(" ")
    return name_from_text(name), frozenset(map(type_number, types.replace(",", " ").split()))


def _matches(owner: bytes, pattern: bytes) -> bool:
    owner = owner.lower()
    if pattern.startswith(_WILDCARD_LABEL):
        parent = pattern.removeprefix(_WILDCARD_LABEL)
        return owner != parent and relative_to(owner, parent) is not None
    if pattern.endswith(_ANY_NAME):
        return owner.startswith(pattern.removesuffix(_ANY_NAME))
    return owner == pattern
