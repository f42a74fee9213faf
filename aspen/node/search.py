"""`GET /v1/search`: a substring search across zones, keys, services and pkarr packets.

There is no index. Each kind of data is scanned in the local replica until there are enough hits or its time
limit is reached.
"""

from __future__ import annotations

import asyncio
import re
import sys
from collections.abc import Iterator
from contextlib import suppress
from typing import Literal
from urllib.parse import quote

import msgspec

from aspen import limits
from aspen.base.tasks import Pace
from aspen.base.z32 import encode_key
from aspen.http.permissions import ScopedCaller
from aspen.http.server.routing import Call, Caller
from aspen.http.text_query import compile_text_query
from aspen.operations.registry import DRAINED, PREFIX, check_result, read_instances
from aspen.pkarr.core.explain import explain
from aspen.state.kv.reader import LmdbKv, prefix_range
from aspen.state.packets.table import LmdbPackets
from aspen.state.ports import Proposer, require_data
from aspen.state.zones.reader import LmdbZones
from aspen.zones.routes.search import ZoneSearch, readable_zones

StopReason = Literal["hits", "time"]


class Hit(msgspec.Struct, frozen=True):
    """One search result.

    `kind` is `zone`, `record`, `disabled` (a disabled record), `comment`, `service`, `key` or `packet`.

    `within` identifies where the hit was found: a zone name, a service name, a percent-encoded key, or a
    packet's public key. For a service, `type` is `passing`, `failing`, `pending` or `drained`.
    """

    kind: str
    within: str
    name: str
    type: str = ""
    value: str = ""


class SearchAnswer(msgspec.Struct, frozen=True):
    """The results of a search.

    `searched` counts the items that were scanned to their end, by kind. `stopped` lists which of `zones`,
    `keys` and `packets` were not scanned completely and may contain more hits.
    """

    hits: list[Hit]
    searched: dict[str, int]
    stopped: list[str]
    stop_reasons: dict[str, StopReason]
    """For each item of `stopped`, whether the scan had enough `hits` or ran out of `time`."""
    readable_zones: int
    """The number of zones that a complete search would scan."""


