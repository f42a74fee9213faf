"""Computes how an edit of a zone affects its ALIAS records.

ALIAS records are stored as cluster settings, separately from the zone's other records. `AliasEdit` reads
them from the local replica, applies the edit in memory, and returns the setting changes that must be
committed together with it.
"""

from __future__ import annotations

from collections.abc import Sequence

from aspen import limits
from aspen.dns.wire.message import AAAA, ALIAS, CNAME, A
from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.rules import ZoneRecord
from aspen.errors import InputError, ZoneError
from aspen.state.settings import LmdbSettings, SettingDelete, SettingPut
from aspen.state.zones.aliases import PREFIX, Alias, alias_setting, read_aliases
from aspen.state.zones.commands import UNSPECIFIED_TTL, ChangeKind, RecordUpdate
from aspen.state.zones.reader import LmdbZone, LmdbZones
from aspen.zones.edit.proposing import ChangeMetadata, check_editable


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
        self._settings = LmdbSettings(zones.store)
        self.before = current_aliases(zones, apex)
        self.after = dict(self.before)
        self._other_aliases: list[Alias] | None = None
        """The aliases of all other zones and variants, loaded on first use."""

    def set(self, owner: bytes, target: bytes, ttl: int) -> None:
        """Add or replace an ALIAS. Raises `InputError` if it would form a loop or exceed a limit."""
        if self._other_aliases is None:
            all_aliases = read_aliases(self._settings.under(PREFIX).items())
            own = (self._apex, self._view)
            self._other_aliases = [alias for alias in all_aliases if (alias.apex, alias.view) != own]
        in_same_view = (alias for alias in self._other_aliases if alias.view in ("", self._view))
        aliases = (*(alias for alias in in_same_view if alias.apex != self._apex), *self.after.values())
        targets = {name_to_text(alias.owner): alias.target for alias in aliases}
        name = name_to_text(owner)
        # Follow the chain of aliases from the target. Each link is removed once used, so this terminates.
        next_name = name_to_text(target.lower())
        while next_name != name and next_name in targets:
            next_name = targets.pop(next_name).lower()
        if next_name == name:
            raise InputError("an ALIAS can't point to itself, directly or through other ALIAS records")
        if len(alias_setting(self._apex, owner, self._view).encode()) > limits.SETTING_NAME_BYTES:
            raise InputError("the name is too long for an ALIAS")
        if owner not in self.after and len(self._other_aliases) + len(self.after) >= limits.ALIASES:
            raise InputError(f"the cluster has reached the limit of {limits.ALIASES} ALIAS records")
        if ttl == UNSPECIFIED_TTL:
            ttl = limits.ALIAS_TTL_S
        self.after[owner] = Alias(self._apex, owner, name_to_text(target), ttl, self._view)

    def inherit_unchanged(self) -> None:
        """Let a variant go on inheriting the aliases that were set again with the same target and TTL."""
        for owner, alias in self.before.items():
            if owner in self.after and self.after[owner].record == alias.record:
                self.after[owner] = alias

    def apply(self, update: RecordUpdate) -> None:
        """Apply the effect that an update of any record type has on the aliases. Raises `InputError`."""
        if update.rrtype == ALIAS and update.kind is ChangeKind.ADD:
            self.set(update.owner, update.rdata, update.ttl)
        elif update.rrtype == ALIAS or deletes_alias(update):
            self.after.pop(update.owner, None)

    def edit(self, zone: LmdbZone, updates: Sequence[RecordUpdate]) -> list[RecordUpdate]:
        """Apply the updates, and return additional updates that must run before them.

        The additional updates delete the A and AAAA records of each deleted ALIAS. Raises `ZoneError` or
        `InputError`.
        """
        check_editable(zone)
        # Maps each name whose CNAME is added or deleted to whether it has a CNAME after all updates.
        has_cname = {
            update.owner: update.kind is ChangeKind.ADD for update in updates if _affects_cname(update)
        }
        for update in updates:
            self.apply(update)
        alias_updates = (update for update in updates if update.rrtype == ALIAS)
        for owner in {update.owner for update in alias_updates if update.kind is ChangeKind.ADD}:
            if has_cname.get(owner, CNAME in (zone.node(owner) or ())):
                reason = "there is a CNAME at this name: delete it first"
                raise ZoneError.RuleBroken(reason, rule="cname-alone")
        deleted = sorted(self.before.keys() - self.after.keys())
        return [
            RecordUpdate(ChangeKind.DELETE_RRSET, owner, rrtype) for owner in deleted for rrtype in (A, AAAA)
        ]

    def displaced(self, zone: LmdbZone, updates: Sequence[RecordUpdate]) -> tuple[ZoneRecord, ...]:
        """Return the address records that new aliases will overwrite, for `ZoneAttributed.displaced`.

        RRsets that the updates change explicitly are omitted.
        """
        touched = {(update.owner, update.rrtype) for update in updates}  # `DELETE_NAME` has type 0.
        records: list[ZoneRecord] = []
        for owner in sorted(self.after.keys() - self.before.keys()):
            for rrtype, rrset in (zone.node(owner) or {}).items():
                if rrtype in (A, AAAA) and touched.isdisjoint({(owner, rrtype), (owner, 0)}):
                    records += [ZoneRecord(owner, rrtype, rrset.ttl, rdata) for rdata in rrset.rdatas]
        return tuple(records)

    def attach_to(self, metadata: ChangeMetadata) -> ChangeMetadata:
        """Return a copy of `metadata` that carries the setting changes of this edit."""
        deleted = [owner for owner in self.before if owner not in self.after]
        changed = [alias for owner, alias in self.after.items() if alias != self.before.get(owner)]
        deletes = [SettingDelete(alias_setting(self._apex, owner, self._view)) for owner in deleted]
        puts = [SettingPut(alias.setting, alias.value) for alias in changed]
        return metadata._replace(aliases=(*deletes, *puts))


def _affects_cname(update: RecordUpdate) -> bool:
    return update.rrtype == CNAME or update.kind is ChangeKind.DELETE_NAME
