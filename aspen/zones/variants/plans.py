"""Works out what a variant must store after an edit or an import. Nothing here is signed or proposed.

Users edit what the view shows. So a change is applied to the combined records by the code that applies
changes to zones, and the variant then stores whatever differs from the zone.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from aspen.base import limits
from aspen.dns.dnssec.records import KEY_TYPES
from aspen.dns.text.presentation import type_name
from aspen.dns.wire.message import ALIAS, CNAME, NS, SOA, Rcode
from aspen.dns.wire.name import ancestor_offsets, name_to_text, relative_to
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.annotation import fingerprint, is_annotation
from aspen.dns.zones.diff import is_same_soa
from aspen.dns.zones.entry_checks import ZONEMD
from aspen.dns.zones.placeholder import (
    ADDRESS_TYPES,
    HINFO,
    has_placeholder,
    without_derived_records,
    without_placeholder,
)
from aspen.dns.zones.variants import (
    ABSENT,
    WHOLE_NAME,
    combine,
    find_differences,
    hidden_types,
    is_valid_mark,
    pair_walks,
    redirects,
    reset_type,
    with_marks,
)
from aspen.dns.zones.zone import Node
from aspen.state.settings import SettingDelete
from aspen.state.zones.aliases import alias_owner
from aspen.state.zones.apply import ANNOTATIONS_CHANGED
from aspen.state.zones.change import AliasChanges, ZoneChange
from aspen.state.zones.commands import (
    AnnotationChanges,
    ChangeKind,
    VariantAction,
    ZoneEdit,
    ZoneResult,
    ZoneStatus,
    ZoneUpdate,
)
from aspen.state.zones.content import count_records
from aspen.state.zones.reader import LmdbZone
from aspen.state.zones.refusal import Refused
from aspen.state.zones.update import compute_update
from aspen.state.zones.variant_reader import VariantZone
from aspen.zones.draft.draft import Reset, VariantPlan

TOO_MANY_RECORDS: Final = ZoneResult(
    ZoneStatus.LIMIT,
    reason=f"a variant can differ from its zone in at most {limits.VARIANT_RECORDS} records: "
    "delete the records that no view needs, or make the smaller view the zone and the larger one the variant",
    rcode=Rcode.REFUSED.value,
)


def records_of(node: Node) -> dict[int, RRset]:
    """Return a node without its annotations."""
    return {rrtype: rrset for rrtype, rrset in node.items() if not is_annotation(rrtype)}


def refusal(rule: str, reason: str) -> Refused:
    return Refused(ZoneResult(ZoneStatus.REFUSED, rule=rule, reason=reason, rcode=Rcode.REFUSED.value))


class AliasOwners:
    """The names whose addresses don't follow the zone because of an ALIAS, given a change to the aliases."""

    def __init__(self, zone: VariantZone, changes: AliasChanges) -> None:
        self.deleted = {alias_owner(change.name) for change in changes if isinstance(change, SettingDelete)}
        self.changed = {alias_owner(change.name) for change in changes}
        self.own = (zone.own.aliases().keys() | self.changed) - self.deleted
        """The names at which the variant itself has an ALIAS afterwards."""

    def hidden_types(self, owner: bytes) -> tuple[int, ...]:
        """Return the types to mark as absent.

        The marks keep the zone's addresses out of the view, even for the moment until the leader has updated
        the ALIAS. They are also how a variant deletes an inherited ALIAS.
        """
        return ADDRESS_TYPES if owner in self.own or owner in self.deleted else ()


# --- edits ----------------------------------------------------------------------------------------


