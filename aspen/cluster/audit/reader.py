"""Searches the audit log in the local replica, newest first, and serves `GET /v1/audit`.

There is no index, because the log is small. A search is limited in time instead, and returns the position at
which it can be continued.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterator
from functools import cache
from itertools import islice
from typing import Final, get_args

from msgspec.structs import replace

from aspen.base import limits
from aspen.base.tasks import Pace
from aspen.cluster.audit.presentation import ITS_ZONE, find_topic, present
from aspen.cluster.audit.zone_notes import VARIANT, as_variant_entry, find_notes
from aspen.dns.zones.record_input import zone_name_from_text
from aspen.errors import InputError, ZoneError
from aspen.http.permissions import zone_resource
from aspen.http.server.routing import Call, Caller
from aspen.http.text_query import compile_text_query
from aspen.operations.audit import AuditEntry, AuditKind, AuditPage, AuditSource
from aspen.state.audit.purpose import PURPOSE
from aspen.state.audit.table import AuditTable, EntryHeader, decode_entry, decode_header
from aspen.state.ports import Proposer
from aspen.state.store.environment import TableStore

# A page ends early once its entries list this many lines.
_AUDIT_PAGE_LINES: Final = 10_000

# A search reads this many entries in one transaction.
AUDIT_SCAN_ENTRIES: Final = 100


class AuditFilter:
    """Selects entries. The arguments are the parameters of `GET /v1/audit`. Raises `InputError`."""

    def __init__(
        self,
        *,
        by: str | None = None,
        zone: str | None = None,
        kind: str | None = None,
        source: str | None = None,
        since_ms: int | None = None,
        until_ms: int | None = None,
        text: str | None = None,
    ) -> None:
        self._author = None if by is None else _compile_author(by.strip())
        try:
            self._zone = None if zone is None else zone_name_from_text(zone.strip())
        except ZoneError as error:
            raise InputError(f"not a valid zone name: {error}") from None
        self._kind = _check_choice("kind", kind, get_args(AuditKind))
        self._source = _check_choice("source", source, get_args(AuditSource))
        if since_ms is not None and until_ms is not None and since_ms > until_ms:
            raise InputError("the time range ends before it starts")
        self._since_ms = since_ms or 0
        self._until_ms = until_ms
        self._text = None if text is None else compile_text_query(text)

    def matches_header(self, header: EntryHeader) -> bool:
        """Apply all filters except the one for text."""
        if header.at_ms < self._since_ms or (self._until_ms is not None and header.at_ms >= self._until_ms):
            return False
        if self._zone is not None and (
            header.apex != self._zone.apex or self._zone.view not in ("", header.view)
        ):
            return False
        if self._kind not in (None, find_topic(header.topic).kind):
            return False
        if self._source not in (None, header.actor.source):
            return False
        return self._author is None or bool(self._author.search(header.actor.who))

    def matches_text(self, entry: AuditEntry) -> bool:
        if self._text is None:
            return True
        texts = (entry.by, entry.zone, entry.summary, *entry.removed, *entry.added)
        return bool(self._text.search("\n".join(texts).lower()))


def _compile_author(words: str) -> re.Pattern[str]:
    if not 1 <= len(words) <= limits.HISTORY_AUTHOR_CHARS:
        raise InputError(f"an author must be 1 to {limits.HISTORY_AUTHOR_CHARS} characters")
    if "@" in words.strip("@"):
        # An e-mail address is one word, so `bob@example.com` must not match `jim.bob@example.com`.
        return re.compile(rf"(?<!\S){re.escape(words)}(?!\S)", re.IGNORECASE)
    return re.compile(rf"(?<![\w-]){re.escape(words)}(?![\w-])", re.IGNORECASE)


def _check_choice(name: str, value: str | None, choices: tuple[str, ...]) -> str | None:
    if value is not None and value not in choices:
        raise InputError(f"{name} must be one of {', '.join(choices)}")
    return value


class AuditReader:
    def __init__(self, proposer: Proposer, store: TableStore) -> None:
        self._proposer = proposer
        self._store = store

    async def get(self, call: Call) -> AuditPage:
        query = call.query.copy()
        query.pop("consistency", None)
        before = query.pop("before", None)
        limit = query.pop("limit")
        selection = AuditFilter(**query)
        await call.wait_for_consistency(self._proposer)
        return await self.page(call.caller, selection, before, limit)

    async def page(self, caller: Caller, selection: AuditFilter, before: int | None, limit: int) -> AuditPage:
        """Return up to `limit` matching entries that the caller may read."""

        @cache
        def may_read(topic: str, apex: bytes, view: str) -> bool:
            resource = find_topic(topic).resource
            if resource == ITS_ZONE and apex:
                return caller.may_read(zone_resource(apex, view))
            if resource is None or resource == ITS_ZONE:
                return not caller.is_scoped
            return caller.may_read(resource)

        def is_listed(header: EntryHeader) -> bool:
            if header.topic == VARIANT:  # The zone's own entry already counts its variants.
                variant = as_variant_entry(header)
                return is_listed(variant) and not is_listed(replace(variant, view=""))
            if header.topic == PURPOSE:
                return False
            return selection.matches_header(header) and may_read(header.topic, header.apex, header.view)

        entries: list[AuditEntry] = []
        line_count = 0
        deadline_s = time.monotonic() + limits.AUDIT_SCAN_MS / 1_000
        async for [value] in Pace().batches(self._newest_first(before), 1):
            header = decode_header(value)
            if is_listed(header):
                entry = present(decode_entry(value), find_notes(self._store, header), caller)
                if selection.matches_text(entry):
                    if len(entries) == limit or line_count >= _AUDIT_PAGE_LINES:
                        return AuditPage(tuple(entries), next_before=header.number + 1)
                    entries.append(entry)
                    line_count += len(entry.removed) + len(entry.added)
            if time.monotonic() >= deadline_s:
                return AuditPage(tuple(entries), next_before=header.number)
        return AuditPage(tuple(entries), next_before=None)

    def _newest_first(self, before: int | None) -> Iterator[bytes]:
        """Yield encoded entries. No transaction stays open while the caller processes them."""
        while True:
            with self._store.read() as txn:
                table = AuditTable(self._store, txn)
                end = table.totals().last_number + 1
                values = table.newest_first(end if before is None else min(before, end))
                batch = list(islice(values, AUDIT_SCAN_ENTRIES))
            if not batch:
                return
            yield from batch
            before = decode_header(batch[-1]).number
