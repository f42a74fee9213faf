"""Describes a plan for people and for programs."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Literal

import msgspec
from msgspec.structs import replace

from aspen.dns.text.presentation import type_name
from aspen.dns.zones.annotation import comment_to_text
from aspen.dns.zones.source import RRsets, rrtype_of, to_node, with_serial
from aspen.dns.zones.variants import ABSENT, WHOLE_NAME, hidden_types
from aspen.operations.zone_data import SourceRRset
from aspen.tools.apply.core.description import Kind, Layer, Step, changed_fields, layer_name, non_defaults
from aspen.tools.apply.core.records import changed_keys, count
from aspen.tools.apply.core.zone_text import name_order


class StepReport(msgspec.Struct):
    """One write of a plan, or the net change of one object."""

    action: Literal["create", "change", "delete"]
    kind: Kind
    name: str
    diff: list[str]
    """The settings or records that change, each starting with `-` or `+`."""
    note: str = ""

    def __str__(self) -> str:
        noun = "variant" if self.kind == "records" and self.action != "change" else self.kind
        words = f"{self.action} {noun}"
        if self.kind == "signing":
            words = {"create": "sign", "change": "change the signing of", "delete": "stop signing"}[
                self.action
            ]
        return f"{words} {self.name}" + (f" ({self.note})" if self.note else "")


class Counts(msgspec.Struct):
    create: int = 0
    change: int = 0
    delete: int = 0

    def __str__(self) -> str:
        return f"{self.create} to create, {self.change} to change, {self.delete} to delete"


class Totals(msgspec.Struct):
    records: Counts = msgspec.field(default_factory=Counts)
    objects: Counts = msgspec.field(default_factory=Counts)
    """Zones, variants, views and everything else that `dns.toml` names."""


class ApplyReport(msgspec.Struct):
    """A plan. It has no steps if the cluster matches the directory."""

    steps: list[StepReport]
    warnings: list[str]
    dry_run: bool
    skipped: list[str] = []
    """The sections of `dns.toml` that weren't compared, because the token may not read them."""
    cluster: str = ""
    """The node's address and, if the token may read it, the cluster's ID."""
    changes: list[StepReport] = []
    """What differs after all steps, once for each object."""
    totals: Totals = msgspec.field(default_factory=Totals)
    unlisted: list[str] = []
    """What the cluster has and keeps, although the directory doesn't name it."""
    new_warnings: list[str] = []
    """Those of the warnings that the change introduces."""
    missing_secrets: list[str] = []
    """The variables and files that are missing, so that the cluster's secrets weren't compared."""
    notes: list[str] = []
    """What only the real run can tell, such as the DS record for the parent of a newly signed zone."""


def net_changes(
    steps: Iterable[Step], before: Mapping[str, RRsets], after: Mapping[str, RRsets]
) -> list[Step]:
    """Combine the steps of each object. The node has reported the RRsets that differ `before` and `after`."""
    combined: dict[tuple[Kind, str], Step] = {}
    for step in steps:
        first = combined.get((step.kind, step.name), step)
        combined[step.kind, step.name] = step._replace(
            before=first.before,
            layers=first.layers or step.layers,
            sets_secret=first.sets_secret or step.sets_secret,
        )
    created = {name for (kind, name), each in combined.items() if each.before is None and each.layers}
    changes = []
    for (kind, name), change in combined.items():
        if name in created and kind == "zone":
            change = change._replace(layers={"": Layer(after.get(name, {}))})
        elif name in created and kind == "records":
            continue
        elif change.before is None and change.after is None:
            changes.append(change)
            continue
        elif kind == "records":
            change = change._replace(
                before=None if change.before is None else before.get(name, {}),
                after=None if change.after is None else after.get(name, {}),
            )
        changes.append(change._replace(note="only while the run lasts" if _has_no_effect(change) else ""))
    return changes


def _has_no_effect(change: Step) -> bool:
    return change.before is not None and change.after is not None and not describe_step(change).diff