def plan_edit(
    zone: VariantZone, command: ZoneUpdate | ZoneEdit, change: ZoneChange, resets: Sequence[Reset]
) -> VariantPlan:
    """Apply a command to what the view shows. Raises `Refused`."""
    apex = zone.apex
    updates = command.changes
    annotations = change.annotations or AnnotationChanges((), zone.annotation_revision)
    _check_annotations(zone, annotations)
    aliases = AliasOwners(zone, change.aliases)
    owners = {update.owner for update in updates} | {record.owner for record in annotations.records}
    owners |= aliases.changed
    if not owners.isdisjoint(reset.owner for reset in resets):
        raise refusal("reset", "one batch can't both reset a name and change it in another way")

    draft = zone.empty_draft()
    prerequisites = command.prerequisites if isinstance(command, ZoneUpdate) else ()
    for owner in _with_ancestors(apex, {*owners, *(prerequisite.owner for prerequisite in prerequisites)}):
        node = zone.node(owner) or {}
        draft.add_overlay(owner, node)
        draft.put(owner, node)  # The check for a DNAME above a name sees only buffered and stored nodes.
    outcome = compute_update(draft, zone.counters(), zone.settings.default_ttl_s, command)
    if isinstance(outcome, ZoneResult) and outcome.status is not ZoneStatus.DONE:
        raise Refused(outcome)

    wanted = {owner: _annotations_of(zone.annotated_node(owner)) | dict(draft.get(owner)) for owner in owners}
    for owner, rrtype, ttl, rdata in annotations.records:
        wanted[owner].pop(rrtype, None)
        if rdata:
            wanted[owner][rrtype] = RRset(ttl, (rdata,))
    deleted_names = {update.owner for update in updates if update.kind is ChangeKind.DELETE_NAME}
    plan = VariantPlan(VariantAction.EDIT, aliases=change.aliases, changed=outcome.changed)
    plan.replaced_names = deleted_names
    for owner, node in wanted.items():
        base = zone.base.annotated_node(owner)
        own = zone.own.annotated_node(owner)
        if owner == apex and not is_same_soa(base[SOA], node[SOA]):
            raise refusal("soa", f"a variant shares the SOA of its zone: change it in {name_to_text(apex)}")
        hidden = aliases.hidden_types(owner)
        new = _differences(apex, owner, base, own, node, hidden, hides_name=owner in deleted_names)
        if new != own:
            plan.nodes[owner] = new
    _plan_resets(plan, zone, resets)
    return plan


def _annotations_of(node: Node) -> dict[int, RRset]:
    return {rrtype: rrset for rrtype, rrset in node.items() if is_annotation(rrtype)}


def _with_ancestors(apex: bytes, owners: Iterable[bytes]) -> set[bytes]:
    names = {apex}
    for owner in owners:
        if relative_to(owner, apex) is not None:
            names.add(owner)
            names.update(owner[offset:] for offset in ancestor_offsets(owner, apex))
    return names


def _check_annotations(zone: VariantZone, changes: AnnotationChanges) -> None:
    """Check the precondition of changes to annotations, as the state machine does for a zone."""
    stored = (zone.annotated_node(record.owner).get(record.rrtype) for record in changes.records)
    replaced = (b"" if rrset is None else rrset.rdatas[0] for rrset in stored)
    if changes.revision != zone.annotation_revision and fingerprint(replaced) != changes.replaces:
        raise Refused(ANNOTATIONS_CHANGED)


def _differences(
    apex: bytes, owner: bytes, base: Node, own: Node, wanted: Node, hidden: Sequence[int], *, hides_name: bool
) -> Node:
    """Return what the variant stores for a name. Raises `Refused` for records that only a zone can have.

    With `hides_name`, a name that loses all of its records is marked as absent as a whole, so that it stays
    absent when the zone adds a type.
    """
    is_apex = owner == apex
    if is_apex:
        wanted = {**wanted, SOA: base[SOA]}
        _check_apex_types({rrtype for rrtype, rrset in wanted.items() if rrset != base.get(rrtype)})
    if ABSENT in wanted and wanted[ABSENT] != base.get(ABSENT):
        reason = (
            f"{type_name(ABSENT)} marks what a variant hides, so only a file without an SOA may contain it"
        )
        raise refusal("type", reason)
    shows_records = bool(records_of(combine(base, own, is_apex=is_apex)))
    if hides_name and records_of(base) and shows_records and not records_of(wanted):
        hidden = (WHOLE_NAME,)
    return find_differences(base, own, wanted, is_apex=is_apex, hidden=hidden)


def _check_apex_types(rrtypes: Iterable[int]) -> None:
    for rrtype in sorted({*KEY_TYPES, ZONEMD}.intersection(rrtypes)):
        reason = f"a variant shares the DNSSEC data of its zone, so it can't have its own {type_name(rrtype)}"
        raise refusal("signed", reason)


def _plan_resets(plan: VariantPlan, zone: VariantZone, resets: Iterable[Reset]) -> None:
    aliases = zone.own.aliases()
    for owner, rrtype in resets:
        base = zone.base.annotated_node(owner)
        stored = zone.own.annotated_node(owner)
        own = plan.nodes.get(owner, stored)
        before = combine(base, own, is_apex=owner == zone.apex)
        is_addresses = rrtype == ALIAS or (rrtype in ADDRESS_TYPES and owner in aliases)
        new: Node = {}
        if is_addresses:
            new = own
            for derived in (ALIAS, *ADDRESS_TYPES, *([HINFO] if has_placeholder({**base, **own}) else [])):
                new = reset_type(base, new, derived)
        elif rrtype != WHOLE_NAME:
            new = reset_type(base, own, rrtype)
        if (is_addresses or rrtype == WHOLE_NAME) and owner in aliases:
            plan.aliases += (aliases.pop(owner).delete(),)
        if new != own:
            plan.nodes[owner] = new
            after = combine(base, new, is_apex=owner == zone.apex)
            plan.changed += max(1, len(_record_set(before) ^ _record_set(after)))


