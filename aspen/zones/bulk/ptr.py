"""Keeps PTR records in step with A and AAAA records, but only on request.

A change of addresses results in one *offer* per address. The offer says which change to the PTR record would
match, or why there can be none. A dry run reports the offers, and a change with `ptr` carries out those that
are ready. An offer that is ready never removes the PTR record of another name.

The PTR record of an address is wherever a resolver would find it, which may be behind a CNAME (RFC 2317).
Zones change independently, so the PTR records follow in a separate change for each reverse zone.

A PTR record shows a name to the audience of the reverse zone, so it counts as a copy (`aspen.zones.privacy`).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from ipaddress import ip_address
from typing import Final, NamedTuple

import msgspec

from aspen.base import limits
from aspen.base.tasks import Pace
from aspen.dns.answer.lookup import Verdict, search
from aspen.dns.text.reverse import (
    Address,
    parse_address,
    reverse_name,
)
from aspen.dns.wire.message import AAAA, PTR, A
from aspen.dns.wire.name import name_from_text, name_to_text
from aspen.dns.zones.audience import Audience
from aspen.dns.zones.record_input import owner_from_text
from aspen.dns.zones.variant_name import ZoneName
from aspen.dns.zones.zone import WILDCARD
from aspen.errors import InputError, OutcomeUnknown, ProposalError, ZoneError
from aspen.operations.zone_data import RecordChange, ZoneSettings
from aspen.operations.zone_types import PtrOffer, PtrStatus
from aspen.state.idempotency.attempt import note_partial_failure
from aspen.state.idempotency.continuation import Continuation
from aspen.state.zones.audiences import Audiences
from aspen.state.zones.classless import classless_names
from aspen.state.zones.reader import LmdbZone, LmdbZones
from aspen.zones.aliases.edit import AliasEdit
from aspen.zones.draft.draft import ZoneDraft
from aspen.zones.edit.editor import ZoneEditor
from aspen.zones.edit.record_changes import add_changes
from aspen.zones.privacy import may_copy, refusal

_PREVIOUS_ADDRESSES: Final = Continuation("previous addresses", list[tuple[bytes, bytes]])

Addresses = set[tuple[bytes, Address]]
"""A and AAAA records, as pairs of an owner name and an address."""
Apexes = Mapping[bytes, bytes]
"""The zone of each owner name."""


class _Move(NamedTuple):
    """The names that an address leaves and joins."""

    address: Address
    lost_by: list[bytes]
    gained_by: list[bytes]
    apexes: Apexes


class _NoPtrPossible(Exception):
    def __init__(self, status: PtrStatus, reason: str) -> None:
        self.status = status
        self.reason = reason


def served_addresses(zones: LmdbZones, apex: bytes, owners: Iterable[bytes]) -> Addresses:
    """Return the addresses at some names of a zone, except those that an ALIAS has copied."""
    aliased = AliasEdit(zones, apex).before
    with zones.existing(apex) as zone:
        nodes = ((owner, zone.node(owner) or {}) for owner in owners if owner not in aliased)
        return {
            (owner, ip_address(rdata))
            for owner, node in nodes
            for rrtype in node.keys() & {A, AAAA}
            for rdata in node[rrtype].rdatas
        }


class PtrRecords:
    """Offers and makes PTR changes within the permissions of one caller."""

    def __init__(
        self,
        zones: LmdbZones,
        may_read: Callable[[bytes], bool] = lambda _apex: True,
        may_change: Callable[[bytes, bytes], bool] = lambda _apex, _owner: True,
    ) -> None:
        self._audiences = Audiences(zones)
        self._views_by_zone: dict[bytes, tuple[str, ...]] = {}
        self._zones = zones
        self._may_read = may_read
        self._may_change = may_change

    async def offers(
        self, removed: Addresses, added: Addresses, apexes: Apexes
    ) -> tuple[list[PtrOffer], bool]:
        """Return the offers for a change of addresses, and whether there were too many to consider all.

        An address whose PTR record is already right has no offer.
        """
        moves = _moves(removed, added, apexes)
        return list((await self._plan(moves[: limits.PTR_OFFERS])).values()), len(moves) > limits.PTR_OFFERS

    async def along_with[T](
        self,
        editor: ZoneEditor,
        apex: bytes,
        changes: Sequence[RecordChange],
        change_records: Callable[[], Awaitable[T]],
    ) -> tuple[T, list[PtrOffer]]:
        """Call `change_records`, which makes `changes`, and then make the PTR changes that are ready.

        Every address that the changes mention gets its PTR record, even if the name already had the address.
        A repeat therefore needs its idempotency key only to remove the PTR records of previous addresses.
        The replica must be up to date.
        """
        owners, mentioned = _mentioned_addresses(apex, changes)
        earlier = _PREVIOUS_ADDRESSES.load()
        if earlier is None:
            before = served_addresses(self._zones, apex, owners)
            _PREVIOUS_ADDRESSES.save([(owner, address.packed) for owner, address in before])
        else:
            before = {(owner, ip_address(packed)) for owner, packed in earlier}
            owners = {*owners, *(owner for owner, _ in before)}
        if len({address for _, address in before | mentioned}) > limits.PTR_OFFERS:
            raise ZoneError.Limit(
                f"a change with PTR records may involve {limits.PTR_OFFERS} addresses at most"
            )
        apexes = dict.fromkeys(owners, apex)
        if not self._audience(apex).is_public:
            _, new = _mentioned_addresses(
                apex, (each for each in changes if each.op in ("set", "add", "enable"))
            )
            await self.refuse_private(new, apexes)
        result = await change_records()
        after = served_addresses(self._zones, apex, owners)
        removed = (before | mentioned) - after
        added = (after - before) | (after & mentioned)
        if earlier is not None:  # Somebody else may have added addresses since, and not want PTR records.
            enabled, _ = _mentioned_addresses(apex, (each for each in changes if each.op == "enable"))
            added = {(owner, address) for owner, address in added if owner in enabled} | (added & mentioned)
        return result, await self.make(editor, removed, added, apexes)

    async def refuse_private(self, added: Addresses, apexes: Apexes) -> None:
        """Raise `ZoneError.RuleBroken` if a PTR record for these addresses needs `publish`."""
        for offer in (await self._plan(_moves(set(), added, apexes))).values():
            if offer.status == "private":
                raise refusal(offer.reason, "set the PTR record in a private reverse zone or a variant")

    async def make(
        self, editor: ZoneEditor, removed: Addresses, added: Addresses, apexes: Apexes
    ) -> list[PtrOffer]:
        """Make the PTR changes that are ready for a change of addresses, and return what became of each."""
        moves = _moves(removed, added, apexes)
        offers = await self._plan(moves)
        moves_by_zone: dict[str, list[_Move]] = defaultdict(list)
        for move in moves:
            offer = offers.get(move.address)
            if offer is not None and offer.status == "ready":
                moves_by_zone[offer.zone].append(move)
        for zone_name, zone_moves in moves_by_zone.items():
            planned = {move.address: offers.pop(move.address) for move in zone_moves}
            offers |= await self._change_zone(editor, zone_name, zone_moves, planned)
        if any(offer.status in ("failed", "private") for offer in offers.values()):
            note_partial_failure()
        return [offers[move.address] for move in moves if move.address in offers]

    async def _change_zone(
        self, editor: ZoneEditor, zone_name: str, moves: list[_Move], offers: dict[Address, PtrOffer]
    ) -> dict[Address, PtrOffer]:
        """Make the PTR changes in one zone atomically, and return their outcome.

        Each attempt renews the offers, so that it can't overwrite a PTR record that was added meanwhile.
        """
        apex = name_from_text(zone_name)

        async def build(draft: ZoneDraft) -> None:
            nonlocal offers
            with draft.read() as zone:
                draft.serial = zone.serial
            offers = await self._plan(moves)
            if any(offer.status == "ready" and offer.zone != zone_name for offer in offers.values()):
                raise ZoneError.RuleBroken("the reverse zones have just been rearranged")
            changes = [_record_change(offer) for offer in offers.values() if offer.status == "ready"]
            if changes:
                await add_changes(draft, changes)
            else:
                draft.is_cancelled = True

        status: PtrStatus = "done"
        reason = ""
        try:
            await editor.commit(ZoneName(apex), build)
        except OutcomeUnknown as error:
            status = "failed"
            reason = f"the change may or may not have been applied: {error}"
        except (ZoneError, ProposalError) as error:
            status = "failed"
            reason = str(error)
        return {
            address: msgspec.structs.replace(offer, status=status, reason=reason)
            if offer.status == "ready"
            else offer
            for address, offer in offers.items()
        }

    async def _plan(self, moves: Iterable[_Move]) -> dict[Address, PtrOffer]:
        offers: dict[Address, PtrOffer] = {}
        async for batch in Pace().batches(moves, limits.ZONE_CHECK_NAMES):
            offers |= {move.address: offer for move in batch if (offer := self._offer(move))}
        return offers

    def _offer(self, move: _Move) -> PtrOffer | None:
        address = str(move.address)
        hosts = [owner for owner in move.gained_by if not owner.startswith(WILDCARD)]
        first = [*hosts, *move.gained_by, *move.lost_by][0]
        host = name_to_text(first)
        source = move.apexes[first]
        try:
            apex, owner = self._locate(move.address, source)
        except _NoPtrPossible as error:
            # An address that is merely removed leaves nothing behind if the cluster has no zone for it.
            return PtrOffer(address, host, error.status, error.reason) if move.gained_by else None
        forbidden = PtrOffer(address, host, "forbidden", "you have no permission to change it")
        if not self._may_read(apex):
            return forbidden
        with self._zones.existing(apex) as zone:
            rrset = (zone.node(owner) or {}).get(PTR)
            ttl = zone.settings.default_ttl_s if rrset is None else rrset.ttl
            is_read_only = bool(zone.primaries or zone.presigned) or apex == self._zones.catalog()
            kind = "a secondary zone" if zone.primaries else "read-only"
        before = [] if rrset is None else list(rrset.rdatas)
        kept = [target for target in before if target.lower() not in move.lost_by]
        lacks_host = bool(hosts) and not any(target.lower() in hosts for target in kept)
        if kept == before and not lacks_host:
            is_wildcard_only = bool(move.gained_by) and not hosts
            reason = "a PTR record can't point to a wildcard"
            return PtrOffer(address, host, "wildcard", reason) if is_wildcard_only else None
        if is_read_only:
            return PtrOffer(address, host, "read-only", f"{name_to_text(apex)} is {kind}")
        if not self._may_change(apex, owner):
            return forbidden
        if lacks_host and not may_copy(self._audience(source), self._audience(apex)):
            reason = f"{host} is private, but {name_to_text(apex)} shows its PTR record to other clients"
            return PtrOffer(address, host, "private", reason)
        is_taken = bool(before) and kept == before
        old_hosts = tuple(map(name_to_text, before))
        after = [] if is_taken else kept
        if lacks_host:
            after = [*after, hosts[0]]
        return PtrOffer(
            address,
            host,
            status="taken" if is_taken else "ready",
            reason=f"it points to {', '.join(old_hosts)}" if is_taken else "",
            zone=name_to_text(apex),
            name=name_to_text(owner),
            ttl=ttl,
            before=old_hosts,
            after=tuple(map(name_to_text, after)),
        )

    def _settings(self, apex: bytes) -> ZoneSettings:
        return self._zones.existing(apex).settings

    def _audience(self, apex: bytes) -> Audience:
        return self._audiences.of(ZoneName(apex))

    def _views_of_clients(self, apex: bytes) -> tuple[str, ...]:
        """Return the views whose reverse zones the audience of a zone sees."""
        if apex not in self._views_by_zone:
            clients = self._audience(apex)
            enclosing = (
                view
                for view in self._audiences.views
                if self._audiences.with_settings(ZoneSettings(), view).addresses.includes(clients.addresses)
            )
            self._views_by_zone[apex] = (
                *self._settings(apex).views,
                *(enclosing if clients.addresses else ()),
            )
        return self._views_by_zone[apex]

    def _find_zone(self, name: bytes, source: bytes) -> LmdbZone | None:
        """Return the zone in which the audience of `source` finds a name, or else only a part of it does."""
        zone = self._zones.find(name, self._views_of_clients(source))
        if zone is not None:
            return zone
        zone = self._zones.find(name)
        if zone is None or not self._may_read(zone.apex):
            return None
        return zone if self._audience(source).includes(self._audience(zone.apex)) else None

    def _locate(self, address: Address, source: bytes) -> tuple[bytes, bytes]:
        """Return the zone and the owner of the PTR record of an address. Raises `_NoPtrPossible`."""
        try:
            return self._follow(name_from_text(reverse_name(address)), source)
        except _NoPtrPossible:
            # Usually the provider hosts the CNAME records, and this cluster has only the classless zone.
            name = next(classless_names(self._zones, address), None)
            zone = None if name is None else self._find_zone(name, source)
            if name is None or zone is None or zone.apex != name[1 + name[0] :]:
                raise
            return self._follow(name, source)

    def _follow(self, name: bytes, source: bytes) -> tuple[bytes, bytes]:
        """Follow CNAME and DNAME records through the cluster's zones, as a resolver would."""
        for redirects in range(limits.PTR_REDIRECTS + 1):
            zone = self._find_zone(name, source)
            if zone is None and not redirects:
                raise _NoPtrPossible("no-zone", "this cluster has no reverse zone for the address")
            if zone is None:
                raise _NoPtrPossible("delegated", "a CNAME leads to another server's zone (RFC 2317)")
            with zone:
                found = search(zone, name, PTR)
            if found.verdict is Verdict.REFERRAL:
                raise _NoPtrPossible("delegated", "the reverse name is delegated to another server")
            if found.verdict not in (Verdict.ALIAS, Verdict.REDIRECT):
                return zone.apex, name
            # A CNAME has the offset 0, so it replaces the whole name.
            name = name[: found.owner_offset] + found.rrset.rdatas[0].lower()
            if len(name) > limits.DNS_NAME_BYTES:
                break
        raise _NoPtrPossible("delegated", "the CNAME or DNAME records of the reverse name lead nowhere")


