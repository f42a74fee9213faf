"""Finds the dormant ALIAS records of a cluster that the directory doesn't mark.

A dormant ALIAS lacks the approval for a private target. But it needs none while all of its clients may see
that target, as when a run has emptied its view. It would copy the addresses then, and keep them afterwards.
So the plan removes it for that time, which is only safe if the next run would restore it as dormant too.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from aspen.dns.zones.dormant_marks import DORMANT_MARKER
from aspen.tools.apply.core.description import Layer, Step, layer_name
from aspen.tools.apply.core.plan import Goal
from aspen.tools.apply.core.records import unmarked_aliases
from aspen.tools.apply.core.review import Problem


class DormantAliases:
    def __init__(self, goal: Goal, steps: Sequence[Step]) -> None:
        self._goal = goal
        narrowed = [step for step in steps if step.kind in ("zone", "view") and step.note]
        self._narrowed_zones = {step.name for step in narrowed if step.kind == "zone"}
        self._narrows_views = any(step.kind == "view" for step in narrowed)

    def _loses_clients(self, name: str, view: str) -> bool:
        is_narrowed = self._narrows_views or name in self._narrowed_zones
        return is_narrowed and self._goal.changes_audience(name, view)

    def zones(self) -> Iterator[str]:
        """Yield the zones to search."""
        for name, zone in self._goal.current.zones.items():
            final = self._goal.wanted.zones.get(name, zone)
            if not (zone.config.has_source and final.config.has_source) or name in self._goal.deleted_zones:
                continue
            if zone.layers or any(self._loses_clients(name, view) for view in ("", *zone.variants)):
                yield name

    def find_unmarked(self, name: str, layers: Mapping[str, Layer]) -> Iterator[tuple[Problem, bool]]:
        """Yield each finding with whether it must stop the run. `layers` are those before the run."""
        wanted = self._goal.wanted.zones.get(name)
        for view, layer in layers.items():
            is_at_risk = self._loses_clients(name, view)
            listed = wanted.layers[view].rrsets if wanted and view in wanted.layers else {}
            edited = self._goal.layers.get(name, {}).get(view, (None, None))[0] or {}
            aliases = [] if self._goal.publish else unmarked_aliases(layer.rrsets, listed)
            if is_at_risk:
                dormant = (each for each in layer.rrsets.values() if each.dormant)
                aliases += [each for each in dormant if each.key not in listed and each.key not in edited]
            for alias in aliases:
                mark = " ".join((DORMANT_MARKER, *alias.dormant))
                advice = f"write `{mark}` above it, or add --publish to approve it"
                if alias.key not in listed:
                    advice = "list it in a zone file" if wanted else "add the zone"
                state = "could publish its private target during the run" if is_at_risk else "stays dormant"
                reason = f"the ALIAS at {alias.name} {state}: {advice}"
                yield Problem("records", layer_name(name, view), alias.key, reason), is_at_risk
