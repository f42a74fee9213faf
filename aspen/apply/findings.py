"""Finds the warnings that a plan introduces, with the checks that a node runs for the other commands.

The checks of a zone's own records run on two versions of it in memory. Those that involve views, other zones
or forwarding rules run on the rehearsal's scratch cluster, before and after its steps.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import cache
from itertools import chain, islice
from typing import Final, NamedTuple

from msgspec.structs import replace

from aspen import limits
from aspen.apply.core import records
from aspen.apply.core.alias_targets import redirections
from aspen.apply.core.description import Description, Layer, Zone, ZoneConfig, layer_name, lineage
from aspen.apply.core.plan import Goal
from aspen.apply.core.review import final_zones
from aspen.apply.directory import Directory
from aspen.apply.scratch import ScratchCluster
from aspen.dns.answer.change_check import check_change
from aspen.dns.answer.zone_check import ZoneFinding, check_expire, check_zone
from aspen.dns.wire.name import name_from_text
from aspen.dns.zones.acl import acl_warnings
from aspen.dns.zones.record_input import zone_name_from_text
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.source import RRsetKey, RRsets, SourceRRset, to_node
from aspen.dns.zones.variant_name import ZoneName, split_view
from aspen.dns.zones.zone import MemoryZone
from aspen.zones.review.change import Review, location_prefix
from aspen.zones.review.denial import check_nsec3param
from aspen.zones.routes.source import ApplyContext
from aspen.zones.signing.denial import parse_nsec3param

_ANY_ADDRESS: Final = ("192.0.2.1",)
_ANY_SERVER: Final = ("ns.invalid.",)
_PKARR_KEY_CHARS: Final = 52


class Finding(NamedTuple):
    layer: str
    """The zone or variant."""
    details: ZoneFinding


def new_warnings(files: Directory, goal: Goal, reviewed: Iterable[Finding]) -> Iterator[str]:
    """Describe the findings, each with its line. One in a file that zones share is described only once."""
    of_files = dict.fromkeys(_file_warnings(files, goal))
    yield from (text for text, _ in of_files)
    repeated = {subject for _, subject in of_files}
    texts: dict[tuple[str, ...], str] = {}
    counts: Counter[tuple[str, ...]] = Counter()
    for layer, finding in dict.fromkeys((*_check_zones(goal), *reviewed)):
        if (layer, (finding.name, finding.type), finding.summary) in repeated:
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


def _place(files: Directory, layer: str, finding: ZoneFinding) -> str:
    """Return the file and line of a finding's RRset or name. A variant may have inherited it."""
    zone = layer_name(split_view(layer)[0], "")
    if finding.name == zone and not finding.type:  # It concerns the zone as a whole.
        return ""
    for file in filter(None, map(files.zone_files.get, (layer, zone))):
        at_name = (line for (name, _), line in file.lines.items() if name == finding.name)
        if line := file.lines.get((finding.name, finding.type)) or next(at_name, 0):
            return file.place(line) + ("" if file is files.zone_files.get(layer) else f", in {layer}")
    return ""


def _file_warnings(files: Directory, goal: Goal) -> Iterator[tuple[str, tuple[str, RRsetKey | None, str]]]:
    """Yield the text and the subject of each warning about a line that the cluster doesn't have yet."""
    for name, zone in goal.wanted.zones.items():
        for view in zone.layers:
            layer = layer_name(name, view)
            file = files.zone_files[layer]
            old, new = goal.layers[name].get(view, ({}, {}))
            for warning in file.warnings:
                if warning.is_introduced(old or {}, new or {}):
                    text = f"{file.place(warning.line)}: {warning.reason}"
                    yield text, (layer, warning.key, warning.reason)


# --- a zone by itself -----------------------------------------------------------------------------


def _check_zones(goal: Goal) -> Iterator[Finding]:
    final = final_zones(goal)
    for name, zone in goal.wanted.zones.items():
        current = goal.current.zones.get(name, Zone(ZoneConfig()))
        for each in acl_warnings(zone.config):
            if each not in acl_warnings(current.config):
                yield Finding(name, ZoneFinding("warning", name, "", each.rule, each.reason))
        yield from (Finding(name, each) for each in _check_signing(name, zone, current))
        if "" in goal.layers[name]:
            findings = filter(None, _check_records(goal, name, current, final))
            yield from (Finding(name, each) for each in islice(findings, limits.ZONE_CHECK_FINDINGS))


def _check_signing(name: str, wanted: Zone, current: Zone) -> Iterator[ZoneFinding]:
    """Check new NSEC3 parameters, and the SOA of a zone that the run starts to sign."""
    if wanted.signing is None:
        return
    apex = name_from_text(name)
    known = list(_check_denial(apex, current))
    yield from (each for each in _check_denial(apex, wanted) if each not in known)
    stored, listed = (zone.layers.get("", Layer({})).rrsets for zone in (current, wanted))
    soa = listed.get((name, "SOA")) or stored.get((name, "SOA"))
    if soa is not None and soa.data and not current.has_signatures:
        yield from check_expire(apex, to_node([records.as_signed(soa)]))


def _check_denial(apex: bytes, zone: Zone) -> Iterator[ZoneFinding]:
    if zone.signing is not None and zone.signing.nsec3param:
        yield from check_nsec3param(apex, parse_nsec3param(zone.signing.nsec3param), is_signed_by_aspen=True)


