"""Translates BIND's `update-policy` into update rules for TSIG keys.

In BIND, the rules belong to a zone. In Aspen, they belong to a key, and apply in every zone that allows the
key. A key therefore gets the rules of all its zones, and is taken out of any zone in which those combined
rules would allow more than that zone's own.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from aspen.dns.text.presentation import type_name, type_number
from aspen.dns.wire.name import name_from_text, name_to_text
from aspen.errors import InputError
from aspen.limits import TSIG_KEY_RULES
from aspen.migrate.core.description import is_within
from aspen.migrate.core.named_conf import Statement

_DEFAULT_TYPES_TEXT: Final = (
    "A AAAA CAA CERT CNAME DHCID DNAME DS HINFO HTTPS KEY LOC MX NAPTR OPENPGPKEY PTR RP SMIMEA SPF SRV "
    "SSHFP SVCB TLSA TXT URI"
)
_DEFAULT_TYPES: Final = frozenset(_DEFAULT_TYPES_TEXT.split())
"""A BIND rule without types excludes SOA and NS. A key's rule can't exclude types, so it lists these."""
_WILDCARD: Final = b"\x01*"
_SELF_SETTINGS: Final = {"self": "update_self", "selfsub": "update_selfsub"}
_TSIG_RULE_TYPES: Final = ("name", "subdomain", "zonesub", "wildcard", "self", "selfsub", "selfwild")

_Types = frozenset[str] | None
"""Record types, where None stands for all."""


class Grant(NamedTuple):
    """The permission to update some types, either at one name or at all names below it."""

    name: bytes
    is_below: bool
    types: _Types = None

    def within(self, apex: bytes) -> list[Grant]:
        """Return the part of the grant that is inside a zone."""
        if is_within(self.name, apex):
            return [self]
        return _subtree(apex, self.types) if self.is_below and is_within(apex, self.name) else []

    def covers_names(self, other: Grant) -> bool:
        if self.name == other.name:
            return self.is_below == other.is_below
        return self.is_below and is_within(other.name, self.name)

    def covers(self, other: Grant) -> bool:
        covers_types = self.types is None or (other.types is not None and other.types <= self.types)
        return covers_types and self.covers_names(other)

    def to_rule(self) -> str:
        name = name_to_text(_WILDCARD + self.name if self.is_below else self.name).removesuffix(".")
        return name if self.types is None else f"{name} {','.join(sorted(self.types))}"


def _subtree(name: bytes, types: _Types = None) -> list[Grant]:
    return [Grant(name, False, types), Grant(name, True, types)]


@dataclass
class UpdatePolicy:
    """What each key may update in one zone."""

    apex: bytes
    grants: dict[str, list[Grant]] = field(default_factory=dict)
    listed_keys: set[str] = field(default_factory=set)
    """The keys that the zone must list in its settings. The others have only the grants of `self_rules`."""
    self_rules: dict[str, list[str]] = field(default_factory=dict)
    """The entries of the zone settings `update_self` and `update_selfsub`."""
    problems: list[str] = field(default_factory=list)

    @staticmethod
    def unrestricted(apex: bytes, keys: Collection[str]) -> UpdatePolicy:
        """Return the policy of `allow-update`, whose keys may change the whole zone."""
        return UpdatePolicy(apex, {key: _subtree(apex) for key in keys}, set(keys))

    def allows(self, key: str, grant: Grant) -> bool:
        return any(own.covers(grant) for own in self.grants[key])


def read_policy(apex: bytes, statement: Statement, keys: Collection[str], *, is_public: bool) -> UpdatePolicy:
    """Translate an `update-policy`. `is_public` is False if only some addresses can reach the zone."""
    policy = UpdatePolicy(apex)
    if statement.value == "local":
        policy.problems.append("update-policy local uses BIND's session key: add a key for `nsupdate -l`")
    denials: dict[str, list[Grant]] = {}
    for rule in statement.block:
        action, identity, rule_type = rule.words[:3]
        type_words = rule.words[3:] if rule_type == "zonesub" else rule.words[4:]
        text = " ".join(rule.words)
        is_supported = rule_type in _TSIG_RULE_TYPES
        if action == "deny":
            # A denial that can't be evaluated might apply to any key and any name.
            for key in _matching_keys(identity, keys) if is_supported else keys:
                denied = _rule_grants(apex, rule, key, _denied_types(type_words))
                denials.setdefault(key, []).extend(denied)
            continue
        types = _granted_types(type_words)
        if not is_supported or types == frozenset():
            policy.problems.append(f"update-policy `{text}` has no equivalent, and was left out")
            continue
        is_complete = types is None or len(types) >= len(set(type_words))
        is_self_rule = rule_type in _SELF_SETTINGS and is_public and not denials
        if is_self_rule:
            type_list = ",".join(sorted(types)) if types and type_words else ""
            policy.self_rules.setdefault(_SELF_SETTINGS[rule_type], []).append(
                f"{identity} {type_list}".strip()
            )
        for key in _matching_keys(identity, keys):
            for grant in _rule_grants(apex, rule, key, types):
                allowed = _expressible(grant, denials.get(key, ()))
                is_complete &= allowed == grant
                if allowed is not None:
                    policy.grants.setdefault(key, []).append(allowed)
                if allowed is not None and not is_self_rule:
                    policy.listed_keys.add(key)
        if not is_complete:
            policy.problems.append(
                f"update-policy `{text}` was narrowed or left out, because Aspen has no deny rules, no "
                "limits on the number of records, and no rules for a literal `*`"
            )
    return policy


def _matching_keys(identity: str, keys: Collection[str]) -> Iterator[str]:
    pattern = name_from_text(identity).lower()
    is_wildcard = pattern.startswith(_WILDCARD)
    names = Grant(pattern.removeprefix(_WILDCARD), is_below=is_wildcard)
    return (key for key in keys if names.covers_names(Grant(name_from_text(key), is_below=False)))


def _granted_types(words: tuple[str, ...]) -> _Types:
    """Return the types of a grant, without those that have a maximum count, as in `A(3)`."""
    if "ANY" in map(str.upper, words):
        return None
    return frozenset(filter(None, map(_type_name, words))) if words else _DEFAULT_TYPES


def _denied_types(words: tuple[str, ...]) -> _Types:
    names = [_type_name(word.partition("(")[0]) for word in words]
    return frozenset(names) if names and all(names) else None


def _type_name(word: str) -> str:
    """Return the standard name of a type, or an empty string if the word isn't a plain type."""
    try:
        return type_name(type_number(word))
    except InputError:
        return ""


