"""Decides whether the sender of a dynamic update may make its changes (RFC 2136 §3.3).

Access has two levels. A zone's settings admit the sender, by address, by key or by a self rule. The resulting
`UpdatePolicy` then limits the names and types that the sender may change.
"""

from __future__ import annotations

import msgspec

from aspen.dns.wire.message import AAAA, ANY, A
from aspen.dns.zones.update_rules import UpdatePolicy, has_self_rule
from aspen.operations.zone_data import ZoneSettings
from aspen.state.ports import Consistency, Proposer
from aspen.state.zones.commands import ChangeKind, RecordUpdate, ZoneUpdate
from aspen.state.zones.reader import LmdbZones
from aspen.zones.aliases.edit import AliasEdit, deletes_alias
from aspen.zones.primary.request import DnsRequest


def policy_for(request: DnsRequest, apex: bytes, settings: ZoneSettings) -> UpdatePolicy | None:
    """Return what the sender of a request may change in a zone, or None if it has no access."""
    is_allowed = request.is_allowed(settings.update_acl, settings.update_keys)
    if request.signer is None:
        return UpdatePolicy() if is_allowed else None
    key = request.signer.key
    if is_allowed:
        return UpdatePolicy(key.name, key.update_rules)
    if has_self_rule(settings, apex, key.name):
        return UpdatePolicy(key.name, key.update_rules, self_rules=settings)
    return None


async def narrow_name_deletions(
    proposer: Proposer, zones: LmdbZones, command: ZoneUpdate, policy: UpdatePolicy
) -> ZoneUpdate:
    """Replace the deletion of a whole name with deletions of its RRsets, if the policy limits the types.

    As in BIND, such a key may delete a name if it may change every type that is there. DHCP servers rely on
    this (RFC 4703 §5.5). Because the command lists the RRsets, it can't delete a record of another type that
    is added concurrently. Raises `ProposalError`.
    """
    owners = {
        change.owner
        for change in command.changes
        if change.kind is ChangeKind.DELETE_NAME
        and policy.covers(change.owner)
        and not policy.permits(change.owner, ANY)
    }
    if not owners:
        return command
    await proposer.barrier(Consistency.CONSISTENT)
    owners -= AliasEdit(zones, command.apex).before.keys()  # No rule can list ALIAS.
    with zones.reading(command.apex) as zone:
        if zone is None:
            return command
        types_by_owner = {owner: set(zone.node(owner) or ()) for owner in owners}
    narrowed: list[RecordUpdate] = []
    for change in command.changes:
        types = types_by_owner.get(change.owner)
        if types is not None and change.kind is ChangeKind.DELETE_NAME:
            narrowed += [
                RecordUpdate(ChangeKind.DELETE_RRSET, change.owner, rrtype) for rrtype in sorted(types)
            ]
            types.clear()
            continue
        if types is not None and change.kind is ChangeKind.ADD:
            types.add(change.rrtype)  # A later deletion in the same update must include this type.
        narrowed.append(change)
    return msgspec.structs.replace(command, changes=tuple(narrowed))


def find_forbidden_name(zones: LmdbZones, command: ZoneUpdate, policy: UpdatePolicy) -> bytes | None:
    """Return the first name at which the update makes a change that the policy doesn't permit."""
    touched = [
        (change.owner, ANY if change.kind is ChangeKind.DELETE_NAME else change.rrtype)
        for change in command.changes
    ]
    # Deleting a name or adding a CNAME also deletes any ALIAS there, and with it the name's A and AAAA
    # records. The key needs permission for those types too.
    deleted_aliases = {change.owner for change in command.changes if deletes_alias(change)}
    if deleted_aliases:
        # Keep only the names that have an ALIAS now. `before` contains the zone's current aliases.
        deleted_aliases &= AliasEdit(zones, command.apex).before.keys()
        touched += [(owner, rrtype) for owner in deleted_aliases for rrtype in (A, AAAA)]
    return next((owner for owner, rrtype in touched if not policy.permits(owner, rrtype)), None)
