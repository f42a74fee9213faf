"""The rule that an address list must name a network that it includes."""

from __future__ import annotations

from collections.abc import Sequence

from aspen.base.networks import has_only_negations


def exclusions_error(texts: Sequence[str]) -> str:
    """Return the reason to refuse a list that has only negated entries, or an empty string.

    Setting a list replaces it, so an attempt to add an exception would otherwise admit everybody else.
    """
    if not has_only_negations(texts):
        return ""
    return "has only negated networks: also list those that it includes, or 0.0.0.0/0 and ::/0 for everybody"
