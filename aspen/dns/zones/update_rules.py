"""Update rules, which limit a TSIG key or an access token to certain names and record types.

A rule has the form `NAME` or `NAME TYPE,TYPE…`, with an absolute name. `*.dyn.example.com` matches all names
below `dyn.example.com`, and `_acme-challenge.*` matches all names that start with that label.

The zone settings `update_self` and `update_selfsub` contain *self rules*, which correspond to the rule types
`self` and `selfsub` of BIND's `update-policy`. A self rule has the same syntax, but its name selects TSIG
keys. Each of these keys may change the records at its own name.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from functools import lru_cache
from typing import NamedTuple

from aspen.base.limits import TSIG_KEY_RULES
from aspen.dns.text.presentation import type_number
from aspen.dns.wire.message import ANY, NS, SOA
from aspen.dns.wire.name import ROOT, name_from_text, name_to_text, relative_to
from aspen.errors import DnsWireError, InputError
from aspen.operations.zone_data import ZoneSettings

_WILDCARD_LABEL = b"\x01*"
_ANY_NAME = _WILDCARD_LABEL + ROOT
"""The name `*.` in wire format."""
_NOT_IMPLIED_BY_SELF_RULES = frozenset({SOA, NS, ANY})
"""As in BIND, a self rule without types doesn't cover SOA and NS. ANY would include them."""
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
    rule = _normalize(text)
    if rule in (".", "*"):
        raise InputError("a rule that matches all names and types does not restrict anything")
    return rule


def normalize_self_rule(text: str) -> str:
    """Validate a self rule and return it in normalized form. Raises `InputError`."""
    rule = _normalize(text)
    if rule.partition(" ")[0] == ".":
        raise InputError("no key is named `.`: write `*` to select all keys")
    return rule


def keys_named_by_self_rules(settings: ZoneSettings) -> list[str]:
    """Return the absolute names of the keys that a zone's self rules select without a wildcard."""
    patterns = (pattern for pattern, _ in map(_parse_rule, (*settings.update_self, *settings.update_selfsub)))
    return [
        name_to_text(pattern)
        for pattern in patterns
        if not pattern.startswith(_WILDCARD_LABEL) and not pattern.endswith(_ANY_NAME)
    ]


def _normalize(text: str) -> str:
    name, _, types = text.strip().partition(" ")
    try:
        if not _NAME.fullmatch(name):
            raise InputError("expected a domain name, optionally with one `*` as its first or last label")
        pattern = name_from_text(name.lower())
        for type_text in types.replace(",", " ").split():
            type_number(type_text)
    except (DnsWireError, InputError) as error:
        raise InputError(f"{text[:100]!r} is not a valid rule (NAME or NAME TYPE,TYPE): {error}") from None
    types = types.strip(", ")
    return f"{name_to_text(pattern).removesuffix('.') or '.'} {types.upper()}".rstrip()


def permits(rules: Iterable[str], owner: bytes, rrtype: int) -> bool:
    """Return True if one of the rules allows changing records with this name and type."""
    parsed = map(_parse_rule, rules)
    return any(_matches(owner, pattern) and (not types or rrtype in types) for pattern, types in parsed)


class UpdatePolicy(NamedTuple):
    """The records that the sender of a dynamic update may change in one zone."""

    key_name: bytes = ROOT
    key_rules: tuple[str, ...] = ()
    """The rules of the TSIG key, which restrict it in every zone."""
    self_rules: ZoneSettings | None = None
    """The zone's settings, if the key has no access other than through the zone's self rules."""

    @property
    def is_unrestricted(self) -> bool:
        return not self.key_rules and self.self_rules is None

    def permits(self, owner: bytes, rrtype: int) -> bool:
        """Return True if the sender may change the records with this name and type."""
        if self.key_rules and not permits(self.key_rules, owner, rrtype):
            return False
        return self.self_rules is None or any(
            rrtype in types if types else rrtype not in _NOT_IMPLIED_BY_SELF_RULES
            for types in _self_rule_types(self.self_rules, self.key_name, owner)
        )

    def covers(self, owner: bytes) -> bool:
        """Return True if the sender's rules match this name, regardless of their types."""
        patterns = (pattern for pattern, _ in map(_parse_rule, self.key_rules))
        if self.key_rules and not any(_matches(owner, pattern) for pattern in patterns):
            return False
        return self.self_rules is None or bool(_self_rule_types(self.self_rules, self.key_name, owner))


def has_self_rule(settings: ZoneSettings, apex: bytes, key_name: bytes) -> bool:
    """Return True if the self rules of a zone let a key change some name in it."""
    highest_name = apex if relative_to(key_name, apex) is None else key_name
    return bool(_self_rule_types(settings, key_name, highest_name))


def _self_rule_types(settings: ZoneSettings, key_name: bytes, owner: bytes) -> list[frozenset[int]]:
    """Return the types of each self rule that lets a key change `owner`."""
    rules: list[str] = []
    if owner == key_name:
        rules += settings.update_self
    if relative_to(owner, key_name) is not None:
        rules += settings.update_selfsub
    return [types for pattern, types in map(_parse_rule, rules) if _matches(key_name, pattern)]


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
