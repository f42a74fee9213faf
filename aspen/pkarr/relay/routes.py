"""The HTTP handlers that publish and resolve signed packets (https://pkarr.org, "Relays").

The pkarr relay serves two paths: `/pkarr/{key}`, which iroh uses, and `/{key}`, which pkarr's own clients
use. On both, the body is a payload: signature ‖ timestamp ‖ DNS message. On the first, a token may precede
the key (see `aspen.pkarr.relay.access`).

A PUT is parsed here and passed to `aspen.pkarr.relay.intake`, which replicates the packet and queues it for
the DHT. On `/{key}`, the response also waits for the result of the DHT publication.

A GET is served from the local replica or, if the `policy` parameter allows it, from the DHT. A packet from
the DHT is verified but not necessarily replicated, and is marked by the `Aspen-Source` header.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from enum import StrEnum
from functools import partial
from typing import Final

from aspen import errors
from aspen.base import limits
from aspen.base.eventual import Eventual, then
from aspen.base.z32 import KEY_CHARS
from aspen.errors import HttpError
from aspen.http.server.errors import problem
from aspen.http.server.exchange import Request
from aspen.http.server.reply import Reply, http_date
from aspen.http.server.request import freshness_headers, has_cached, header_date_s, read_body
from aspen.http.server.routing import AnyHandler, Call, Router
from aspen.operations import UNKNOWN_PATH, pkarr
from aspen.operations.pkarr import RELAY_PAYLOAD, SIGNED_PACKET
from aspen.pkarr.core.krpc import InvalidItem
from aspen.pkarr.core.packet import MESSAGE_START, SignedPacket, parse_key
from aspen.pkarr.dht import DhtPutResult
from aspen.pkarr.dht_choice import supersedes
from aspen.pkarr.dht_network import DhtItem
from aspen.pkarr.relay.access import RelayAccess, split_path
from aspen.pkarr.relay.conditions import AnyPacket, etag
from aspen.pkarr.relay.intake import Intake, PacketNetwork, Put
from aspen.state.packets.overdue import Choice
from aspen.state.packets.table import LmdbPackets, PacketRecord, answer_ttls, cache_ms
from aspen.state.ports import Consistency, Proposer, require_data

# `PUT /{key}` responds within this time, because pkarr's clients time out after two seconds.
DHT_REPORT_MS: int = 1_500  # not `Final`, because tests change it


_KEY_LIKE_CHARS: Final = 40
"""A single path segment is treated as a key if it is at least this long."""
_SOURCE_HEADER: Final = "Aspen-Source"

_Found = tuple[DhtItem, errors.AspenError | None]
"""The DHT's item, and the error of a source that has failed."""
_NOTHING_FOUND: Final[_Found] = (None, None)


class GetPolicy(StrEnum):
    """The values of the `policy` parameter, which selects the sources for a GET."""

    CACHE_ONLY = "CacheOnly"
    CACHE_FIRST = "CacheFirst"
    NETWORK_ONLY = "NetworkOnly"


