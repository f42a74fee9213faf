"""Keeps the names of busy variants in memory, for the reply cache of UDP workers.

Most names of a view are inherited. `VariantZone` finds that out with a read in the variant, and then reads
the zone. With an index, an inherited name costs only the read in the zone, as it does without views.

An index is valid for one edition of its zone. It is built only after enough lookups in that edition to pay
for it, so a zone that changes all the time is never indexed.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import Final

from aspen.dns.dnssec.chains import next_in_chain
from aspen.dns.dnssec.records import NSEC
from aspen.dns.wire.name import label_offsets
from aspen.dns.zones.zone import EncodedRRset
from aspen.state.zones.content import name_key
from aspen.state.zones.reader import LmdbZone
from aspen.state.zones.variant_reader import VariantZone

# The maximum size of such a variant, because the worker answers nothing while it reads the names.
_DNS_INDEXED_VARIANT_RECORDS: Final = 10_000
# The maximum size of all such variants together.
_DNS_INDEXED_RECORDS: Final = 50_000

# A worker keeps the names of a variant in memory once it has had this many lookups for each of its records.
DNS_INDEX_LOOKUPS_PER_RECORD: int = 8  # not `Final`, because tests change it


class _Index:
    """What one edition of a variant stores. The collections are empty until `load` is called."""

    def __init__(self, edition: object, records: int) -> None:
        self.edition = edition
        self.records = records
        self.is_loaded = False
        self.lookups = 0
        """The number of lookups that had to do without the index."""
        self.names: set[bytes] = set()
        """The names that have records or absent marks in the variant, and their ancestors."""
        self.chain_names: set[bytes] = set()
        """The names that have DNSSEC records in the variant."""
        self.chain_keys: list[bytes] = []
        """The keys of those that have an NSEC record, in canonical order."""
        self.next_keys: list[bytes] = []
        """For each of `chain_keys`, the key of the next name in its NSEC record. The apex's key is empty."""

    def load(self, own: LmdbZone) -> None:
        apex_bytes = len(own.apex)
        for owner, _ in own.walk():
            self.names.update([owner[offset:] for offset in label_offsets(owner)])
        for owner, node in own.walk_dnssec():
            self.chain_names.add(owner)
            if NSEC not in node:
                continue
            next_owner = next_in_chain(node, own.apex)
            self.chain_keys.append(name_key(owner[: len(owner) - apex_bytes]))
            self.next_keys.append(name_key(next_owner[: len(next_owner) - apex_bytes]))
        self.is_loaded = True


class VariantIndexes:
    """The indexes of one worker."""

    def __init__(self) -> None:
        self._indexes: dict[tuple[bytes, str], _Index] = {}
        self._records = 0
        """The total size of the variants in `_indexes`. Each counts as at least one record."""

    def indexed(self, zone: VariantZone) -> VariantZone:
        """Return a reader that gives the same results as `zone`, but uses an index if that is worthwhile."""
        key = (zone.apex, zone.view)
        edition = zone.edition
        index = self._indexes.get(key)
        if index is None or index.edition != edition:
            if index is not None:
                self._records -= self._indexes.pop(key).records
            records = max(1, zone.stored_records)
            if records > _DNS_INDEXED_VARIANT_RECORDS:
                return zone
            if self._records + records > _DNS_INDEXED_RECORDS:
                self._indexes.clear()
                self._records = 0
            index = _Index(edition, records)
            self._indexes[key] = index
            self._records += records
        return _IndexedZone(zone.base, zone.view, index)


class _IndexedZone(VariantZone):
    def __init__(self, zone: LmdbZone, view: str, index: _Index) -> None:
        super().__init__(zone, view)
        self._index = index

    def ready(self, owner: bytes, rrtype: int) -> EncodedRRset:
        index = self._index
        if not index.is_loaded:
            index.lookups += 1
            if index.lookups >= DNS_INDEX_LOOKUPS_PER_RECORD * index.records:
                index.load(self.own)
        elif owner not in index.names:
            return self.base.ready(owner, rrtype)
        return super().ready(owner, rrtype)

    def rrsig(self, owner: bytes, rrtype: int) -> bytes:
        if self._index.is_loaded and owner not in self._index.chain_names:
            return self.base.rrsig(owner, rrtype)
        return super().rrsig(owner, rrtype)

    def gap(self, name: bytes) -> bytes:
        index = self._index
        if not index.is_loaded:
            return super().gap(name)
        key = name_key(name[: len(name) - len(self.apex)])
        previous = bisect_left(index.chain_keys, key) - 1
        if previous >= 0:
            next_key = index.next_keys[previous]
            is_last = not next_key
            if is_last or next_key >= key:
                return self._own_chain_prefix + index.chain_keys[previous]
        return self.base.gap(name)
