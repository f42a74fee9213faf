"""The pkarr relay: publishing and resolving signed packets over HTTP (https://pkarr.org, "Relays").

`Relay.put` takes a packet in six steps. The local replica only decides what is certain: a packet older than
the replica's is refused, and one that the replica already has needs no log entry. All other decisions are
made when the command is applied, on all members alike.

`Relay.get` answers from the local replica and, if the client's `policy` allows it, from the DHT. A packet
from there is verified but not replicated, and `Aspen-Source` says so. `NetworkOnly` asks both the DHT and the
cluster.

Two forms of the path are served: `/pkarr/{key}`, which iroh uses, and pkarr's own `/{key}`. Bodies are
payloads: signature ‖ timestamp ‖ DNS message.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from email.utils import formatdate
from enum import Enum, StrEnum, auto
from functools import partial
from typing import Final, Protocol

from aiohttp import web

from aspen import errors, limits
from aspen.histogram import Histogram
from aspen.http.server.errors import problem
from aspen.http.server.request import freshness_headers, read_body
from aspen.http.server.routing import Call, Handler, Router
from aspen.http.server.service import Request
from aspen.operations import pkarr
from aspen.operations.pkarr import RELAY_PAYLOAD, SIGNED_PACKET
from aspen.pkarr.core.packet import MESSAGE_START, SIGNATURE_BYTES, SignedPacket, order, parse_key
from aspen.pkarr.relay.conditions import Conditions, Validated, etag
from aspen.pkarr.relay.publish_policy import PublishPolicy
from aspen.pkarr.relay.verifier import Verifier
from aspen.state.commands import Rejected
from aspen.state.packets.commands import PacketOutcome, PacketPut, PacketReplace, PacketResult
from aspen.state.packets.table import LmdbPackets, PacketLife, PacketRecord, answer_ttls, cache_ms
from aspen.state.ports import Consistency, Proposer
from aspen.tracing import CURRENT
from aspen.z32 import KEY_CHARS

_KEY_LIKE_CHARS: Final = 40
"""A path of one segment is taken for a key if it is at least this long."""
_SOURCE: Final = "Aspen-Source"


class PacketNetwork(Protocol):
    """The DHT, as far as the relay uses it."""

    @property
    def asks(self) -> bool:
        """Whether packets are looked up there."""
        ...

    @property
    def publishes(self) -> bool:
        """Whether packets are published there."""
        ...

    async def resolve(
        self, public_key: bytes, client: str | None = None, *, anew: bool = False
    ) -> SignedPacket | None:
        """The most recent packet found, verified; None if there is none.

        The result may come from a cache unless `anew`. Raises `NetworkError` if there are too many lookups,
        in all or for the client, or if no node answers.
        """
        ...

    def served(self, public_key: bytes) -> None:
        """The replica's packet was served. Once its TTL has passed, look for a more recent one."""
        ...

    async def publish(self, packet: SignedPacket) -> None:
        """Queue a packet for publication. It is dropped if a more recent one follows or the queue is full."""
        ...

    async def stored_nodes(self, public_key: bytes) -> int | None:
        """How many nodes have stored the key's last packet; None if that isn't known within a moment."""
        ...


class GetPolicy(StrEnum):
    """Where a GET looks."""

    CACHE_ONLY = "CacheOnly"
    CACHE_FIRST = "CacheFirst"
    NETWORK_ONLY = "NetworkOnly"


class Age(Enum):
    """A packet compared with the one that the replica has under its key."""

    NEWER = auto()
    SIGNED_AGAIN = auto()
    """Newer, but its records are the same."""
    KNOWN = auto()
    """The same packet, published so recently that its lifetime needs no renewal."""
    OLDER = auto()