class Relay:
    def __init__(
        self,
        proposer: Proposer,
        packets: LmdbPackets,
        intake: Intake,
        access: RelayAccess,
        note_refusal: Callable[[Put, str, HttpError], None],
    ) -> None:
        self._access = access
        self._note_refusal = note_refusal
        self._proposer = proposer
        self._packets = packets
        self._intake = intake
        self._policy = intake.policy
        self._network = intake.network
        self._retention = intake.retention

    def add_routes(self, router: Router) -> None:
        router.add({pkarr.PUT: self.put, pkarr.GET: partial(self.get, SIGNED_PACKET)}, {pkarr.KEY: str})
        router.add({pkarr.BARE_PUT: _at_root_path(self.put_and_report)}, {pkarr.KEY: str})
        router.add({pkarr.BARE_GET: _at_root_path(partial(self.get, RELAY_PAYLOAD))}, {pkarr.KEY: str})

    # --- PUT ----------------------------------------------------------------------------------

    def put(self, call: Call, path_untrusted: str) -> Eventual[Reply]:
        return then(self._accept(call, path_untrusted), lambda _: Reply(status=204))

    def _accept(self, call: Call, path_untrusted: str) -> Eventual[SignedPacket]:
        """Submit the request's packet, and return it once it has been replicated."""
        request = call.request
        url_token, key_untrusted = split_path(path_untrusted)
        address = self._policy.addresses.from_request(request)
        put = Put(request, call.trace, address, self._policy.client_for_address(address))
        try:
            put.has_token = self._access.admit_publisher(request, url_token, put.client)
            key = request.verified_key or parse_key(key_untrusted)
            body = read_body(request, limits.PKARR_PAYLOAD_BYTES, code="size")
            stored = then(body, lambda payload_untrusted: self._intake.publish(put, key, payload_untrusted))
        except errors.AspenError as error:
            self._count_error(put, key_untrusted, error)
            raise
        return then(stored, lambda packet: packet, lambda error: self._count_error(put, key_untrusted, error))

    def _count_error(self, put: Put, key_untrusted: str, error: Exception) -> None:
        self._intake.count_error(error)
        if isinstance(error, errors.HttpError):
            self._note_refusal(put, key_untrusted, error)

    def put_and_report(self, call: Call, key_untrusted: str) -> Eventual[Reply]:
        """Handle `PUT /{key}`, and report how many DHT nodes stored the packet, as pkarr's own relay does.

        The count is sent in a header even if it is 0, because pkarr's clients treat a missing header as 1.
        pkarr's relay treats a count of 0 as an error. Aspen doesn't, because the cluster has stored the
        packet and serves it.
        """
        deadline_s = time.monotonic() + DHT_REPORT_MS / 1_000
        stored = self._accept(call, key_untrusted)
        network = self._network
        if network is None or not network.publishes:
            return then(stored, lambda _: _stored_by(0))
        return then(stored, lambda packet: _report_dht_result(network, packet, deadline_s))

    # --- GET ----------------------------------------------------------------------------------

    def get(self, media_type: str, call: Call, path_untrusted: str) -> Eventual[Reply]:
        """Respond with the newest packet from the sources that the request's policy allows."""
        client = self._policy.client_for_request(call.request)
        url_token, key_untrusted = split_path(path_untrusted)
        is_private = self._access.admit_reader(call.request, url_token, client)
        public_key = parse_key(key_untrusted)
        policy = call.query["policy"]
        found: Eventual[_Found]
        if policy == GetPolicy.NETWORK_ONLY:
            found = self._query_all_sources(public_key, client)
        elif policy == GetPolicy.CACHE_FIRST:
            found = self._query_dht_if_needed(public_key, client)
        else:
            found = _NOTHING_FOUND
        reply = then(found, lambda pair: self._serve_newest(call, media_type, public_key, pair[0], pair[1]))
        return then(reply, _make_private) if is_private else reply

    def _serve_newest(
        self,
        call: Call,
        media_type: str,
        public_key: bytes,
        dht_item: DhtItem,
        failure: errors.AspenError | None,
    ) -> Reply:
        require_data(self._proposer)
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

    def _query_dht_if_needed(self, public_key: bytes, client: str | None) -> Eventual[_Found]:
        """Return the DHT's item if it may be the answer. Raises `NetworkError` if that can't be known."""
        network = self._network
        if network is None or not network.performs_lookups:
            return _NOTHING_FOUND
        require_data(self._proposer)
        is_stored = self._intake.if_live(self._packets.get(public_key)) is not None
        choice = network.chooser.choose(public_key, is_stored=is_stored)
        if choice is Choice.REFRESH:
            return then(network.chooser.refresh(public_key), lambda _: _NOTHING_FOUND)
        if choice in (Choice.DHT, Choice.LOOK_UP):
            return then(network.resolve(public_key, client), lambda item: (item, None))
        return _NOTHING_FOUND

    async def _query_all_sources(self, public_key: bytes, client: str | None) -> _Found:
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

    def _serve(self, request: Request, packet: AnyPacket, media_type: str, headers: dict[str, str]) -> Reply:
        tag = etag(packet)
        headers["ETag"] = tag
        modified_us = min(packet.timestamp_us, self._intake.wall_us())
        headers["Last-Modified"] = http_date(modified_us // 1_000_000)
        headers["Cache-Control"] = f"public, max-age={self._cache_seconds(packet, media_type)}"
        headers["Vary"] = "Accept"
        if _is_unmodified(request, tag, modified_us):
            return Reply(status=304, headers=headers)
        headers["Content-Type"] = _media_type(request, media_type)
        return Reply(body=packet.payload, headers=headers)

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


async def _report_dht_result(network: PacketNetwork, packet: SignedPacket, deadline_s: float) -> Reply:
    dht_result = await network.wait_for_result(packet, max(0.0, deadline_s - time.monotonic()))
    if dht_result.is_outdated:
        raise _outdated_error(dht_result)
    return _stored_by(dht_result.node_count)


def _make_private(reply: Reply) -> Reply:
    """Keep a response out of shared caches, which would serve it to strangers or after a revocation."""
    directives = reply.headers.get("Cache-Control", "public")
    reply.headers["Cache-Control"] = directives.replace("public", "private")
    return reply


def _stored_by(dht_nodes: int) -> Reply:
    return Reply(status=204, headers={pkarr.STORED_NODES: str(dht_nodes)})


def _outdated_error(dht_result: DhtPutResult) -> errors.HttpError:
    if dht_result.newer is None:
        return errors.HttpError(409, "older", "the DHT has a more recent item for this key")
    details = {"stored_timestamp_us": dht_result.newer.timestamp_us}
    return errors.HttpError(409, "older", "the DHT has a more recent packet for this key", details=details)


def _not_found(stored: PacketRecord | None, headers: dict[str, str]) -> Reply:
    if stored is not None and stored.tombstone:
        reason = "the packet for this key was unpublished"
        return problem(404, "not_found", reason, headers, timestamp_us=stored.timestamp_us)
    return problem(404, "not_found", "no packet is stored for this key", headers)


def _at_root_path(handler: AnyHandler) -> AnyHandler:
    """Wrap a handler for `/{key}`, so that a path that doesn't resemble a key gets a 404 instead of a 400."""

    def handle(call: Call, path: str) -> object:
        segment = path.removeprefix("/")  # Clients add this slash if the relay's URL has one at its end.
        if "/" in segment or (len(segment) < _KEY_LIKE_CHARS and call.request.method != "PUT"):
            reason = f"{UNKNOWN_PATH} (a pkarr key has {KEY_CHARS} characters)"
            return problem(404, "not_found", reason)
        return handler(call, segment)

    return handle


def _is_unmodified(request: Request, tag: str, modified_us: int) -> bool:
    """Return True if the client already has this packet. An entity tag overrides a date (RFC 9110 §13.2.2).

    HTTP dates have a resolution of one second, and several packets may be published within that second. To be
    safe, a packet counts as unmodified only if its timestamp is no later than the start of the given second.
    """
    if "If-None-Match" in request.headers:
        return has_cached(request, tag)
    since_s = header_date_s(request, "If-Modified-Since")
    return since_s is not None and modified_us <= since_s * 1_000_000


def _media_type(request: Request, default: str) -> str:
    """Return the path's default media type, unless `Accept` lists only the other type."""
    accept = request.headers.get("Accept", "")
    if default in accept:
        return default
    return next((name for name in (SIGNED_PACKET, RELAY_PAYLOAD) if name in accept), default)
