"""Applies `ZoneCatalogMember`, with which a consumed catalog (RFC 9432) creates, changes and deletes zones.

The leader decides what to change (see `aspen.zones.secondary.catalog_consumer`). Its decision may be outdated
when the command is applied, so the state machine checks again that the catalog manages the zone.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from aspen.state.context import ApplyContext
from aspen.state.zones import apply
from aspen.state.zones.apply_change import apply_change
from aspen.state.zones.change import ZoneChange
from aspen.state.zones.commands import (
    AttributableCommand,
    ZoneCatalogMember,
    ZoneConfigure,
    ZoneDelete,
    ZoneRestrictedMember,
    ZoneResult,
    ZoneStatus,
)
from aspen.state.zones.tables import CatalogMembership, ZoneInfo, ZoneTables

_NOT_MANAGED: Final = ZoneResult(
    ZoneStatus.PREREQUISITE, rule="catalog", reason="the zone was created, deleted or taken over concurrently"
)


def apply_catalog_member(context: ApplyContext, tables: ZoneTables, member: ZoneCatalogMember) -> ZoneResult:
    def record(command: AttributableCommand) -> ZoneResult:
        return apply_change(context, tables, ZoneChange(command, member.author))

    command = member.command
    apex = command.apex
    old = tables.info(apex)
    if not _is_expected(tables, old, member.zone_id):
        return _NOT_MANAGED
    if isinstance(command, ZoneDelete):
        return record(command)
    previous = None if old is None else tables.membership(old.zone_id)
    previous_acl = () if previous is None else previous.query_acl
    transfer = command.content
    if old is not None and transfer is not None:
        # A reset gives the zone a new ID, so that the consumers of this cluster's own catalog reset it too.
        # Check the transfer first, because nothing may fail once the old zone has been deleted.
        _, stages = apply.find_stages(tables, apex, transfer.records, transfer.signatures, transfer.nsec3)
        tables.content(stages[0].content_id, apex).check(apex)
        record(ZoneDelete(apex))
    result = record(command)
    if result.status is not ZoneStatus.DONE:
        return result
    if old is not None:
        apply.apply_zone_configure(context, tables, ZoneConfigure(apex, old.settings))
    info = apply.require_zone(tables, apex)
    query_acl = member.query_acl if isinstance(member, ZoneRestrictedMember) else previous_acl
    if query_acl != previous_acl and info.settings.query_acl == previous_acl:
        settings = replace(info.settings, query_acl=query_acl)
        apply.apply_zone_configure(context, tables, ZoneConfigure(apex, settings))
    membership = CatalogMembership(member.catalog, member.label, command.primaries, query_acl)
    tables.put_membership(info.zone_id, membership)
    return result


def _is_expected(tables: ZoneTables, info: ZoneInfo | None, zone_id: int) -> bool:
    """Return True if the precondition in `ZoneCatalogMember.zone_id` holds."""
    if info is None:
        return zone_id == 0
    membership = tables.membership(info.zone_id)
    return info.zone_id == zone_id and membership is not None and membership.manages(info.primaries)


HANDLERS: Final[apply.CommandHandlers] = apply.wrap_handlers(
    {ZoneCatalogMember: apply_catalog_member, ZoneRestrictedMember: apply_catalog_member}
)
