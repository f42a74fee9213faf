"""Undoes a change in a zone's history by a new change, which gives its RRsets their earlier records.

The node works out on its replica what the zone held before and after the change: it starts from the present
records, and takes back one entry after the other. The new change holds for the serial that was read.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from heapq import merge
from itertools import chain
from typing import Final

from aspen import limits
from aspen.base.tasks import Pace
from aspen.dns.dnssec.records import KEY_TYPES
from aspen.dns.text.presentation import type_name
from aspen.dns.wire.message import AAAA, ALIAS, CNAME, DS, NS, SOA, A
from aspen.dns.wire.name import name_to_text
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.diff import ChangedRRset, compare
from aspen.dns.zones.entry_checks import ZONEMD
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone import Node, canonical_order, make_rrset
from aspen.errors import ZoneError
from aspen.state.zones.commands import ChangeKind, RecordUpdate, ZoneResult
from aspen.state.zones.history import Entry, Kind, ZoneHistory
from aspen.state.zones.reader import LmdbZone, LmdbZones
from aspen.zones.edit.alias_edit import AliasEdit
from aspen.zones.edit.author import ZoneAuthor
from aspen.zones.edit.full_signing import SIGNED_ELSEWHERE
from aspen.zones.edit.proposing import at_newest_serial, check_done, check_editable

_ADDRESSES: Final = (A, AAAA)
_WITH_ALIAS: Final = (ALIAS, CNAME, *_ADDRESSES)
"""The types that a change of an ALIAS touches."""
_ONLY_IMPORTED: Final = ("target-address", "dname-and-ns")
"""Rules that an edit must keep, and an import needn't."""
_NONE: Final = RRset(0, ())


def find_entry(history: ZoneHistory, serial: int | None, number: int | None) -> Entry:
    """The entry with this number or serial, or else the newest. Raises `ZoneError.NoChange`."""
    found: Iterable[Entry] = history.entries()
    if number is not None:
        found = (entry for entry in history.entries(number + 1) if entry.number == number)
    elif serial is not None:
        # Deletion and restoration repeat a serial: it names the change that made it, if the zone is there.
        own = (entry for entry in _of_this_zone(history) if entry.kind is not Kind.RESTORED)
        found = (entry for entry in chain(own, found) if entry.serial == serial)
    if (entry := next(iter(found), None)) is None:
        which = f" with number {number}" if number else "" if serial is None else f" with serial {serial}"
        raise ZoneError.NoChange(f"the history of {name_to_text(history.apex)} has no change{which}")
    return entry


def _of_this_zone(history: ZoneHistory) -> Iterator[Entry]:
    """The entries of the present zone, the newest first, without those of other zones that had its name."""
    restored = None
    for entry in history.entries() if history.zone is not None else ():
        if restored is None:
            yield entry
            if entry.kind is Kind.CREATED:
                return
            restored = entry if entry.kind is Kind.RESTORED else None
        elif entry.kind is Kind.DELETED and entry.serial == restored.serial and not history.kept(entry):
            restored = None


async def undo(author: ZoneAuthor, zones: LmdbZones, apex: bytes, entry: Entry, *, since: bool) -> ZoneResult:
    """Undo a change; with `since`, all later ones, too. Raises `ZoneError` or `ProposalError`."""

    async def attempt() -> ZoneResult:
        with ZoneHistory(zones.store, apex) as history:
            return await _attempt(author, zones, history, entry, since)

    return await at_newest_serial(attempt)


async def _attempt(
    author: ZoneAuthor, zones: LmdbZones, history: ZoneHistory, entry: Entry, since: bool
) -> ZoneResult:
    apex, zone = history.apex, history.zone
    if entry.kind is Kind.DELETED:
        if zone is not None:
            raise ZoneError.Exists(f"there is a zone {name_to_text(apex)} again: delete it first")
        if history.kept(entry) is None:
            raise ZoneError.NotKept("the deleted zone isn't kept any more")
        return await author.restore(apex, entry)
    if zone is None:
        raise ZoneError.ChangedSince("the zone was deleted later: undo that first")
    if entry.kind in (Kind.CREATED, Kind.RESTORED):
        newest = next(history.entries())
        if entry.number not in (each.number for each in _of_this_zone(history)):
            raise _of_another_zone()
        if newest.number != entry.number and not since:
            raise _changed_again("the zone", newest)
        return await author.delete(apex, serial=zone.serial)
    check_editable(zone)
    if zone.presigned is not None:
        check_done(SIGNED_ELSEWHERE)
    change = PastChange(zones, history, zone)
    await change.read(entry, since=since)
    steps, aliases, count = list[RecordUpdate](), list[RecordUpdate](), 0
    async for batch in Pace().batches(change.rrsets(), limits.ZONE_SLICE):
        for rrset in filter(None, batch):
            change.check_untouched(rrset)
            count += sum(map(len, moved_records(rrset)))
            if rrset.rrtype == ALIAS:
                aliases += change.steps_back(rrset)
            elif count <= limits.ZONE_UPDATE_CHANGES:
                steps += change.steps_back(rrset)
    if count <= limits.ZONE_UPDATE_CHANGES:
        try:
            return await author.edit(apex, (*steps, *aliases), serial=zone.serial)
        except (ZoneError.Limit, ZoneError.RuleBroken) as error:
            if isinstance(error, ZoneError.RuleBroken) and error.rule not in _ONLY_IMPORTED:
                raise
    done = await author.replace(apex, change.zone_without(), aliases, zone.serial)
    return ZoneResult(done.status, done.serial, count)


