"""Translates BIND's `update-policy` into update rules for TSIG keys.

In BIND, the rules belong to a zone. In Aspen, they belong to a key, and apply in every zone that allows the
key. A key therefore gets the rules of all its zones, and is taken out of any zone in which those combined
rules would allow more than that zone's own.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from aspen.base.limits import TSIG_KEY_RULES
from aspen.dns.text.presentation import type_name, type_number
from aspen.dns.wire.name import name_from_text, name_to_text
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.update_rules import normalize_self_rule
from aspen.errors import InputError
from aspen.tools.migrate.core.content import is_from_signer
from aspen.tools.migrate.core.description import KeyDescription, is_within
from aspen.tools.migrate.core.findings import Consequence, Finding
from aspen.tools.migrate.core.named_conf import Statement

_DEFAULT_TYPES_TEXT: Final = (
    "A AAAA CAA CERT CNAME DHCID DNAME DS HINFO HTTPS KEY LOC MX NAPTR OPENPGPKEY PTR RP SMIMEA SPF SRV "
    "SSHFP SVCB TLSA TXT URI"
)
_DEFAULT_TYPES: Final = frozenset(_DEFAULT_TYPES_TEXT.split())
"""A BIND rule without types excludes SOA and NS. A key's rule can't exclude types, so it lists these."""
_WILDCARD: Final = b"\x01*"
_SELF_SETTINGS: Final = {"self": "update_self", "selfsub": "update_selfsub"}
_PLAIN_IDENTITY: Final = re.compile(r"\*\.?|(\*\.)?[\w.-]+", re.ASCII)
"""The identities that mean the same in BIND and in a self rule."""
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
    keys_with_default_types: set[str] = field(default_factory=set)
    """The keys that get `_DEFAULT_TYPES` for a rule without types."""
    findings: list[Finding] = field(default_factory=list)

    @staticmethod
    def unrestricted(apex: bytes, keys: Collection[str]) -> UpdatePolicy:
        """Return the policy of `allow-update`, whose keys may change the whole zone."""
        return UpdatePolicy(apex, {key: _subtree(apex) for key in keys}, set(keys))

    def allows(self, key: str, grant: Grant) -> bool:
        return any(own.covers(grant) for own in self.grants.get(key, ()))

    def foreign_rule_findings(self, keys: Iterable[KeyDescription]) -> Iterator[Finding]:
        """Report the keys whose rules for other zones also apply here, where BIND only checks the address."""
        if names := [key.name for key in keys if key.update_rules and key.name not in self.grants]:
            yield Finding(
                Consequence.UNCHECKED,
                f"check that nobody signs its updates with the key {', '.join(names)}, whose rules for other "
                "zones now apply here too",
            )

    def type_findings(self, records: Iterable[ZoneRecord]) -> Iterator[Finding]:
        """Report the types that a rule without types no longer covers. That matters if the zone uses one."""
        if not self.keys_with_default_types:
            return
        used = {type_name(record.rrtype) for record in records if not is_from_signer(record, self.apex)}
        loss = f"the key {', '.join(sorted(self.keys_with_default_types))} may no longer update"
        advice = "name the types in update-policy"
        if lost := used - _DEFAULT_TYPES - {"SOA", "NS"}:
            yield Finding(Consequence.REFUSED, f"{loss} its {', '.join(sorted(lost))} records: {advice}")
        else:
            yield Finding(
                Consequence.UNCHECKED, f"{loss} rare types, which the zone doesn't have. If needed, {advice}"
            )


def read_policy(apex: bytes, statement: Statement, keys: Collection[str], *, is_public: bool) -> UpdatePolicy:
    """Translate an `update-policy`. `is_public` is False if only some addresses can reach the zone."""
    policy = UpdatePolicy(apex)
    if statement.value.lower() == "local":
        policy.findings.append(
            Finding(
                Consequence.REFUSED,
                "update-policy local uses BIND's session key: add a key for `nsupdate -l`",
            )
        )
    denials: dict[str, list[Grant]] = {}
    for rule in map(_parse_rule, statement.block):
        is_supported = rule.match in _TSIG_RULE_TYPES
        if rule.action == "deny":
            # A denial that can't be evaluated might apply to any key and any name.
            for key in _matching_keys(rule.identity, keys) if is_supported else keys:
                denials.setdefault(key, []).extend(_rule_grants(apex, rule, key, _denied_types(rule.types)))
        elif not is_supported or _granted_types(rule.types) == frozenset():
            policy.findings.append(
                Finding(
                    Consequence.REFUSED,
                    f"update-policy `{rule.text}` has no equivalent, so its updates are refused",
                )
            )
        else:
            # A self rule also covers future keys, but it can't be limited to addresses or by denials.
            is_self_rule = rule.match in _SELF_SETTINGS and is_public and not denials
            _add_grant(policy, rule, keys, denials, is_self_rule=is_self_rule)
    return policy


class _Rule(NamedTuple):
    text: str
    action: str
    identity: str
    match: str
    """How the rule matches names, such as `subdomain` or `self`."""
    name: str
    types: tuple[str, ...]


def _parse_rule(statement: Statement) -> _Rule:
    action, identity, match, *rest = statement.words
    name = "" if match.lower() == "zonesub" else rest.pop(0)
    return _Rule(" ".join(statement.words), action.lower(), identity, match.lower(), name, tuple(rest))


def _add_grant(
    policy: UpdatePolicy,
    rule: _Rule,
    keys: Collection[str],
    denials: Mapping[str, Collection[Grant]],
    *,
    is_self_rule: bool,
) -> None:
    types = _granted_types(rule.types)
    if types is not None and (counted := [word for word in rule.types if not _type_name(word)]):
        message = (
            f"update-policy `{rule.text}`: {rule.identity} may no longer update {', '.join(counted)}, "
            "because Aspen can't limit the number of records"
        )
        policy.findings.append(Finding(Consequence.REFUSED, message))
    is_self_rule &= _PLAIN_IDENTITY.fullmatch(rule.identity) is not None
    if is_self_rule:
        type_list = ",".join(sorted(types)) if types and rule.types else ""
        entries = policy.self_rules.setdefault(_SELF_SETTINGS[rule.match], [])
        entries.append(normalize_self_rule(f"{rule.identity} {type_list}"))
    for key in _matching_keys(rule.identity, keys):
        for grant in _rule_grants(policy.apex, rule, key, types):
            allowed = _expressible(grant, denials.get(key, ()))
            if allowed != grant and not policy.allows(key, grant):
                policy.findings.append(_loss(rule, key, grant, allowed))
            if allowed is None:
                continue
            policy.grants.setdefault(key, []).append(allowed)
            if not is_self_rule:
                policy.listed_keys.add(key)
                if not rule.types:
                    policy.keys_with_default_types.add(key)


def _loss(rule: _Rule, key: str, grant: Grant, allowed: Grant | None) -> Finding:
    """Describe the part of a grant that isn't `allowed`."""
    names = f"the names below {name_to_text(grant.name)}" if grant.is_below else name_to_text(grant.name)
    if allowed is None or allowed.types is None:
        lost = names
    else:
        types = sorted((grant.types or _DEFAULT_TYPES | {"SOA", "NS", "rare types"}) - allowed.types)
        lost = f"{', '.join(types)} at {names}"
    missing = "rules for a literal `*`" if b"*" in grant.name else "deny rules: grant only what the key needs"
    return Finding(
        Consequence.REFUSED,
        f"update-policy `{rule.text}`: the key {key} may no longer update {lost}, "
        f"because Aspen has no {missing}",
    )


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


def _rule_grants(apex: bytes, rule: _Rule, key: str, types: _Types) -> list[Grant]:
    """Return the names in the zone that a rule matches for a key."""
    rule_type = rule.match
    if rule_type == "zonesub" or rule_type not in _TSIG_RULE_TYPES:
        return _subtree(apex, types)
    name = name_from_text(key if rule_type.startswith("self") else rule.name).lower()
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
        zone.findings.append(
            Finding(Consequence.REFUSED, f"the key {key} may not update the zone, because {reason}")
        )
