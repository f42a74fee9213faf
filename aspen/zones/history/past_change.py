"""Reconstructs a zone as it was before and after an entry in its history.

It starts from the current records in the replica, and reverts the entries one by one, newest first.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from heapq import merge
from itertools import chain
from typing import Final

from aspen.base.tasks import Pace
from aspen.dns.dnssec.records import KEY_TYPES
from aspen.dns.text.presentation import type_name
from aspen.dns.wire.message import AAAA, ALIAS, CNAME, DS, NS, SOA, A
from aspen.dns.wire.name import name_to_text
from aspen.dns.wire.rrset import RRset
from aspen.dns.zones.annotation import annotated_type, is_annotation
from aspen.dns.zones.diff import ChangedRRset, compare
from aspen.dns.zones.entry_checks import ZONEMD
from aspen.dns.zones.placeholder import HINFO, without_placeholder
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.variants import ABSENT, hidden_type
from aspen.dns.zones.zone import Node, canonical_order, make_rrset
from aspen.errors import ZoneError
from aspen.operations.zone_data import Kind
from aspen.state.zones.commands import ChangeKind, RecordUpdate
from aspen.state.zones.history import Entry, ZoneHistory
from aspen.state.zones.reader import LmdbZone, LmdbZones
from aspen.state.zones.variant_reader import VariantZone
from aspen.zones.aliases.edit import AliasEdit
from aspen.zones.aliases.stage import earlier_approvals
from aspen.zones.draft.draft import AliasEntry, DraftEntry, RecordEntry
from aspen.zones.user_zone import RecordedZone

_ADDRESS_TYPES: Final = (A, AAAA)
_ALIAS_RELATED_TYPES: Final = (ALIAS, CNAME, *_ADDRESS_TYPES)
"""The record types that a change to an ALIAS can affect."""
_EMPTY_RRSET: Final = RRset(0, ())


def find_entry(history: ZoneHistory, serial: int | None, number: int | None) -> Entry:
    """Return the entry with this number or serial, or the newest by default. Raises `ZoneError.NoChange`."""
    entries: Iterable[Entry] = history.entries()
    if number is not None:
        entries = (
            entry for entry in history.entries(number + 1, with_delegations=True) if entry.number == number
        )
    elif serial is not None:
        # A serial can occur twice if the zone was deleted and restored, or if only annotations were changed.
        # Prefer the change that first produced the serial in the current zone.
        current_entries = (
            entry
            for entry in current_zone_entries(history)
            if entry.kind is not Kind.RESTORED and not changes_only_annotations(entry)
        )
        all_entries = history.entries(with_delegations=True)
        entries = (entry for entry in chain(current_entries, all_entries) if entry.serial == serial)
    entry = next(iter(entries), None)
    if entry is None:
        which = ""
        if number:
            which = f" with number {number}"
        elif serial is not None:
            which = f" with serial {serial}"
        raise ZoneError.NoChange(f"the history of {name_to_text(history.apex)} has no change{which}")
    return entry


def changes_only_annotations(entry: Entry) -> bool:
    """Return True if the entry changed nothing that is served, and so has no serial of its own."""
    records = chain(entry.removed, entry.added)
    return entry.kind is Kind.CHANGED and all(is_annotation(record.rrtype) for record in records)


def current_zone_entries(history: ZoneHistory) -> Iterator[Entry]:
    """Yield the current zone's entries, newest first, skipping those of deleted zones with the same name."""
    if history.zone is None:
        return
    if history.view:  # A variant's history belongs to one zone, and continues after the variant's deletion.
        yield from history.entries()
        return
    # Between a deletion and its restoration, other zones of this name may have existed. After a `RESTORED`
    # entry, which `restored` remembers, skip all entries up to and including the matching deletion.
    # That deletion has the same serial and no retained copy, because restoring a zone consumes the copy.
    restored = None
    for entry in history.entries():
        if restored is None:
            yield entry
            if entry.kind is Kind.CREATED:
                return
            restored = entry if entry.kind is Kind.RESTORED else None
        elif (
            entry.kind is Kind.DELETED
            and entry.serial == restored.serial
            and not history.retained_copy(entry)
        ):
            restored = None


def changed_records(rrset: ChangedRRset) -> tuple[list[ZoneRecord], list[ZoneRecord]]:
    """Return the records removed from and added to an RRset. A TTL change removes and re-adds all of them."""

    def records(version: RRset | None) -> dict[ZoneRecord, None]:
        ttl, rdatas = version or _EMPTY_RRSET
        return dict.fromkeys(ZoneRecord(rrset.owner, rrset.rrtype, ttl, rdata) for rdata in rdatas)

    old = records(rrset.before)
    new = records(rrset.after)
    removed = [record for record in old if record not in new]
    added = [record for record in new if record not in old]
    return removed, added


