"""Finds the clients that a zone must refuse during a run, because they would get the wrong variant.

A client that is between two views doesn't just see less. It falls back to the variant of an enclosing view,
or to the zone itself, and those may have the very records that its own variant keeps from it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence, Set

from aspen.base.networks import ALL_NETWORKS, NEGATION, Entry, nested_entries
from aspen.dns.answer.views import ViewNames, ViewTable
from aspen.dns.zones.views import ViewDefinition


class MovingClients:
    def __init__(self, *stages: Mapping[str, ViewDefinition]) -> None:
        """`stages` are the views that a zone is served with, in the order of the run."""
        tables = [ViewTable(views) for views in stages]
        texts = {text for views in stages for view in views.values() for text in view.networks}
        entries = [Entry(text) for text in sorted({text.removeprefix(NEGATION) for text in texts})]
        self._paths: dict[tuple[str, ...], tuple[ViewNames, ...]] = {}
        """For each network, preceded by those that enclose it, the views of its clients at each stage."""
        for position, nested in nested_entries(entries):
            if nested:
                address = nested[-1].network[position - nested[-1].first].packed
                path = tuple(table.for_address(address) for table in tables)
                self._paths[tuple(str(entry.network) for entry in nested)] = path
        self._distinct_paths = set(self._paths.values())

    def query_acl(self, old: Set[str], new: Set[str], *, is_public: bool) -> tuple[str, ...]:
        """Return the ACL for a zone that has variants for the views `old` at first, and `new` at last."""
        unsafe = {path for path in self._distinct_paths if not _is_safe(path, old, new, is_public)}
        if not unsafe:
            return ()
        refused = {nested[-1] for nested, path in self._paths.items() if path in unsafe}
        excepted = {nested[-1] for nested in self._paths if not refused.isdisjoint(nested)}
        admitted = sorted({*excepted, *ALL_NETWORKS} - refused)
        return (*admitted, *(NEGATION + text for text in sorted(refused)))


def _is_safe(path: Sequence[ViewNames], old: Set[str], new: Set[str], is_public: bool) -> bool:
    choices = {tuple(view for view in views if view in old or view in new) for views in path}
    preferred = {views[0] if views else "" for views in choices}
    if len(preferred) == 1 and preferred <= old & new:  # The client has the same variant throughout.
        return True
    stays = len(choices) == 1
    falls_back_to_zone = all(len(views) <= 1 for views in choices)
    # The order of the edits protects a client that stays, and a public zone itself needs no protection.
    return (stays or falls_back_to_zone) if is_public else (stays and falls_back_to_zone)