class Search:
    """Handles search requests."""

    def __init__(
        self, proposer: Proposer, zone_search: ZoneSearch, zones: LmdbZones, kv: LmdbKv, packets: LmdbPackets
    ) -> None:
        self._proposer = proposer
        self._zone_search = zone_search
        self._zones = zones
        self._kv = kv
        self._packets = packets

    async def get(self, call: Call) -> SearchAnswer:
        require_data(self._proposer)
        pattern = compile_text_query(call.query.get("q", ""))
        max_hits = limits.SEARCH_HITS
        # Request one extra hit, to learn whether there are more.
        results = await self._zone_search.find(
            call.caller,
            pattern,
            max_hits + 1,
            max_bytes=call.route.operation.response_bytes,
            zones=True,
            records=True,
            comments=True,
        )
        hits = []
        for zone, record in results.hits[:max_hits]:
            if record is None:
                hits.append(Hit("zone", zone, zone))
            elif record.comments:
                content = record.comments[0].content[: limits.SEARCH_VALUE_CHARS]
                hits.append(Hit("comment", zone, record.name, record.type, content))
            elif record.disabled:
                hits.append(Hit("disabled", zone, record.name, record.type, record.disabled[0]))
            else:
                hits.append(Hit("record", zone, record.name, record.type, record.data[0]))
        searched = {"zone": results.searched}
        stop_reasons: dict[str, StopReason] = {}
        if results.is_full:
            stop_reasons["zones"] = "hits"
        elif results.timed_out:
            stop_reasons["zones"] = "time"
        scans = {"keys": self._scan_keys(call.caller), "packets": self._scan_packets(call.caller)}
        for section, items in scans.items():
            hit_limit = len(hits) + max_hits
            with suppress(TimeoutError):
                async with asyncio.timeout(limits.SEARCH_SCAN_MS / 1_000), self._zone_search.lock:
                    # `Pace` lets the event loop run between batches. Each item is a batch of its own.
                    async for batch in Pace().batches(items, size=1):
                        kind, candidates = batch[0]
                        searched[kind] = searched.get(kind, 0) + 1
                        hits += filter(None, (_match(pattern, candidate) for candidate in candidates))
                        if len(hits) >= hit_limit:
                            break
            has_unscanned_items = next(items, None) is not None
            if has_unscanned_items:
                stop_reasons[section] = "hits" if len(hits) >= hit_limit else "time"
        zone_count = len(await readable_zones(self._zones, call.caller))
        return SearchAnswer(hits, searched, list(stop_reasons), stop_reasons, zone_count)

    def _scan_keys(self, caller: Caller) -> Iterator[tuple[str, list[Hit]]]:
        """Yield the kind and the candidate hit of each key that the caller may read."""
        for prefix in _readable_prefixes(caller):
            # Don't limit the number or size of the entries. `get` stops iterating when it has enough.
            for batch in self._kv.slices(prefix_range(prefix), sys.maxsize, sys.maxsize):
                for entry in batch.entries:
                    hit = self._describe_key(entry.key, entry.value, entry.lease)
                    yield hit.kind, [hit]

    def _describe_key(self, key: bytes, value: bytes, lease: int) -> Hit:
        """Describe an entry as a service instance if it is one, and otherwise as a plain key."""
        instances = read_instances([(key, value)]) if key.startswith(PREFIX) else []
        if not instances:
            return Hit("key", quote(key), key.decode(errors="replace"), value=value.decode(errors="replace"))
        [(instance_id, instance)] = instances
        service = key.decode().split("/")[-2]  # The key ends with "<service>/<instance ID>".
        state = "drained" if self._kv.get(key + DRAINED) else check_result(instance, lease)
        details = list(instance.addresses)
        if instance.port:
            details.append(f"port {instance.port}")
        details += instance.tags
        return Hit("service", service, f"{service} / {instance_id}", state, " ".join(details))

    def _scan_packets(self, caller: Caller) -> Iterator[tuple[str, list[Hit]]]:
        """Yield the kind and the candidate hits, one per record, of each pkarr packet."""
        key = b""
        while caller.may_read("packets"):
            next_packet = self._packets.payloads(after=key, limit=1)
            if not next_packet:
                return
            [(key, payload)] = next_packet
            hits = []
            for field in explain(payload, key):
                if "answer" in field.name:
                    # A record is formatted as "owner TTL class type data".
                    owner, *columns = field.value.split(" ", maxsplit=4)
                    type_and_data = columns[2:]  # Skip the TTL and the class.
                    hits.append(Hit("packet", encode_key(key), owner, *type_and_data))
            yield "packet", hits


def _readable_prefixes(caller: Caller) -> list[bytes]:
    """Return the sorted key prefixes that the caller may read, omitting any that a shorter one covers."""
    # Write permission implies read permission. The resource "keys:" has an empty prefix, so it covers all
    # keys.
    resources = caller.rights.read + caller.rights.write if isinstance(caller, ScopedCaller) else ("keys:",)
    prefixes = {
        resource.removeprefix("keys:").encode() for resource in resources if resource.startswith("keys:")
    }
    return sorted(prefix for prefix in prefixes if not prefix.startswith(tuple(prefixes - {prefix})))


def _match(pattern: re.Pattern[str], hit: Hit) -> Hit | None:
    """Return the hit if its value or name matches, with a long value shortened to an excerpt."""
    match = pattern.search(hit.value.lower())
    if not match and not pattern.search(hit.name.lower()):
        return None
    max_chars = limits.SEARCH_VALUE_CHARS
    excerpt = hit.value
    # If the match is far into the value, drop the beginning but keep some context before the match.
    if match and match.start() > max_chars // 2:
        excerpt = "…" + excerpt[match.start() - max_chars // 4 :]
    if len(excerpt) > max_chars:
        excerpt = excerpt[:max_chars] + "…"
    return msgspec.structs.replace(hit, value=excerpt)
