"""`GET /v1/search`: a substring search across zones, services, keys and pkarr packets.

There is no index, so each source is scanned in the local replica, within a time limit of its own. Each kind
of hit has its own limit too, so many records never hide a zone, nor many keys a service. What has exactly the
name that is searched for is looked up before its source is scanned, so it is found however the scan ends.
"""

from __future__ import annotations

import asyncio
import re
import sys
from collections import Counter
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import closing, suppress
from ipaddress import ip_address
from typing import Final
from urllib.parse import quote

import msgspec

from aspen.base import limits
from aspen.base.tasks import Pace
from aspen.base.z32 import decode_key, encode_key
from aspen.dns.text.lenient import ascii_name
from aspen.dns.wire.name import name_from_text, relative_to
from aspen.dns.zones.variant_name import ZoneName
from aspen.errors import DnsWireError, IdentityError, InputError
from aspen.http.permissions import ScopedCaller
from aspen.http.server.routing import Call, Caller
from aspen.http.text_query import compile_text_query
from aspen.identity import format_address
from aspen.operations.checks import CHECK_OWNER
from aspen.operations.kv_types import KvEntry
from aspen.operations.node_types import Hit, SearchAnswer, StopReason
from aspen.operations.registry import DRAINED, PREFIX, check_result, is_service, read_instances, service_key
from aspen.operations.zone_types import UserRRset
from aspen.pkarr.core.explain import explain
from aspen.state.kv.reader import LmdbKv, prefix_range
from aspen.state.packets.table import LmdbPackets
from aspen.state.ports import Proposer, require_data
from aspen.state.zones.reader import LmdbZone, LmdbZones
from aspen.zones.routes.search import ZoneSearch, all_readable_names, matches, matching_parts, searched_rrsets
from aspen.zones.user_zone import json_bytes

# The values in its results are truncated to this length.
_SEARCH_VALUE_CHARS: Final = 200

_Steps = Generator[None]
"""A scan, which yields after each item so that other requests can be served."""

_SOURCES: Final = {
    "zone": "zones",
    "record": "zones",
    "disabled": "zones",
    "comment": "zones",
    "service": "services",
    "key": "keys",
    "packet": "packets",
}
"""The source of each kind of hit, in the order of the results."""
_SERVICE_NAME: Final = re.compile(r"(?:^_([^.]+)\._[^.]+|([^.]+))\.service(?:\.|$)")
"""Finds the service in `web.service.ORIGIN`, `TAG.web.service.ORIGIN` and `_web._tcp.service.ORIGIN`."""