def _mentioned_addresses(apex: bytes, changes: Iterable[RecordChange]) -> tuple[Collection[bytes], Addresses]:
    """Return the names whose addresses the changes may alter, and the addresses in their data."""
    owners: set[bytes] = set()
    addresses: Addresses = set()
    for change in changes:
        with suppress(InputError):  # The change itself reports an invalid name, with more context.
            owner = owner_from_text(change.name, apex)
            owners.add(owner)
            if (change.type or "").upper() in ("A", "AAAA"):
                parsed = (parse_address(data.strip()) for data in change.data)
                addresses.update((owner, address) for address in parsed if address is not None)
    return owners, addresses


def _moves(removed: Addresses, added: Addresses, apexes: Apexes) -> list[_Move]:
    moves: dict[Address, _Move] = {}
    for owner, address in sorted(removed | added, key=lambda pair: (pair[1].version, int(pair[1]), pair[0])):
        move = moves.setdefault(address, _Move(address, [], [], apexes))
        (move.gained_by if (owner, address) in added else move.lost_by).append(owner)
    return list(moves.values())


def _record_change(offer: PtrOffer) -> RecordChange:
    if offer.after:
        return RecordChange("set", offer.name, "PTR", offer.after, offer.ttl)
    # Deleting by data keeps the comments and the disabled records.
    return RecordChange("delete", offer.name, "PTR", offer.before)
