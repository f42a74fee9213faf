"""`GET /v1/search` reads the local replica without an index, until it has enough hits or its time is over."""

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
from aspen.state.kv.reader import LmdbKv, under
from aspen.state.packets.table import LmdbPackets
from aspen.state.ports import Proposer, require_data
from aspen.state.zones.reader import LmdbZones
from aspen.zones.routes.search import ZoneSearch, readable_zones


class Hit(msgspec.Struct, frozen=True):
    """A `zone`, `record`, `service`, `key` or `packet`. It is `within` a zone, a service, a key (which is
    percent-encoded) or a public key. The `type` of a service is `passing`, `failing` or `drained`."""

    kind: str
    within: str
    name: str
    type: str = ""
    value: str = ""


class SearchAnswer(msgspec.Struct, frozen=True):
    """`searched` counts by kind. `stopped` has those of `zones`, `keys` and `packets` that may have more."""

    hits: list[Hit]
    searched: dict[str, int]
    stopped: list[str]


class Search:
    def __init__(
        self, proposer: Proposer, in_zones: ZoneSearch, zones: LmdbZones, kv: LmdbKv, packets: LmdbPackets
    ) -> None:
        self._proposer = proposer
        self._in_zones, self._zones, self._kv, self._packets = in_zones, zones, kv, packets

    async def get(self, call: Call) -> SearchAnswer:
        require_data(self._proposer)
        wanted, most = _expression(call.query.get("q", "").strip().lower()), limits.SEARCH_HITS
        found, timed_out = await self._in_zones.find(call.caller, wanted, most + 1, zones=True, records=True)
        hits = [
            Hit("record", zone, one.name, one.type, one.data[0]) if one else Hit("zone", zone, zone)
            for zone, one in found[:most]
        ]
        searched = {"zone": len(await readable_zones(self._zones, call.caller))}
        stopped = ["zones"] if timed_out or len(found) > most else []
        for part, things in ("keys", self._keys(call.caller)), ("packets", self._published(call.caller)):
            full = len(hits) + most
            with suppress(TimeoutError):
                async with asyncio.timeout(limits.SEARCH_PART_MS / 1_000), self._in_zones.one_at_a_time:
                    async for [(kind, places)] in Pace().batches(things, 1):
                        searched[kind] = searched.get(kind, 0) + 1
                        hits += filter(None, (_matching(wanted, each) for each in places))
                        if len(hits) >= full:
                            break
            stopped += [part] if next(things, None) else []
        return SearchAnswer(hits, searched, stopped)

    def _keys(self, caller: Caller) -> Iterator[tuple[str, list[Hit]]]:
        rights = caller.rights.read + caller.rights.write if isinstance(caller, Access) else ("keys:",)
        given = {each.removeprefix("keys:").encode() for each in rights if each.startswith("keys:")}
        for prefix in sorted(each for each in given if not each.startswith(tuple(given - {each}))):
            parts = self._kv.slices(under(prefix), sys.maxsize, sys.maxsize)
            for key, value in ((entry.key, entry.value) for part in parts for entry in part.entries):
                if not (instances := key.startswith(PREFIX) and read_instances([(key, value)])):
                    name, text = key.decode(errors="replace"), value.decode(errors="replace")
                    yield "key", [Hit("key", quote(key), name, "", text)]
                    continue
                [(instance, one)], service = instances, key.decode().split("/")[-2]
                state = "drained" if self._kv.get(key + DRAINED) else "passing" if one.passing else "failing"
                text = " ".join([*one.addresses, *[f"port {one.port}"] * bool(one.port), *one.tags])
                yield "service", [Hit("service", service, f"{service} / {instance}", state, text)]

    def _published(self, caller: Caller) -> Iterator[tuple[str, list[Hit]]]:
        key = b""
        while caller.may_read("packets") and (following := self._packets.payloads(key, 1)):
            [(key, payload)] = following
            records = [each.value.split(" ", 4) for each in explain(payload, key) if "answer" in each.name]
            yield "packet", [Hit("packet", encode_key(key), owner, *rest[2:]) for owner, *rest in records]


def _expression(text: str) -> re.Pattern[str]:
    """For texts in lower case: with IGNORECASE, a search in one long value can take seconds. An address
    matches only whole, and also the name of its PTR record."""
    if not 1 <= len(text) <= limits.ZONE_SEARCH_CHARS:
        raise InputError(f"a search is for 1 to {limits.ZONE_SEARCH_CHARS} characters")
    with suppress(ValueError):
        address = ipaddress.ip_address(text)
        forms, digit = [text, str(address), address.reverse_pointer], r"\d" if "." in text else r"[\da-f]"
        return re.compile(rf"(?<!{digit})({'|'.join(map(re.escape, forms))})(?!{digit})")
    return re.compile(re.escape(text))


def _matching(wanted: re.Pattern[str], hit: Hit) -> Hit | None:
    if not (match := wanted.search(hit.value.lower())) and not wanted.search(hit.name.lower()):
        return None
    most = limits.SEARCH_VALUE_CHARS
    rest = "…" + hit.value[match.start() - most // 4 :] if match and match.start() > most // 2 else hit.value
    return msgspec.structs.replace(hit, value=rest if len(rest) <= most else rest[:most] + "…")
