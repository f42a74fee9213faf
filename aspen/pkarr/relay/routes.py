"""The pkarr relay: publishing and resolving signed packets over HTTP (https://pkarr.org, "Relays").

A PUT is read here, and then taken by `aspen.pkarr.relay.intake`, which replicates the packet and queues it
for the DHT. At `/{key}`, the answer also waits for the DHT's result.

`Relay.get` answers from the local replica and, if the client's `policy` allows it, from the DHT. A packet
from there is verified but not replicated, and `Aspen-Source` says so. `NetworkOnly` asks both the DHT and the
cluster.

Two forms of the path are served: `/pkarr/{key}`, which iroh uses, and pkarr's own `/{key}`. Bodies are
payloads: signature ‖ timestamp ‖ DNS message.
"""

from __future__ import annotations

import asyncio
import time
from enum import StrEnum
from functools import partial
from typing import Final
from wsgiref.handlers import format_date_time

from aiohttp import web

from aspen import errors, limits
from aspen.base.z32 import KEY_CHARS
from aspen.http.server.errors import problem
from aspen.http.server.put_fast_path import UsualPut
from aspen.http.server.request import freshness_headers, read_body
from aspen.http.server.routing import Answer, Call, Handler, Router
from aspen.http.server.service import Request
from aspen.operations import pkarr
from aspen.operations.pkarr import RELAY_PAYLOAD, SIGNED_PACKET
from aspen.pkarr.core.krpc import InvalidItem
from aspen.pkarr.core.packet import MESSAGE_START, SignedPacket, order, parse_key
from aspen.pkarr.dht import Stored
from aspen.pkarr.dht_network import Found
from aspen.pkarr.relay.conditions import NO_CONDITIONS, Conditions, Validated, etag
from aspen.pkarr.relay.intake import Intake, Put
from aspen.state.packets.table import LmdbPackets, PacketRecord, answer_ttls, cache_ms
from aspen.state.ports import Consistency, Proposer, require_data
from aspen.telemetry.tracing import CURRENT, Trace

_KEY_LIKE_CHARS: Final = 40
"""A path of one segment is taken for a key if it is at least this long."""
_SOURCE: Final = "Aspen-Source"


class GetPolicy(StrEnum):
    """Where a GET looks."""

    CACHE_ONLY = "CacheOnly"
    CACHE_FIRST = "CacheFirst"
    NETWORK_ONLY = "NetworkOnly"


