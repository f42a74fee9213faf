"""Describes a plan for people and for programs."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Literal

import msgspec
from msgspec.structs import replace

from aspen.apply.core.description import Kind, Step, changed_fields, layer_name, non_defaults
from aspen.apply.core.records import count
from aspen.apply.core.toml_text import format_value
from aspen.apply.core.zone_text import name_order
from aspen.dns.text.presentation import type_name
from aspen.dns.zones.annotation import comment_to_text
from aspen.dns.zones.source import RRsets, SourceRRset, to_node, with_serial
from aspen.dns.zones.variants import ABSENT, WHOLE_NAME, hidden_types


class StepReport(msgspec.Struct):
    """One write of a plan."""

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


class ApplyReport(msgspec.Struct):
    """A plan. It has no steps if the cluster matches the directory."""

    steps: list[StepReport]
    warnings: list[str]
    dry_run: bool
    skipped: list[str] = []
    """The sections of `dns.toml` that weren't compared, because the token may not read them."""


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
                yield f"+ {name} = {format_value(value)}"
        return
    for name in changed_fields(step.before, step.after):
        for sign, value in (("-", getattr(step.before, name)), ("+", getattr(step.after, name))):
            if value not in (None, ()):
                yield f"{sign} {name} = {format_value(value)}"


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
    if rrset.rrtype == ABSENT:
        for rrtype in sorted(hidden_types(to_node([rrset]))):
            yield f"hidden: {rrset.name}" + ("" if rrtype == WHOLE_NAME else f" {type_name(rrtype)}")
    else:
        yield from (f"{start} {data}" for data in rrset.data)
    yield from (f"dormant: {rrset.name} ALIAS gets nothing from {zone}" for zone in rrset.dormant)
    yield from (f"disabled: {start} {data}" for data in rrset.disabled)
    yield from (f"{rrset.name} {rrset.type} {comment_to_text(each.comment)}" for each in rrset.comments)