class _Results:
    """Collects hits. Those of one kind may take half of `max_bytes`, because only two kinds can be long."""

    def __init__(self, max_bytes: int) -> None:
        self.searched: Counter[str] = Counter(zone=0)
        self.full_kinds: set[str] = set()
        """The kinds of which a hit has been left out."""
        self._is_exact: dict[Hit, bool] = {}
        self._counts: Counter[str] = Counter()
        self._free_bytes = dict.fromkeys(_SOURCES, max_bytes // 2)

    def add(self, hit: Hit | None, *, is_exact: bool = False) -> None:
        if hit is None or hit in self._is_exact or hit.kind in self.full_kinds:
            return
        self._counts[hit.kind] += 1
        self._free_bytes[hit.kind] -= json_bytes(hit)
        if self._counts[hit.kind] > limits.SEARCH_HITS or self._free_bytes[hit.kind] < 0:
            self.full_kinds.add(hit.kind)
        else:
            self._is_exact[hit] = is_exact

    def sorted_hits(self) -> list[Hit]:
        kinds = list(_SOURCES)
        return sorted(self._is_exact, key=lambda hit: (not self._is_exact[hit], kinds.index(hit.kind)))


class _Query:
    """The text of a search, and the names that it may stand for. Raises `InputError`."""

    def __init__(self, text_untrusted: str) -> None:
        self.pattern = compile_text_query(text_untrusted)
        text = text_untrusted.strip()
        self.key = text.encode(errors="surrogateescape")
        self.text = text = text.lower()
        with suppress(ValueError):
            text = ip_address(text).reverse_pointer
        self.name: bytes | None = None
        with suppress(InputError, DnsWireError):
            self.name = name_from_text(ascii_name(text, lambda _note: None))
        match = _SERVICE_NAME.search(text)
        service = (match[1] or match[2]) if match else text
        self.service = service if is_service(service) else None
        self.public_key: bytes | None = None
        for label in text.split("."):
            with suppress(IdentityError):
                self.public_key = decode_key(label)


class Search:
    """Handles search requests."""

    def __init__(
        self,
        proposer: Proposer,
        zone_search: ZoneSearch,
        zones: LmdbZones,
        kv: LmdbKv,
        packets: LmdbPackets,
        is_renewed: Callable[[int], bool],
    ) -> None:
        """`is_renewed` says whether the holder of a lease still seems to be alive."""
        self._proposer = proposer
        self._zone_search = zone_search
        self._zones = zones
        self._kv = kv
        self._packets = packets
        self._is_renewed = is_renewed

    async def get(self, call: Call) -> SearchAnswer:
        require_data(self._proposer)
        caller = call.caller
        query = _Query(call.query["q"])
        results = _Results(call.route.operation.response_bytes)
        stop_reasons: dict[str, StopReason] = {}
        # The response budget limits how many searches wait for the lock.
        async with self._zone_search.lock:
            names = await all_readable_names(self._zones, caller)
            for source, steps, time_ms in (
                ("zones", self._scan_zones(caller, query, results, names), limits.ZONE_SEARCH_MS),
                ("services", self._scan_services(caller, query, results), limits.SEARCH_SCAN_MS),
                ("keys", self._scan_keys(caller, query, results), limits.SEARCH_SCAN_MS),
                ("packets", self._scan_packets(caller, query, results), limits.SEARCH_SCAN_MS),
            ):
                is_complete = await _run(steps, time_ms)
                if any(_SOURCES[kind] == source for kind in results.full_kinds):
                    stop_reasons[source] = "hits"
                elif not is_complete:
                    stop_reasons[source] = "time"
        zone_count = sum(not name.view for name in names)
        hits = results.sorted_hits()
        return SearchAnswer(hits, dict(results.searched), list(stop_reasons), stop_reasons, zone_count)

    def _scan_zones(self, caller: Caller, query: _Query, results: _Results, names: list[ZoneName]) -> _Steps:
        def scan(
            name: ZoneName, owners: Callable[[LmdbZone], Iterable[bytes]] | None, kinds: set[str]
        ) -> _Steps:
            with closing(searched_rrsets(self._zones, caller, name, owners)) as rrsets:
                for rrset in rrsets:
                    for part in matching_parts(query.pattern, rrset) if rrset else ():
                        results.add(_describe_record(str(name), part), is_exact=owners is exact_owner)
                    if kinds <= results.full_kinds:
                        return
                    yield

        def exact_owner(_zone: LmdbZone) -> list[bytes]:
            return [] if query.name is None else [query.name]

        def annotated_owners(zone: LmdbZone) -> Iterator[bytes]:
            return (owner for owner, _ in zone.walk_annotations())

        for name in names:
            if name.apex == query.name or str(name) == query.text:
                results.add(Hit("zone", str(name), str(name)), is_exact=True)
            if query.name is not None and relative_to(query.name, name.apex) is not None:
                yield from scan(name, exact_owner, {"record", "disabled", "comment"})
            yield
        named: list[ZoneName] = []
        others: list[ZoneName] = []
        for name in names:
            if matches(query.pattern, str(name)):
                results.add(Hit("zone", str(name), str(name)))
                named.append(name)
            else:
                others.append(name)
            yield
        # A zone's own records come before those that point into it, of which a reverse zone has many.
        for name in named + others:
            if "record" not in results.full_kinds:
                yield from scan(name, None, {"record"})
            if "record" in results.full_kinds:  # The other kinds are stored apart, and are quick to read.
                yield from scan(name, annotated_owners, {"disabled", "comment"})
            elif not name.view:
                results.searched["zone"] += 1
            yield

    def _entries(self, caller: Caller, prefix: bytes) -> Iterator[KvEntry]:
        """Yield the entries with a prefix that the caller may read."""
        for readable in _readable_prefixes(caller):
            shorter, longer = sorted((readable, prefix), key=len)
            if longer.startswith(shorter):
                for batch in self._kv.slices(prefix_range(longer), sys.maxsize, sys.maxsize):
                    yield from batch.entries

    def _scan_services(self, caller: Caller, query: _Query, results: _Results) -> _Steps:
        for entry in self._entries(caller, service_key(query.service)) if query.service else ():
            if described := self._describe_instance(entry):
                results.add(described[0], is_exact=True)
            yield
        for entry in self._entries(caller, PREFIX):
            if "service" in results.full_kinds:
                return
            if described := self._describe_instance(entry):
                hit, exact_names = described
                results.searched["service"] += 1
                is_exact = query.text in exact_names
                results.add(hit if is_exact else _match(query.pattern, hit), is_exact=is_exact)
            yield

    def _describe_instance(self, entry: KvEntry) -> tuple[Hit, list[str]] | None:
        """Describe an entry if it is a service instance, and return its ID and each `ADDRESS:PORT` too."""
        instances = read_instances([(entry.key, entry.value)])
        if not instances:
            return None
        [(instance_id, instance)] = instances
        service = entry.key.decode().split("/")[-2]  # The key ends with "<service>/<instance ID>".
        is_checked = instance.owner == CHECK_OWNER and not entry.lease
        state: str = check_result(instance, entry.lease)
        if self._kv.get(entry.key + DRAINED):
            state = "drained"
        elif not is_checked and not self._is_renewed(entry.lease):
            state = "stale"
        details = list(instance.addresses)
        if instance.port:
            details.append(f"port {instance.port}")
        details += instance.tags
        endpoints = [format_address((address, instance.port)) for address in instance.addresses]
        hit = Hit("service", service, f"{service} / {instance_id}", state, " ".join(details))
        return hit, [instance_id, *endpoints]

    def _scan_keys(self, caller: Caller, query: _Query, results: _Results) -> _Steps:
        def add(entry: KvEntry, *, is_exact: bool) -> None:
            if entry.key.startswith(PREFIX) and read_instances([(entry.key, entry.value)]):
                return
            name, value = entry.key.decode(errors="replace"), entry.value.decode(errors="replace")
            results.add(
                _match(query.pattern, Hit("key", quote(entry.key), name, value=value)), is_exact=is_exact
            )
            results.searched["key"] += not is_exact

        first = next(self._entries(caller, query.key), None)
        if first is not None and first.key == query.key:
            add(first, is_exact=True)
        for entry in self._entries(caller, b""):
            if "key" in results.full_kinds:
                return
            add(entry, is_exact=False)
            yield

    def _scan_packets(self, caller: Caller, query: _Query, results: _Results) -> _Steps:
        if not caller.may_read("packets"):
            return
        if query.public_key and (stored := self._packets.get(query.public_key)) and not stored.tombstone:
            for hit in _describe_packet(query.public_key, stored.payload):
                results.add(hit, is_exact=True)
        key = b""
        while "packet" not in results.full_kinds and (found := self._packets.payloads(after=key, limit=1)):
            [(key, payload)] = found
            results.searched["packet"] += 1
            for hit in _describe_packet(key, payload) if key != query.public_key else ():
                results.add(_match(query.pattern, hit))
            yield


async def _run(steps: _Steps, time_ms: int) -> bool:
    """Run a scan without delaying other requests. Return False if it has run out of time."""
    with closing(steps), suppress(TimeoutError):
        async with asyncio.timeout(time_ms / 1_000):
            async for _ in Pace().batches(steps, size=1):
                pass
        return True
    return False


def _describe_record(zone: str, part: UserRRset) -> Hit:
    if part.comments:
        return Hit("comment", zone, part.name, part.type, part.comments[0].content[:_SEARCH_VALUE_CHARS])
    if part.disabled:
        return Hit("disabled", zone, part.name, part.type, part.disabled[0])
    return Hit("record", zone, part.name, part.type, part.data[0])


def _describe_packet(key: bytes, payload: bytes) -> Iterator[Hit]:
    for field in explain(payload, key):
        if "answer" in field.name:
            # A record is formatted as "owner TTL class type data".
            owner, *columns = field.value.split(" ", maxsplit=4)
            type_and_data = columns[2:]  # Skip the TTL and the class.
            yield Hit("packet", encode_key(key), owner, *type_and_data)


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
    max_chars = _SEARCH_VALUE_CHARS
    excerpt = hit.value
    # If the match is far into the value, drop the beginning but keep some context before the match.
    if match and match.start() > max_chars // 2:
        excerpt = "…" + excerpt[match.start() - max_chars // 4 :]
    if len(excerpt) > max_chars:
        excerpt = excerpt[:max_chars] + "…"
    return msgspec.structs.replace(hit, value=excerpt)
