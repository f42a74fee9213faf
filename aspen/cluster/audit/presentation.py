"""Converts stored audit entries to the form that users read, and says who may read each topic."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import filterfalse
from typing import Final, NamedTuple

import msgspec

from aspen.cluster.audit.notes import diff_lines, property_lines
from aspen.cluster.audit.settings import OTHER_TOPIC
from aspen.cluster.audit.zone_notes import VARIANT, as_variant_entry, variant_record_count
from aspen.dns.text.presentation import format_rdata, type_name
from aspen.dns.wire.name import name_to_text
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.annotation import is_annotation
from aspen.dns.zones.placeholder import is_placeholder
from aspen.dns.zones.record_input import zone_name_from_text
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.variant_name import ZoneName
from aspen.dns.zones.variants import ABSENT, WHOLE_NAME, hidden_type
from aspen.http.permissions import ALL_ZONES, zone_resource
from aspen.http.server.routing import Caller
from aspen.operations.audit import AuditEntry, AuditKind
from aspen.operations.zone_data import ZoneSettings
from aspen.state.audit.commands import DNSSEC, MEMBER, RECORDS, ZONE, ZONE_SETTINGS
from aspen.state.audit.purpose import COPY, PURPOSE, UNDO
from aspen.state.audit.table import Entry, EntryHeader, ZoneConfig, ZoneEffect
from aspen.state.zones.aliases import read_aliases
from aspen.zones.user_zone import annotation_rrset

ITS_ZONE: Final = "its zone"
"""As `Topic.resource`, this stands for the zone or variant of each entry."""


class Topic(NamedTuple):
    kind: AuditKind
    label: str
    resource: str | None = None
    """The resource whose readers may read the entries. With None, only administrators may."""


_TOPICS: Final = {
    RECORDS: Topic("records", "records", ITS_ZONE),
    ZONE: Topic("zone", "zone", ITS_ZONE),
    ZONE_SETTINGS: Topic("settings", "zone settings", ITS_ZONE),
    DNSSEC: Topic("dnssec", "DNSSEC", ITS_ZONE),
    MEMBER: Topic("member", "node", "cluster"),
    "cluster": Topic("member", "cluster", "cluster"),
    "token": Topic("access", "token"),
    "grant": Topic("access", "grant for"),
    "ticket": Topic("access", "signed ticket"),
    "tsig_key": Topic("settings", "TSIG key"),
    "destination": Topic("settings", "notification destination"),
    "config": Topic("settings", "shared settings"),
    "health_check": Topic("settings", "health check"),
    "instance": Topic("settings", "service instance"),
    "view": Topic("settings", "view", ALL_ZONES),
    "forward_rule": Topic("settings", "forwarding rule", ALL_ZONES),
    "catalog": Topic("settings", "catalog", ALL_ZONES),
    "consumed_catalog": Topic("settings", "consumed catalog", ALL_ZONES),
    "default_nameservers": Topic("settings", "default name servers", ALL_ZONES),
    "denied_key": Topic("settings", "deny list entry", "packets"),
    "allowed_key": Topic("settings", "allow list entry", "packets"),
    OTHER_TOPIC: Topic("settings", "setting"),
}
_SUMMARIES: Final = {
    (DNSSEC, "signed"): "signing enabled",
    (DNSSEC, "unsigned"): "signing disabled",
    (DNSSEC, "presigned"): "now signed by another server",
    (DNSSEC, "nsec3_enabled"): "switched from NSEC to NSEC3",
    (DNSSEC, "nsec3_changed"): "NSEC3 parameters changed",
    (DNSSEC, "nsec3_disabled"): "switched from NSEC3 to NSEC",
    (MEMBER, "listed"): "node {name} was a member when the audit log began",
    (MEMBER, "removal_requested"): "removal of node {name} requested",
    (MEMBER, "damage_accepted"): "damaged data of node {name} accepted",
    (MEMBER, "clock_confirmed"): "clock of node {name} confirmed",
    ("cluster", "restored"): "cluster restored from a backup",
    ("cluster", "recovered"): "cluster recovered from quorum loss",
    ("token", "deleted"): "token {name} revoked",
    ("grant", "deleted"): "grant for {name} revoked",
}
"""The summaries that don't follow the pattern `LABEL NAME ACTION`."""
_DEFAULT_CONFIG: Final = ZoneConfig(ZoneSettings(), primaries=())


def find_topic(name: str) -> Topic:
    """Look up a topic. One that a newer version has added can be read only by administrators."""
    return _TOPICS.get(name) or Topic("settings", name)


