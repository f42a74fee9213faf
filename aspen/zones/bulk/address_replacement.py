"""Replaces one IP address with another in the A or AAAA records of all zones and their variants.

All zones are scanned before any is changed. Each zone then changes atomically, but independently of the
others, so the result reports on each. Repeating a request completes it, as it finds only what is left.

Other records that contain the address, such as an SPF policy, are reported but not changed. So are the
records that a variant inherits, if only the variant is searched.
"""

from __future__ import annotations

import asyncio
import hashlib
import re
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

import msgspec

from aspen.base import limits
from aspen.base.tasks import Pace
from aspen.dns.text.presentation import format_rdata, type_name, type_number
from aspen.dns.text.reverse import Address, parse_address
from aspen.dns.wire.message import AAAA, A
from aspen.dns.wire.name import name_from_text, name_to_text
from aspen.dns.zones.annotation import ANNOTATION, read_annotation
from aspen.dns.zones.record_input import zone_name_from_text
from aspen.dns.zones.variant_name import ZoneName
from aspen.dns.zones.zone import Node
from aspen.errors import HttpError, InputError, OutcomeUnknown, Overloaded, ProposalError, ZoneError
from aspen.operations.bulk_types import (
    AddressChange,
    AddressMention,
    AddressRecord,
    AddressReplaced,
    ZoneReplacement,
)
from aspen.operations.findings import ZoneFinding
from aspen.operations.zone_data import RecordChange
from aspen.state.idempotency.attempt import (
    already_applied,
    has_taken_effect,
    note_partial_failure,
    possibly_incomplete,
)
from aspen.state.idempotency.continuation import Continuation
from aspen.state.zones.audiences import Audiences
from aspen.state.zones.reader import LmdbZone, LmdbZones
from aspen.state.zones.variant_reader import VariantZone, in_view
from aspen.zones.bulk.ptr import Addresses, Apexes, PtrRecords, served_addresses
from aspen.zones.draft.draft import ZoneDraft
from aspen.zones.edit.editor import ZoneEditor
from aspen.zones.edit.record_changes import add_changes

# The report lists this many records that mention the address but aren't changed.
_REPLACE_ADDRESS_MENTIONS: Final = 100

_TYPES_THAT_MENTION_ADDRESSES: Final = frozenset(map(type_number, ("TXT", "SPF", "HTTPS", "SVCB", "APL")))
_ADDRESS_IN_TEXT: Final = re.compile(
    r'(?<![\d.])\d+\.\d+\.\d+\.\d+(?!\.?\d)|(?:(?<=ip6:)|(?<=[=,"\s]))[\da-f]*:[\da-f:.]+', re.IGNORECASE
)
_DIGEST_BYTES: Final = 8


class Access(NamedTuple):
    """What the author of a replacement may do. The default allows everything."""

    may_read: Callable[[ZoneName], bool] = lambda _name: True
    require_change: Callable[[ZoneName, Sequence[tuple[bytes, str]]], None] = lambda _name, _changed: None
    """Raises `HttpError` unless the author may change the RRsets, given as owner and type name."""


Preview = Callable[[ZoneName, Sequence[RecordChange]], Awaitable[Sequence[ZoneFinding]]]
"""Tries out changes in one zone. It returns their lint warnings, or raises the error that they would."""


class _Hosts(NamedTuple):
    """The names whose PTR records follow a replacement."""

    by_zone: dict[bytes, list[bytes]]
    with_ptr: set[bytes]
    """The names that the PTR records of the old address pointed to."""


_HOSTS: Final = Continuation("names for PTR records", _Hosts)


