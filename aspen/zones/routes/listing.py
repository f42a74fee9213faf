"""Lists the records of a zone or a view, a page at a time."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from aspen.base import limits
from aspen.base.tasks import Pace
from aspen.dns.wire.message import ALIAS
from aspen.dns.zones.variant_name import ZoneName
from aspen.dns.zones.zone import Node
from aspen.operations.zone_types import RecordList, UserRRset
from aspen.state.zones.reader import LmdbZone
from aspen.state.zones.variant_reader import VariantZone
from aspen.zones.routes.variants import VariantListing
from aspen.zones.user_zone import UserZone, json_bytes, with_address

_NAMES_PER_YIELD: Final = 16
"""Listing records yields to the event loop after this many names."""


class RecordListing:
    def __init__(self, reader: LmdbZone, rrtype: int | None, *, inactive: bool, differences: bool) -> None:
        """With `inactive`, RRsets without served records are listed too."""
        self._reader = reader
        self._zone = UserZone(reader, alias_addresses=True)
        self._rrtype = rrtype
        self._inactive = inactive
        self._lists_empty = inactive or differences
        self._variant = None
        if isinstance(reader, VariantZone):
            self._variant = VariantListing(reader, rrtype, hidden=inactive, only_differences=differences)

    async def page(self, owner: bytes | None, after: bytes | None, limit: int) -> RecordList:
        """List one name, or up to `limit` names that follow `after`. The first page has all ALIAS records."""
        reader = self._reader
        rrsets = await self._aliases(owner) if after is None and self._rrtype in (None, ALIAS) else []
        more = False
        if owner is not None:
            rrsets += self._rrsets_of(owner, reader.annotated_node(owner))
        elif self._rrtype != ALIAS:
            nodes = reader.walk_annotated(after) if self._variant is None else self._variant.nodes(after)
            more = await self._fill(rrsets, nodes, limit)
        elif self._inactive:  # An inactive ALIAS exists only as an annotation.
            more = await self._fill(rrsets, reader.walk_annotations(after), limit)
        return RecordList(str(ZoneName(reader.apex, reader.view)), reader.serial, tuple(rrsets), more)

    async def _aliases(self, owner: bytes | None) -> list[UserRRset]:
        batches = Pace().batches(self._zone.alias_rrsets(owner), limits.ZONE_SLICE)
        shown = [rrset async for batch in batches for rrset in batch]
        return shown if self._variant is None else self._variant.describe_aliases(shown, owner)

    def _rrsets_of(self, owner: bytes, node: Node) -> list[UserRRset]:
        rrsets = self._zone.rrsets_of(owner, node, self._rrtype)
        shown = [with_address(rrset) for rrset in rrsets if rrset.data or self._lists_empty]
        return shown if self._variant is None else self._variant.describe(owner, shown)

    async def _fill(self, rrsets: list[UserRRset], nodes: Iterable[tuple[bytes, Node]], limit: int) -> bool:
        """Append RRsets until the page is full. Return True if nodes remain."""
        name_count = 0
        record_count = 0
        size_bytes = 0
        pace = Pace()
        for owner, node in nodes:
            if (
                name_count == limit
                or record_count > limits.ZONE_PAGE_RECORDS
                or size_bytes > limits.ZONE_PAGE_BYTES
            ):
                return True
            with pace:
                found = self._rrsets_of(owner, node)
                rrsets += found
                # Clients continue after the last name in a page, so only listed names may fill it.
                if found:
                    name_count += 1
                    for _, rdatas in node.values():
                        record_count += len(rdatas)
                    size_bytes += json_bytes(found)
            if not found or name_count % _NAMES_PER_YIELD == 0:
                await pace.throttle()
        return False
