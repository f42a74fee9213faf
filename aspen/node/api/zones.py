"""The API for primary zones: the `ZoneStore` protocol and its in-process implementation."""

from __future__ import annotations

from collections.abc import AsyncIterable, AsyncIterator, Iterable, Sequence
from itertools import chain
from typing import Any, Protocol

import msgspec

from aspen.base.home_loop import home_loop_of, runs_in_home_loop
from aspen.base.limits import CLIENT_IMPORT_BYTES
from aspen.dns.zones.record_input import apex_from_text, owner_from_text, zone_name_from_text
from aspen.dns.zones.variant_name import ZoneName
from aspen.errors import InputError, ZoneError
from aspen.node.api.calls import acting_on
from aspen.node.api.kv import Handle
from aspen.operations.bulk_types import AddressChange, AddressReplaced
from aspen.operations.findings import ZoneFinding
from aspen.operations.reverse import NewReverseZones as NewReverseZones
from aspen.operations.reverse import ReverseZones, ReverseZonesCreated
from aspen.operations.zone_data import ChangeChannel, ZoneSettings
from aspen.operations.zone_data import Comment as Comment
from aspen.operations.zone_data import NewZone as NewZone
from aspen.operations.zone_data import RecordChange as RecordChange
from aspen.operations.zone_data import RecordSet as RecordSet
from aspen.operations.zone_types import PtrOffer as PtrOffer
from aspen.state.ports import Consistency
from aspen.state.zones.audiences import Audiences
from aspen.state.zones.commands import Author, ZoneResult
from aspen.state.zones.reader import LmdbZone, ZoneSummary
from aspen.state.zones.variant_reader import in_view
from aspen.zones.admin import ImportOptions, Outcome, User, ZoneAdmin
from aspen.zones.bulk.address_replacement import Access, AddressReplacement
from aspen.zones.bulk.pasting import Paste, read_paste
from aspen.zones.bulk.ptr import PtrRecords
from aspen.zones.bulk.reverse_zones import create_reverse_zones, find_reverse_zones
from aspen.zones.edit.commit import ZoneCommitter
from aspen.zones.edit.editor import ZoneEditor
from aspen.zones.edit.importing import ImportResult
from aspen.zones.review.change import with_names
from aspen.zones.user_zone import UserZone, export_zone, read_user_type
from aspen.zones.variants.stage import require_view


class ChangeResult(ZoneResult, frozen=True):
    warnings: tuple[ZoneFinding, ...] = ()
    """How the change may break a view."""


class ZoneStore(Protocol):
    """Manages primary zones. See `ZoneClient` for a description of each method.

    Failures raise a subclass of `ZoneError`, in which case nothing was changed, or of `ProposalError`.
    """

    async def create(self, zone: NewZone) -> ZoneResult: ...

    async def configure(self, name: str, **settings: Any) -> ZoneSettings: ...

    async def delete(self, name: str) -> ZoneResult: ...

    async def change(self, name: str, changes: Iterable[RecordChange]) -> ZoneResult: ...

    async def records(
        self,
        name: str,
        owner: str | None = None,
        rrtype: str | None = None,
        consistency: Consistency = ...,
        *,
        inactive: bool = False,
    ) -> list[RecordSet]: ...

    async def import_zone(
        self, name: str, master_file: bytes | AsyncIterable[bytes], *, replace: bool = True
    ) -> ZoneResult: ...

    async def export_zone(self, name: str, consistency: Consistency = ...) -> str: ...

    async def list_zones(self, consistency: Consistency = ...) -> list[ZoneSummary]: ...