def conflict_error(subject: str, later: Entry) -> ZoneError:
    return ZoneError.ChangedSince(
        f"{subject} was changed again in serial {later.serial} by {later.author.who}"
    )


def other_zone_error() -> ZoneError:
    return ZoneError.ChangedSince("that change belongs to another zone of this name, which was deleted")


class _Version:
    """A zone at one point in time. `nodes` overrides the stored records of some names.

    Its nodes also include ALIAS records and DNSSEC key records, which are stored elsewhere.
    """

    def __init__(self, stored: RecordedZone, nodes: dict[bytes, Node]) -> None:
        self.stored = stored
        self.nodes = nodes

    def node(self, owner: bytes) -> Node:
        if owner in self.nodes:
            return self.nodes[owner]
        return self.stored.node(owner)

    def walk(self) -> Iterator[tuple[bytes, Node]]:
        stored = ((owner, node) for owner, node in self.stored.nodes() if owner not in self.nodes)
        return merge(stored, sorted(self.nodes.items(), key=_canonical_key), key=_canonical_key)

    def revert(self, entry: Entry) -> None:
        """Revert the record changes that an entry lists."""
        rrsets: dict[tuple[bytes, int], tuple[list[ZoneRecord], list[ZoneRecord]]] = {}
        for record in entry.removed:
            removed, _ = rrsets.setdefault((record.owner, record.rrtype), ([], []))
            removed.append(record)
        for record in entry.added:
            _, added = rrsets.setdefault((record.owner, record.rrtype), ([], []))
            added.append(record)
        for (owner, rrtype), (removed, _) in rrsets.items():
            # `entry.listed` is true if the entry lists all changed records, and not just ALIAS records.
            if rrtype == ALIAS and not removed and entry.listed:
                # The entry created an ALIAS, so the name's addresses are copies of the target's addresses.
                # Drop the copies. The next loop restores any addresses that the name had before.
                self.nodes[owner] = _without(self.node(owner), _ADDRESS_TYPES)
        for (owner, rrtype), (removed, added) in rrsets.items():
            ttl, rdatas = self.node(owner).get(rrtype, _EMPTY_RRSET)
            earlier = set() if rrtype == SOA else set(rdatas) - {record.rdata for record in added}
            earlier.update(record.rdata for record in removed)
            rrset = make_rrset(rrtype, removed[0].ttl if removed else ttl, earlier)
            node = _without(self.node(owner), (rrtype,))
            if earlier:
                node[rrtype] = rrset
            self.nodes[owner] = node


def _canonical_key(pair: tuple[bytes, Node]) -> tuple[bytes, ...]:
    return canonical_order(pair[0])


def _without(node: Node, rrtypes: Iterable[int]) -> dict[int, RRset]:
    return {rrtype: rrset for rrtype, rrset in node.items() if rrtype not in rrtypes}


