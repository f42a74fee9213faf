"""Parses BIND's configuration in the normalized form that `named-checkconf -p` prints.

The grammar is uniform: a statement is a sequence of words and blocks that ends with a semicolon, and a block
is a sequence of statements in braces. Error messages never quote the text, because it contains secrets.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from aspen.base.limits import MIGRATE_NESTING_DEPTH
from aspen.errors import ConfigError
from aspen.tools.migrate.core.description import KeyDescription, absolute_name

_TOKEN: Final = re.compile(
    r"""(?:\#|//)[^\n]* | /\*.*?\*/ | "(?P<quoted>(?:[^"\\]|\\.)*)" | (?P<word>[{};!] | [^\s{};!"]+)""",
    re.VERBOSE | re.DOTALL,
)
_TRUE: Final = ("yes", "true", "1")


@dataclass(frozen=True)
class Statement:
    """A statement, such as `zone "example.com" { type primary; }`."""

    words: tuple[str, ...] = ()
    """The words outside the braces, without their quotes."""
    block: tuple[Statement, ...] = ()

    @property
    def value(self) -> str:
        """The word that follows the keyword, or an empty string."""
        return self.words[1] if len(self.words) > 1 else ""

    @property
    def is_true(self) -> bool:
        return self.value in _TRUE

    def argument(self, name: str) -> str | None:
        """Return the value of a named argument, such as the `53` of `also-notify port 53 { … }`."""
        arguments = self.words[1:]
        return arguments[arguments.index(name) + 1] if name in arguments[:-1] else None

    def find_all(self, *keywords: str) -> list[Statement]:
        """Return the statements in the block that start with one of these keywords."""
        return [statement for statement in self.block if statement.words and statement.words[0] in keywords]

    def find(self, *keywords: str) -> Statement | None:
        return next(iter(self.find_all(*keywords)), None)


@dataclass(frozen=True)
class Scope:
    """Nested blocks, innermost first. An option is inherited from the first block that has it."""

    blocks: tuple[Statement, ...]

    def find(self, *keywords: str) -> Statement | None:
        return next(filter(None, (block.find(*keywords) for block in self.blocks)), None)

    def value(self, keyword: str, default: str = "") -> str:
        statement = self.find(keyword)
        return default if statement is None else statement.value

    def choice(self, keyword: str, default: str = "") -> str:
        """Return the value of an option that takes a keyword, whose case BIND ignores."""
        return self.value(keyword, default).lower()

    def is_true(self, keyword: str, default: bool = False) -> bool:
        statement = self.find(keyword)
        return default if statement is None else statement.is_true


def parse_configuration(text_untrusted: str) -> Statement:
    """Return a statement whose block has all top-level statements. Raises `ConfigError`."""
    return Statement(block=_parse_block(_TOKEN.finditer(text_untrusted), depth=0))


def _parse_block(tokens: Iterator[re.Match[str]], depth: int) -> tuple[Statement, ...]:
    if depth > MIGRATE_NESTING_DEPTH:
        raise ConfigError(f"the configuration is nested more than {MIGRATE_NESTING_DEPTH} levels deep")
    statements: list[Statement] = []
    words: list[str] = []
    block: tuple[Statement, ...] = ()
    is_closed = False
    for token in tokens:
        word = token["word"]
        if word == "{":
            block += _parse_block(tokens, depth + 1)
        elif word == ";":
            statements.append(Statement(tuple(words), block))
            words = []
            block = ()
        elif word == "}":
            is_closed = True
            break
        elif word is not None:
            words.append(word)
        elif token["quoted"] is not None:
            words.append(token["quoted"].replace('\\"', '"'))
    if words or block or is_closed != (depth > 0):
        raise ConfigError("the configuration has an unmatched brace or lacks a semicolon")
    return tuple(statements)


def read_keys(*blocks: Statement) -> dict[str, KeyDescription]:
    """Return the TSIG keys that these blocks define, by name. Raises `DnsWireError` for an invalid name."""
    keys = {}
    for statement in (statement for block in blocks for statement in block.find_all("key")):
        name = absolute_name(statement.value)
        scope = Scope((statement,))
        secret = "".join(scope.value("secret").split())
        keys[name] = KeyDescription(name, scope.value("algorithm").lower(), secret)
    return keys