def moved_records(rrset: ChangedRRset) -> tuple[list[ZoneRecord], list[ZoneRecord]]:
    """The removed and the added records. If the TTL has changed, both have all."""
    old, new = (
        dict.fromkeys(ZoneRecord(rrset.owner, rrset.rrtype, ttl, rdata) for rdata in rdatas)
        for ttl, rdatas in (rrset.before or _NONE, rrset.after or _NONE)
    )
    return [each for each in old if each not in new], [each for each in new if each not in old]


def _changed_again(what: str, later: Entry) -> ZoneError:
    return ZoneError.ChangedSince(f"{what} was changed again in serial {later.serial} by {later.author.who}")


def _of_another_zone() -> ZoneError:
    return ZoneError.ChangedSince("that was a change of another zone of this name, which was deleted")


class _Version:
    """The records of a zone at one time, with ALIAS and keys: a stored content, and names that differ."""

    def __init__(self, stored: LmdbZone, nodes: dict[bytes, Node]) -> None:
        self.stored, self.nodes = stored, nodes

    def node(self, owner: bytes) -> Node:
        return self.nodes[owner] if owner in self.nodes else self.stored.node(owner) or {}

    def walk(self) -> Iterator[tuple[bytes, Node]]:
        stored = (pair for pair in self.stored.walk() if pair[0] not in self.nodes)
        return merge(stored, sorted(self.nodes.items(), key=_order), key=_order)

    def take_back(self, entry: Entry) -> None:
        """Take back the records that an entry lists."""
        rrsets: dict[tuple[bytes, int], tuple[list[ZoneRecord], list[ZoneRecord]]] = {}
        for side, records in enumerate((entry.removed, entry.added)):
            for record in records:
                rrsets.setdefault((record.owner, record.rrtype), ([], []))[side].append(record)
        for (owner, rrtype), (removed, _) in rrsets.items():
            if rrtype == ALIAS and not removed and entry.listed:  # the entry has the addresses from before
                self.nodes[owner] = _without(self.node(owner), _ADDRESSES)
        for (owner, rrtype), (removed, added) in rrsets.items():
            ttl, rdatas = self.node(owner).get(rrtype, _NONE)
            left = set() if rrtype == SOA else set(rdatas) - {each.rdata for each in added}
            left.update(each.rdata for each in removed)
            rrset = make_rrset(rrtype, removed[0].ttl if removed else ttl, left)
            self.nodes[owner] = _without(self.node(owner), (rrtype,)) | ({rrtype: rrset} if left else {})


def _order(pair: tuple[bytes, Node]) -> tuple[bytes, ...]:
    return canonical_order(pair[0])


def _without(node: Node, rrtypes: Iterable[int]) -> dict[int, RRset]:
    return {rrtype: rrset for rrtype, rrset in node.items() if rrtype not in rrtypes}