class Relay:
    def __init__(self, proposer: Proposer, packets: LmdbPackets, intake: Intake) -> None:
        self._proposer = proposer
        self._packets = packets
        self._intake = intake
        self._policy, self._network, self._life = intake.policy, intake.network, intake.life

    def add_routes(self, router: Router) -> None:
        router.take_usual_put = self.take_usual_put
        router.add({pkarr.PUT: self.put, pkarr.GET: partial(self.get, SIGNED_PACKET)})
        router.add({pkarr.BARE_PUT: _bare(self.put_and_report)})
        router.add({pkarr.BARE_GET: _bare(partial(self.get, RELAY_PAYLOAD))})

    # --- PUT ----------------------------------------------------------------------------------

    async def put(self, call: Call, key_untrusted: str) -> web.StreamResponse:
        await self._accept(call, key_untrusted)
        return web.Response(status=204)

    async def _accept(self, call: Call, key_untrusted: str) -> SignedPacket:
        """Returns the request's packet once it is replicated."""
        request, trace = call.request, CURRENT.get()
        assert trace is not None
        address = self._policy.addresses.of(request)
        client = self._policy.client_at(address)
        try:
            self._policy.limit_puts(client)
            key = parse_key(key_untrusted)
            payload_untrusted = await read_body(request, limits.PKARR_PAYLOAD_BYTES, code="size")
        except errors.AspenError as error:
            self._intake.count(error)
            raise
        ended: asyncio.Future[Exception | None] = asyncio.get_running_loop().create_future()

        def answer(error: Exception | None) -> None:
            if not ended.cancelled():
                ended.set_result(error)

        self._intake.take(Put(key, payload_untrusted, address, client, Conditions.of(request), trace, answer))
        if (failure := await ended) is not None:
            raise failure
        return SignedPacket.verified(key, payload_untrusted)

    def take_usual_put(self, put: UsualPut, host: str, trace: Trace, answer: Answer) -> bool:
        """As `put`, for a request that needs no handler. Returns false if it does."""
        path, _, key_untrusted = put.path.rpartition("/")
        reports = self._network is not None and self._network.publishes
        if (path != "/pkarr" and (path or reports)) or len(put.body_untrusted) > limits.PKARR_PAYLOAD_BYTES:
            return False
        try:
            key = parse_key(key_untrusted)
        except errors.PacketError:
            return False
        address = self._policy.addresses.behind(host, put.headers)
        client = self._policy.client_at(address)
        try:
            self._policy.limit_puts(client)
        except errors.HttpError as error:
            self._intake.count(error)
            asyncio.get_running_loop().call_soon(answer, error)
        else:
            self._intake.take(Put(key, put.body_untrusted, address, client, NO_CONDITIONS, trace, answer))
        return True

    async def put_and_report(self, call: Call, key_untrusted: str) -> web.StreamResponse:
        """Answer as a pkarr relay does, with the DHT's result.

        A count of 0 is stated too, because pkarr's clients read a missing header as 1. It is no error, as it
        is for a pkarr relay: the packet is durable, and the cluster serves it.
        """
        deadline_s = time.monotonic() + limits.DHT_REPORT_MS / 1_000
        packet = await self._accept(call, key_untrusted)
        nodes = 0
        if self._network is not None and self._network.publishes:
            stored = await self._network.report(packet, max(0.0, deadline_s - time.monotonic()))
            if stored.is_outdated:
                raise _outdated(stored)
            nodes = stored.nodes
        return web.Response(status=204, headers={pkarr.STORED_NODES: str(nodes)})

    # --- GET ----------------------------------------------------------------------------------

    async def get(self, media_type: str, call: Call, key_untrusted: str) -> web.StreamResponse:
        """Answer with the most recent packet that the client's policy lets us find."""
        client = self._policy.client_of(call.request)
        self._policy.limit_gets(client)
        public_key = parse_key(key_untrusted)
        policy = call.query["policy"]
        found: Found = None
        failure: errors.AspenError | None = None
        if policy == GetPolicy.NETWORK_ONLY:
            found, failure = await self._ask_all(public_key, client)
        require_data(self._proposer)
        headers = freshness_headers(self._proposer)
        stored = self._packets.get(public_key)
        live = self._intake.live(stored)
        if policy == GetPolicy.CACHE_FIRST and self._network is not None and self._network.asks:
            if live is None:
                found = await self._network.resolve(public_key, client)
            else:
                self._network.served(public_key)
        # A packet that was unpublished here must not return from the DHT.
        known = live if stored is None or not stored.tombstone else stored
        if isinstance(found, InvalidItem) and (known is None or found.sequence > known.timestamp_us):
            headers[pkarr.INVALID_ITEM_SEQUENCE] = str(found.sequence)
            return problem(404, "not_found", "the DHT's most recent item is not a valid packet", headers)
        if isinstance(found, SignedPacket) and (known is None or order(found.payload) > known.order):
            headers[_SOURCE] = "network"
            return self._serve(call.request, found, media_type, headers)
        if live is not None:
            headers[_SOURCE] = "replica"
            return self._serve(call.request, live, media_type, headers)
        if failure is not None:
            raise failure  # the source that failed may have a packet
        return _not_found(stored, headers)

    async def _ask_all(self, public_key: bytes, client: str | None) -> tuple[Found, errors.AspenError | None]:
        """Wait until the replica is up to date, and ask the DHT if that is switched on. Returns its item,
        and the error if one of the two failed; raises `ProposalError` or `NetworkError` if both did."""
        failure: errors.AspenError | None = None
        try:
            await self._proposer.barrier(Consistency.CONSISTENT)
        except errors.ProposalError as error:
            failure = error
        if self._network is None or not self._network.asks:
            if failure is not None:
                raise failure
            return None, None
        try:
            return await self._network.resolve(public_key, client, anew=True), failure
        except errors.NetworkError as error:
            if failure is not None:
                raise
            return None, error

    def _serve(
        self, request: Request, found: Validated, media_type: str, headers: dict[str, str]
    ) -> web.StreamResponse:
        headers["ETag"] = tag = etag(found)
        modified_us = min(found.timestamp_us, self._intake.wall_us())
        headers["Last-Modified"] = format_date_time(modified_us // 1_000_000)
        headers["Cache-Control"] = f"public, max-age={self._cache_seconds(found, media_type)}"
        headers["Vary"] = "Accept"
        if _unmodified(request, tag, modified_us):
            return web.Response(status=304, headers=headers)
        headers["Content-Type"] = _media_type(request, media_type)
        return web.Response(body=found.payload, headers=headers)

    def _cache_seconds(self, found: Validated, media_type: str) -> int:
        """How long the answer may be cached: for the lowest TTL, or with strict TTLs for the rest of it. At
        `/{key}` there is a minimum, as in the pkarr relay."""
        message, is_strict = found.payload[MESSAGE_START:], self._life.strict_ttl
        if media_type == RELAY_PAYLOAD and not is_strict:
            return cache_ms(message) // 1_000
        if not isinstance(found, PacketRecord):
            return 0  # this node may have kept it for its TTL already
        left_ms = min(1_000 * min(answer_ttls(message), default=0), limits.PKARR_CACHE_MAX_MS)
        if is_strict:
            left_ms -= self._intake.wall_us() // 1_000 - found.received_at_ms
        return max(0, left_ms) // 1_000


def _outdated(stored: Stored) -> errors.HttpError:
    if stored.newer is None:
        return errors.HttpError(409, "older", "the DHT has a more recent item under this key")
    details = {"stored_timestamp_us": stored.newer.timestamp_us}
    return errors.HttpError(409, "older", "the DHT has a more recent packet under this key", details=details)


def _not_found(stored: PacketRecord | None, headers: dict[str, str]) -> web.Response:
    if stored is not None and stored.tombstone:
        reason = "the packet under this key was unpublished"
        return problem(404, "not_found", reason, headers, timestamp_us=stored.timestamp_us)
    return problem(404, "not_found", "there is no packet under this key", headers)


def _bare(handler: Handler) -> Handler:
    """A handler for `/{key}`. There, what doesn't look like a key is an unknown path, not a bad key."""

    async def handle(call: Call, segment: str) -> object:
        if "/" in segment or (len(segment) < _KEY_LIKE_CHARS and call.request.method != "PUT"):
            reason = f"there is nothing at this path (a key has {KEY_CHARS} characters)"
            return problem(404, "not_found", reason)
        return await handler(call, segment)

    return handle


def _unmodified(request: Request, tag: str, modified_us: int) -> bool:
    """Whether the client has this packet (RFC 9110 §13.2.2: an entity tag has precedence over a date).

    Dates have whole seconds, and several packets may belong to one second. So a date only counts for a packet
    from the very start of its second.
    """
    if "If-None-Match" in request.headers:
        given = request.if_none_match or ()
        return any(each.value in (tag.strip('"'), "*") for each in given)
    since = request.if_modified_since
    return since is not None and modified_us <= int(since.timestamp()) * 1_000_000


def _media_type(request: Request, default: str) -> str:
    """The path's media type, unless `Accept` names only the other one."""
    accept = request.headers.get("Accept", "")
    if default in accept:
        return default
    return next((name for name in (SIGNED_PACKET, RELAY_PAYLOAD) if name in accept), default)
