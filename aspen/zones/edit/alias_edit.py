"""Works out how a zone's ALIAS change together with its records, by the local replica."""

from __future__ import annotations

from collections.abc import Sequence

from aspen import limits
from aspen.dns.wire.message import AAAA, ALIAS, CNAME, A
from aspen.dns.wire.name import name_to_text
from aspen.dns.zones.rules import ZoneRecord
from aspen.errors import InputError, ZoneError
from aspen.state.settings import LmdbSettings, SettingDelete, SettingPut
from aspen.state.zones.aliases import PREFIX, Alias, alias_setting, read_aliases
from aspen.state.zones.commands import OPEN_TTL, ChangeKind, RecordUpdate
from aspen.state.zones.reader import LmdbZone, LmdbZones
from aspen.zones.edit.proposing import Terms, check_editable


def ends_alias(step: RecordUpdate) -> bool:
    return step.kind is ChangeKind.DELETE_NAME or (step.kind is ChangeKind.ADD and step.rrtype == CNAME)


class AliasEdit:
    def __init__(self, zones: LmdbZones, apex: bytes) -> None:
        self._apex, self._settings = apex, LmdbSettings(zones.store)
        found = read_aliases(self._settings.under(alias_setting(apex)).items())
        self.before = {alias.owner: alias for alias in found}
        self.now = dict(self.before)
        self._others: list[Alias] | None = None
        """Those of other zones, once they are needed."""

    def set(self, owner: bytes, target: bytes, ttl: int) -> None:
        """Raises `InputError`."""
        if self._others is None:
            everywhere = read_aliases(self._settings.under(PREFIX).items())
            self._others = [alias for alias in everywhere if alias.apex != self._apex]
        targets = {name_to_text(each.owner): each.target for each in (*self._others, *self.now.values())}
        name, at = name_to_text(owner), name_to_text(target.lower())
        while at != name and at in targets:
            at = targets.pop(at).lower()
        if at == name:
            raise InputError("a name can't be an ALIAS of itself, nor of one whose ALIAS leads back to it")
        if len(alias_setting(self._apex, owner).encode()) > limits.SETTING_NAME_BYTES:
            raise InputError("the name is too long for an ALIAS")
        if owner not in self.now and len(self._others) + len(self.now) >= limits.ALIASES:
            raise InputError(f"there are {limits.ALIASES} names with ALIAS")
        ttl = limits.ALIAS_TTL_S if ttl == OPEN_TTL else ttl
        self.now[owner] = Alias(self._apex, owner, name_to_text(target), ttl)

    def take(self, step: RecordUpdate) -> None:
        """Follow a step of any type. Raises `InputError`."""
        if step.rrtype == ALIAS and step.kind is ChangeKind.ADD:
            self.set(step.owner, step.rdata, step.ttl)
        elif step.rrtype == ALIAS or ends_alias(step):
            self.now.pop(step.owner, None)

    def edit(self, zone: LmdbZone, steps: Sequence[RecordUpdate]) -> list[RecordUpdate]:
        """Follow the steps. Returns those that must come before them: the addresses of a deleted ALIAS go
        with it. Raises `ZoneError`, `InputError`."""
        check_editable(zone)
        has_cname = {step.owner: step.kind is ChangeKind.ADD for step in steps if _is_about_cname(step)}
        for step in steps:
            self.take(step)
        for owner in {step.owner for step in steps if step.rrtype == ALIAS and step.kind is ChangeKind.ADD}:
            if has_cname.get(owner, CNAME in (zone.node(owner) or ())):
                reason = "there is a CNAME at this name: delete it first"
                raise ZoneError.RuleBroken(reason, rule="cname-alone")
        named = {step.owner for step in steps if step.rrtype == ALIAS}
        gone = sorted(named & (self.before.keys() - self.now.keys()))
        return [RecordUpdate(ChangeKind.DELETE_RRSET, owner, kind) for owner in gone for kind in (A, AAAA)]

    def displaced(self, zone: LmdbZone, steps: Sequence[RecordUpdate]) -> tuple[ZoneRecord, ...]:
        """`ZoneBy.displaced`: the addresses of names with a new ALIAS that the steps leave alone."""
        touched = {(step.owner, step.rrtype) for step in steps}  # `DELETE_NAME` has type 0
        return tuple(
            ZoneRecord(owner, rrtype, rrset.ttl, rdata)
            for owner in sorted(self.now.keys() - self.before.keys())
            for rrtype, rrset in (zone.node(owner) or {}).items()
            if rrtype in (A, AAAA) and touched.isdisjoint({(owner, rrtype), (owner, 0)})
            for rdata in rrset.rdatas
        )

    def within(self, terms: Terms) -> Terms:
        gone = [SettingDelete(alias_setting(self._apex, at)) for at in self.before if at not in self.now]
        new = [alias for owner, alias in self.now.items() if alias != self.before.get(owner)]
        puts = [SettingPut(alias_setting(self._apex, alias.owner), alias.value) for alias in new]
        return terms._replace(aliases=(*gone, *puts))


def _is_about_cname(step: RecordUpdate) -> bool:
    return step.rrtype == CNAME or step.kind is ChangeKind.DELETE_NAME
