"""Keeps the leader's write from landing after an edit that has deleted or replaced its ALIAS.

Nothing would correct such a write, because the name is no longer watched. No command can require an ALIAS to
exist, but every change to one raises the zone's serial or the variant's revision. So the write requires the
version in which it has seen its aliases.

In a zone that changes all the time, that would hold up a failover indefinitely. After a few conflicts, the
write therefore requires only that its names still have the same addresses or placeholder. This overlooks just
an edit that ends an ALIAS and leaves those as they are.
"""

from __future__ import annotations

from typing import Final

from aspen.dns.wire.message import SOA
from aspen.dns.zones.placeholder import ADDRESS_TYPES, HINFO
from aspen.state.zones.commands import Prerequisite, PrerequisiteKind
from aspen.state.zones.reader import LmdbZone
from aspen.state.zones.variant_reader import VariantZone
from aspen.zones.draft.draft import ZoneDraft

# After this many conflicts, an address update no longer requires the rest of its zone to be unchanged.
ALIAS_VERSION_TRIES: Final = 3


def require_unchanged(draft: ZoneDraft, zone: LmdbZone, conflicts: int) -> None:
    """Make a filled draft conditional. `zone` must have been read before the aliases were."""
    if conflicts >= ALIAS_VERSION_TRIES:
        owners = dict.fromkeys(entry.update.owner for entry in draft.record_entries)
        draft.prerequisites = tuple(
            _as_read(zone, owner, rrtype) for owner in owners for rrtype in (*ADDRESS_TYPES, HINFO)
        )
    elif isinstance(zone, VariantZone):
        draft.variant_revision = zone.revision
    else:  # Only a change with an author can use `draft.serial`.
        draft.prerequisites = (_as_read(zone, zone.apex, SOA),)


def _as_read(zone: LmdbZone, owner: bytes, rrtype: int) -> Prerequisite:
    rrset = (zone.node(owner) or {}).get(rrtype)
    if rrset is None:
        return Prerequisite(PrerequisiteKind.RRSET_ABSENT, owner, rrtype)
    return Prerequisite(PrerequisiteKind.RRSET_IS, owner, rrtype, rrset.rdatas)
