"""Undoes a change to a variant.

The history of a variant lists what it stores, including absent marks. An undo restores exactly that, so an
RRset that was inherited before the change follows the zone again, whatever the zone has by now.
"""

from __future__ import annotations

from aspen.base import limits
from aspen.base.tasks import Pace
from aspen.dns.wire.message import ALIAS
from aspen.dns.zones.diff import ChangedRRset
from aspen.dns.zones.placeholder import without_derived_records
from aspen.dns.zones.rules import check_node
from aspen.dns.zones.variants import ABSENT, hidden_types, with_marks
from aspen.dns.zones.zone import Node
from aspen.errors import ZoneError, ZoneRuleError
from aspen.operations.zone_data import Kind
from aspen.state.zones.commands import VariantAction, ZoneDelete
from aspen.state.zones.history import Entry, ZoneHistory
from aspen.state.zones.variant_reader import VariantsOfView, VariantZone
from aspen.zones.aliases.edit import AliasEdit
from aspen.zones.draft.draft import VariantPlan, ZoneDraft
from aspen.zones.history.past_change import PastChange, changed_records
from aspen.zones.variants.plans import records_of


async def undo_in_variant(draft: ZoneDraft, entry: Entry, *, since: bool) -> None:
    """Fill a draft with the undo of `entry` and, if `since` is true, of all later changes."""
    with ZoneHistory(draft.zones.store, *draft.name) as history:
        await _plan_undo(draft, history, entry, since=since)


async def _plan_undo(draft: ZoneDraft, history: ZoneHistory, entry: Entry, *, since: bool) -> None:
    zone = history.zone
    if not isinstance(zone, VariantZone):
        raise ZoneError.ChangedSince("the zone was deleted later: undo that first")
    differences = VariantsOfView(draft.zones, zone.view)
    own = zone.own
    change = PastChange(differences, history, own)
    await change.read(entry, since=since)
    by_owner: dict[bytes, list[ChangedRRset]] = {}
    async for batch in Pace().batches(change.rrsets(), limits.ZONE_SLICE):
        for rrset in filter(None, batch):
            if change.keeps_alias(rrset.owner) and _changes_only_placeholder_mark(change, rrset):
                continue
            change.check_no_conflict(rrset)
            by_owner.setdefault(rrset.owner, []).append(rrset)

    plan = VariantPlan(VariantAction.IMPORT if entry.kind is Kind.DELETED else VariantAction.EDIT)
    aliases = AliasEdit(differences, zone.apex)
    async for items in Pace().batches(by_owner.items(), limits.ZONE_SLICE):
        for owner, rrsets in items:
            plan.nodes[owner] = _revert(zone.apex, own.annotated_node(owner), rrsets, change, aliases)
            plan.changed += sum(len(records) for rrset in rrsets for records in changed_records(rrset))
    plan.aliases = aliases.changes()
    is_latest = next(history.entries()).number == entry.number
    deletes_variant = entry.kind is Kind.CREATED and (since or is_latest) and zone.exists
    draft.variant_revision = zone.revision
    if deletes_variant:
        draft.command = ZoneDelete(zone.apex)
    else:
        draft.variant_plan = plan


def _changes_only_placeholder_mark(change: PastChange, rrset: ChangedRRset) -> bool:
    """The mark that hides the zone's placeholder comes and goes with the addresses of the variant's ALIAS."""
    if rrset.rrtype != ABSENT or rrset.before is None or rrset.after is None:
        return False
    removed, added = changed_records(rrset)
    return all(map(change.is_placeholder_mark, removed + added))


def _revert(
    apex: bytes, node: Node, rrsets: list[ChangedRRset], change: PastChange, aliases: AliasEdit
) -> Node:
    """Return what the variant stores at a name once its RRsets are reverted. Also revert its ALIAS."""
    owner = rrsets[0].owner
    reverted = dict(node)
    for rrset in sorted(rrsets, key=lambda rrset: rrset.rrtype != ALIAS):
        if rrset.rrtype != ALIAS:
            reverted.pop(rrset.rrtype, None)
            if rrset.before is not None:
                reverted[rrset.rrtype] = rrset.before
        elif rrset.before is not None:
            aliases.set(
                owner, rrset.before.rdatas[0], rrset.before.ttl, earlier=change.approvals.get(owner, ())
            )
        else:
            aliases.after.pop(owner, None)
            reverted = {**without_derived_records(reverted), **change.earlier_addresses(owner)}
    records = {rrtype: rrset for rrtype, rrset in records_of(reverted).items() if rrtype != ABSENT}
    try:
        check_node(owner, records, apex, complete=False, lenient=True)
    except ZoneRuleError as error:  # For example, a later change has added a CNAME.
        raise ZoneError.RuleBroken(error.reason, rule=error.rule) from None
    return with_marks(reverted, hidden_types(reverted))
