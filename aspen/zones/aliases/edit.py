"""Computes how an edit of a zone affects its ALIAS records.

ALIAS records are stored as cluster settings, separately from the zone's other records. `AliasEdit` reads
them from the local replica, applies the edit in memory, and returns the setting changes that must be
committed together with it.
"""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from aspen.base import limits
from aspen.base.tasks import Pace
from aspen.dns.wire.message import CNAME
from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.alias_loops import check_no_loop
from aspen.errors import InputError
from aspen.state.settings import LmdbSettings
from aspen.state.zones.aliases import (
    Alias,
    alias_deletion,
    alias_setting,
    get_alias,
    read_aliases,
)
from aspen.state.zones.change import AliasChanges
from aspen.state.zones.commands import UNSPECIFIED_TTL, ChangeKind, RecordUpdate
from aspen.state.zones.reader import LmdbZones
from aspen.state.zones.variant_reader import without_view
from aspen.zones.aliases.resolution import approvals, resolve_target
from aspen.zones.draft.draft import DraftEntry, RecordEntry
from aspen.zones.lookup.audiences import Clients


def deletes_alias(update: RecordUpdate) -> bool:
    """Return True if the update implicitly removes an ALIAS: it deletes the name or adds a CNAME."""
    return update.kind is ChangeKind.DELETE_NAME or (update.kind is ChangeKind.ADD and update.rrtype == CNAME)


def current_aliases(zones: LmdbZones, apex: bytes) -> dict[bytes, Alias]:
    """Return the ALIAS records of a zone by owner name. In a view, they include the inherited ones."""
    if not zones.view:
        stored = read_aliases(LmdbSettings(zones.store).under(alias_setting(apex)).items())
        return {alias.owner: alias for alias in stored}
    with zones.reading(apex) as zone:
        return {} if zone is None else zone.aliases()


class AliasEdit:
    """The ALIAS records of one zone, keyed by owner name, before and after an edit."""

    def __init__(self, zones: LmdbZones, apex: bytes) -> None:
        self._apex = apex
        self._view = zones.view
        self._zones = without_view(zones)
        self._clients = Clients(self._zones)
        self.before = current_aliases(zones, apex)
        self.after = dict(self.before)
        self._in_other_zones: dict[Alias, Alias | None] = {}
        """The results of `_find`, which are kept because many aliases of an import share a target."""

    def set(
        self,
        owner: bytes,
        target: bytes,
        ttl: int,
        *,
        renews_approvals: bool = True,
        dormant: tuple[str, ...] = (),
        earlier: tuple[str, ...] | None = None,
    ) -> None:
        """Add or replace an ALIAS. Raises `InputError` if it would form a loop, or its name is too long."""
        if len(alias_setting(self._apex, owner, self._view).encode()) > limits.SETTING_NAME_BYTES:
            raise InputError("the name is too long for an ALIAS")
        if ttl == UNSPECIFIED_TTL:
            ttl = limits.ALIAS_TTL_S
        alias = Alias(self._apex, owner, name_to_text(target), ttl, self._view)
        old = self.before.get(owner)
        approved = approvals(self._clients, alias, old)
        if not renews_approvals and old and (old.view, old.canonical_target) == (self._view, target.lower()):
            approved = old.approved
        if earlier is not None:
            approved = tuple(zone for zone in approved if zone in earlier)
        alias = replace(alias, approved=tuple(zone for zone in approved if zone not in dormant))
        check_no_loop(owner, alias, lambda link: self.after.get(link.canonical_target) or self._find(link))
        self.after[owner] = alias

    def _find(self, link: Alias) -> Alias | None:
        """Return the ALIAS of another zone that `link` copies, if it can lead back to the edited records."""
        key = replace(link, owner=b"")
        if key not in self._in_other_zones:
            found = self._copied_alias(link)
            self._in_other_zones[key] = found if found is not None and self._sees_edit(found) else None
        return self._in_other_zones[key]

    def _copied_alias(self, link: Alias) -> Alias | None:
        """Variants for other views aren't followed.

        Their clients may have a variant or a forwarding rule that ends the chain, so the edit may be valid.
        """
        target = link.canonical_target
        match resolve_target(self._clients.lookup_for(link), target, link.approved).answered_by:
            case (apex, _, view) if apex != self._apex and view in ("", self._view):
                with self._zones.store.read() as txn:
                    return get_alias(self._zones.store, txn, apex, target, view)
        return None

    def _sees_edit(self, alias: Alias) -> bool:
        """No lookup can tell that, because the edited variant may not exist yet."""
        return not self._view or all(
            self._view in group.views for group in self._clients.lookup_for(alias).groups
        )

    def inherit_unchanged(self) -> None:
        """Let a variant go on inheriting the aliases that were set again with the same target and TTL."""
        for owner, alias in self.before.items():
            if owner in self.after and self.after[owner].record == alias.record:
                self.after[owner] = alias

    async def apply(self, entries: Iterable[DraftEntry]) -> None:
        """Apply the effect that entries have on the aliases. Raises `InputError`."""
        async for [entry] in Pace().batches(entries, 1):
            if isinstance(entry, RecordEntry):
                if deletes_alias(entry.update):
                    self.after.pop(entry.update.owner, None)
            elif entry.target is None:
                self.after.pop(entry.owner, None)
            else:
                self.set(
                    entry.owner,
                    entry.target,
                    entry.ttl,
                    renews_approvals=entry.renews_approvals,
                    dormant=entry.dormant,
                    earlier=entry.earlier,
                )

    def new_owners(self) -> list[bytes]:
        """Return the names that had no ALIAS before the edit, and have one after it."""
        return sorted(self.after.keys() - self.before.keys())

    def changes(self) -> AliasChanges:
        """Return the changes to the settings that store the aliases."""
        deleted = [owner for owner in self.before if owner not in self.after]
        changed = [alias for owner, alias in self.after.items() if alias != self.before.get(owner)]
        deletes = [alias_deletion(self._apex, owner, self._view) for owner in deleted]
        puts = [alias.put() for alias in changed]
        return (*deletes, *puts)
