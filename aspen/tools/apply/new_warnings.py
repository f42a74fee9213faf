"""Describes the warnings that a plan introduces, each with the line that it concerns."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator

from aspen.dns.zones.variant_name import split_view
from aspen.operations.findings import ZoneFinding
from aspen.operations.plan_types import NewFinding
from aspen.tools.apply.core.description import Layer, layer_name
from aspen.tools.apply.core.plan import Goal
from aspen.tools.apply.directory import Directory


def new_warnings(files: Directory, goal: Goal, findings: Iterable[NewFinding]) -> Iterator[str]:
    """A warning about a line in a file that zones share is given only once."""
    yield from dict.fromkeys(_file_warnings(files, goal))
    texts: dict[tuple[str, ...], str] = {}
    counts: Counter[tuple[str, ...]] = Counter()
    for layer, finding in dict.fromkeys((each.subject, each.details) for each in findings):
        if _is_intended(goal, layer, finding):
            continue
        place = _place(files, layer, finding)
        text = f"{place or layer}: {finding.reason}"
        if place or finding.type or finding.name != layer:
            text = f"{place or layer}: {f'{finding.name} {finding.type}'.rstrip()}: {finding.reason}"
        key: tuple[str, ...] = (place, finding.rule, finding.summary) if place else (text,)
        texts.setdefault(key, text)
        counts[key] += 1
    for key, text in texts.items():
        yield text if counts[key] == 1 else f"{text} (and {counts[key] - 1} more like it)"


def _is_intended(goal: Goal, layer: str, finding: ZoneFinding) -> bool:
    """An ALIAS that its file marks as dormant is meant to get no addresses."""
    name, view = split_view(layer)
    zone = goal.wanted.zones.get(layer_name(name, "")) if finding.rule == "alias-private" else None
    alias = zone and zone.layers.get(view, Layer({})).rrsets.get((finding.name, "ALIAS"))
    return bool(alias and alias.dormant)


def _place(files: Directory, layer: str, finding: ZoneFinding) -> str:
    """Return the file and line of a finding's RRset or name. A variant may have inherited it."""
    zone = layer_name(split_view(layer)[0], "")
    if finding.name in (layer, zone) and not finding.type:  # It concerns its subject as a whole.
        return ""
    for file in filter(None, map(files.zone_files.get, (layer, zone))):
        at_name = (line for (name, _), line in file.lines.items() if name == finding.name)
        if line := file.lines.get((finding.name, finding.type)) or next(at_name, 0):
            return file.place(line) + ("" if file is files.zone_files.get(layer) else f", in {layer}")
    return ""


def _file_warnings(files: Directory, goal: Goal) -> Iterator[str]:
    """Yield the warnings about lines that the cluster doesn't have yet."""
    for name, zone in goal.wanted.zones.items():
        for view in zone.layers:
            layer = layer_name(name, view)
            file = files.zone_files[layer]
            old, new = goal.layers[name].get(view, ({}, {}))
            for warning in file.warnings:
                if warning.is_introduced(old or {}, new or {}):
                    yield f"{file.place(warning.line)}: {warning.reason}"
