"""Reads a zone as one view sees it. The rules for combining records are in `aspen.dns.zones.variants`.

**The denial chain.** A variant of a signed zone stores the DNSSEC records of an owner only if they differ
from the zone's. A link that the view lacks needs no mark: the link before it then has a different successor,
so the variant stores that link, which covers the missing one. So if the variant's closest preceding link
covers an owner, that link is the proof. Otherwise the zone's chain is correct at that point.

The chain also tells whether the zone's signatures at a name apply: the name's link must exist and list RRSIG.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache
from typing import Final

from aspen.dns.dnssec.chains import next_in_chain, read_link
from aspen.dns.dnssec.nsec3 import hash_name
from aspen.dns.dnssec.records import lists_rrsig
from aspen.dns.wire.message import ALIAS
from aspen.dns.wire.name import relative_to
from aspen.dns.zones.annotation import is_annotation
from aspen.dns.zones.variants import combine, combine_walks, dname_above, inherits, pair_walks, redirects
from aspen.dns.zones.zone import NO_DATA, NO_NAME, EncodedRRset, Node
from aspen.state.store.environment import TableStore, Txn
from aspen.state.zones.aliases import Alias
from aspen.state.zones.content import (
    Content,
    content_prefix,
    count_records,
    decode_node,
    encode_answer_rrset,
    encode_node,
    entry_before,
    find_rrsig,
    has_descendants,
    is_between,
    name_key,
    nsec3_half,
)
from aspen.state.zones.reader import LmdbZone, LmdbZones
from aspen.state.zones.tables import VariantInfo, ZoneDifference, ZoneInfo, ZoneTables
from aspen.state.zones.variant_journal import condense_differences

# Whether a name exists in a view can depend on many hidden names below it. Each process remembers this many
# results for which it had to skip at least `_VARIANT_LONG_SEARCH_NAMES` of them.
_VARIANT_LONG_SEARCHES: Final = 4_096
_VARIANT_LONG_SEARCH_NAMES: Final = 4
# Each process keeps this many NSEC or NSEC3 records of variants decoded, for signed negative answers.
_VARIANT_CACHED_NSECS: Final = 4_096

_ID_BYTES: Final = len(content_prefix(0))
_NO_CONTENT: Final = 0
"""No content has this ID, so it reads as empty."""
_long_searches: Final[dict[object, bool]] = {}
"""The results of `_shows_descendants` that took many reads, keyed by the name and the zone's edition."""


def first_variant(zone: LmdbZone, views: tuple[str, ...]) -> LmdbZone:
    """Return the zone as seen by the first of `views` that it has a variant for, or else the zone itself."""
    for view in views:
        for variant in zone.variants:
            if variant.view == view:
                return VariantZone(zone, view)
    return zone


def in_view(zone: LmdbZone, view: str) -> LmdbZone:
    """Return the zone as a view sees it. Without a view, this is the zone itself."""
    return VariantZone(zone, view) if view else zone


@lru_cache(maxsize=_VARIANT_CACHED_NSECS)
def _next_key(chain_value: bytes, apex: bytes) -> bytes:
    """Return the key of the owner at which a stored link ends. Every negative answer needs this."""
    next_owner = next_in_chain(decode_node(chain_value), apex)
    return name_key(next_owner[: len(next_owner) - len(apex)])