class AddressReplacement:
    """One replacement. Call either `dry_run` or `run`, when the replica is up to date."""

    def __init__(self, zones: LmdbZones, request: AddressChange, ptr: PtrRecords, access: Access) -> None:
        """Raises `InputError` if the addresses are invalid."""
        self._zones = zones
        self._request = request
        self._ptr = ptr
        self._audiences = Audiences(zones)
        self._access = access
        self._old = _read_address(request.old)
        self._new = _read_address(request.new)
        if self._old.version != self._new.version:
            raise InputError(f"{self._old} and {self._new} must both be IPv4 or both be IPv6")
        if self._old == self._new:
            raise InputError("the old and the new address are the same")
        self._rrtype = A if self._old.version == 4 else AAAA
        self._report = AddressReplaced(str(self._old), str(self._new))
        self._record_count = 0
        self._earlier_hosts = _HOSTS.load() or _Hosts({}, set())
        """What an interrupted attempt has found. A scan misses the names that it has changed."""

    async def dry_run(self, preview: Preview | None = None) -> AddressReplaced:
        """Report what `run` would do."""

        async def try_out(replacement: ZoneReplacement) -> None:
            name = zone_name_from_text(replacement.zone)
            if preview is not None:
                with self._zones.existing(name.apex) as zone:
                    changes = self._changes(_stored_in(zone, name.view), replacement.records)
                replacement.warnings = tuple(await preview(name, changes) if changes else ())

        await self._scan()
        await self._refuse_private_ptr()
        await self._for_each_zone(try_out)
        self._report.ptr, _ = await self._ptr.offers(*await self._moved_addresses())
        return self._report

    async def run(self, editor: ZoneEditor) -> AddressReplaced:
        """Replace the address. If this raises `ZoneError` or `Overloaded`, nothing was changed."""

        async def change(replacement: ZoneReplacement) -> None:
            name = zone_name_from_text(replacement.zone)
            result = await editor.commit(name, lambda draft: self._build(draft, replacement))
            replacement.status = "done"
            replacement.serial = result.serial

        await self._scan()
        was_replaced = has_taken_effect() and self._report.complete and not self._report.zones
        if self._request.ptr:
            _HOSTS.save(await self._hosts())
        await self._refuse_private_ptr()
        await self._for_each_zone(change)
        if not (self._report.complete and self._report.zones):
            note_partial_failure()
        moved = await self._moved_addresses()
        if self._request.ptr:
            self._report.ptr = await self._ptr.make(editor, *moved)
        else:
            self._report.ptr, _ = await self._ptr.offers(*moved)
        if was_replaced:  # An empty report would mean that no record had the address.
            for offer in self._report.ptr:
                if offer.status == "failed":
                    raise possibly_incomplete(f"check the PTR record of {offer.address}: {offer.reason}")
            raise already_applied()
        return self._report

    # --- finding the address --------------------------------------------------------------------

    async def _scan(self) -> None:
        pace = Pace()
        try:
            async with asyncio.timeout(limits.REPLACE_ADDRESS_SCAN_MS / 1_000):
                async for [(apex, only_view)] in pace.batches(self._zones_to_search(), 1):
                    await self._scan_zone(apex, only_view)
        except TimeoutError:
            raise Overloaded("searching all zones took too long: name the zones to search") from None
        # An ALIAS of a name that is changed follows it, so it needs no attention.
        ready = (zone for zone in self._report.zones if zone.status == "ready")
        changed = {record.name for zone in ready for record in zone.records}
        self._report.mentions = [
            mention
            for mention in self._report.mentions
            if mention.type != "ALIAS" or mention.data.lower() not in changed
        ]

    def _zones_to_search(self) -> Iterator[ZoneName]:
        if self._request.zones:
            names = dict.fromkeys(map(zone_name_from_text, self._request.zones))
            # A zone includes its variants.
            yield from (name for name in names if not (name.view and ZoneName(name.apex) in names))
            return
        after = None
        while page := self._zones.summaries(after, limits.ZONE_SLICE):
            yield from (ZoneName(summary.apex) for summary in page)
            after = page[-1].apex

    async def _scan_zone(self, apex: bytes, only_view: str) -> None:
        with self._zones.reading(apex) as zone:
            views = [] if zone is None else ["", *(variant.view for variant in zone.variants)]
            may_read_zone = self._access.may_read(ZoneName(apex))
            if zone is not None and not may_read_zone:  # A variant inherits even before its first change.
                views = sorted({*views, *self._audiences.views})
            names = [ZoneName(apex, view) for view in views if only_view in ("", view)]
            readable = list(filter(self._access.may_read, names))
            if zone is None or not readable:
                if self._request.zones:
                    raise ZoneError.NotFound(
                        f"there is no zone {ZoneName(apex, only_view)} that you may read"
                    )
                return
            self._report.searched += 1
            for name in readable:
                if records := await self._find_records(name, _stored_in(zone, name.view)):
                    self._add_zone(name, zone, records)
                if only_view or not may_read_zone:
                    inherits = await self._mention_inherited(VariantZone(zone, name.view))
                    if inherits and not only_view:
                        self._report.complete = False

    async def _mention_inherited(self, variant: VariantZone) -> bool:
        """Return True if the variant inherits an A or AAAA record with the old address."""
        inherits = False
        zone_name = str(ZoneName(variant.apex, variant.view))
        own = variant.own
        async for batch in Pace().batches(variant.walk_annotated(), limits.ZONE_SLICE):
            for owner, node in batch:
                found = self._occurrences(owner, node)
                if not found:
                    continue
                for rrtype, data in sorted(found - self._occurrences(owner, own.annotated_node(owner))):
                    inherits |= rrtype == self._rrtype
                    self._add_mention(
                        AddressMention(
                            zone_name, name_to_text(owner), type_name(rrtype), data, inherited=True
                        )
                    )
        return inherits

    def _occurrences(self, owner: bytes, node: Node) -> set[tuple[int, str]]:
        """Return the type and data of each record in a node that has or mentions the old address."""
        found = set(self._mentions(node))
        if self._record_at(owner, node) is not None:
            found.add((self._rrtype, str(self._old)))
        return found

    async def _find_records(self, name: ZoneName, stored: LmdbZone) -> tuple[AddressRecord, ...]:
        aliases = stored.aliases()
        records: list[AddressRecord] = []
        async for batch in Pace().batches(stored.walk_annotated(), limits.ZONE_SLICE):
            for owner, node in batch:
                for rrtype, data in self._mentions(node):
                    self._add_mention(AddressMention(str(name), name_to_text(owner), type_name(rrtype), data))
                record = self._record_at(owner, node)
                if record is not None and owner in aliases:
                    self._add_mention(AddressMention(str(name), record.name, "ALIAS", aliases[owner].target))
                elif record is not None:
                    records.append(record)
            if self._record_count + len(records) > limits.REPLACE_ADDRESS_RRSETS:
                raise _too_many(limits.REPLACE_ADDRESS_RRSETS, "records")
        self._record_count += len(records)
        return tuple(records)

    def _record_at(self, owner: bytes, node: Node) -> AddressRecord | None:
        rrtype = self._rrtype
        if rrtype in node and self._old.packed in node[rrtype].rdatas:
            return AddressRecord(name_to_text(owner), type_name(rrtype), node[rrtype].ttl, disabled=False)
        if rrtype | ANNOTATION in node:
            annotation = read_annotation(node, rrtype)
            if self._old.packed in annotation.disabled:
                return AddressRecord(name_to_text(owner), type_name(rrtype), annotation.ttl, disabled=True)
        return None

    def _mentions(self, node: Node) -> Iterator[tuple[int, str]]:
        for rrtype in sorted(node.keys() & _TYPES_THAT_MENTION_ADDRESSES):
            for rdata in node[rrtype].rdatas:
                data = format_rdata(rrtype, rdata)
                joined = data.replace('" "', "")  # A long text may be split within an address.
                if self._old in map(parse_address, _ADDRESS_IN_TEXT.findall(joined)):
                    yield rrtype, data

    def _add_mention(self, mention: AddressMention) -> None:
        if len(self._report.mentions) < _REPLACE_ADDRESS_MENTIONS:
            self._report.mentions.append(mention)
        else:
            self._report.more_mentions = True

    def _add_zone(self, name: ZoneName, zone: LmdbZone, records: tuple[AddressRecord, ...]) -> None:
        if len(self._report.zones) == limits.REPLACE_ADDRESS_ZONES:
            raise _too_many(limits.REPLACE_ADDRESS_ZONES, "zones")
        encoded = msgspec.json.encode((self._report.old, self._report.new, records))
        digest = hashlib.blake2b(encoded, digest_size=_DIGEST_BYTES).hexdigest()
        replacement = ZoneReplacement(str(name), records, digest)
        replacement.reason = replacement.summary = self._obstacle(
            name, zone, replacement, self._request.expected
        )
        if replacement.reason:
            replacement.status = "skipped"
        self._report.zones.append(replacement)

    def _obstacle(
        self, name: ZoneName, zone: LmdbZone, replacement: ZoneReplacement, expected: Mapping[str, str] | None
    ) -> str:
        """Return the reason why a zone can't be changed, or an empty string."""
        if zone.primaries:
            return f"it is a secondary zone: change it on {', '.join(zone.primaries)}"
        if zone.presigned is not None:
            return "it is presigned: change it on the signing server, and import it again"
        try:
            changed = [(name_from_text(record.name), record.type) for record in replacement.records]
            self._access.require_change(name, changed)
        except HttpError as error:
            return str(error)
        if expected is not None and expected.get(replacement.zone) != replacement.digest:
            return "its records are not the ones that were reviewed: review the replacement again"
        return ""

    # --- changing the zones ---------------------------------------------------------------------

    async def _for_each_zone(self, action: Callable[[ZoneReplacement], Awaitable[None]]) -> None:
        """Call `action` for each zone that is ready, and record its failure in the report."""
        deadline_s = time.monotonic() + limits.REPLACE_ADDRESS_APPLY_MS / 1_000
        for replacement in self._report.zones:
            if replacement.status != "ready":
                continue
            try:
                if time.monotonic() > deadline_s:
                    raise Overloaded("the request ran out of time before it reached this zone: repeat it")
                await action(replacement)
            except (ZoneError, ProposalError, InputError) as error:
                replacement.status = "unknown" if isinstance(error, OutcomeUnknown) else "failed"
                replacement.reason, replacement.summary = error.message
        changed = [zone.zone for zone in self._report.zones if zone.status in ("ready", "done")]
        self._report.complete &= len(changed) == len(self._report.zones)
        self._report.variants_without_ptr = [name for name in changed if zone_name_from_text(name).view]

    async def _build(self, draft: ZoneDraft, replacement: ZoneReplacement) -> None:
        """Change the RRsets as they are now, on condition that the zone doesn't change in the meantime."""
        apex, view = draft.name
        with self._zones.existing(apex) as zone:
            draft.serial = zone.serial
            draft.annotation_revision = in_view(zone, view).annotation_revision
            changes = self._changes(_stored_in(zone, view), replacement.records)
        if changes:
            await add_changes(draft, changes)
        else:
            draft.is_cancelled = True

    def _changes(self, stored: LmdbZone, records: Iterable[AddressRecord]) -> list[RecordChange]:
        changes = []
        for record in records:
            node = stored.annotated_node(name_from_text(record.name))
            annotation = read_annotation(node, self._rrtype)
            served = node[self._rrtype].rdatas if self._rrtype in node else ()
            if self._old.packed not in (*served, *annotation.disabled):
                continue  # Someone else has changed the RRset since the scan.
            data = self._replaced(served)
            disabled = tuple(text for text in self._replaced(annotation.disabled) if text not in data)
            change = RecordChange("set", record.name, record.type, data, annotation.ttl)
            changes.append(
                msgspec.structs.replace(change, disabled=disabled) if annotation.disabled else change
            )
        return changes

    def _replaced(self, rdatas: Iterable[bytes]) -> tuple[str, ...]:
        replaced = (self._new.packed if rdata == self._old.packed else rdata for rdata in rdatas)
        return tuple(format_rdata(self._rrtype, rdata) for rdata in dict.fromkeys(replaced))

    async def _refuse_private_ptr(self) -> None:
        if self._request.ptr:
            _, added, apexes = await self._moved_addresses()
            await self._ptr.refuse_private(added, apexes)

    async def _moved_addresses(self) -> tuple[Addresses, Addresses, Apexes]:
        """Return the served records that the replacement removes and adds, for the PTR offers."""
        hosts = await self._hosts()
        apexes = _apexes(hosts.by_zone)
        # Many names may share the address. The new PTR record gets the one that the old PTR record has.
        gaining = apexes.keys() & hosts.with_ptr or apexes
        return {(owner, self._old) for owner in apexes}, {(owner, self._new) for owner in gaining}, apexes

    async def _hosts(self) -> _Hosts:
        """Variants are left out, because their names must not appear in a public reverse zone."""
        by_zone: dict[bytes, list[bytes]] = {}
        for apex, owners in self._earlier_hosts.by_zone.items():
            async for batch in Pace().batches(owners, limits.ZONE_SLICE):
                by_zone.setdefault(apex, []).extend(self._already_moved(apex, batch))
        for zone in self._report.zones:
            apex, view = zone_name_from_text(zone.zone)
            if zone.status in ("ready", "done") and not view:
                served = (name_from_text(record.name) for record in zone.records if not record.disabled)
                by_zone.setdefault(apex, []).extend(served)
        apexes = _apexes(by_zone)
        removed = {(owner, self._old) for owner in apexes}
        removals, _ = await self._ptr.offers(removed, added=set(), apexes=apexes)
        with_ptr = {name_from_text(host).lower() for offer in removals for host in offer.before}
        return _Hosts(by_zone, with_ptr | self._earlier_hosts.with_ptr)

    def _already_moved(self, apex: bytes, owners: Sequence[bytes]) -> list[bytes]:
        served = served_addresses(self._zones, apex, owners) if self._zones.has(apex) else set()
        return [each for each in owners if (each, self._new) in served and (each, self._old) not in served]


def _apexes(owners_by_zone: Mapping[bytes, Iterable[bytes]]) -> Apexes:
    return {owner: apex for apex, owners in owners_by_zone.items() for owner in owners}


def _stored_in(zone: LmdbZone, view: str) -> LmdbZone:
    """Return a reader for what the zone, or its variant for `view`, stores itself."""
    return VariantZone(zone, view).own if view else zone


def _read_address(text_untrusted: str) -> Address:
    address = parse_address(text_untrusted.strip())
    if address is None:
        raise InputError(f"{text_untrusted[:100]!r} is not an IP address")
    return address


def _too_many(limit: int, noun: str) -> ZoneError:
    return ZoneError.Limit(f"more than {limit} {noun} have the address: name some of the zones at a time")