def _rule_grants(apex: bytes, rule: Statement, key: str, types: _Types) -> list[Grant]:
    """Return the names in the zone that a rule matches for a key."""
    rule_type = rule.words[2]
    if rule_type == "zonesub" or rule_type not in _TSIG_RULE_TYPES:
        return _subtree(apex, types)
    name = name_from_text(key if rule_type.startswith("self") else rule.words[3]).lower()
    if rule_type in ("subdomain", "selfsub"):
        grants = _subtree(name, types)
    elif rule_type == "wildcard":
        grants = [Grant(name.removeprefix(_WILDCARD), True, types)]
    else:
        grants = [Grant(name, rule_type == "selfwild", types)]
    return [part for grant in grants for part in grant.within(apex)]


def _expressible(grant: Grant, denials: Collection[Grant]) -> Grant | None:
    """Return the grant without the types that earlier denials affect, or None if nothing is left."""
    if b"*" in grant.name:  # Aspen would treat it as a wildcard.
        return None
    types = grant.types
    for denial in denials:
        if denial.covers_names(grant) or grant.covers_names(denial):
            if denial.types is None:
                return None
            types = (_DEFAULT_TYPES if types is None else types) - denial.types
    return None if types == frozenset() else grant._replace(types=types)


def assign_rules(policies: Collection[UpdatePolicy]) -> Mapping[str, tuple[str, ...]]:
    """Return the update rules of each key that needs any, and unlist keys where rules can't restrict them."""
    by_key: dict[str, list[UpdatePolicy]] = {}
    for policy in policies:
        for key in policy.grants:
            by_key.setdefault(key, []).append(policy)
    rules = {}
    for key, zones in by_key.items():
        restricting = [zone for zone in zones if key in zone.listed_keys and _is_restricted(zone, key)]
        if restricting:
            grants = _combined_grants(key, zones)
            for zone in restricting:
                if not all(zone.allows(key, part) for grant in grants for part in grant.within(zone.apex)):
                    _unlist(zone, key, "its rules for a parent or child zone would apply here too")
            rules[key] = tuple(grant.to_rule() for grant in grants)
    return rules


def _is_restricted(zone: UpdatePolicy, key: str) -> bool:
    return not all(zone.allows(key, grant) for grant in _subtree(zone.apex))


def _combined_grants(key: str, zones: Collection[UpdatePolicy]) -> list[Grant]:
    grants: list[Grant] = []
    for zone in zones:
        combined = list(dict.fromkeys((*grants, *zone.grants[key])))
        if len(combined) <= TSIG_KEY_RULES:
            grants = combined
        else:
            _unlist(zone, key, f"it would need more than {TSIG_KEY_RULES} rules")
    return grants


def _unlist(zone: UpdatePolicy, key: str, reason: str) -> None:
    if key in zone.listed_keys:
        zone.listed_keys.remove(key)
        zone.problems.append(f"the key {key} may not update the zone, because {reason}")