class PastChange:
    """What a change did to the present zone, and what later ones did. Call `read` first."""

    def __init__(self, zones: LmdbZones, history: ZoneHistory, zone: LmdbZone) -> None:
        self._history, self._apex = history, zone.apex
        self._beside = {ALIAS, *(KEY_TYPES if zone.signatures_id else ())}
        """The types that are stored beside the zone's records."""
        self._now = self._before = self._after = now = _Version(zone, {})
        for owner, alias in AliasEdit(zones, zone.apex).before.items():
            now.nodes[owner] = {**now.node(owner), ALIAS: RRset(alias.ttl, (alias.record.rdata,))}
        keys = {kind: rrset for kind, rrset in zone.dnssec_node(zone.apex).items() if kind in KEY_TYPES}
        now.nodes[zone.apex] = {**now.node(zone.apex), **keys}
        self._children = set(zones.below(zone.apex) if zone.signatures_id else ())
        self._owners: set[bytes] | None = set()
        """The names that the change is about; None if it may be about any."""
        self._touched: dict[tuple[bytes, int], Entry] = {}
        """By later entries that list their records."""
        self._imports: list[tuple[Entry, LmdbZone, _Version]] = []
        """Later entries that don't, with the zone before and after."""

    async def read(self, wanted: Entry, *, since: bool = False) -> None:
        """With `since`, the change includes all later ones. Raises `ZoneError`."""
        version = _Version(self._now.stored, dict(self._now.nodes))
        async for [entry] in Pace().batches(_of_this_zone(self._history), 1):
            is_later = entry.number != wanted.number and not since
            if entry.number < wanted.number:
                break
            if entry.kind is Kind.RESTORED:
                continue  # its ALIAS are those that the deletion took, which isn't among the entries
            if entry.number == wanted.number and not since:
                self._after = _Version(version.stored, dict(version.nodes))
            if entry.kind is Kind.IMPORTED and not entry.listed:
                version = self._before_import(entry, version, is_later)
            if not is_later:
                _check_there(entry, version)
            for owner, rrtype, _, _ in (*entry.removed, *entry.added):
                if is_later:
                    for touched in _WITH_ALIAS if rrtype == ALIAS else (rrtype,):
                        self._touched[owner, touched] = entry
                elif self._owners is not None:
                    self._owners.add(owner)
            version.take_back(entry)
            if entry.number == wanted.number:
                self._before = version
                return
        raise _of_another_zone()

    def _before_import(self, entry: Entry, after: _Version, is_later: bool) -> _Version:
        kept = self._history.before(entry)
        if kept is None:
            raise ZoneError.NotKept(f"the records that serial {entry.serial} replaced aren't kept")
        if is_later:
            self._imports.append((entry, kept, after))
        else:
            self._owners = None
        before = _Version(kept, {})
        for owner, node in after.nodes.items():
            if beside := {kind: rrset for kind, rrset in node.items() if kind in self._beside}:
                before.nodes[owner] = {**before.node(owner), **beside}
        return before

    def rrsets(self) -> Iterator[ChangedRRset | None]:
        """As `compare`."""
        before, after = self._before, self._after
        if self._owners is None:
            found = compare(before.walk(), after.walk())
        else:
            found = chain.from_iterable(map(self._at, sorted(self._owners, key=canonical_order)))
        return (None if rrset is None or self._is_derived(rrset) else rrset for rrset in found)

    def _at(self, owner: bytes) -> Iterator[ChangedRRset | None]:
        return compare([(owner, self._before.node(owner))], [(owner, self._after.node(owner))])

    def _is_derived(self, rrset: ChangedRRset) -> bool:
        """Whether nodes change the RRset by themselves, which leaves no entry."""
        owner, rrtype, before, after = rrset
        if rrtype in _ADDRESSES:
            return all(ALIAS in version.nodes.get(owner, ()) for version in (self._before, self._after))
        if self._owners is None and owner in self._children and after is not None:
            return rrtype == DS or (rrtype == NS and before is None)
        return rrtype == ZONEMD and owner == self._apex

    def check_untouched(self, rrset: ChangedRRset) -> None:
        """Raises `ZoneError.ChangedSince` if a later change has touched the RRset."""
        owner = rrset.owner
        for rrtype in _WITH_ALIAS if rrset.rrtype == ALIAS else (rrset.rrtype,):
            if (later := self._touched.get((owner, rrtype))) is not None:
                raise _changed_again(_text(owner, rrset.rrtype), later)
        for later, before, after in self._imports if rrset.rrtype not in self._beside else ():
            changed = compare([(owner, before.node(owner) or {})], [(owner, after.node(owner))])
            if any(each.rrtype == rrset.rrtype for each in filter(None, changed)):
                raise _changed_again(_text(owner, rrset.rrtype), later)

    def steps_back(self, rrset: ChangedRRset) -> list[RecordUpdate]:
        removed, added = moved_records(rrset)
        if rrset.rrtype == ALIAS and not removed:  # its deletion takes all addresses with it
            node = self._before.node(rrset.owner)
            for rrtype in _ADDRESSES:
                removed += moved_records(ChangedRRset(rrset.owner, rrtype, node.get(rrtype), None))[0]
        steps = [RecordUpdate(ChangeKind.DELETE_RECORD, *each._replace(ttl=0)) for each in added]
        return steps + [RecordUpdate(ChangeKind.ADD, *each) for each in removed]

    def zone_without(self) -> Iterator[tuple[bytes, Node]]:
        """The present records with the change undone."""
        for owner, node in self._now.walk():
            yield owner, self._undone(owner, node)
        for owner, _ in self._before.walk():  # an empty node lets the caller pause
            yield owner, {} if self._now.node(owner) else self._undone(owner, {})

    def _undone(self, owner: bytes, node: Node) -> Node:
        for rrset in filter(None, self._at(owner)):
            if not self._is_derived(rrset):
                earlier = {} if rrset.before is None else {rrset.rrtype: rrset.before}
                node = _without(node, (rrset.rrtype,)) | earlier
        return _without(node, self._beside if owner == self._apex else (ALIAS,))


def _check_there(entry: Entry, after: _Version) -> None:
    """Raises `ZoneError.ChangedSince` if what the entry added has gone without an entry, as a DS may."""
    rdatas: dict[tuple[bytes, int], set[bytes]] = {}
    for owner, rrtype, _, rdata in entry.added:
        rdatas.setdefault((owner, rrtype), set()).add(rdata)
    for (owner, rrtype), added in rdatas.items():
        node = after.node(owner)
        is_derived = rrtype in (SOA, ZONEMD) or (rrtype in _ADDRESSES and ALIAS in node)
        if not is_derived and not added <= set(node.get(rrtype, _NONE).rdatas):
            raise ZoneError.ChangedSince(f"{_text(owner, rrtype)} was changed again by the cluster itself")


def _text(owner: bytes, rrtype: int) -> str:
    return f"{name_to_text(owner)} {type_name(rrtype)}"