def count_changes(changes: Sequence[Step]) -> Totals:
    totals = Totals()
    for change in changes:
        if _has_no_effect(change) or (change.before is None and change.after is None):
            continue
        if change.kind == "records":
            _count_records(totals.records, change.before or {}, change.after or {})
        for layer in (change.layers or {}).values():
            if change.before is None:
                totals.records.create += count(layer.rrsets)
            else:
                totals.records.delete += count(layer.rrsets)
        if change.before is None:
            totals.objects.create += 1
        elif change.after is None:
            totals.objects.delete += 1
        elif change.kind != "records":
            totals.objects.change += 1
    return totals


def _count_records(counts: Counts, before: RRsets, after: RRsets) -> None:
    """A record that takes the place of another in its RRset counts as a change, and so does a comment."""
    for key in changed_keys(before, after):
        old, new = (
            {(each[key].ttl, data) for data in each[key].data} if key in each else set()
            for each in (before, after)
        )
        removed, added = len(old - new), len(new - old)
        replaced = min(removed, added)
        counts.create += added - replaced
        counts.delete += removed - replaced
        counts.change += replaced if removed or added else 1


def describe_step(step: Step) -> StepReport:
    if step.kind == "records":
        diff = list(_record_diff(step.before or {}, step.after or {}))
    else:
        diff = list(_setting_diff(step))
    if step.sets_secret:
        diff.append("+ a new secret")
    for view, layer in (step.layers or {}).items():
        if step.before is None:
            diff += _record_diff({}, layer.rrsets)
        elif layer.rrsets:
            diff.append(f"- all records of {layer_name(step.name, view)} ({count(layer.rrsets)})")
    if step.after is None:
        return StepReport("delete", step.kind, step.name, diff, step.note)
    return StepReport("create" if step.before is None else "change", step.kind, step.name, diff, step.note)


def _setting_diff(step: Step) -> Iterator[str]:
    if step.after is None:
        return
    if step.before is None:
        for name, value in non_defaults(step.after).items():
            if step.kind != "signing" or value or value is False:
                yield f"+ {name} = {_one_line(value)}"
        return
    for name in changed_fields(step.before, step.after):
        for sign, value in (("-", getattr(step.before, name)), ("+", getattr(step.after, name))):
            if value not in (None, ()):
                yield f"{sign} {name} = {_one_line(value)}"


def _one_line(value: object) -> str:
    return msgspec.json.format(msgspec.json.encode(value), indent=0).decode()


def _record_diff(before: RRsets, after: RRsets) -> Iterator[str]:
    for key in sorted({*before, *after}, key=lambda key: (name_order(key[0]), key in after, key[1])):
        old = before.get(key)
        new = after.get(key)
        if old and new and old.type == "SOA" and old.data:  # The file's serial has no effect.
            serial = int(old.data[0].split()[2])
            new = replace(new, data=tuple(with_serial(text, serial) for text in new.data))
        old_lines, new_lines = (dict.fromkeys(_lines(rrset) if rrset else ()) for rrset in (old, new))
        yield from (f"- {line}" for line in old_lines if line not in new_lines)
        yield from (f"+ {line}" for line in new_lines if line not in old_lines)


def _lines(rrset: SourceRRset) -> Iterator[str]:
    start = f"{rrset.name} {rrset.ttl} {rrset.type}"
    if rrtype_of(rrset) == ABSENT:
        for rrtype in sorted(hidden_types(to_node([rrset]))):
            yield f"hidden: {rrset.name}" + ("" if rrtype == WHOLE_NAME else f" {type_name(rrtype)}")
    else:
        yield from (f"{start} {data}" for data in rrset.data)
    yield from (f"dormant: {rrset.name} ALIAS gets nothing from {zone}" for zone in rrset.dormant)
    yield from (f"disabled: {start} {data}" for data in rrset.disabled)
    yield from (f"{rrset.name} {rrset.type} {comment_to_text(each.comment)}" for each in rrset.comments)
