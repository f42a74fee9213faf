"""ALIAS: a name that has the addresses of another one, also at the apex of a zone, where CNAME can't be.

An alias is a setting of the cluster, which `ZoneAuthor` changes. The leader looks up the target in its
replica and writes the addresses into the zone when they differ. So they are signed, transferred and answered
like other records.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final

import structlog

from aspen import limits
from aspen.base.tasks import Pace
from aspen.dns.answer.lookup import KeySource, View, locate, parent_of, resolve
from aspen.dns.answer.zone_check import ZoneFinding
from aspen.dns.server.external_source import UnknownKey
from aspen.dns.wire.message import AAAA, CNAME, A, Rcode
from aspen.dns.wire.name import name_from_text, name_to_text
from aspen.dns.wire.networks import UNKNOWN
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.zone import make_rrset
from aspen.errors import InputError, ZoneError
from aspen.state.ports import Proposer, propose_setting
from aspen.state.settings import LmdbSettings, SettingDelete
from aspen.state.zones.aliases import PREFIX, Alias, alias_setting, read_aliases
from aspen.state.zones.commands import ChangeKind, RecordUpdate
from aspen.zones.edit.author import ZoneAuthor

log = structlog.get_logger("aspen.dns.aliases")

TYPE: Final = "ALIAS"
_Change = tuple[Alias, list[RecordUpdate]]


class Aliases:
    def __init__(self, settings: LmdbSettings, proposer: Proposer, view: Callable[[], View | None]) -> None:
        """`view` returns the data that DNS answers from; None while there is none."""
        self._settings = settings
        self._proposer = proposer
        self.view = view

    def all(self) -> Iterator[Alias]:
        return self._under(PREFIX)

    def within(self, apex: bytes) -> list[Alias]:
        """Those of a zone, in the order of names."""
        return list(self._under(alias_setting(apex)))

    def findings(self, apex: bytes, owner: bytes | None) -> Iterator[ZoneFinding]:
        """As `check_zone`."""
        for alias in self.within(apex):
            if owner in (None, alias.owner) and self.is_outside(alias.folded_target):
                reason = f"the cluster doesn't hold the name {alias.target}, so the ALIAS gives no addresses"
                yield ZoneFinding("warning", name_to_text(alias.owner), TYPE, "no-address", reason)

    def is_outside(self, target: bytes) -> bool:
        """Whether the cluster doesn't hold a name. A node without DNS can't tell."""
        view = self.view()
        return view is not None and not locate(view, target, A)

    def has(self, alias: Alias) -> bool:
        """Whether it is still as it was read."""
        return alias in self._under(alias_setting(alias.apex, alias.owner))

    def _under(self, prefix: str) -> Iterator[Alias]:
        return read_aliases(self._settings.under(prefix).items())

    async def forget(self, alias: Alias) -> None:
        await propose_setting(self._proposer, SettingDelete(alias_setting(alias.apex, alias.owner)))


class AliasDuty:
    """Writes the addresses of targets into zones (`Duty`)."""

    name = "aliases"
    interval_ms = limits.ALIAS_CHECK_MS

    def __init__(self, aliases: Aliases, author: ZoneAuthor) -> None:
        self._aliases = aliases
        self._author = author
        self._failed: dict[Alias, int] = {}
        """Aliases that a zone can't have, and when that was last tried."""

    async def run(self, now_ms: int, led_for_ms: int) -> bool:
        view = self._aliases.view()
        if view is None:
            return False
        if view.services is not None:  # else the zone would change with each turn
            view = view._replace(services=view.services.without_turns())
        self._failed = {
            alias: at_ms
            for alias, at_ms in self._failed.items()
            if abs(now_ms - at_ms) < limits.ALIAS_RETRY_MS
        }
        pace, waiting, sizes = Pace(), dict[bytes, list[_Change]](), Counter[bytes]()
        aliases = tuple(self._aliases.all())
        targets = {(alias.apex, alias.owner): alias.folded_target for alias in aliases}
        for alias in aliases:
            if alias in self._failed:
                continue
            await pace.rest()
            try:
                with pace:
                    steps = _steps(view, alias)
                    if steps and _leads_back(view, alias, targets):
                        raise InputError("it leads back to itself")
            except (UnknownKey, InputError) as error:
                self._fail(alias, now_ms, error)
                continue
            if steps is None:  # a dynamic update has put a CNAME there
                await self._aliases.forget(alias)
            elif steps:
                waiting.setdefault(alias.apex, []).append((alias, steps))
                sizes[alias.apex] += len(steps)
                if sizes[alias.apex] >= limits.ALIAS_CHANGES:
                    del sizes[alias.apex]
                    await self._make(waiting.pop(alias.apex), now_ms)
        for changes in waiting.values():
            await self._make(changes, now_ms)
        return False

    async def _make(self, changes: Sequence[_Change], now_ms: int) -> None:
        """Make changes of one zone by one command. If it is refused, find out which of them can't be made."""
        changes = [(alias, steps) for alias, steps in changes if self._aliases.has(alias)]  # not deleted
        if not changes:
            return
        first, _ = changes[0]
        try:
            await self._author.edit(first.apex, [step for _, steps in changes for step in steps])
        except ZoneError as error:
            if len(changes) == 1:
                self._fail(first, now_ms, error)
                return
            middle = len(changes) // 2
            await self._make(changes[:middle], now_ms)
            await self._make(changes[middle:], now_ms)

    def _fail(self, alias: Alias, now_ms: int, error: Exception) -> None:
        self._failed[alias] = now_ms
        names = {"name": name_to_text(alias.owner), "target": alias.target}
        log.warning("an ALIAS can't be followed", **names, reason=str(error))