class PastChange:
    """Reconstructs the effect of one history entry, and detects conflicts with later entries.

    Call `read` before any other method.
    """

    def __init__(self, zones: LmdbZones, history: ZoneHistory, zone: LmdbZone) -> None:
        self._history = history
        self._apex = zone.apex
        self._separate_types = {ALIAS, *(KEY_TYPES if zone.signatures_id else ())}
        """The record types that are stored separately from the zone's ordinary records."""
        now = _Version(RecordedZone(zone), {})
        self._now = now
        self._before = now
        self._after = now
        for owner, alias in AliasEdit(zones, zone.apex).before.items():
            now.nodes[owner] = {**now.node(owner), ALIAS: RRset(alias.ttl, (alias.record.rdata,))}
        apex_dnssec = {} if history.view else zone.dnssec_node(zone.apex)
        keys = {rrtype: rrset for rrtype, rrset in apex_dnssec.items() if rrtype in KEY_TYPES}
        now.nodes[zone.apex] = {**now.node(zone.apex), **keys}
        self._children = set(zones.below(zone.apex) if zone.signatures_id and not history.view else ())
        """The child zones whose delegations the cluster maintains in this zone."""
        self._affected_owners: set[bytes] | None = set()
        """The names that the change affects, or None if it may affect any name."""
        self.approvals: dict[bytes, tuple[str, ...]] = {}
        """The approvals that the ALIAS records had before the change, by owner."""
        self._later_changes: dict[tuple[bytes, int], Entry] = {}
        """The RRsets changed by later entries that list their records."""
        self._later_imports: list[tuple[Entry, LmdbZone, _Version]] = []
        """Later imports that don't list their records, each with the zone before and after it."""

    async def read(self, target: Entry, *, since: bool = False) -> None:
        """Walk the history back to `target`. With `since`, treat all later entries as part of the change.

        Raises `ZoneError`.
        """
        version = _Version(self._now.stored, dict(self._now.nodes))
        # Batches of one entry let `Pace` yield to the event loop after any entry.
        async for [entry] in Pace().batches(current_zone_entries(self._history), 1):
            must_preserve = entry.number != target.number and not since  # A later entry that isn't undone.
            if entry.number < target.number:
                break
            if entry.kind is Kind.RESTORED:
                # A restoration only reverses a deletion, and `current_zone_entries` skips that deletion.
                continue
            if entry.number == target.number and not since:
                self._after = _Version(version.stored, dict(version.nodes))
            if not entry.listed and (entry.kind is Kind.IMPORTED or self._history.view):
                version = self._before_import(entry, version, must_preserve)
            if must_preserve:
                self._note_later_change(entry)
            else:
                _check_still_present(entry, version)
                self.approvals |= earlier_approvals(entry, self._history.view)
                if self._affected_owners is not None:
                    self._affected_owners.update(record.owner for record in (*entry.removed, *entry.added))
            version.revert(entry)
            if entry.number == target.number:
                self._before = version
                return
        raise other_zone_error()

    def _note_later_change(self, entry: Entry) -> None:
        """Remember the RRsets that a later entry changed, so that an undo doesn't overwrite them.

        Setting an ALIAS in a variant also removes the name's placeholder mark, which isn't a conflict.
        Any other change to such a mark is a conflict, because the mark may have hidden a user's HINFO record
        that has since been deleted.
        """
        aliased = {record.owner for record in entry.added if record.rrtype == ALIAS}
        removed = (
            record
            for record in entry.removed
            if not (record.owner in aliased and self.is_placeholder_mark(record))
        )
        for owner, rrtype, _, _ in chain(removed, entry.added):
            for touched in _ALIAS_RELATED_TYPES if rrtype == ALIAS else (rrtype,):
                self._later_changes[owner, touched] = entry

    def is_placeholder_mark(self, record: ZoneRecord) -> bool:
        """Return True for a variant's mark that hides HINFO where the zone has none but a placeholder."""
        zone = self._history.zone
        if not isinstance(zone, VariantZone) or record.rrtype != ABSENT or hidden_type(record.rdata) != HINFO:
            return False
        return HINFO not in without_placeholder(zone.base.annotated_node(record.owner))

    def _before_import(self, entry: Entry, after: _Version, must_preserve: bool) -> _Version:
        retained = self._history.before(entry)
        if retained is None:
            raise ZoneError.NotKept(f"the records that serial {entry.serial} replaced are no longer retained")
        if must_preserve:
            self._later_imports.append((entry, retained, after))
        else:
            self._affected_owners = None
        before = _Version(RecordedZone(retained), {})
        for owner, node in after.nodes.items():
            separate = {rrtype: rrset for rrtype, rrset in node.items() if rrtype in self._separate_types}
            if separate:
                before.nodes[owner] = {**before.node(owner), **separate}
        return before

    def rrsets(self) -> Iterator[ChangedRRset | None]:
        """Yield the RRsets that the change modified.

        The iterator also produces None at intervals, so that the caller can let other tasks run.
        """
        if self._affected_owners is None:
            changes = compare(self._before.walk(), self._after.walk())
        else:
            changes = chain.from_iterable(
                map(self._compare_name, sorted(self._affected_owners, key=canonical_order))
            )
        return (None if rrset is None or self._is_derived(rrset) else rrset for rrset in changes)

    def _compare_name(self, owner: bytes) -> Iterator[ChangedRRset | None]:
        return compare([(owner, self._before.node(owner))], [(owner, self._after.node(owner))])

    def _is_derived(self, rrset: ChangedRRset) -> bool:
        """Return True if the cluster maintains this RRset automatically, without history entries."""
        owner, rrtype, before, after = rrset
        if rrtype in _ADDRESS_TYPES:
            return self.keeps_alias(owner)
        if self._affected_owners is None and owner in self._children and after is not None:
            # When a whole zone is imported, the cluster restores the delegations of its child zones.
            return rrtype == DS or (rrtype == NS and before is None)
        return rrtype == ZONEMD and owner == self._apex

    def keeps_alias(self, owner: bytes) -> bool:
        """Return True if the name has an ALIAS both before and after the change."""
        return all(ALIAS in version.nodes.get(owner, ()) for version in (self._before, self._after))

    def check_no_conflict(self, rrset: ChangedRRset) -> None:
        """Raise `ZoneError.ChangedSince` if a later entry changed the RRset."""
        owner = rrset.owner
        for rrtype in _ALIAS_RELATED_TYPES if rrset.rrtype == ALIAS else (rrset.rrtype,):
            later = self._later_changes.get((owner, rrtype))
            if later is not None:
                raise conflict_error(_rrset_label(owner, rrset.rrtype), later)
        if rrset.rrtype in self._separate_types:
            return
        for later, before, after in self._later_imports:
            changed = compare([(owner, before.annotated_node(owner))], [(owner, after.node(owner))])
            if any(other.rrtype == rrset.rrtype for other in filter(None, changed)):
                raise conflict_error(_rrset_label(owner, rrset.rrtype), later)

    def reverse_entries(self, rrset: ChangedRRset) -> list[DraftEntry]:
        """Return the entries that restore the RRset's earlier records."""
        owner = rrset.owner
        removed, added = changed_records(rrset)
        if rrset.rrtype == ALIAS and removed:
            earlier = self.approvals.get(owner, ())
            return [AliasEntry(owner, record.rdata, record.ttl, earlier=earlier) for record in removed]
        entries: list[DraftEntry] = []
        if rrset.rrtype == ALIAS:
            entries.append(AliasEntry(owner))  # This also deletes the name's addresses.
            for rrtype, (ttl, rdatas) in sorted(self.earlier_addresses(owner).items()):
                removed += [ZoneRecord(owner, rrtype, ttl, rdata) for rdata in rdatas]
        else:
            for record in added:
                entries.append(RecordEntry(RecordUpdate(ChangeKind.DELETE_RECORD, *record._replace(ttl=0))))
        return entries + [RecordEntry(RecordUpdate(ChangeKind.ADD, *record)) for record in removed]

    def earlier_addresses(self, owner: bytes) -> Node:
        """Return the address records that a name had before the change."""
        return {
            rrtype: rrset for rrtype, rrset in self._before.node(owner).items() if rrtype in _ADDRESS_TYPES
        }

    def reverted_nodes(self) -> Iterator[tuple[bytes, Node]]:
        """Yield the current zone's nodes with the change undone."""
        for owner, node in self._now.walk():
            yield owner, self._revert_node(owner, node)
        # Add the names that no longer exist. For all other names, yield an empty node, which adds no records
        # but gives the caller a chance to yield to the event loop.
        for owner, _ in self._before.walk():
            yield owner, {} if self._now.node(owner) else self._revert_node(owner, {})

    def _revert_node(self, owner: bytes, node: Node) -> Node:
        for rrset in filter(None, self._compare_name(owner)):
            if not self._is_derived(rrset):
                earlier = {} if rrset.before is None else {rrset.rrtype: rrset.before}
                node = _without(node, (rrset.rrtype,)) | earlier
        return _without(node, self._separate_types if owner == self._apex else (ALIAS,))


def _check_still_present(entry: Entry, after: _Version) -> None:
    """Raise `ZoneError.ChangedSince` if records that the entry added have vanished without a history entry.

    This happens when the cluster replaces a DS record, for example.
    """
    rdatas: dict[tuple[bytes, int], set[bytes]] = {}
    for owner, rrtype, _, rdata in entry.added:
        rdatas.setdefault((owner, rrtype), set()).add(rdata)
    for (owner, rrtype), added in rdatas.items():
        node = after.node(owner)
        is_derived = rrtype in (SOA, ZONEMD) or (rrtype in _ADDRESS_TYPES and ALIAS in node)
        if not is_derived and not added <= set(node.get(rrtype, _EMPTY_RRSET).rdatas):
            raise ZoneError.ChangedSince(
                f"{_rrset_label(owner, rrtype)} was changed again by the cluster itself"
            )


def _rrset_label(owner: bytes, rrtype: int) -> str:
    if rrtype == ABSENT:
        return f"the set of hidden types at {name_to_text(owner)}"
    label = f"{name_to_text(owner)} {type_name(annotated_type(rrtype))}"
    return f"a comment or disabled record of {label}" if is_annotation(rrtype) else label
