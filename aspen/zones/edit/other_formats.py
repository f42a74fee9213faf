"""The steps of an import whose file is not a zone file (see `aspen.dns.formats`)."""

from __future__ import annotations

from collections.abc import AsyncIterable, AsyncIterator, Callable, Iterator, Sequence
from typing import Final

from aspen.base import limits
from aspen.base.tasks import Pace
from aspen.dns.formats.conversion import Conversion
from aspen.dns.formats.detection import recognize, starts_like_zone_file
from aspen.dns.formats.rows import Format
from aspen.dns.formats.zone_reader import ZoneFileReader
from aspen.dns.text.presentation import type_name
from aspen.dns.wire.message import AAAA, CNAME, NS, SOA, A
from aspen.dns.wire.name import name_to_text, relative_to
from aspen.dns.zones.record_input import new_zone_records
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.variant_name import ZoneName
from aspen.errors import MasterFileError
from aspen.operations.zone_data import NewZone
from aspen.state.zones.reader import LmdbZone, LmdbZones

_PLACEHOLDER_SERVER: Final = "localhost."


class UploadedFile:
    """A stream of chunks whose start can be examined before it is read."""

    def __init__(self, chunks: AsyncIterable[bytes]) -> None:
        self._rest = aiter(chunks)
        self._head = bytearray()
        self._is_complete = False

    async def detect_format(self, name: ZoneName, warn: Callable[[int, str], None]) -> Format | None:
        """Return the format, or None for a zone file."""
        if starts_like_zone_file(await self.read_beyond(0)):
            return None
        file_format = recognize(await self.read_beyond(limits.FORMAT_DETECTION_BYTES))
        if file_format is None:
            return None
        count = await self._count_as_zone_file(name.apex)
        is_empty = count == 0 and self._is_complete
        if count is None or (is_empty and not name.view):  # Only a variant's file can be empty.
            return file_format
        if not count:
            warn(
                0,
                f"this looks like {file_format.name}, but was read as a zone file, where ; starts a comment",
            )
        return None

    async def chunks(self) -> AsyncIterator[bytes]:
        yield bytes(self._head)
        if not self._is_complete:
            async for chunk in self._rest:
                yield chunk

    async def read_beyond(self, size: int) -> bytes:
        """Return more than `size` bytes from the start of the file, or else all of it."""
        while len(self._head) <= size and not self._is_complete:
            chunk = await anext(self._rest, None)
            self._is_complete = chunk is None
            self._head += chunk or b""
        return bytes(self._head)

    async def _count_as_zone_file(self, apex: bytes) -> int | None:
        """Return the number of records in the start of the file, or None if that is no valid zone file."""

        def fail(error: MasterFileError) -> None:
            raise error

        reader = ZoneFileReader(apex, limits.ZONE_TTL_DEFAULT_S, fail)
        reader.aliases = []
        reader.on_warning = lambda _line, _reason: None
        head = bytes(self._head[: limits.FORMAT_DETECTION_BYTES])
        step = limits.ZONE_FILE_BATCH_BYTES
        count = 0
        try:
            async for [start] in Pace().batches(range(0, len(head), step), 1):
                count += len(list(reader.feed(head[start : start + step])))
            if self._is_complete:
                count += len(list(reader.finish()))
        except MasterFileError:
            return None
        return count


async def missing_apex_records(
    zones: LmdbZones, apex: bytes, file: Conversion, warn: Callable[[int, str], None]
) -> list[ZoneRecord]:
    """Return the SOA and NS records that a file lacks: those of the zone, or defaults for a new zone."""
    at_apex: list[ZoneRecord] = []
    hosts = {alias.name for _, alias in file.aliases}
    async for entries in Pace().batches(file.records, limits.ZONE_FILE_BATCH_RECORDS):
        at_apex += [record for _, record in entries if record.owner == apex]
        hosts.update(name_to_text(record.owner) for _, record in entries if record.rrtype in (A, AAAA, CNAME))
    missing = [rrtype for rrtype in (SOA, NS) if all(record.rrtype != rrtype for record in at_apex)]
    if not missing:
        return []
    cause = f"the file has no {' or '.join(map(type_name, missing))} record"
    if zones.info(apex) is not None:
        warn(
            0,
            f"{cause}, so the zone keeps its own. "
            "The file replaces the other records: to add to them, paste it",
        )
        with zones.existing(apex) as zone:
            kept = list(_records_at(zone, apex, missing))
            for server in [record.rdata.lower() for record in kept if record.rrtype == NS]:
                if relative_to(server, apex) is not None and name_to_text(server) not in hosts:
                    kept += _records_at(zone, server, (A, AAAA))
        return kept
    servers = tuple(name_to_text(record.rdata) for record in at_apex if record.rrtype == NS)
    if servers:
        warn(0, f"{cause}, so the zone gets a default one")
    else:
        warn(
            0,
            f"{cause}, so the zone's name server is {_PLACEHOLDER_SERVER} "
            "Change that before you delegate the zone",
        )
    new_zone = NewZone(name_to_text(apex), servers[:1] or (_PLACEHOLDER_SERVER,))
    return [record for record in new_zone_records(new_zone, apex, serial=1) if record.rrtype in missing]


def _records_at(zone: LmdbZone, owner: bytes, rrtypes: Sequence[int]) -> Iterator[ZoneRecord]:
    for rrtype, rrset in (zone.node(owner) or {}).items():
        if rrtype in rrtypes:
            yield from (ZoneRecord(owner, rrtype, rrset.ttl, rdata) for rdata in rrset.rdatas)