def present(entry: Entry, notes: Sequence[EntryHeader], caller: Caller) -> AuditEntry:
    """`notes` are the result of `find_notes`."""
    if entry.action == "created" and any(note.action == UNDO for note in notes):
        # The state machine can't tell a restored variant from a new one.
        entry = msgspec.structs.replace(entry, action="restored")
    variants = {
        view: variant_record_count(note)
        for note in notes
        if (view := as_variant_entry(note).view) and caller.may_read(zone_resource(entry.apex, view))
    }
    purposes = [_describe_purpose(note, caller) for note in notes if note.topic == PURPOSE]
    summary = " ".join([_summary(entry, variants), *purposes])
    entry = as_variant_entry(entry)
    removed = list(entry.removed)
    added = list(entry.added)
    effect = entry.zone_effect
    if effect is not None:
        removed, added = _effect_lines(effect, entry.view)
    return AuditEntry(
        number=entry.number,
        at_ms=entry.at_ms,
        by=entry.actor.who,
        source=entry.actor.source,
        kind=find_topic(entry.topic).kind,
        topic=entry.topic,
        action=entry.action,
        name=entry.name,
        zone=str(ZoneName(entry.apex, entry.view)) if entry.apex else "",
        summary=summary,
        removed=tuple(removed),
        added=tuple(added),
        omitted=entry.omitted,
        serial=None if effect is None else effect.serial,
    )


def _describe_purpose(note: EntryHeader, caller: Caller) -> str:
    if note.action == COPY:
        may_read = caller.may_read(zone_resource(*zone_name_from_text(note.name)))
        return f"as a copy of {note.name if may_read else 'another zone'}"
    return f"to undo {note.name}" if note.action == UNDO else f"({note.action})"


def _count_records(count: int) -> str:
    return f"{count:,} {'record' if count == 1 else 'records'}"


def _summary(entry: Entry, variant_records: dict[str, int]) -> str:
    if entry.topic == VARIANT:
        return f"variant {entry.action} with its zone ({_count_records(variant_record_count(entry))})"
    if (template := _SUMMARIES.get((entry.topic, entry.action))) is not None:
        return template.format(name=entry.name)
    label = "variant" if entry.topic == ZONE and entry.view else find_topic(entry.topic).label
    summary = " ".join(filter(None, (label, entry.name, entry.action.replace("_", " "))))
    if entry.zone_effect is not None and (entry.topic == ZONE or entry.action == "imported"):
        total = _count_records(entry.zone_effect.records + sum(variant_records.values()))
        shares = [f"{count:,} in the variant {view}" for view, count in variant_records.items()]
        summary += f" ({', '.join([total, *shares])})"
    return summary


def _effect_lines(effect: ZoneEffect, view: str) -> tuple[list[str], list[str]]:
    old_aliases = [(name, value) for name, value, _ in effect.aliases if value]
    new_aliases = [(name, value) for name, _, value in effect.aliases if value]
    old_lines = [*_record_lines(effect.removed), *_alias_lines(old_aliases, view)]
    new_lines = [*_record_lines(effect.added), *_alias_lines(new_aliases, view)]
    removed, added = diff_lines(old_lines, new_lines)
    if effect.new_config is not None:
        old_config = _config_lines(effect.old_config or _DEFAULT_CONFIG)
        removed_settings, added_settings = diff_lines(old_config, _config_lines(effect.new_config))
        if effect.old_config is not None:  # A new zone never had the defaults that it overrides.
            removed += map(_without_metadata_value, removed_settings)
        added += map(_without_metadata_value, added_settings)
    return removed, added


def _without_metadata_value(line: str) -> str:
    """Hide the value of PowerDNS metadata, in which clients may keep anything, including secrets."""
    return line.partition("=")[0] + "=…" if line.startswith("powerdns_metadata: ") else line


def _config_lines(config: ZoneConfig) -> Iterator[str]:
    settings = msgspec.structs.asdict(config.settings)
    settings["include_generated"] = bool(config.settings.include_generated)
    return property_lines(settings | {"primaries": config.primaries})


def _alias_lines(settings: Iterable[tuple[str, bytes]], view: str) -> Iterator[str]:
    """Yield a line for each ALIAS. Deleting or restoring a zone also affects those of its variants."""
    for alias in read_aliases(settings):
        prefix = "" if alias.view == view else f"; in {ZoneName(alias.apex, alias.view)}: "
        for line in _record_lines([alias.record]):
            yield prefix + line


def _record_lines(records: Iterable[ZoneRecord]) -> Iterator[str]:
    """Yield records in zone file format. Comments, disabled records and absent marks start with `;`."""
    for owner, rrtype, ttl, rdata in filterfalse(is_placeholder, records):
        name = name_to_text(owner)
        if rrtype == ABSENT:
            hidden = hidden_type(rdata)
            yield f"; hidden: {name}" if hidden == WHOLE_NAME else f"; hidden: {name} {type_name(hidden)}"
        elif is_annotation(rrtype):
            rrset = annotation_rrset(owner, rrtype, RRset(ttl, (rdata,)))
            yield from (f"; {name} {rrset.type}: {comment.content}" for comment in rrset.comments)
            yield from (f"; disabled: {name} {rrset.ttl} IN {rrset.type} {data}" for data in rrset.disabled)
        else:
            yield f"{name} {ttl} IN {type_name(rrtype)} {format_rdata(rrtype, rdata)}"
