"""Reads the aliases and routing policies in the zone files that cli53 exports from Route 53."""

from __future__ import annotations

from typing import Final

ALIAS_CLASS: Final = "AWS"
"""The word that an alias has in place of the class."""
ROUTING_PREFIX: Final = "AWS routing="
"""The start of the comment on a record that has a routing policy."""


def alias_target(words: list[str]) -> str | None:
    """Return the target if the words after `ALIAS_CLASS` describe an alias for addresses."""
    match words:
        case ["ALIAS", "A" | "AAAA", target, _hosted_zone, _evaluates_health]:
            return target
    return None


def routing_warning(name: str) -> str:
    return f"Route 53's routing policy for {name} was not carried over, so all clients get the same records"
