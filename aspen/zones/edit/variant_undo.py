"""Undoes a change to a variant.

The history of a variant lists what it stores, including absent marks. An undo restores exactly that, so an
RRset that was inherited before the change follows the zone again, whatever the zone has by now.
"""

from __future__ import annotations

from aspen import limits
from aspen.base.tasks import Pace
from aspen.dns.wire.message import ALIAS
from aspen.dns.zones.diff import ChangedRRset
from aspen.dns.zones.placeholder import without_derived_records
from aspen.dns.zones.rules import check_node
from aspen.dns.zones.variants import ABSENT, hidden_types, with_marks
from aspen.dns.zones.zone import Node
from aspen.errors import InvariantViolation, ZoneError, ZoneRuleError
from aspen.state.zones.apply import ANNOTATIONS_CHANGED, Refused
from aspen.state.zones.commands import VariantAction, ZoneResult
from aspen.state.zones.history import Entry, Kind, ZoneHistory
from aspen.state.zones.variant_reader import VariantZone
from aspen.zones.edit.alias_edit import AliasEdit
from aspen.zones.edit.author import ZoneAuthor
from aspen.zones.edit.proposing import ChangeMetadata, check_result, retry_on_conflict
from aspen.zones.edit.undo import PastChange, changed_records
from aspen.zones.edit.variant_plans import Plan, plan_deletion, records_of
from aspen.zones.edit.variants import VariantEditor


async def undo_in_variant(author: ZoneAuthor, apex: bytes, entry: Entry, *, since: bool) -> ZoneResult:
    """Like `undo`, for an author that works in a view. Raises `ZoneError` or `ProposalError`."""
    editor = author.changes
    if not isinstance(editor, VariantEditor):
        raise InvariantViolation("only an author in a view can undo a change to a variant")

    async def attempt() -> ZoneResult:
        with ZoneHistory(author.zones.store, apex, author.zones.view) as history:
            return await _try_undo(editor, author.metadata, history, entry, since=since)

    return await retry_on_conflict(attempt)


async def _try_undo(
    editor: VariantEditor, metadata: ChangeMetadata, history: ZoneHistory, entry: Entry, *, since: bool
) -> ZoneResult:
    """Try the undo once. Raises `ZoneError.PrerequisiteFailed` if the variant has changed since `history`."""
    zone = history.zone
    if not isinstance(zone, VariantZone):
        raise ZoneError.ChangedSince("the zone was deleted later: undo that first")
    differences = editor.for_differences().zones
    own = zone.own
    change = PastChange(differences, history, own)
    await change.read(entry, since=since)
    by_owner: dict[bytes, list[ChangedRRset]] = {}
    async for batch in Pace().batches(change.rrsets(), limits.ZONE_SLICE):
        for rrset in filter(None, batch):
            change.check_no_conflict(rrset)
            by_owner.setdefault(rrset.owner, []).append(rrset)

    plan = Plan(VariantAction.IMPORT if entry.kind is Kind.DELETED else VariantAction.EDIT)
    aliases = AliasEdit(differences, zone.apex)
    async for items in Pace().batches(by_owner.items(), limits.ZONE_SLICE):
        for owner, rrsets in items:
            plan.nodes[owner] = _revert(zone.apex, own.annotated_node(owner), rrsets, change, aliases)
            plan.changed += sum(len(records) for rrset in rrsets for records in changed_records(rrset))
    plan.aliases = aliases.attach_to(metadata).aliases
    is_latest = next(history.entries()).number == entry.number
    deletes_variant = entry.kind is Kind.CREATED and (since or is_latest) and zone.exists
    revision = zone.revision

    def planner(current: VariantZone) -> Plan:
        if current.revision != revision:
            raise Refused(ANNOTATIONS_CHANGED)  # Any failed precondition makes the caller start over.
        return plan_deletion(current) if deletes_variant else plan

    is_large = len(plan.nodes) > limits.DNSSEC_INLINE_CHANGES
    return check_result(await editor.write(zone.apex, planner, metadata, large=is_large))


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
            aliases.set(owner, rrset.before.rdatas[0], rrset.before.ttl)
        else:
            aliases.after.pop(owner, None)
            reverted = {**without_derived_records(reverted), **change.earlier_addresses(owner)}
    records = {rrtype: rrset for rrtype, rrset in records_of(reverted).items() if rrtype != ABSENT}
    try:
        check_node(owner, records, apex, complete=False, lenient=True)
    except ZoneRuleError as error:  # For example, a later change has added a CNAME.
        raise ZoneError.RuleBroken(error.reason, rule=error.rule) from None
    return with_marks(reverted, hidden_types(reverted))
