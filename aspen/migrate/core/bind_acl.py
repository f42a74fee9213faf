"""Evaluates BIND's address match lists.

The first element that matches a request decides: a plain element allows the request, and a negated element
denies it. A nested or named list matches if it would allow the request. If it would deny the request, it
doesn't match, and evaluation continues. `none` is short for `!any`.

Some elements, such as `geoip`, can't be evaluated here. A list therefore has two results: whom it certainly
allows, and whom it possibly allows. Granting access uses the first, and taking access away uses the second.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import groupby
from typing import Final, NamedTuple

from aspen.errors import ConfigError
from aspen.limits import MIGRATE_NESTING_DEPTH
from aspen.migrate.core.access import EVERYWHERE, NOWHERE, Access, Addresses
from aspen.migrate.core.description import absolute_name
from aspen.migrate.core.named_conf import Statement

_Elements = tuple[Statement, ...]


class Match(NamedTuple):
    """The requests that a list allows."""

    certain: Access
    possible: Access
    unknown: tuple[str, ...] = ()
    """The elements that can't be evaluated."""


class _Bounds(NamedTuple):
    """The addresses that match, for one key."""

    certain: Addresses
    possible: Addresses


_ALL: Final = _Bounds(EVERYWHERE, EVERYWHERE)
_NONE: Final = _Bounds(NOWHERE, NOWHERE)
_UNKNOWN: Final = _Bounds(NOWHERE, EVERYWHERE)


class AclEvaluator:
    """Evaluates the lists of one configuration."""

    def __init__(self, configuration: Statement, builtins: Mapping[str, Addresses]) -> None:
        """`builtins` has the addresses of `localhost` and `localnets`, if they are known."""
        self._named = {acl.value.lower(): acl.block for acl in configuration.find_all("acl")}
        self._builtins = {**builtins, "any": EVERYWHERE, "none": EVERYWHERE}
        self._results: dict[_Elements, Match] = {}

    def evaluate(self, elements: _Elements) -> Match:
        """Return the requests that a list allows. Raises `ConfigError`."""
        if elements not in self._results:
            leaves = list(self._leaves(elements, depth=0))
            keys = sorted({absolute_name(words[1]) for words in leaves if _is_key(words)})
            unsigned = self._list_bounds(elements, key=None)
            signed = {key: self._list_bounds(elements, key) for key in keys}
            unknown = (" ".join(words) for words in leaves if self._leaf_bounds(words, None) == _UNKNOWN)
            self._results[elements] = Match(
                Access(unsigned.certain, {key: bounds.certain for key, bounds in signed.items()}),
                Access(unsigned.possible, {key: bounds.possible for key, bounds in signed.items()}),
                tuple(dict.fromkeys(unknown)),
            )
        return self._results[elements]

    def _nested(self, element: Statement) -> _Elements | None:
        """Return the list that an element contains or names, or None if it is a simple element."""
        words = _without_negation(element)
        if not words:
            return element.block
        return self._named.get(words[0].lower()) if len(words) == 1 else None

    def _leaves(self, elements: _Elements, depth: int) -> Iterator[tuple[str, ...]]:
        if depth > MIGRATE_NESTING_DEPTH:
            raise ConfigError(f"an ACL refers to itself, or is nested more than {depth - 1} levels deep")
        for element in elements:
            nested = self._nested(element)
            if nested is None:
                yield _without_negation(element)
            else:
                yield from self._leaves(nested, depth + 1)

    def _list_bounds(self, elements: _Elements, key: str | None) -> _Bounds:
        """Evaluate the list backward, so that each run of elements overrides the elements after it."""
        allowed = _NONE
        for denies, run in groupby(reversed(elements), _denies):
            matches = [self._element_bounds(element, key) for element in run]
            certain = Addresses.union(match.certain for match in matches)
            possible = Addresses.union(match.possible for match in matches)
            if denies:
                allowed = _Bounds(allowed.certain - possible, allowed.possible - certain)
            else:
                allowed = _Bounds(allowed.certain | certain, allowed.possible | possible)
        return allowed

    def _element_bounds(self, element: Statement, key: str | None) -> _Bounds:
        nested = self._nested(element)
        if nested is None:
            return self._leaf_bounds(_without_negation(element), key)
        return self._list_bounds(nested, key)

    def _leaf_bounds(self, words: tuple[str, ...], key: str | None) -> _Bounds:
        if _is_key(words):
            return _ALL if absolute_name(words[1]) == key else _NONE
        text = " ".join(words).lower()
        if "%" in text:  # Aspen's ACLs can't name the interface of a link-local address.
            return _UNKNOWN
        try:
            addresses = self._builtins[text] if text in self._builtins else Addresses.parse(text)
        except ValueError:
            return _UNKNOWN
        return _Bounds(addresses, addresses)


def _is_key(words: tuple[str, ...]) -> bool:
    return len(words) == 2 and words[0] == "key"


def _without_negation(element: Statement) -> tuple[str, ...]:
    return element.words[1:] if element.words[:1] == ("!",) else element.words


def _denies(element: Statement) -> bool:
    is_negated = element.words[:1] == ("!",)
    is_none = " ".join(_without_negation(element)).lower() == "none"
    return is_negated != is_none
