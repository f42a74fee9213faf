"""Refuses changes to the addresses of a name with an ALIAS, which the leader would revert within a second.

A change that creates an ALIAS, or gives it another target, may state the addresses that are served until the
leader has copied the target's. A variant may override an ALIAS that it only inherits.
"""

from __future__ import annotations

from collections.abc import Iterable

from aspen.dns.answer.transfer import may_be_newer
from aspen.dns.wire.message import ALIAS, SOA
from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.placeholder import ADDRESS_TYPES, has_addresses
from aspen.dns.zones.variant_name import ZoneName
from aspen.dns.zones.variants import WHOLE_NAME
from aspen.dns.zones.zone import Node, soa_serial
from aspen.errors import ZoneError, with_advice
from aspen.state.settings import LmdbSettings
from aspen.state.zones.aliases import Alias, alias_setting
from aspen.state.zones.commands import ChangeKind, RecordUpdate
from aspen.state.zones.reader import LmdbZones
from aspen.zones.aliases.edit import AliasEdit, deletes_alias
from aspen.zones.aliases.placeholders import node_after
from aspen.zones.draft.draft import AliasEntry, ZoneDraft


async def check_edited_addresses(draft: ZoneDraft, deleted: Iterable[bytes]) -> None:
    """Raises `ZoneError.RuleBroken`. `deleted` lists the names that lose their ALIAS."""
    settings = LmdbSettings(draft.zones.store)
    if draft.author is None or not (draft.name.view or settings.any_under(alias_setting(draft.apex))):
        return
    if _overwritten_alias(draft, deleted) is not None:
        await draft.catch_up()  # A stale replica may still have a deleted ALIAS.
        if (alias := _overwritten_alias(draft, deleted)) is not None:
            raise _refusal(alias)


def _overwritten_alias(draft: ZoneDraft, deleted: Iterable[bytes]) -> Alias | None:
    released = {*deleted, *(owner for owner, rrtype in draft.resets if rrtype in (ALIAS, WHOLE_NAME))}
    targets: dict[bytes, bytes] = {}
    writes: dict[bytes, list[RecordUpdate]] = {}
    for owner, rrtype in draft.resets:
        if rrtype in ADDRESS_TYPES:
            writes.setdefault(owner, []).append(RecordUpdate(ChangeKind.DELETE_RRSET, owner, rrtype))
    for entry in draft.entries:
        if isinstance(entry, AliasEntry):
            if entry.target is None:
                released.add(entry.owner)
            else:
                targets[entry.owner] = entry.target.lower()
        elif draft.is_edit and deletes_alias(entry.update):
            released.add(entry.update.owner)
        elif entry.update.rrtype in ADDRESS_TYPES or entry.update.kind is ChangeKind.DELETE_NAME:
            writes.setdefault(entry.update.owner, []).append(entry.update)
    with draft.zones.reading(draft.apex) as zone:
        if zone is None:
            return None
        for owner, updates in writes.items():
            alias = zone.alias(owner)
            if alias is None or alias.view != zone.view or owner in released:
                continue
            if targets.get(owner, alias.canonical_target) != alias.canonical_target:
                continue
            # Even today's address isn't kept, unless it merely accompanies the ALIAS, as in a pasted export.
            is_pinned = owner not in targets and any(update.kind is ChangeKind.ADD for update in updates)
            node = zone.node(owner) or {}
            if is_pinned or _addresses(node_after(node, updates)) != _addresses(node):
                return alias
    return None


def check_imported_addresses(
    zones: LmdbZones, apex: bytes, stage_id: bytes, aliases: AliasEdit, *, file_has_aliases: bool
) -> None:
    """Raise `ZoneError.RuleBroken` if a file has other addresses for an ALIAS that stays.

    An export lists each ALIAS with the addresses of its time, so an earlier one may differ.
    """
    with zones.reading(apex) as zone:
        if zone is None:
            return
        soa = (zones.staged(stage_id, apex) or {}).get(SOA)
        if file_has_aliases and soa is not None and may_be_newer(zone.serial, soa_serial(soa.rdatas[0])):
            return
        for owner, alias in aliases.before.items():
            new = aliases.after.get(owner)
            if new is None or new.canonical_target != alias.canonical_target:
                continue
            staged = zones.staged(stage_id, owner) or {}
            if has_addresses(staged) and _addresses(staged) != _addresses(zone.node(owner) or {}):
                raise _refusal(alias)


def _addresses(node: Node) -> set[bytes]:
    return {rdata for rrtype in ADDRESS_TYPES if rrtype in node for rdata in node[rrtype].rdatas}


def _refusal(alias: Alias) -> ZoneError:
    name = name_to_text(alias.owner)
    summary = f"{name} gets its addresses from its ALIAS of {alias.target}, so change or delete the ALIAS"
    command = f"aspen record delete --zone {ZoneName(alias.apex, alias.view)} {name} ALIAS"
    return ZoneError.RuleBroken(with_advice(summary, f": run `{command}` first"), rule="alias")
