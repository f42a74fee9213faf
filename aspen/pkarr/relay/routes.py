"""The HTTP handlers that publish and resolve signed packets (https://pkarr.org, "Relays").

The pkarr relay serves two paths: `/pkarr/{key}`, which iroh uses, and `/{key}`, which pkarr's own clients
use. On both, the body is a payload: signature ‖ timestamp ‖ DNS message.

A PUT is parsed here and passed to `aspen.pkarr.relay.intake`, which replicates the packet and queues it for
the DHT. On `/{key}`, the response also waits for the result of the DHT publication.

A GET is served from the local replica or, if the `policy` parameter allows it, from the DHT. A packet from
the DHT is verified but not necessarily replicated, and is marked by the `Aspen-Source` header.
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
from aspen.http.server.put_fast_path import FastPut
from aspen.http.server.request import freshness_headers, read_body
from aspen.http.server.routing import Call, FastPutCallback, Handler, Router
from aspen.http.server.service import Request
from aspen.operations import UNKNOWN_PATH, pkarr
from aspen.operations.pkarr import RELAY_PAYLOAD, SIGNED_PACKET
from aspen.pkarr.core.krpc import InvalidItem
from aspen.pkarr.core.packet import MESSAGE_START, SignedPacket, parse_key
from aspen.pkarr.dht import DhtPutResult
from aspen.pkarr.dht_choice import supersedes
from aspen.pkarr.dht_network import DhtItem
from aspen.pkarr.relay.conditions import NO_CONDITIONS, AnyPacket, Conditions, etag
from aspen.pkarr.relay.intake import Intake, Put
from aspen.state.packets.overdue import Choice
from aspen.state.packets.table import LmdbPackets, PacketRecord, answer_ttls, cache_ms
from aspen.state.ports import Consistency, Proposer, require_data
from aspen.telemetry.tracing import CURRENT, Trace

_KEY_LIKE_CHARS: Final = 40
"""A single path segment is treated as a key if it is at least this long."""
_SOURCE_HEADER: Final = "Aspen-Source"


class GetPolicy(StrEnum):
    """The values of the `policy` parameter, which selects the sources for a GET."""

    CACHE_ONLY = "CacheOnly"
    CACHE_FIRST = "CacheFirst"
    NETWORK_ONLY = "NetworkOnly"


class Relay:
    def __init__(self, proposer: Proposer, packets: LmdbPackets, intake: Intake) -> None:
        self._proposer = proposer
        self._packets = packets
        self._intake = intake
        self._policy = intake.policy
        self._network = intake.network
        self._retention = intake.retention

    def add_routes(self, router: Router) -> None:
        router.try_fast_put = self.try_fast_put
        router.add({pkarr.PUT: self.put, pkarr.GET: partial(self.get, SIGNED_PACKET)})
        router.add({pkarr.BARE_PUT: _at_root_path(self.put_and_report)})
        router.add({pkarr.BARE_GET: _at_root_path(partial(self.get, RELAY_PAYLOAD))})

    # --- PUT ----------------------------------------------------------------------------------

    async def put(self, call: Call, key_untrusted: str) -> web.StreamResponse:
        await self._accept(call, key_untrusted)
        return web.Response(status=204)

    async def _accept(self, call: Call, key_untrusted: str) -> SignedPacket:
        """Submit the request's packet, and return it once it has been replicated."""
        request = call.request
        trace = CURRENT.get()
        assert trace is not None
        address = self._policy.addresses.from_request(request)
        client = self._policy.client_for_address(address)
        try:
            self._policy.limit_puts(client)
            key = parse_key(key_untrusted)
            payload_untrusted = await read_body(request, limits.PKARR_PAYLOAD_BYTES, code="size")
        except errors.AspenError as error:
            self._intake.count_error(error)
            raise
        outcome: asyncio.Future[Exception | None] = asyncio.get_running_loop().create_future()

        def respond(error: Exception | None) -> None:
            if not outcome.cancelled():
                outcome.set_result(error)

        self._intake.submit(
            Put(key, payload_untrusted, address, client, Conditions.from_request(request), trace, respond)
        )
        if (failure := await outcome) is not None:
            raise failure
        return SignedPacket.verified(key, payload_untrusted)

    def try_fast_put(self, put: FastPut, host: str, trace: Trace, respond: FastPutCallback) -> bool:
        """Handle a PUT on the fast path. Return False if the request needs the regular handler."""
        path, _, key_untrusted = put.path.rpartition("/")
        waits_for_dht = self._network is not None and self._network.publishes
        is_fast_path = path == "/pkarr" or (path == "" and not waits_for_dht)  # `/pkarr/{key}` or `/{key}`
        if not is_fast_path or len(put.body_untrusted) > limits.PKARR_PAYLOAD_BYTES:
            return False
        try:
            key = put.verified_key or parse_key(key_untrusted)
        except errors.PacketError:
            return False
        address = self._policy.addresses.from_headers(host, put.headers)
        client = self._policy.client_for_address(address)
        try:
            self._policy.limit_puts(client)
        except errors.HttpError as error:
            self._intake.count_error(error)
            asyncio.get_running_loop().call_soon(respond, error)
        else:
            self._intake.submit(
                Put(
                    key,
                    put.body_untrusted,
                    address,
                    client,
                    NO_CONDITIONS,
                    trace,
                    respond,
                    is_verified=put.verified_key is not None,
                    expects_more=put.expects_more,
                )
            )
        return True

    async def put_and_report(self, call: Call, key_untrusted: str) -> web.StreamResponse:
        """Handle `PUT /{key}`, and report how many DHT nodes stored the packet, as pkarr's own relay does.

        The count is sent in a header even if it is 0, because pkarr's clients treat a missing header as 1.
        pkarr's relay treats a count of 0 as an error. Aspen doesn't, because the cluster has stored the
        packet and serves it.
        """
        deadline_s = time.monotonic() + limits.DHT_REPORT_MS / 1_000
        packet = await self._accept(call, key_untrusted)
        nodes = 0
        if self._network is not None and self._network.publishes:
            dht_result = await self._network.wait_for_result(packet, max(0.0, deadline_s - time.monotonic()))
            if dht_result.is_outdated:
                raise _outdated_error(dht_result)
            nodes = dht_result.node_count
        return web.Response(status=204, headers={pkarr.STORED_NODES: str(nodes)})

    # --- GET ----------------------------------------------------------------------------------

    async def get(self, media_type: str, call: Call, key_untrusted: str) -> web.StreamResponse:
        """Respond with the newest packet from the sources that the request's policy allows."""
        client = self._policy.client_for_request(call.request)
        self._policy.limit_gets(client)
        public_key = parse_key(key_untrusted)
        policy = call.query["policy"]
        dht_item: DhtItem = None
        failure: errors.AspenError | None = None
        if policy == GetPolicy.NETWORK_ONLY:
            dht_item, failure = await self._query_all_sources(public_key, client)
        require_data(self._proposer)
        if policy == GetPolicy.CACHE_FIRST:
            dht_item = await self._query_dht_if_needed(public_key, client)
        headers = freshness_headers(self._proposer)
        stored = self._packets.get(public_key)
        live = self._intake.if_live(stored)
        # The DHT's item must be newer than a tombstone too, or it would resurrect an unpublished packet.
        local = stored if stored is not None and stored.tombstone else live
        if isinstance(dht_item, InvalidItem) and supersedes(dht_item, local):
            headers[pkarr.INVALID_ITEM_SEQUENCE] = str(dht_item.sequence)
            return problem(404, "not_found", "the DHT's most recent item is not a valid packet", headers)
        if isinstance(dht_item, SignedPacket) and supersedes(dht_item, local):
            headers[_SOURCE_HEADER] = "network"
            return self._serve(call.request, dht_item, media_type, headers)
        if live is not None:
            headers[_SOURCE_HEADER] = "replica"
            return self._serve(call.request, live, media_type, headers)
        if failure is not None:
            raise failure  # A 404 would be wrong, because the source that failed may have a packet.
        return _not_found(stored, headers)

    async def _query_dht_if_needed(self, public_key: bytes, client: str | None) -> DhtItem:
        """Return the DHT's item if it may be the answer. Raises `NetworkError` if that can't be known."""
        network = self._network
        if network is None or not network.performs_lookups:
            return None
        is_stored = self._intake.if_live(self._packets.get(public_key)) is not None
        choice = network.chooser.choose(public_key, is_stored=is_stored)
        if choice is Choice.REFRESH:
            await network.chooser.refresh(public_key)
        return await network.resolve(public_key, client) if choice in (Choice.DHT, Choice.LOOK_UP) else None

    async def _query_all_sources(
        self, public_key: bytes, client: str | None
    ) -> tuple[DhtItem, errors.AspenError | None]:
        """Wait until the replica is up to date, and query the DHT if lookups are enabled.

        Return the DHT's item and, if one of the two steps failed, its error. Raises `ProposalError` or
        `NetworkError` if all sources failed.
        """
        failure: errors.AspenError | None = None
        try:
            await self._proposer.barrier(Consistency.CONSISTENT)
        except errors.ProposalError as error:
            failure = error
        if self._network is None or not self._network.performs_lookups:
            if failure is not None:
                raise failure
            return None, None
        try:
            return await self._network.resolve(public_key, client, bypass_cache=True), failure
        except errors.NetworkError as error:
            if failure is not None:
                raise
            return None, error

    def _serve(
        self, request: Request, packet: AnyPacket, media_type: str, headers: dict[str, str]
    ) -> web.StreamResponse:
        tag = etag(packet)
        headers["ETag"] = tag
        modified_us = min(packet.timestamp_us, self._intake.wall_us())
        headers["Last-Modified"] = format_date_time(modified_us // 1_000_000)
        headers["Cache-Control"] = f"public, max-age={self._cache_seconds(packet, media_type)}"
        headers["Vary"] = "Accept"
        if _is_unmodified(request, tag, modified_us):
            return web.Response(status=304, headers=headers)
        headers["Content-Type"] = _media_type(request, media_type)
        return web.Response(body=packet.payload, headers=headers)

    def _cache_seconds(self, packet: AnyPacket, media_type: str) -> int:
        """Return the `max-age` of a response.

        This is the packet's lowest TTL. With the `strict_ttl` setting, it is only the remainder of that TTL.
        Without `strict_ttl`, the path `/{key}` enforces a minimum `max-age`, as pkarr's own relay does.
        """
        message = packet.payload[MESSAGE_START:]
        is_strict = self._retention.strict_ttl
        if media_type == RELAY_PAYLOAD and not is_strict:
            return cache_ms(message) // 1_000
        if not isinstance(packet, PacketRecord):
            return 0  # The packet may already have spent its whole TTL in this node's DHT cache.
        remaining_ms = min(1_000 * min(answer_ttls(message), default=0), limits.PKARR_CACHE_MAX_MS)
        if is_strict:
            remaining_ms -= self._intake.wall_us() // 1_000 - packet.received_at_ms
        return max(0, remaining_ms) // 1_000


def _outdated_error(dht_result: DhtPutResult) -> errors.HttpError:
    if dht_result.newer is None:
        return errors.HttpError(409, "older", "the DHT has a more recent item for this key")
    details = {"stored_timestamp_us": dht_result.newer.timestamp_us}
    return errors.HttpError(409, "older", "the DHT has a more recent packet for this key", details=details)


def _not_found(stored: PacketRecord | None, headers: dict[str, str]) -> web.Response:
    if stored is not None and stored.tombstone:
        reason = "the packet for this key was unpublished"
        return problem(404, "not_found", reason, headers, timestamp_us=stored.timestamp_us)
    return problem(404, "not_found", "no packet is stored for this key", headers)


def _at_root_path(handler: Handler) -> Handler:
    """Wrap a handler for `/{key}`, so that a path that doesn't resemble a key gets a 404 instead of a 400."""

    async def handle(call: Call, segment: str) -> object:
        if "/" in segment or (len(segment) < _KEY_LIKE_CHARS and call.request.method != "PUT"):
            reason = f"{UNKNOWN_PATH} (a pkarr key has {KEY_CHARS} characters)"
            return problem(404, "not_found", reason)
        return await handler(call, segment)

    return handle


def _is_unmodified(request: Request, tag: str, modified_us: int) -> bool:
    """Return True if the client already has this packet. An entity tag overrides a date (RFC 9110 §13.2.2).

    HTTP dates have a resolution of one second, and several packets may be published within that second. To be
    safe, a packet counts as unmodified only if its timestamp is no later than the start of the given second.
    """
    if "If-None-Match" in request.headers:
        client_tags = request.if_none_match or ()
        return any(client_tag.value in (tag.strip('"'), "*") for client_tag in client_tags)
    since = request.if_modified_since
    return since is not None and modified_us <= int(since.timestamp()) * 1_000_000


def _media_type(request: Request, default: str) -> str:
    """Return the path's default media type, unless `Accept` lists only the other type."""
    accept = request.headers.get("Accept", "")
    if default in accept:
        return default
    return next((name for name in (SIGNED_PACKET, RELAY_PAYLOAD) if name in accept), default)