def _steps(view: View, alias: Alias) -> list[RecordUpdate] | None:
    """The changes that give the name the target's addresses. None if a CNAME has replaced the alias."""
    zone = view.zones.get(alias.apex)
    if zone is None:
        return []
    node, owner, steps = zone.node(alias.owner) or {}, alias.owner, list[RecordUpdate]()
    if CNAME in node:
        return None
    for rrtype in (A, AAAA):
        found = _addresses(view, alias, rrtype)
        current = node.get(rrtype)
        if found is None or found == current:
            continue
        if current is not None:
            steps.append(RecordUpdate(ChangeKind.DELETE_RRSET, owner, rrtype))
        steps += [RecordUpdate(ChangeKind.ADD, owner, rrtype, found.ttl, rdata) for rdata in found.rdatas]
    return steps


def _leads_back(view: View, alias: Alias, targets: Mapping[tuple[bytes, bytes], bytes]) -> bool:
    """Whether it leads into a loop of ALIAS, where addresses would go round for ever."""
    seen, at = set[tuple[bytes, bytes]](), (alias.apex, alias.owner)
    while at in targets and at not in seen:
        seen.add(at)
        name = targets[at]
        if locate(view, name, A) is None:
            return False
        for records in resolve(view, name, A, UNKNOWN).answer:
            if records.rrtype == CNAME:
                name = records.rdatas[0].lower()
        at = _source(view, name)
    return at in seen


def _source(view: View, name: bytes) -> tuple[bytes, bytes]:
    """The zone and the name whose records answer for a name: its own, or those of a wildcard (RFC 4592)."""
    zone = locate(view, name, A)
    if zone is None or isinstance(zone, KeySource):
        return b"", name
    if zone.node(name) is not None:
        return zone.apex, name
    while zone.node(name) is None:
        name = parent_of(name)
    return zone.apex, b"\x01*" + name


def _addresses(view: View, alias: Alias, rrtype: int) -> RRset | None:
    """The target's addresses; none if it has none. None if the target isn't held here."""
    target = name_from_text(alias.target)
    if locate(view, target.lower(), rrtype) is None:
        return None
    resolution = resolve(view, target, rrtype, UNKNOWN)
    if resolution.rcode not in (Rcode.NOERROR, Rcode.NXDOMAIN):
        return None
    found = [records for records in resolution.answer if records.rrtype == rrtype]
    if not found:
        return RRset(0, ())
    ttl = min(alias.ttl, *(records.ttl for records in resolution.answer))
    return make_rrset(rrtype, ttl, (rdata for records in found for rdata in records.rdatas))
