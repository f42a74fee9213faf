"""Warns about proxies and resolvers inside a view, which they pass on to clients that they don't name."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from aspen.base.networks import Networks, is_negated
from aspen.dns.zones.views import ViewDefinition

Intermediaries = Mapping[str, Sequence[str]]
"""A node's address lists of proxies and resolvers, by the name of the setting."""


def intermediary_warnings(intermediaries: Intermediaries, name: str, view: ViewDefinition) -> Iterator[str]:
    """Yield a warning for each setting with an address in the view."""
    members = Networks(view.networks)
    if members.admits_everybody:
        return
    for setting, entries in intermediaries.items():
        shared = members.intersection(Networks(entries))
        inside = [text for text in entries if not is_negated(text) and shared.overlaps(Networks([text]))]
        if inside:
            negations = ", ".join(f"!{text}" for text in inside)
            yield (
                f"the view {name} includes addresses in {setting}, so a query that they pass on without its "
                f"client's address gets this view. To exclude them, add {negations} to the view's networks"
            )
