"""ALIAS records, which give a name the addresses of another name. Unlike a CNAME, they work at the apex.

Each alias is stored as a cluster setting, separately from the zone's records. The leader periodically
resolves the target in its replica and copies the A and AAAA records into the zone when they differ. From
there they are signed, transferred and served like any other records.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final

import structlog

from aspen import limits
from aspen.base.tasks import Pace
from aspen.dns.answer.lookup import PacketLocation, View, get_parent_name, locate, resolve
from aspen.dns.answer.zone_check import ZoneFinding
from aspen.dns.server.dht_fallback import UnknownKey
from aspen.dns.wire.message import AAAA, CNAME, A, Rcode
from aspen.dns.wire.name import name_from_text, name_to_text
from aspen.dns.wire.networks import UNKNOWN_ADDRESS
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
"""An alias, and the updates that bring its addresses up to date."""


class Aliases:
    """Access to the ALIAS records of all zones."""

    def __init__(self, settings: LmdbSettings, proposer: Proposer, view: Callable[[], View | None]) -> None:
        """`view` returns the data that the DNS server answers from, or None if it isn't available."""
        self._settings = settings
        self._proposer = proposer
        self.view = view

    def all(self) -> Iterator[Alias]:
        return self._with_prefix(PREFIX)

    def in_zone(self, apex: bytes) -> list[Alias]:
        """Return the aliases of a zone, sorted by name."""
        return list(self._with_prefix(alias_setting(apex)))

    def findings(self, apex: bytes, owner: bytes | None) -> Iterator[ZoneFinding]:
        """Yield a lint warning for each alias with a target outside the cluster (see `check_zone`)."""
        for alias in self.in_zone(apex):
            if owner in (None, alias.owner) and self.is_external(alias.canonical_target):
                reason = f"the cluster doesn't serve the name {alias.target}, so the ALIAS has no addresses"
                yield ZoneFinding("warning", name_to_text(alias.owner), TYPE, "no-address", reason)

    def is_external(self, target: bytes) -> bool:
        """Return True if the cluster isn't authoritative for `target`. Always False on a node without DNS."""
        view = self.view()
        return view is not None and not locate(view, target, A)

    def has(self, alias: Alias) -> bool:
        """Return True if the alias still exists unchanged."""
        return alias in self._with_prefix(alias_setting(alias.apex, alias.owner))

    def _with_prefix(self, prefix: str) -> Iterator[Alias]:
        return read_aliases(self._settings.under(prefix).items())

    async def delete(self, alias: Alias) -> None:
        await propose_setting(self._proposer, SettingDelete(alias_setting(alias.apex, alias.owner)))


class AliasTask:
    """Periodic leader task that copies the addresses of ALIAS targets into zones."""

    name = "aliases"
    interval_ms = limits.ALIAS_CHECK_MS

    def __init__(self, aliases: Aliases, author: ZoneAuthor) -> None:
        self._aliases = aliases
        self._author = author
        self._failed_at_ms: dict[Alias, int] = {}
        """The time of the last attempt for each alias that failed."""

    async def run(self, now_ms: int, led_for_ms: int) -> bool:
        view = self._aliases.view()
        if view is None:
            return False
        self._failed_at_ms = {
            alias: at_ms
            for alias, at_ms in self._failed_at_ms.items()
            if abs(now_ms - at_ms) < limits.ALIAS_RETRY_MS
        }
        pace = Pace()
        pending: dict[bytes, list[_Change]] = {}
        pending_counts = Counter[bytes]()
        aliases = tuple(self._aliases.all())
        # Each alias's target, keyed by apex and owner name, for detecting loops.
        targets = {(alias.apex, alias.owner): alias.canonical_target for alias in aliases}
        for alias in aliases:
            if alias in self._failed_at_ms:
                continue
            await pace.throttle()
            try:
                with pace:
                    updates = _address_updates(view, alias)
                    if updates and _leads_into_loop(view, alias, targets):
                        raise InputError("the ALIAS is part of a loop")
            except (UnknownKey, InputError) as error:
                self._record_failure(alias, now_ms, error)
                continue
            if updates is None:  # A dynamic update has replaced the alias with a CNAME.
                await self._aliases.delete(alias)
            elif updates:
                pending.setdefault(alias.apex, []).append((alias, updates))
                pending_counts[alias.apex] += len(updates)
                if pending_counts[alias.apex] >= limits.ALIAS_CHANGES:
                    del pending_counts[alias.apex]
                    await self._apply(pending.pop(alias.apex), now_ms)
        for changes in pending.values():
            await self._apply(changes, now_ms)
        return False

    async def _apply(self, changes: Sequence[_Change], now_ms: int) -> None:
        """Apply changes to one zone in one command. If it is rejected, bisect to find the failing aliases."""
        # Skip aliases that have been changed or deleted in the meantime.
        changes = [(alias, updates) for alias, updates in changes if self._aliases.has(alias)]
        if not changes:
            return
        first, _ = changes[0]
        try:
            await self._author.edit(first.apex, [update for _, updates in changes for update in updates])
        except ZoneError as error:
            if len(changes) == 1:
                self._record_failure(first, now_ms, error)
                return
            middle = len(changes) // 2
            await self._apply(changes[:middle], now_ms)
            await self._apply(changes[middle:], now_ms)

    def _record_failure(self, alias: Alias, now_ms: int, error: Exception) -> None:
        self._failed_at_ms[alias] = now_ms
        log.warning(
            "alias_update_failed", name=name_to_text(alias.owner), target=alias.target, reason=str(error)
        )