class VariantZone(LmdbZone):
    """A zone combined with its variant for one view. It shares the transaction of the zone's reader."""

    def __init__(self, zone: LmdbZone, view: str) -> None:
        super().__init__(zone._store, zone._txn, zone.apex, zone._info)
        stored = zone._info.variant(view)
        self.base = zone
        self.view = view
        self.exists = stored is not None
        """False if the zone has no variant for the view, which then inherits everything."""
        self.variant: VariantInfo = VariantInfo(view, _NO_CONTENT) if stored is None else stored
        self._own_prefix = content_prefix(self.variant.content_id)
        signatures_id = self.variant.signatures_id
        self._own_dnssec_prefix = content_prefix(signatures_id)
        self._own_chain_prefix = content_prefix(nsec3_half(signatures_id) or signatures_id)

    @property
    def own(self) -> LmdbZone:
        """A reader for what the variant itself stores, including its absent marks. It has no SOA."""
        info = ZoneInfo(self.zone_id, self.variant.content_id, self.settings, self.variant.signatures_id)
        reader = LmdbZone(self._store, self._txn, self.apex, info)
        reader.view = self.view
        return reader

    @property
    def revision(self) -> int:
        """A number that changes whenever the variant's records or annotations do. It starts at 0."""
        return ZoneTables(self._store, self._txn).variant_counters(self.variant.content_id).revision

    @property
    def stored_records(self) -> int:
        """The number of records and absent marks that the variant stores."""
        return ZoneTables(self._store, self._txn).variant_counters(self.variant.content_id).records

    @property
    def edition(self) -> object:
        return self.base.edition, self.view

    def differing_names(self) -> Iterator[bytes]:
        """Yield the names at which the variant has records or absent marks, in canonical order."""
        return (owner for owner, _ in self.own.walk())

    def record_count(self) -> int:
        count = self.counters().records
        for owner, own in self.own.walk():
            base = self.base.node(owner) or {}
            shown = combine(base, own, is_apex=owner == self.apex)
            count += count_records([shown]) - count_records([base])
        return count

    def empty_draft(self) -> Content:
        """Return an empty in-memory content for trying out changes. It must never be flushed."""
        return Content(self._txn, self._rrsets, _NO_CONTENT, self.apex)

    # --- records ------------------------------------------------------------------------------

    def node(self, owner: bytes) -> Node | None:
        """Return a name's node. A name below a DNAME isn't hidden here, because lookups stop at the DNAME."""
        relative = relative_to(owner, self.apex)
        if relative is None:
            return None
        key = name_key(relative)
        node = self._combined_node(key)
        return node if node or self._shows_descendants(owner, key) else None

    def ready(self, owner: bytes, rrtype: int) -> EncodedRRset:
        key = name_key(owner[: len(owner) - len(self.apex)])
        if self._txn.get(self._own_prefix + key, None, self._rrsets) is None:
            value = self._txn.get(self._prefix + key, None, self._rrsets)
        else:
            value = encode_node(self._combined_node(key))
        if value:
            return encode_answer_rrset(value, rrtype)
        return NO_DATA if self._shows_descendants(owner, key) else NO_NAME

    def _combined_node(self, key: bytes) -> Node:
        return combine(self._read(self._prefix + key), self._read(self._own_prefix + key), is_apex=not key)

    def _read(self, key: bytes) -> Node:
        value = self._txn.get(key, None, self._rrsets)
        return {} if value is None else decode_node(value)

    def _shows_descendants(self, owner: bytes, key: bytes) -> bool:
        if not has_descendants(self._txn, self._rrsets, self._own_prefix + key):
            return has_descendants(self._txn, self._rrsets, self._prefix + key)
        counters = self.counters()
        search = (self._rrsets, self._own_prefix + key, counters.serial, counters.changed_at_ms)
        result = _long_searches.get(search)
        if result is not None:
            return result
        result = False
        skipped = 0
        for name, base, own in pair_walks(self.base.walk(owner), self.own.walk(owner)):
            if relative_to(name, owner) is None:
                break
            if combine(base, own, is_apex=False):
                result = True
                break
            skipped += 1
        # A variant may hide thousands of names in a row, which no query should have to step over again.
        if skipped >= _VARIANT_LONG_SEARCH_NAMES:
            if len(_long_searches) >= _VARIANT_LONG_SEARCHES:
                _long_searches.clear()
            _long_searches[search] = result
        return result

    def walk(self, after: bytes | None = None) -> Iterator[tuple[bytes, Node]]:
        return combine_walks(self.apex, self.base.walk(after), self.own.walk(after), self._dname_at(after))

    def _dname_at(self, owner: bytes | None) -> bytes | None:
        """Return the owner of the DNAME that hides the names which directly follow `owner`, if any."""
        if owner is None:
            return None
        above = dname_above(self.apex, owner, self.node)
        if above is None and redirects(self.node(owner) or {}, is_apex=owner == self.apex):
            return owner
        return above

    # --- annotations and aliases --------------------------------------------------------------

    @property
    def annotation_revision(self) -> int:
        return self.base.annotation_revision + self.own.annotation_revision

    def annotated_node(self, owner: bytes) -> Node:
        base = self.base.annotated_node(owner)
        return combine(base, self.own.annotated_node(owner), is_apex=owner == self.apex)

    def walk_annotated(self, after: bytes | None = None) -> Iterator[tuple[bytes, Node]]:
        base = self.base.walk_annotated(after)
        return combine_walks(self.apex, base, self.own.walk_annotated(after), self._dname_at(after))

    def walk_annotations(self, after: bytes | None = None) -> Iterator[tuple[bytes, Node]]:
        return _shown_annotations(self, after)

    def alias(self, owner: bytes) -> Alias | None:
        own = self.own
        alias = own.alias(owner)
        if alias is None and self._inherits_alias(own, owner):
            return self.base.alias(owner)
        return alias

    def _inherits_alias(self, own: LmdbZone, owner: bytes) -> bool:
        return inherits(self.base.node(owner) or {}, own.node(owner) or {}, ALIAS, is_apex=owner == self.apex)

    def aliases(self) -> dict[bytes, Alias]:
        own = self.own
        shown: dict[bytes, Alias] = {}
        for owner, alias in self.base.aliases().items():
            if self._inherits_alias(own, owner):
                shown[owner] = alias
        shown.update(own.aliases())
        return shown

    # --- signatures ---------------------------------------------------------------------------

    def dnssec_node(self, owner: bytes) -> Node:
        key = name_key(owner[: len(owner) - len(self.apex)])
        own = self._read(self._own_dnssec_prefix + key)
        if own:
            return own
        return self.base.dnssec_node(owner) if self._inherits_signatures(owner, key) else {}

    def _inherits_signatures(self, name: bytes, key: bytes) -> bool:
        link_key = hash_name(name, self.nsec3param) if self._nsec3_id else key
        own_link = self._read(self._own_chain_prefix + link_key)
        if not own_link:
            return self._own_link_before(link_key, may_end_at_key=False) is None
        _, bitmap = read_link(own_link, self.apex)
        return lists_rrsig(bitmap)

    def nsec3_node(self, owner: bytes) -> Node:
        if not self._nsec3_id:
            return {}
        (_, link), is_match = self.nsec3(name_key(owner[: len(owner) - len(self.apex)]))
        return link if is_match else {}

    def rrsig(self, owner: bytes, rrtype: int) -> bytes:
        """Return the signature of an RRset, which the view must show."""
        key = name_key(owner[: len(owner) - len(self.apex)])
        value = self._txn.get(self._own_dnssec_prefix + key, None, self._rrsets)
        return self.base.rrsig(owner, rrtype) if value is None else find_rrsig(value, rrtype)

    def _link_before(self, key: bytes) -> tuple[bytes, bytes]:
        own = self._own_link_before(key, may_end_at_key=True)
        return self.base._link_before(key) if own is None else own

    def _own_link_before(self, key: bytes, *, may_end_at_key: bool) -> tuple[bytes, bytes] | None:
        """Return the stored key and value of the variant's link that covers a name key, if it has one."""
        stored_key, value = entry_before(self._txn, self._rrsets, self._own_chain_prefix, key)
        if not stored_key:
            return None
        next_key = _next_key(value, self.apex)
        covers = is_between(stored_key[_ID_BYTES:], key, next_key) or (may_end_at_key and next_key == key)
        return (stored_key, value) if covers else None

    def walk_dnssec(self) -> Iterator[tuple[bytes, Node]]:
        pairs = pair_walks(self.base.walk_dnssec(), self.own.walk_dnssec())
        return _shown_signatures(self, pairs) if self._nsec3_id else _follow_chain(self, pairs)

    def walk_nsec3(self) -> Iterator[tuple[bytes, Node]]:
        return _follow_chain(self, pair_walks(self.base.walk_nsec3(), self.own.walk_nsec3()))

    def walk_stored_dnssec(self) -> Iterator[tuple[bytes, Node]]:
        return self.own.walk_stored_dnssec()

    def differences(self, serial: int) -> Iterator[ZoneDifference] | None:
        """Return a single diff from `serial` to the current serial, or None if it can't be computed."""
        journal = ZoneTables(self._store, self._txn).differences(self.zone_id, serial)
        if journal is None or not self.exists:
            return journal
        condensed = condense_differences(self, self.base, self.own, journal)
        return None if condensed is None else iter(condensed)