@runs_in_home_loop
class ZoneClient:
    """The `ZoneStore` of a node in this process.

    Zone names may be written with or without the trailing dot. An owner name is relative to its zone unless
    it ends with a dot. In the methods that read, change, import, export or delete records, the name
    `example.com..internal` selects the zone's variant for the view `internal`.

    A change that would show private records to more clients raises `ZoneError.RuleBroken` with the rule
    `private`, unless it has `publish=True`.
    """

    def __init__(self, node: Handle) -> None:
        self._home_loop = home_loop_of(node)
        self._node_id = node.control.member.node_id
        self._node = node
        # A real node has `zone_changes`, which signs each change to a DNSSEC zone. A handle without that
        # attribute proposes its changes unsigned.
        changes = getattr(node, "zone_changes", None) or ZoneCommitter(node.proposer, node.zones)
        # The author under which this client's changes appear in the zone history.
        author = Author("this process", ChangeChannel.PYTHON)
        self._editor = ZoneEditor(changes, author)
        self._admin = ZoneAdmin(changes, User(author))

    async def create(self, zone: NewZone, *, publish: bool = False) -> ChangeResult:
        """Create a primary zone. Raises `ZoneError.Exists` if there already is a zone with that name."""
        with acting_on(self._node_id, publish=publish):
            return _change_result(await self._admin.create(zone))

    async def configure(self, name: str, *, publish: bool = False, **settings: Any) -> ZoneSettings:
        """Change the given settings, which are fields of `ZoneSettings`, and return all current settings."""
        current, _ = await self.configure_with_warnings(name, publish=publish, **settings)
        return current

    async def configure_with_warnings(
        self, name: str, *, publish: bool = False, **settings: Any
    ) -> tuple[ZoneSettings, list[ZoneFinding]]:
        """Like `configure`, but also say how the change may break a view."""
        with acting_on(self._node_id, publish=publish):
            return await self._admin.configure(apex_from_text(name), settings)

    async def delete(self, name: str, *, publish: bool = False) -> ChangeResult:
        """Delete a zone with its records and variants, or only one variant."""
        with acting_on(self._node_id, publish=publish):
            return _change_result(await self._admin.delete(zone_name_from_text(name)))

    async def change(self, name: str, changes: Iterable[RecordChange]) -> ChangeResult:
        """Apply a list of record changes atomically."""
        with acting_on(self._node_id):
            return _change_result(await self._admin.change(zone_name_from_text(name), tuple(changes)))

    async def change_with_ptr(
        self, name: str, changes: Iterable[RecordChange], *, publish: bool = False
    ) -> tuple[ChangeResult, list[PtrOffer]]:
        """Like `change`, but then change the PTR records of the addresses to match.

        The list says what became of each PTR record that wasn't right already. Those of other names are kept.
        `publish` lets a reverse zone show the names of a private zone to a wider audience.
        """
        zone = ZoneName(apex_from_text(name))
        with acting_on(self._node_id, publish=publish):
            outcome = await self._admin.change(zone, tuple(changes), ptr=True)
        return _change_result(outcome), outcome.ptr

    async def paste(
        self,
        name: str,
        text: str | bytes,
        *,
        replace: bool = False,
        dry_run: bool = False,
        publish: bool = False,
    ) -> Paste:
        """Add the records in a text to a zone atomically, and return the `changes` that this takes.

        With `replace`, they replace the records that have the same name and type. With `dry_run`, the text is
        only parsed. For `publish`, see `import_zone`.
        """
        apex, view = zone_name_from_text(name)
        data = text.encode() if isinstance(text, str) else text
        await self._node.proposer.barrier(Consistency.CONSISTENT)
        require_view(self._node.zones, apex, view)
        with self._node.zones.existing(apex) as zone, acting_on(self._node_id, publish=publish):
            paste = await read_paste(in_view(zone, view), Audiences(self._node.zones), data, replace=replace)
        if dry_run:
            return paste
        result = await self.change(name, paste.changes)
        return paste._replace(warnings=paste.warnings + with_names(result.warnings, apex))

    async def copy(
        self, source: str, name: str, *, keep_targets: bool = False, publish: bool = False
    ) -> ImportResult:
        """Create the zone `name` with the records of `source`.

        Records that point to a name of the source point to its copy, unless `keep_targets` is set.
        """
        with acting_on(self._node_id, publish=publish):
            return await self._admin.copy(
                zone_name_from_text(source), apex_from_text(name), keep_targets=keep_targets
            )

    async def replace_address(
        self,
        old: str,
        new: str,
        *,
        zones: Iterable[str] = (),
        ptr: bool = False,
        dry_run: bool = False,
        publish: bool = False,
    ) -> AddressReplaced:
        """Replace an address in the A or AAAA records of the given zones, or of all zones.

        Each zone changes independently, so check `complete` in the result. `ptr` changes PTR records too.
        """
        request = AddressChange(old, new, tuple(zones), ptr=ptr, publish=publish)
        ptr_records = PtrRecords(self._node.zones)
        replacement = AddressReplacement(self._node.zones, request, ptr_records, Access())
        await self._node.proposer.barrier(Consistency.CONSISTENT)
        with acting_on(self._node_id, publish=publish):
            return await replacement.dry_run() if dry_run else await replacement.run(self._editor)

    async def reverse_zones(
        self, network: str, consistency: Consistency = Consistency.CONSISTENT
    ) -> ReverseZones:
        """Return the reverse zones of a network or an address, and those that are missing."""
        await self._node.proposer.barrier(consistency)
        return await find_reverse_zones(self._node.zones, network)

    async def create_reverse_zones(
        self, zones: NewReverseZones, *, publish: bool = False
    ) -> ReverseZonesCreated:
        """Create the missing reverse zones of a network. For example, a /22 has four."""
        with acting_on(self._node_id, publish=publish):
            return await create_reverse_zones(self._editor, zones)

    async def records(
        self,
        name: str,
        owner: str | None = None,
        rrtype: str | None = None,
        consistency: Consistency = Consistency.CONSISTENT,
        *,
        inactive: bool = False,
    ) -> list[RecordSet]:
        """Return a zone's RRsets in canonical order, optionally filtered by owner name and type.

        ALIAS records come first, and their current addresses are listed too.

        With `inactive`, the result includes RRsets that have only comments or disabled records.
        """
        zone_name = zone_name_from_text(name)
        apex = zone_name.apex
        type_filter = None if rrtype is None else read_user_type(rrtype)
        try:
            owner_filter = None if owner is None else owner_from_text(owner, apex)
        except InputError as error:
            raise ZoneError.RuleBroken(str(error), rule="syntax") from None
        with await self._read_zone(zone_name, consistency) as reader:
            zone = UserZone(reader, alias_addresses=True)
            aliases = zone.alias_rrsets(owner_filter, type_filter)
            return [
                RecordSet(rrset.name, rrset.type, rrset.ttl, rrset.data, rrset.comments, rrset.disabled)
                for rrset in chain(aliases, zone.ordinary_rrsets(owner_filter, type_filter))
                if rrset.data or inactive
            ]

    async def import_zone(
        self,
        name: str,
        master_file: bytes | AsyncIterable[bytes],
        *,
        replace: bool = True,
        drop_dnssec: bool = False,
        presigned: bool = False,
        views: Sequence[str] = (),
        publish: bool = False,
    ) -> ImportResult:
        """Atomically replace a zone's contents with a zone file, given as bytes or as a stream of chunks.

        For a signed zone file, set `drop_dnssec` to discard its signatures, or `presigned` to verify and
        serve them. With `views`, the zone exists only in those views. `publish` lets it show a private
        export to a wider audience.
        """
        chunks = _split_into_chunks(master_file) if isinstance(master_file, bytes) else master_file
        options = ImportOptions(replace=replace, drop_dnssec=drop_dnssec, presigned=presigned, views=views)
        with acting_on(self._node_id, publish=publish):
            return await self._admin.import_zone(zone_name_from_text(name), chunks, options)

    async def export_zone(self, name: str, consistency: Consistency = Consistency.CONSISTENT) -> str:
        """Return the zone as a zone file."""
        with await self._read_zone(zone_name_from_text(name), consistency) as zone:
            return "".join(export_zone(zone))

    async def list_zones(self, consistency: Consistency = Consistency.CONSISTENT) -> list[ZoneSummary]:
        """Return a summary of every zone, sorted by name."""
        await self._node.proposer.barrier(consistency)
        return self._node.zones.summaries()

    async def _read_zone(self, name: ZoneName, consistency: Consistency) -> LmdbZone:
        await self._node.proposer.barrier(consistency)
        require_view(self._node.zones, name.apex, name.view)
        return in_view(self._node.zones.existing(name.apex), name.view)


def _change_result(outcome: Outcome) -> ChangeResult:
    return ChangeResult(**msgspec.structs.asdict(outcome.result), warnings=outcome.warnings)


async def _split_into_chunks(zone_file: bytes) -> AsyncIterator[bytes]:
    for start in range(0, len(zone_file), CLIENT_IMPORT_BYTES):
        yield zone_file[start : start + CLIENT_IMPORT_BYTES]