def _record_set(node: Node) -> set[tuple[int, int, bytes]]:
    return {(rrtype, ttl, rdata) for rrtype, (ttl, rdatas) in node.items() for rdata in rdatas}


# --- imports --------------------------------------------------------------------------------------


def plan_import(zone: VariantZone, staged: LmdbZone, change: ZoneChange, record_count: int) -> VariantPlan:
    """Replace the variant. With an SOA, `staged` is the whole view, and otherwise the differences.

    Raises `Refused`.
    """
    old = dict(zone.own.walk_annotated())
    aliases = AliasOwners(zone, change.aliases)
    is_whole_view = SOA in (staged.node(zone.apex) or {})
    nodes = _compare_view(zone, staged, old, aliases) if is_whole_view else _read_differences(staged, aliases)
    plan = VariantPlan(VariantAction.IMPORT, {owner: {} for owner in old}, change.aliases, record_count)
    if is_whole_view:
        plan.replaced_names = set(old)
    stored_count = 0
    for owner, node in nodes:
        stored_count += count_records([records_of(node)])
        if stored_count > limits.VARIANT_RECORDS:
            raise Refused(TOO_MANY_RECORDS)
        if node == old.get(owner, {}):
            plan.nodes.pop(owner, None)
        else:
            plan.nodes[owner] = node
    return plan


def _compare_view(
    zone: VariantZone, staged: LmdbZone, old: dict[bytes, Node], aliases: AliasOwners
) -> Iterator[tuple[bytes, Node]]:
    apex = zone.apex
    inherited_aliases = {owner for owner, alias in zone.aliases().items() if not alias.view} - aliases.changed
    zone_aliases = zone.base.aliases()
    dname: bytes | None = None
    for owner, base, wanted in pair_walks(zone.base.walk_annotated(), staged.walk_annotated()):
        if dname is not None and relative_to(owner, dname) is not None:
            continue  # The view's DNAME hides the name anyway.
        dname = owner if redirects(wanted, is_apex=owner == apex) else None
        if owner in inherited_aliases:  # The file has the addresses that the ALIAS had when it was written.
            user_types = without_derived_records(base)
            derived = {rrtype: rrset for rrtype, rrset in base.items() if rrtype not in user_types}
            wanted = {**without_derived_records(wanted), **derived}
        own = old.get(owner, {})
        hidden = aliases.hidden_types(owner)
        if own and not hidden and owner in zone_aliases:
            wanted = _keeping_placeholder(combine(base, own, is_apex=owner == apex), wanted)
        if own or hidden or wanted != base:
            yield owner, _differences(apex, owner, base, own, wanted, hidden, hides_name=True)


def _keeping_placeholder(shown: Node, wanted: Node) -> Node:
    """Add the zone's placeholder to a file's node, if the view serves it and the file leaves room for it.

    A view may serve the placeholder of an ALIAS that it overrides. Exports omit that record, so a file that
    lacks it doesn't ask to hide anything.
    """
    listed = records_of(without_placeholder(shown))
    deletes_name = bool(listed) and not records_of(wanted)
    if not has_placeholder(shown) or HINFO in listed or deletes_name or CNAME in wanted:
        return wanted
    return {HINFO: shown[HINFO], **wanted}


def _read_differences(staged: LmdbZone, aliases: AliasOwners) -> Iterator[tuple[bytes, Node]]:
    for owner, node in staged.walk_annotated():
        if ABSENT in node and not all(map(is_valid_mark, node[ABSENT].rdatas)):
            reason = f"the data of a {type_name(ABSENT)} record must be a type in two octets, or empty"
            raise refusal("rdata", f"{name_to_text(owner)}: {reason}")
        hidden = hidden_types(node)
        if owner == staged.apex:
            _check_apex_types(node)
            if not hidden.isdisjoint((SOA, NS)):
                raise refusal("soa", "a variant can't hide the SOA or all NS records of its zone")
        if owner in aliases.own:
            hidden.update(ADDRESS_TYPES)
        yield owner, with_marks(node, hidden)


def plan_deletion(zone: VariantZone) -> VariantPlan:
    """Raises `Refused` if there is no such variant."""
    if not zone.exists:
        reason = f"{name_to_text(zone.apex)} has no variant for the view {zone.view}"
        raise Refused(ZoneResult(ZoneStatus.NO_ZONE, reason=reason))
    aliases = tuple(alias.delete() for alias in zone.own.aliases().values())
    return VariantPlan(VariantAction.DELETE, aliases=aliases, changed=zone.stored_records)