class Relay:
    def __init__(
        self,
        proposer: Proposer,
        packets: LmdbPackets,
        policy: PublishPolicy,
        network: PacketNetwork | None,
        *,
        life: PacketLife,
        future_ms: int,
    ) -> None:
        """`future_ms`: how far a timestamp may be ahead of this node's clock."""
        self._proposer = proposer
        self._packets = packets
        self._policy = policy
        self._network = network
        self._life = life
        self._future_ms = future_ms
        self._repeat_delay = RepeatDelay()
        self._verifier = Verifier()
        self.stages = {name: Histogram() for name in ("receive", "verify", "replicate")}
        """Of PUTs: until the body has arrived; its checks; until it is on a majority's disks and applied."""
        self.outcomes: Counter[str] = Counter()
        """Of PUTs: `stored`, `known` (this packet was stored already), or the code of an error."""

    def close(self) -> None:
        self._verifier.close()

    def add_routes(self, router: Router) -> None:
        router.add({pkarr.PUT: self.put, pkarr.GET: partial(self.get, SIGNED_PACKET)})
        router.add({pkarr.BARE_PUT: _bare(self.put_and_report)})
        router.add({pkarr.BARE_GET: _bare(partial(self.get, RELAY_PAYLOAD))})

    # --- PUT ----------------------------------------------------------------------------------

    async def put(self, call: Call, key_untrusted: str) -> web.StreamResponse:
        client = self._policy.client_of(call.request)
        try:
            self._policy.limit_puts(client)
            outcome = await self._publish(call.request, key_untrusted, client)
        except errors.AspenError as error:
            self.outcomes[getattr(error, "code", "failed")] += 1
            raise
        self.outcomes[outcome] += 1
        return web.Response(status=204)

    async def put_and_report(self, call: Call, key_untrusted: str) -> web.StreamResponse:
        """As a pkarr relay answers, whose clients look at the number of nodes."""
        response = await self.put(call, key_untrusted)
        nodes = None if self._network is None else await self._network.stored_nodes(parse_key(key_untrusted))
        if nodes is not None:
            response.headers["Pkarr-Dht-Stored-Nodes"] = str(nodes)
        return response

    async def _publish(self, request: Request, key_untrusted: str, client: str | None) -> str:
        """Returns the outcome if the packet is replicated; raises the `AspenError` to answer with if not."""
        # 1. Read the body.
        public_key = parse_key(key_untrusted)
        began_s = time.monotonic()
        payload_untrusted = await read_body(request, limits.PKARR_PAYLOAD_BYTES, code="size")
        received_s = self._ended("receive", began_s)
        if (trace := CURRENT.get()) is not None:
            trace.received_s = received_s

        # 2. Check its size, signature, DNS message and timestamp.
        packet = await self._verifier.verify(public_key, payload_untrusted)
        verified_s = self._ended("verify", received_s)
        if trace is not None:
            trace.verified_s = verified_s
        now_us = _wall_us()
        self._check_future(packet, now_us)

        # 3. Compare it with the replica. If the client names the packet to be replaced, the cluster decides.
        conditions = Conditions.of(request)
        stored = self._packets.get(public_key)
        age = Age.NEWER if stored is None else self._age(packet, stored, now_us // 1_000)
        is_refused = age is Age.OLDER and not conditions.name_packets

        # 4. Ask whether it may be published. What needs no write doesn't count against rate limits.
        writer = None if is_refused or age is Age.KNOWN else client
        self._policy.check(public_key, adds_key=stored is None, writer=writer)
        if stored is not None and is_refused:
            raise _older(stored.timestamp_us)
        if age is Age.KNOWN:
            return "known"

        # 5. Replicate it. The proposer makes one command of the packets that come together.
        if age is Age.SIGNED_AGAIN:
            await asyncio.sleep(self._repeat_delay.next_ms(now_us // 1_000) / 1_000)
        began_s = time.monotonic()
        await self._replicate(packet, conditions)
        self._ended("replicate", began_s)

        # 6. Publish it in the DHT too. The leader regularly republishes what has been there before.
        if self._network is not None and age is not Age.SIGNED_AGAIN:
            await self._network.publish(packet)
        return "stored"

    def _ended(self, stage: str, began_s: float) -> float:
        """Note the duration of a stage. Returns the time."""
        now_s = time.monotonic()
        self.stages[stage].note(now_s - began_s)
        return now_s

    def _check_future(self, packet: SignedPacket, now_us: int) -> None:
        ahead_us = packet.timestamp_us - now_us
        if ahead_us > self._future_ms * 1_000:
            raise errors.PacketError(
                "timestamp",
                f"the packet's timestamp is {ahead_us // 1_000_000} seconds ahead of this node's clock; "
                f"at most {self._future_ms // 1_000} are accepted",
            )

    def _age(self, packet: SignedPacket, stored: PacketRecord, now_ms: int) -> Age:
        new, old = order(packet.payload), stored.order
        if new < old:
            return Age.OLDER
        if new == old and now_ms - stored.received_at_ms < self._life.renew_ms(stored):
            return Age.KNOWN
        has_same_records = not stored.tombstone and stored.payload[MESSAGE_START:] == packet.message
        return Age.SIGNED_AGAIN if has_same_records else Age.NEWER

    async def _replicate(self, packet: SignedPacket, conditions: Conditions) -> None:
        """Raises `HttpError` 409 if a more recent packet is stored, 412 if a condition doesn't hold."""
        key, payload = packet.public_key, packet.payload
        if not conditions.name_packets:
            result = await self._propose(PacketPut(key, payload, conditions.unless_after_us))
            if result.outcome is PacketOutcome.MODIFIED:
                reason = "a packet later than If-Unmodified-Since is stored under this key"
                raise _modified(reason, result.timestamp_us)
            return
        # The conditions are checked against this replica, and the command names the packet found there. If
        # another one is stored when the command is applied, they are checked again.
        is_current = False
        while True:
            stored = self._packets.get(key)
            stored_us = 0 if stored is None else stored.timestamp_us
            # If this packet is already stored, it was published before, and its conditions held then.
            if stored is None or order(payload) != stored.order:
                reason = conditions.failure(stored, self._live(stored) is not None)
                if reason and not is_current:
                    await self._proposer.barrier(Consistency.CONSISTENT)
                    is_current = True
                    continue
                if reason:
                    raise _modified(reason, stored_us)
                if stored is not None and order(payload) < stored.order:
                    raise _older(stored_us)
            replaced = b"" if stored is None else stored.payload[:SIGNATURE_BYTES]
            try:
                result = await self._propose(PacketReplace(key, payload, replaced))
            except errors.LevelTooLow:
                # Older members compare timestamps only, which nearly always gives the same result.
                result = await self._propose(PacketPut(key, payload, stored_us))
            if result.outcome is not PacketOutcome.MODIFIED:
                return
            is_current = True  # this replica has applied the command

    async def _propose(self, command: PacketPut | PacketReplace) -> PacketResult:
        """The command's result, unless it is an error."""
        result = await self._proposer.propose(command)
        if isinstance(result, Rejected):
            raise errors.HttpError(400, "rejected", result.reason)
        if not isinstance(result, PacketResult):
            raise errors.InvariantViolation("the result is that of another command")
        if result.outcome is PacketOutcome.OLDER:
            raise _older(result.timestamp_us)
        return result

    # --- packets from the DHT -----------------------------------------------------------------

    async def take_found(self, packet: SignedPacket) -> None:
        """Replicate a packet from the DHT under the rules of a PUT.

        Raises `AspenError` if they refuse it, or if it can't be proposed now.
        """
        self._check_future(packet, _wall_us())
        stored = self._packets.get(packet.public_key)
        self._policy.check(packet.public_key, adds_key=stored is None)
        if stored is None or order(packet.payload) > stored.order:
            await self._proposer.propose(PacketPut(packet.public_key, packet.payload))

    def admits(self, public_key: bytes) -> bool:
        """Whether a key may publish. If not, its packets aren't fetched from the DHT either."""
        try:
            self._policy.check(public_key)
        except errors.HttpError:
            return False
        return True

    # --- GET ----------------------------------------------------------------------------------

    async def get(self, media_type: str, call: Call, key_untrusted: str) -> web.StreamResponse:
        """Answer with the most recent packet that the client's policy lets us find."""
        client = self._policy.client_of(call.request)
        self._policy.limit_gets(client)
        public_key = parse_key(key_untrusted)
        policy = call.query["policy"]
        found, failure = None, None
        if policy == GetPolicy.NETWORK_ONLY:
            found, failure = await self._ask_all(public_key, client)
        headers = freshness_headers(self._proposer)
        stored = self._packets.get(public_key)
        live = self._live(stored)
        if policy == GetPolicy.CACHE_FIRST and self._network is not None and self._network.asks:
            if live is None:
                found = await self._network.resolve(public_key, client)
            else:
                self._network.served(public_key)
        # A packet that was unpublished here must not return from the DHT.
        known = live if stored is None or not stored.tombstone else stored
        if found is not None and (known is None or order(found.payload) > known.order):
            headers[_SOURCE] = "network"
            return self._serve(call.request, found, media_type, headers)
        if live is not None:
            headers[_SOURCE] = "replica"
            return self._serve(call.request, live, media_type, headers)
        if failure is not None:
            raise failure  # the source that failed may have a packet
        return _not_found(stored, headers)

    async def _ask_all(
        self, public_key: bytes, client: str | None
    ) -> tuple[SignedPacket | None, errors.AspenError | None]:
        """Wait until the replica is up to date, and ask the DHT if that is switched on. Returns its packet,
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

    def _live(self, stored: PacketRecord | None) -> PacketRecord | None:
        """The stored packet; None if it is unpublished or expired."""
        if stored is None or stored.tombstone or self._life.is_over(stored, _wall_us() // 1_000):
            return None
        return stored

    def _serve(
        self, request: Request, found: Validated, media_type: str, headers: dict[str, str]
    ) -> web.StreamResponse:
        headers["ETag"] = tag = etag(found)
        modified_us = min(found.timestamp_us, _wall_us())
        headers["Last-Modified"] = formatdate(modified_us // 1_000_000, usegmt=True)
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
            left_ms -= _wall_us() // 1_000 - found.received_at_ms
        return max(0, left_ms) // 1_000


class RepeatDelay:
    """Delays packets that repeat the stored records under a new signature, so that several share one write.

    iroh's endpoints sign their packet again every five minutes, changed or not. Each of them must go into the
    log: otherwise an older packet with other records could arrive late and win, a client's next `If-Match`
    would name a timestamp that isn't stored, and other nodes would keep the packet before. But the records
    served don't change, so these packets can wait.
    """

    def __init__(self) -> None:
        self._last_ms = 0

    def next_ms(self, now_ms: int) -> int:
        """How long to delay a packet that has arrived now: not at all if none came shortly before, else until
        the next multiple of `PKARR_TOGETHER_MS`, which is the same moment on all nodes."""
        is_alone = now_ms - self._last_ms >= limits.PKARR_TOGETHER_MS
        self._last_ms = now_ms
        return 0 if is_alone else -now_ms % limits.PKARR_TOGETHER_MS


def _wall_us() -> int:
    return time.time_ns() // 1_000


def _older(stored_us: int) -> errors.HttpError:
    reason = "a more recent packet is stored under this key, or was deleted"
    return errors.HttpError(409, "older", reason, details={"stored_timestamp_us": stored_us})


def _modified(reason: str, stored_us: int) -> errors.HttpError:
    return errors.HttpError(412, "modified", reason, details={"stored_timestamp_us": stored_us})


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
