"""Evaluates BIND's address match lists.

The first element that matches a request decides: a plain element allows the request, and a negated element
denies it. A nested or named list matches if it would allow the request. If it would deny the request, it
doesn't match, and evaluation continues. `none` is short for `!any`.

The running server departs from that rule in one case. It keeps a list's networks in a table, into which it
merges every nested list that has no negations. If that list is itself negated, its networks overwrite the
verdict of equal networks in the table, and take their position. So `{ 10.0.0.1; !{ 10.0.0.1; }; }` denies
10.0.0.1, although `{ 10.0.0.1; !10.0.0.1; }` allows it. This module builds the same table.

Some elements, such as `geoip`, can't be evaluated here. A list therefore has two results: whom it certainly
allows, and whom it possibly allows. Granting access uses the first, and taking access away uses the second.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from itertools import groupby
from operator import itemgetter
from typing import Final, NamedTuple

from aspen.base.limits import MIGRATE_NESTING_DEPTH
from aspen.errors import ConfigError
from aspen.tools.migrate.core.access import EVERYONE, EVERYWHERE, NOBODY, NOWHERE, Access, Addresses
from aspen.tools.migrate.core.description import absolute_name
from aspen.tools.migrate.core.named_conf import Statement

_Elements = tuple[Statement, ...]


class Match(NamedTuple):
    """The requests that a list allows."""

    certain: Access
    possible: Access
    unknown: tuple[str, ...] = ()
    """The elements that can't be evaluated."""

    def __and__(self, other: Match) -> Match:
        return Match(self.certain & other.certain, self.possible & other.possible)

    def __invert__(self) -> Match:
        return Match(~self.possible, ~self.certain)


MATCH_ALL: Final = Match(EVERYONE, EVERYONE)
_ANY: Final = (Addresses.parse("0.0.0.0/0"), Addresses.parse("::/0"))


@dataclass(frozen=True, eq=False)
class _Condition:
    """An element that isn't a network, such as a key, `localnets`, or a list that has negations."""

    match: Match


_Table = dict[Addresses | _Condition, bool]
"""Whether each element allows the requests that it matches, in the order of evaluation."""


class _List(NamedTuple):
    table: _Table
    has_negations: bool
    match: Match


class AclEvaluator:
    """Evaluates the lists of one configuration, each of them once."""

    def __init__(self, configuration: Statement, builtins: Mapping[str, Addresses]) -> None:
        """`builtins` has the addresses of `localhost` and `localnets`, if they are known."""
        self._named = {acl.value.lower(): acl.block for acl in configuration.find_all("acl")}
        self._builtins = builtins
        self._lists: dict[_Elements, _List] = {}

    def evaluate(self, elements: _Elements) -> Match:
        """Return the requests that a list allows. Raises `ConfigError`."""
        return self._list(elements, depth=0).match

    def _list(self, elements: _Elements, depth: int) -> _List:
        if depth > MIGRATE_NESTING_DEPTH:
            raise ConfigError(f"an ACL refers to itself, or is nested more than {depth - 1} levels deep")
        if elements not in self._lists:
            table: _Table = {}
            for element in elements:
                self._add(table, element, depth)
            has_negations = any(_is_negated(element) or _is_none(element) for element in elements)
            self._lists[elements] = _List(table, has_negations, _evaluate_table(table))
        return self._lists[elements]

    def _add(self, table: _Table, element: Statement, depth: int) -> None:
        allows = _is_negated(element) == _is_none(element)
        nested = self._nested(element)
        if nested is None:
            for term in self._terms(_without_negation(element)):
                table.setdefault(term, allows)
            return
        inner = self._list(nested, depth + 1)
        if inner.has_negations:
            table[_Condition(inner.match)] = allows
            return
        for term in inner.table:
            if term not in table or (isinstance(term, Addresses) and not allows):
                table[term] = allows

    def _nested(self, element: Statement) -> _Elements | None:
        """Return the list that an element contains or names, or None if it is a simple element."""
        words = _without_negation(element)
        if not words:
            return element.block
        return self._named.get(words[0].lower()) if len(words) == 1 else None

    def _terms(self, words: tuple[str, ...]) -> Iterable[Addresses | _Condition]:
        """Return the table's entries for a simple element."""
        text = " ".join(words).lower()
        if text in ("any", "none"):
            return _ANY
        if len(words) == 2 and words[0] == "key":
            return [_Condition(_exactly(Access(by_key={absolute_name(words[1]): EVERYWHERE})))]
        if text in self._builtins:
            return [_Condition(_exactly(Access(self._builtins[text])))]
        if "%" not in text:  # Aspen's ACLs can't name the interface of a link-local address.
            with suppress(ValueError):
                return [Addresses.parse(text)]
        return [_Condition(Match(NOBODY, EVERYONE, unknown=(" ".join(words),)))]


def _exactly(access: Access) -> Match:
    return Match(access, access)


def _evaluate_table(table: _Table) -> Match:
    rows = [
        (allows, term.match if isinstance(term, _Condition) else _exactly(Access(term)))
        for term, allows in table.items()
    ]
    return Match(
        _first_match([(allows, match.certain if allows else match.possible) for allows, match in rows]),
        _first_match([(allows, match.possible if allows else match.certain) for allows, match in rows]),
        tuple(dict.fromkeys(text for _, match in rows for text in match.unknown)),
    )


def _first_match(rows: list[tuple[bool, Access]]) -> Access:
    """Evaluate the rows backward, so that each run of equal verdicts overrides the rows after it."""

    def allowed_with(key: str | None) -> Addresses:
        allowed = NOWHERE
        for allows, run in groupby(reversed(rows), itemgetter(0)):
            matching = Addresses.union(requests.addresses(key) for _, requests in run)
            allowed = allowed | matching if allows else allowed - matching
        return allowed

    keys = sorted({key for _, requests in rows for key in requests.by_key})
    return Access(allowed_with(None), {key: allowed_with(key) for key in keys})


def _is_negated(element: Statement) -> bool:
    return element.words[:1] == ("!",)


def _without_negation(element: Statement) -> tuple[str, ...]:
    return element.words[1:] if _is_negated(element) else element.words


def _is_none(element: Statement) -> bool:
    return " ".join(_without_negation(element)).lower() == "none"