def _follow_chain(
    zone: VariantZone, links: Iterator[tuple[bytes, Node, Node]]
) -> Iterator[tuple[bytes, Node]]:
    if not zone.signatures_id:
        return
    _, last = zone.previous_in_chain(zone.apex)
    expected = next_in_chain(last, zone.apex)
    for owner, base, own in links:
        if owner == expected:
            node = own or base
            expected = next_in_chain(node, zone.apex)
            yield owner, node


def _shown_signatures(
    zone: VariantZone, names: Iterator[tuple[bytes, Node, Node]]
) -> Iterator[tuple[bytes, Node]]:
    for name, _, _ in names:
        node = zone.dnssec_node(name)
        if node:
            yield name, node


def _shown_annotations(zone: VariantZone, after: bytes | None) -> Iterator[tuple[bytes, Node]]:
    for owner, _, _ in pair_walks(zone.base.walk_annotations(after), zone.own.walk_annotations(after)):
        node = zone.annotated_node(owner)
        annotations = {rrtype: rrset for rrtype, rrset in node.items() if is_annotation(rrtype)}
        if annotations:
            yield owner, annotations


class ZonesInView(LmdbZones):
    """The zones of the local replica as one view sees them. It shares the zone cache of `zones`."""

    def __init__(self, zones: LmdbZones, view: str) -> None:
        super().__init__(zones.store)
        self.view = view
        self._zones: LmdbZones = without_view(zones)

    def find_in(self, txn: Txn, name: bytes, views: tuple[str, ...] | None) -> LmdbZone | None:
        zone = self._zones.find_in(txn, name, views)
        return None if zone is None else VariantZone(zone, self.view)

    def get_in(self, txn: Txn, apex: bytes) -> LmdbZone | None:
        zone = self._zones.get_in(txn, apex)
        return None if zone is None else VariantZone(zone, self.view)

    def _begin_and_reload(self) -> Txn:
        txn = self._zones.begin()
        self._zones_by_apex = self._zones._zones_by_apex
        return txn


class VariantsOfView(ZonesInView):
    """Like `ZonesInView`, but each zone reader shows only what the variant stores."""

    def get_in(self, txn: Txn, apex: bytes) -> LmdbZone | None:
        zone = self._zones.get_in(txn, apex)
        return None if zone is None else VariantZone(zone, self.view).own


def zones_in_view(zones: LmdbZones, view: str) -> LmdbZones:
    """Return the zones as a view sees them. Without a view, these are the zones themselves."""
    return ZonesInView(zones, view) if view else zones


def without_view(zones: LmdbZones) -> LmdbZones:
    return zones._zones if isinstance(zones, ZonesInView) else zones


def read_in_view(store: TableStore, apex: bytes, view: str) -> LmdbZone | None:
    """Return one zone as a view sees it, without loading the list of zones."""
    txn = store.read()
    info = ZoneTables(store, txn).info(apex)
    return None if info is None else in_view(LmdbZone(store, txn, apex, info), view)