def _address_updates(view: View, alias: Alias) -> list[RecordUpdate] | None:
    """Return the updates that give an alias its target's addresses, or None if a CNAME has replaced it."""
    zone = view.zones.get(alias.apex)
    if zone is None:
        return []
    owner = alias.owner
    node = zone.node(owner) or {}
    updates: list[RecordUpdate] = []
    if CNAME in node:
        return None
    for rrtype in (A, AAAA):
        addresses = _target_addresses(view, alias, rrtype)
        current = node.get(rrtype)
        if addresses is None or addresses == current:
            continue
        if current is not None:
            updates.append(RecordUpdate(ChangeKind.DELETE_RRSET, owner, rrtype))
        updates += [
            RecordUpdate(ChangeKind.ADD, owner, rrtype, addresses.ttl, rdata) for rdata in addresses.rdatas
        ]
    return updates


def _leads_into_loop(view: View, alias: Alias, targets: Mapping[tuple[bytes, bytes], bytes]) -> bool:
    """Return True if the alias leads into a loop of aliases, in which addresses would circulate forever."""
    seen: set[tuple[bytes, bytes]] = set()
    current = (alias.apex, alias.owner)
    while current in targets and current not in seen:
        seen.add(current)
        name = targets[current]
        if locate(view, name, A) is None:
            return False
        for records in resolve(view, name, A, UNKNOWN_ADDRESS).answer:
            if records.rrtype == CNAME:
                name = records.rdatas[0].lower()
        current = _answering_owner(view, name)
    return current in seen


def _answering_owner(view: View, name: bytes) -> tuple[bytes, bytes]:
    """Return the apex and the owner name that answer for `name`. The owner may be a wildcard (RFC 4592)."""
    zone = locate(view, name, A)
    if zone is None or isinstance(zone, PacketLocation):
        return b"", name  # No zone answers for the name, so it can't be an alias.
    if zone.node(name) is not None:
        return zone.apex, name
    while zone.node(name) is None:
        name = get_parent_name(name)
    # `name` is now the closest existing ancestor. Prepend the label `*`, in wire format.
    return zone.apex, b"\x01*" + name


def _target_addresses(view: View, alias: Alias, rrtype: int) -> RRset | None:
    """Return the target's addresses, which may be an empty RRset, or None if it can't be resolved locally."""
    target = name_from_text(alias.target)
    if locate(view, target.lower(), rrtype) is None:
        return None
    resolution = resolve(view, target, rrtype, UNKNOWN_ADDRESS)
    if resolution.rcode not in (Rcode.NOERROR, Rcode.NXDOMAIN):
        return None
    rrsets = [records for records in resolution.answer if records.rrtype == rrtype]
    if not rrsets:
        return RRset(0, ())
    ttl = min(alias.ttl, *(records.ttl for records in resolution.answer))
    addresses = make_rrset(rrtype, ttl, (rdata for records in rrsets for rdata in records.rdatas))
    if resolution.service_type:
        # The addresses are sorted, so the choice doesn't change with the rotation.
        return RRset(ttl, addresses.rdatas[: limits.ALIAS_SERVICE_ADDRESSES])
    return addresses