def _check_records(
    goal: Goal, name: str, current: Zone, final: dict[str, Zone]
) -> Iterator[ZoneFinding | None]:
    old, new = (rrsets or {} for rrsets in goal.layers[name][""])
    stored = current.layers.get("", Layer({})).rrsets
    planned = {**{key: rrset for key, rrset in stored.items() if key not in old}, **new}
    is_signed = final[name].signing is not None
    parse = cache(_wire_records)  # The two versions share most of their RRsets.
    after = _as_served(name, planned, final if is_signed else {}, parse)
    before = _as_served(name, stored, goal.current.zones if current.has_signatures else {}, parse)
    if after is None:
        return
    if before is None:
        yield from check_zone(after)
        return
    names = {name_from_text(owner) for owner, _ in records.changed_keys(old, new)}
    yield from check_change(before, after, names, is_signed=current.has_signatures, may_scan=True)


def _as_served(
    name: str, rrsets: RRsets, delegated: dict[str, Zone], parse: Callable[[SourceRRset], list[ZoneRecord]]
) -> MemoryZone | None:
    """Stand-ins take the place of an ALIAS's addresses, and of the delegations of the zones below."""
    if (name, "SOA") not in rrsets or not rrsets[name, "SOA"].data:
        return None
    served = [
        SourceRRset(each.name, "A", each.ttl, _ANY_ADDRESS) if each.type == "ALIAS" else each
        for each in rrsets.values()
        if each.data
    ]
    for child, zone in delegated.items():
        is_below = child.endswith(name) and name in lineage(child)[1:]
        if is_below and not zone.config.views and (child, "NS") not in rrsets:
            served.append(SourceRRset(child, "NS", 0, _ANY_SERVER))
    return MemoryZone(name_from_text(name), chain.from_iterable(map(parse, served)))


def _wire_records(rrset: SourceRRset) -> list[ZoneRecord]:
    owner = name_from_text(rrset.name)
    ttl, rdatas = to_node([rrset])[rrset.rrtype]
    return [ZoneRecord(owner, rrset.rrtype, ttl, rdata) for rdata in rdatas]


# --- zones, variants and rules together -----------------------------------------------------------


class ScratchReview:
    """Reviews the `zones` in the scratch cluster, and omits the findings that only their copies have."""

    def __init__(
        self, scratch: ScratchCluster, goal: Goal, zones: Collection[str], context: ApplyContext | None
    ) -> None:
        self._scratch = scratch
        self._goal = goal
        self._zones = zones
        self._context = context
        self._final = Description(final_zones(goal))

    @asynccontextmanager
    async def of_steps(self) -> AsyncIterator[list[Finding]]:
        """The list is filled when the block ends."""
        findings: list[Finding] = []
        context = self._context
        review = Review(
            self._scratch.zones,
            origins=[name_from_text(origin) for origin in (context.origins if context else ())],
            trusts_subnets=context is not None and context.trusts_subnets,
        )
        before = set(await self._standing_findings())
        async with AsyncExitStack() as stack:
            reviewed = {
                name: await stack.enter_async_context(review.of_zone(ZoneName(name_from_text(name))))
                for name in self._zones
            }
            yield findings
        found = [each for each in await self._standing_findings() if each not in before]
        for name, listed in reviewed.items():
            for each in listed:
                layer = each.zone or name
                if zone_name_from_text(layer).apex == name_from_text(name):  # A parent has its own review.
                    reason, summary = (
                        text.removeprefix(location_prefix(layer)) for text in (each.reason, each.summary)
                    )
                    found.append(Finding(layer, replace(each, reason=reason, summary=summary)))
        findings += filter(self._applies, found)

    async def _standing_findings(self) -> list[Finding]:
        findings = [
            Finding(name, ZoneFinding("warning", name, "", "forward", text))
            for name, text in self._scratch.forward_warnings()
        ]
        for name in self._zones:
            findings += (Finding(*each) for each in await self._scratch.alias_findings(name))
        return findings

    def _applies(self, found: Finding) -> bool:
        layer, finding = found
        zone, view = split_view(layer)
        zone = layer_name(zone, "")
        if finding.rule == "incomplete":
            return False
        if finding.rule == "not-in-catalog" and self._final.zones[zone].config.is_own_catalog:
            return False  # The member has the same finding.
        if finding.name == zone and not finding.type:
            return "view" in self._goal.objects  # Otherwise, the copies of the views are made up.
        if finding.type != "ALIAS":
            return not (finding.target and self._has_alias(finding.target))
        layers = self._final.zones[zone].layers
        key = (finding.name, "ALIAS")
        alias = layers.get(view, Layer({})).rrsets.get(key) or layers.get("", Layer({})).rrsets.get(key)
        if alias is None or alias.dormant or not alias.data:
            return False
        return finding.rule != "no-address" or self._knows_addresses(alias.data[0].lower())

    def _has_alias(self, name: str) -> bool:
        """No leader copies addresses in the scratch cluster."""
        zones = filter(None, map(self._final.zones.get, lineage(name)))
        return any((name, "ALIAS") in layer.rrsets for zone in zones for layer in zone.layers.values())

    def _knows_addresses(self, target: str) -> bool:
        """Return False if the real cluster may find addresses that the scratch cluster lacks."""
        context = self._context
        origins = set(context.origins if context else ()) - {"."}
        for name in {target, *redirections(self._final, target)}:
            names = lineage(name)
            is_generated = not origins.isdisjoint(names) or len(name.split(".")[-2]) == _PKARR_KEY_CHARS
            if is_generated or self._has_alias(name):
                return False
            zone = next((each for each in names if each in self._final.zones), None)
            if zone is None:
                if context is None or context.alias_outside or not self._goal.current.has_all_zones:
                    return False
            elif zone not in self._zones or not self._final.zones[zone].config.has_source:
                return False
        return True
