"""`GET /v1/packets`: pages through the stored packets.

Packets are listed in the order of their keys. Unlike their age, a key doesn't change when a packet is
republished, so a listing of a busy relay neither skips nor repeats packets.

The filters have no index. Instead, a page ends after `PKARR_LIST_SCAN_MS`, and says where to continue.
"""

from __future__ import annotations

import math
import time
from collections.abc import Mapping
from itertools import islice
from typing import Any, Final

from aspen.base import limits
from aspen.base.tasks import Pace
from aspen.base.z32 import encode_key
from aspen.errors import InputError
from aspen.http.server.routing import Call
from aspen.http.text_query import compile_text_query
from aspen.operations.pkarr import PacketPage, PacketSummary
from aspen.pkarr.core.packet import parse_key
from aspen.pkarr.core.records import format_answers
from aspen.state.packets.table import LmdbPackets, PacketClock, PacketRecord, PacketRetention
from aspen.state.ports import Proposer

# A listing shows this many records of each packet, and this many characters of each record.
_PKARR_LIST_RECORDS: Final = 6
_PKARR_LIST_RECORD_CHARS: Final = 200

# The listing reads this many rows in one step, between which other requests are served.
PKARR_LIST_SLICE: Final = 32


class _Filter:
    def __init__(self, query: Mapping[str, Any]) -> None:
        self._pattern = compile_text_query(query["text"]) if "text" in query else None
        self._min_age_ms = query.get("min_age_ms", 0)
        self._max_age_ms = query.get("max_age_ms", math.inf)
        if self._min_age_ms > self._max_age_ms:
            raise InputError("the minimum age is above the maximum age, so no packet can match")

    def matches(self, record: PacketRecord, age_ms: int) -> bool:
        if record.tombstone or not self._min_age_ms <= age_ms <= self._max_age_ms:
            return False
        if self._pattern is None:
            return True
        texts = [encode_key(record.public_key), *format_answers(record.message)]
        return any(self._pattern.search(text.lower()) for text in texts)


class PacketListing:
    def __init__(
        self, proposer: Proposer, packets: LmdbPackets, retention: PacketRetention, clock: PacketClock
    ) -> None:
        self._proposer = proposer
        self._packets = packets
        self._retention = retention
        self._clock = clock

    async def page(self, call: Call) -> PacketPage:
        wanted = _Filter(call.query)
        after = parse_key(call.query["after"]) if "after" in call.query else b""
        await call.wait_for_consistency(self._proposer)
        return await self._scan(wanted, after, call.query["limit"])

    async def _scan(self, wanted: _Filter, after: bytes, limit: int) -> PacketPage:
        now_ms = self._clock.wall_ms()
        deadline_s = time.monotonic() + limits.PKARR_LIST_SCAN_MS / 1_000
        found: list[PacketSummary] = []
        scanned = 0
        pace = Pace()
        while True:
            with pace:
                records = self._packets.records(after, PKARR_LIST_SLICE)
                if not records:
                    return PacketPage(tuple(found), None, scanned)
                for record in records:
                    # Every page examines at least one key, so that a listing always ends.
                    if len(found) == limit or (scanned and time.monotonic() >= deadline_s):
                        return PacketPage(tuple(found), encode_key(after), scanned)
                    age_ms = max(0, now_ms - record.received_at_ms)
                    if wanted.matches(record, age_ms):
                        found.append(self._summarize(record, age_ms))
                    after = record.public_key
                    scanned += 1
            await pace.throttle()

    def _summarize(self, record: PacketRecord, age_ms: int) -> PacketSummary:
        key = encode_key(record.public_key)
        answers = format_answers(record.message)
        records = tuple(_preview(answer, key) for answer in islice(answers, _PKARR_LIST_RECORDS))
        return PacketSummary(
            key=key,
            state="expired" if self._retention.is_expired(record, self._clock) else "live",
            timestamp_us=record.timestamp_us,
            last_seen_ms=record.received_at_ms,
            age_ms=age_ms,
            size_bytes=len(record.payload),
            records=records,
            has_more_records=any(answers),
        )


def _preview(answer: str, key: str) -> str:
    owner, _ttl, _class, type_and_data = answer.split(" ", 3)
    name = "@" if owner == f"{key}." else owner.removesuffix(f".{key}.")
    text = f"{name} {type_and_data}"
    room = _PKARR_LIST_RECORD_CHARS
    return text if len(text) <= room else f"{text[:room]}..."
