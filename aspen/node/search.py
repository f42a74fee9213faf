"""`GET /v1/search`: a substring search across zones, keys, services and pkarr packets.

There is no index. Each kind of data is scanned in the local replica until there are enough hits or its time
limit is reached.
"""

from __future__ import annotations

import asyncio
import ipaddress
import re
import sys
from collections.abc import Iterator
from contextlib import suppress
from urllib.parse import quote

import msgspec

from aspen import limits
from aspen.base.tasks import Pace
from aspen.base.z32 import encode_key
from aspen.errors import InputError
from aspen.http.permissions import Access
from aspen.http.server.routing import Call, Caller
from aspen.operations.registry import DRAINED, PREFIX, read_instances
from aspen.pkarr.core.explain import explain
from aspen.state.kv.reader import LmdbKv, prefix_range
from aspen.state.packets.table import LmdbPackets
from aspen.state.ports import Proposer, require_data
from aspen.state.zones.reader import LmdbZones
from aspen.zones.routes.search import ZoneSearch, readable_zones


class Hit(msgspec.Struct, frozen=True):
    """One search result, whose `kind` is `zone`, `record`, `service`, `key` or `packet`.

    `within` names the containing zone, service, key (percent-encoded) or public key. For a service, `type` is
    `passing`, `failing` or `drained`.
    """

    kind: str
    within: str
    name: str
    type: str = ""
    value: str = ""


class SearchAnswer(msgspec.Struct, frozen=True):
    """The results of a search.

    `searched` counts the items scanned, by kind. `stopped` lists which of `zones`, `keys` and `packets` were
    not scanned completely and may contain more hits.
    """

    hits: list[Hit]
    searched: dict[str, int]
    stopped: list[str]


class Search:
    def __init__(
        self, proposer: Proposer, in_zones: ZoneSearch, zones: LmdbZones, kv: LmdbKv, packets: LmdbPackets
    ) -> None:
        self._proposer = proposer
        self._in_zones = in_zones
        self._zones = zones
        self._kv = kv
        self._packets = packets

    async def get(self, call: Call) -> SearchAnswer:
        require_data(self._proposer)
        pattern = _compile_query(call.query.get("q", "").strip().lower())
        max_hits = limits.SEARCH_HITS
        # Request one extra hit, to learn whether there are more.
        matches, timed_out = await self._in_zones.find(
            call.caller, pattern, max_hits + 1, zones=True, records=True
        )
        hits = []
        for zone, record in matches[:max_hits]:
            if record:
                hits.append(Hit("record", zone, record.name, record.type, record.data[0]))
            else:
                hits.append(Hit("zone", zone, zone))
        searched = {"zone": len(await readable_zones(self._zones, call.caller))}
        stopped = ["zones"] if timed_out or len(matches) > max_hits else []
        scans = {"keys": self._scan_keys(call.caller), "packets": self._scan_packets(call.caller)}
        for section, items in scans.items():
            hit_limit = len(hits) + max_hits
            with suppress(TimeoutError):
                async with asyncio.timeout(limits.SEARCH_SCAN_MS / 1_000), self._in_zones.one_at_a_time:
                    async for [(kind, candidates)] in Pace().batches(items, 1):
                        searched[kind] = searched.get(kind, 0) + 1
                        hits += filter(None, (_match(pattern, candidate) for candidate in candidates))
                        if len(hits) >= hit_limit:
                            break
            if next(items, None):
                stopped.append(section)
        return SearchAnswer(hits, searched, stopped)

    def _scan_keys(self, caller: Caller) -> Iterator[tuple[str, list[Hit]]]:
        """Yield the kind and the candidate hit of each key that the caller may read."""
        for prefix in _readable_prefixes(caller):
            for batch in self._kv.slices(prefix_range(prefix), sys.maxsize, sys.maxsize):
                for entry in batch.entries:
                    hit = self._describe_key(entry.key, entry.value)
                    yield hit.kind, [hit]

    def _describe_key(self, key: bytes, value: bytes) -> Hit:
        """Describe an entry as a service instance if it is one, and otherwise as a plain key."""
        instances = key.startswith(PREFIX) and read_instances([(key, value)])
        if not instances:
            return Hit("key", quote(key), key.decode(errors="replace"), "", value.decode(errors="replace"))
        [(instance_id, instance)] = instances
        service = key.decode().split("/")[-2]
        if self._kv.get(key + DRAINED):
            state = "drained"
        elif instance.passing:
            state = "passing"
        else:
            state = "failing"
        words = list(instance.addresses)
        if instance.port:
            words.append(f"port {instance.port}")
        words += instance.tags
        return Hit("service", service, f"{service} / {instance_id}", state, " ".join(words))

    def _scan_packets(self, caller: Caller) -> Iterator[tuple[str, list[Hit]]]:
        """Yield the kind and the candidate hits, one per record, of each pkarr packet."""
        key = b""
        while caller.may_read("packets") and (following := self._packets.payloads(key, 1)):
            [(key, payload)] = following
            # Each record is formatted as "owner TTL class type data".
            records = [field.value.split(" ", 4) for field in explain(payload, key) if "answer" in field.name]
            yield "packet", [Hit("packet", encode_key(key), owner, *rest[2:]) for owner, *rest in records]


def _readable_prefixes(caller: Caller) -> list[bytes]:
    """Return the sorted key prefixes that the caller may read, omitting any that a shorter one covers."""
    resources = caller.rights.read + caller.rights.write if isinstance(caller, Access) else ("keys:",)
    prefixes = {
        resource.removeprefix("keys:").encode() for resource in resources if resource.startswith("keys:")
    }
    return sorted(prefix for prefix in prefixes if not prefix.startswith(tuple(prefixes - {prefix})))


def _compile_query(text: str) -> re.Pattern[str]:
    """Compile a lower-case query into a pattern for lower-cased text.

    IGNORECASE is avoided because it can take seconds on one long value. An IP address matches only as a
    whole, and also matches the name of its PTR record.
    """
    if not 1 <= len(text) <= limits.ZONE_SEARCH_CHARS:
        raise InputError(f"a search query must be 1 to {limits.ZONE_SEARCH_CHARS} characters")
    with suppress(ValueError):
        address = ipaddress.ip_address(text)
        spellings = [text, str(address), address.reverse_pointer]
        digit = r"\d" if "." in text else r"[\da-f]"
        return re.compile(rf"(?<!{digit})({'|'.join(map(re.escape, spellings))})(?!{digit})")
    return re.compile(re.escape(text))


def _match(pattern: re.Pattern[str], hit: Hit) -> Hit | None:
    """Return the hit if its value or name matches, with a long value shortened to an excerpt."""
    match = pattern.search(hit.value.lower())
    if not match and not pattern.search(hit.name.lower()):
        return None
    max_chars = limits.SEARCH_VALUE_CHARS
    excerpt = hit.value
    if match and match.start() > max_chars // 2:
        excerpt = "…" + excerpt[match.start() - max_chars // 4 :]
    if len(excerpt) > max_chars:
        excerpt = excerpt[:max_chars] + "…"
    return msgspec.structs.replace(hit, value=excerpt)
