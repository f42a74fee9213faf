"""Clients that publish pkarr packets to relays and the DHT, and resolve keys from relays, the DHT and DNS.

`PkarrRelayClient`, `DhtSource` and `DnsSource` each talk to a single source. `Resolver` and `Publisher`
combine several of them.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, NamedTuple, Self

import aiohttp
import structlog
from yarl import URL

from aspen.base import limits
from aspen.base.bodies import read_body
from aspen.base.internal_errors import log_internal_error
from aspen.base.tasks import Tasks
from aspen.base.token_secrets import hide_url_tokens
from aspen.base.z32 import KEY_CHARS, encode_key
from aspen.dns.client import DnsClient, PlainDns
from aspen.dns.wire.message import TXT
from aspen.dns.wire.name import name_from_text
from aspen.errors import ConfigError, DnsWireError, InputError, NetworkError, PacketError
from aspen.identity import Identity
from aspen.pkarr.core.packet import SignedPacket
from aspen.pkarr.core.records import LABEL, EndpointInfo, build_message, texts_at
from aspen.pkarr.dht import DhtClient
from aspen.pkarr.dht_connection import DhtState

log = structlog.get_logger("aspen.pkarr.publisher")

# The timeout for a request to a pkarr relay.
_PKARR_RELAY_MS: Final = 10_000
# The timeout for resolving a key from all sources.
_PKARR_RESOLVE_MS: Final = 12_000
# A node republishes its own packet at this interval.
_PKARR_REPUBLISH_MS: Final = 600_000
# A failed publication is retried after this delay, which doubles with each further failure.
_PKARR_PUBLISH_RETRY_MS: Final = 1_000
# A node re-signs its packet after this time, even if the records haven't changed.
_PKARR_RESIGN_MS: Final = 86_400_000

DEFAULT_ORIGIN: Final = "dns.iroh.link"


class DnsSource:
    """Resolves an iroh endpoint by querying DNS for the TXT records at `_iroh.<key>.<origin>`.

    A DNS response doesn't include the packet's signature, so it is only as trustworthy as the server and the
    network path. That is sufficient for finding an address to dial, because the peer must still prove that it
    has the private key.
    """

    def __init__(self, origin: str = DEFAULT_ORIGIN, client: DnsClient | None = None) -> None:
        """Query the servers in `/etc/resolv.conf`, unless `client` is given.

        Raises `ConfigError` if `origin` is invalid.
        """
        self._origin = origin.strip(".")
        longest_name = f"{LABEL}.{'y' * KEY_CHARS}.{self._origin}"  # The origin must leave room for a key.
        try:
            name_from_text(longest_name)
        except DnsWireError as error:
            raise ConfigError(f"invalid pkarr origin {origin!r}: {error}") from None
        self._client = client or PlainDns()
        self.name = f"dns:{self._origin or '.'}"

    async def find_info(self, public_key: bytes) -> EndpointInfo | None:
        """Return the endpoint's unverified addresses, or None if it has no records. Raises `NetworkError`."""
        owner = f"{LABEL}.{encode_key(public_key)}"
        name = f"{owner}.{self._origin}" if self._origin else owner
        texts = texts_at(await self._client.query(name_from_text(name), TXT), name)
        return EndpointInfo.of_attributes(texts) if texts else None


_MEDIA_TYPE: Final = "application/pkarr.org/relays#payload"
_CONFLICT_STATUSES: Final = frozenset({409, 412})
_MAX_BACKOFF_DOUBLINGS: Final = 20
_DETAIL_CHARS: Final = 400


class PkarrRelayClient:
    """A client for the HTTP API of a pkarr relay (https://pkarr.org, "Relays").

    Use it as an async context manager. It sends `PUT` and `GET` requests to `<url>/<key>`. The URL includes a
    path for iroh's server (`https://dns.iroh.link/pkarr`), but not for pkarr's (`https://relay.pkarr.org`).
    That of a private relay ends with a token, which `name` and the error messages leave out.

    The relay isn't trusted. The client verifies every packet, and reads no more than the maximum packet size.
    """

    def __init__(self, url: str, *, timeout_ms: int = _PKARR_RELAY_MS) -> None:
        """Raises `ConfigError` if `url` isn't a valid HTTP or HTTPS URL."""
        self.url = parse_relay_url(url)
        self.name = hide_url_tokens(str(self.url))
        self._timeout = aiohttp.ClientTimeout(
            total=timeout_ms / 1_000, sock_connect=min(limits.CLIENT_CONNECT_MS, timeout_ms) / 1_000
        )
        self._session: aiohttp.ClientSession | None = None
        self._confirmed_signature = b""
        """The signature of the last packet that the relay accepted and a subsequent GET didn't contradict."""

    async def __aenter__(self) -> Self:
        self._session = aiohttp.ClientSession(timeout=self._timeout)
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        if self._session is not None:
            await self._session.close()
            self._session = None

    async def publish(self, packet: SignedPacket) -> SignedPacket | None:
        """Publish a packet. Return None if the relay accepted it, or the relay's packet if that is newer.

        Raises `NetworkError` with the code `relay_refused` (permanent), `relay_unreachable` or `relay_busy`.
        """
        status, body = await self._request("PUT", packet.z32, packet.payload)
        is_accepted = 200 <= status < 300
        if is_accepted and packet.signature == self._confirmed_signature:
            return None
        if not is_accepted and status not in _CONFLICT_STATUSES:
            raise self._error(status, body)
        # iroh's server responds with 204 even if it drops the packet as outdated. Fetch the stored packet to
        # find out whether it is newer than ours.
        try:
            stored = await self._find(packet.public_key, {"Cache-Control": "no-cache"})
        except NetworkError:
            if not is_accepted:
                raise
            return None
        if stored is not None and stored.more_recent_than(packet):
            return stored
        if not is_accepted:
            raise self._error(status, body)
        self._confirmed_signature = packet.signature
        return None

    async def find(self, public_key: bytes) -> SignedPacket | None:
        """Return the relay's verified packet for a key, or None if it has none. Raises `NetworkError`."""
        return await self._find(public_key, {})

    async def _find(self, public_key: bytes, headers: dict[str, str]) -> SignedPacket | None:
        status, body = await self._request("GET", encode_key(public_key), headers=headers)
        if status == 404:
            return None
        if status != 200:
            raise self._error(status, body)
        try:
            return SignedPacket.parse(public_key, body)
        except PacketError as error:
            reason = f"{self.name} returned an invalid packet ({error.code}: {error})"
            raise NetworkError("relay_lied", reason) from None

    async def _request(
        self, method: str, key: str, payload: bytes | None = None, headers: Mapping[str, str] | None = None
    ) -> tuple[int, bytes]:
        if self._session is None:
            raise RuntimeError("use PkarrRelayClient as an async context manager")
        try:
            async with self._session.request(
                method,
                self.url / key,
                data=payload,
                headers={"Content-Type": _MEDIA_TYPE, **(headers or {})},
                allow_redirects=False,
            ) as response:
                # An oversized payload remains oversized, and fails to parse.
                return response.status, await read_body(response, limits.PKARR_PAYLOAD_BYTES)
        except (TimeoutError, aiohttp.ClientError, OSError) as error:
            reason = f"{self.name} didn't respond: {hide_url_tokens(str(error)) or type(error).__name__}"
            raise NetworkError("relay_unreachable", reason) from None

    def _error(self, status: int, body: bytes) -> NetworkError:
        # A proxy's error page may quote the path.
        detail = hide_url_tokens(body.decode("utf-8", "replace"))[:_DETAIL_CHARS].strip()
        reason = f"{self.name} responded with status {status}"
        if detail:
            reason += f": {detail}"
        if status == 404 and self.url.path == "/":
            reason += f". If the relay is an iroh-dns-server, use the URL {self.url / 'pkarr'}"
        if status == 429:
            return NetworkError("relay_busy", reason)
        return NetworkError("relay_refused" if 400 <= status < 500 else "relay_unreachable", reason)


def parse_relay_url(text: str) -> URL:
    """Parse the URL of a pkarr relay. Raises `ConfigError` if it is invalid."""
    try:
        url = URL(text.strip().rstrip("/"))
        is_valid = url.scheme in ("http", "https") and bool(url.host) and not url.query and not url.fragment
    except ValueError:
        is_valid = False
    if not is_valid:
        shown = hide_url_tokens(text)
        raise ConfigError(f"invalid pkarr relay URL {shown!r} (example: https://dns.iroh.link/pkarr)")
    return url


class ResolvedKey(NamedTuple):
    """The result of `Resolver.resolve`."""

    packet: SignedPacket | None
    """The newest packet, or None if no source has a packet."""
    info: EndpointInfo | None
    """The endpoint's addresses. They come from the packet if there is one, and otherwise from DNS."""
    source: str
    """The name of the source that provided the result, or "" if there is no result."""
    failures: tuple[str, ...]
    """An error message for each source that failed."""

    @property
    def verified(self) -> bool:
        return self.packet is not None


class DhtSource:
    """Adapts a `DhtClient` to the interface of `PkarrRelayClient`."""

    name = "dht"

    def __init__(self, client: DhtClient) -> None:
        self._client = client

    async def find(self, public_key: bytes) -> SignedPacket | None:
        return (await self._client.get(public_key)).result()

    async def publish(self, packet: SignedPacket) -> SignedPacket | None:
        """Publish a packet. Return None if any node stored it, or the DHT's packet if that is newer.

        Raises `NetworkError` otherwise.
        """
        result = await self._client.put(packet)
        if result.newer is None and not result.node_count:
            reasons = ", ".join(dict.fromkeys(result.refusals)) or "too few nodes responded"
            raise NetworkError("network_unreachable", f"no DHT node accepted the packet: {reasons}")
        return result.newer

    @property
    def is_connected(self) -> bool:
        return self._client.connection.state is DhtState.CONNECTED

    async def wait_connected(self) -> None:
        await self._client.connection.wait_for(DhtState.CONNECTED)


PkarrTarget = PkarrRelayClient | DhtSource
"""A service that stores signed packets, and so supports both publishing and resolving."""


class Resolver:
    """Resolves a key using any combination of pkarr relays, the DHT and DNS.

    All sources are queried concurrently. The fastest source may have an outdated packet, so the resolver
    waits until all have responded or timed out, and picks the newest packet. DNS results are used only if no
    source has a packet.
    """

    def __init__(
        self,
        sources: Sequence[PkarrTarget],
        dns: Sequence[DnsSource] = (),
        *,
        timeout_ms: int = _PKARR_RESOLVE_MS,
    ) -> None:
        self._sources = tuple(sources)
        self._dns = tuple(dns)
        self._timeout_s = timeout_ms / 1_000

    async def resolve(self, public_key: bytes) -> ResolvedKey:
        """Resolve a key. Timeouts and network errors aren't raised, but listed in the result's `failures`."""
        failures: list[str] = []
        queries = [self._query(source.name, source.find, public_key, failures) for source in self._sources]
        dns_queries = [self._query(dns.name, dns.find_info, public_key, failures) for dns in self._dns]
        packets, infos = await asyncio.gather(asyncio.gather(*queries), asyncio.gather(*dns_queries))
        newest: SignedPacket | None = None
        newest_source = ""
        for source, packet in zip(self._sources, packets, strict=True):
            if packet is not None and (newest is None or packet.more_recent_than(newest)):
                newest = packet
                newest_source = source.name
        if newest is not None:
            info = EndpointInfo.of_packet(newest)
            return ResolvedKey(packet=newest, info=info, source=newest_source, failures=tuple(failures))
        for dns, dns_info in zip(self._dns, infos, strict=True):
            if dns_info is not None:
                return ResolvedKey(packet=None, info=dns_info, source=dns.name, failures=tuple(failures))
        return ResolvedKey(packet=None, info=None, source="", failures=tuple(failures))

    async def _query[T](
        self, name: str, find: Callable[[bytes], Awaitable[T | None]], key: bytes, failures: list[str]
    ) -> T | None:
        try:
            async with asyncio.timeout(self._timeout_s):
                return await find(key)
        except TimeoutError:
            failures.append(f"{name}: timed out after {self._timeout_s:g} seconds")
        except NetworkError as error:
            failures.append(f"{name}: {error}")
        return None


@dataclass
class PublishProgress:
    """The publication status of one target."""

    published: SignedPacket | None = None
    """The last packet that the target accepted."""
    failures: int = 0
    """The number of failures since the last success."""
    error: str = ""
    """The error message of the last failure."""


class Publisher:
    """Keeps an identity's records published on several targets, from `start` until `close`.

    Each target has a separate task, so an unreachable target doesn't delay the others. After a success, the
    task waits for `republish_ms`. After a failure, it backs off exponentially from `retry_ms` up to
    `republish_ms`, or waits for an unreachable DHT to return. All delays have 10% jitter, so that nodes don't
    publish simultaneously.

    The publisher signs a new packet when the records change, when the packet is a day old, or when a target
    has a newer packet. Otherwise it resends the same packet, which usually saves the relay a write.
    """

    def __init__(
        self,
        identity: Identity,
        targets: Sequence[PkarrTarget],
        records: Callable[[], Sequence[str]],
        *,
        wall_us: Callable[[], int],
        republish_ms: int = _PKARR_REPUBLISH_MS,
        retry_ms: int = _PKARR_PUBLISH_RETRY_MS,
        chance: Callable[[], float] = random.random,
    ) -> None:
        """`records` is called before each publication, and must return record lines for `build_message`.

        `wall_us` returns the Unix time in microseconds, and `chance` a random number in [0, 1).
        """
        self._identity = identity
        self._targets = tuple(targets)
        self._records = records
        self._wall_us = wall_us
        self._republish_ms = republish_ms
        self._retry_ms = min(retry_ms, republish_ms)
        self._random = chance
        self._packet: SignedPacket | None = None
        self._newest_conflict_us = 0
        """The timestamp of the newest conflicting packet on any target. The next packet must be newer."""
        self._changed = asyncio.Event()
        self._published_to_all = asyncio.Event()
        self._tasks = Tasks()
        self.progress = {target.name: PublishProgress() for target in self._targets}

    def start(self) -> None:
        for target in self._targets:
            self._tasks.start(self._publish_forever(target))

    async def close(self) -> None:
        await self._tasks.stop()

    async def wait_published(self) -> None:
        """Wait until every target has accepted a packet."""
        await self._published_to_all.wait()

    def changed(self) -> None:
        """Trigger an immediate publication. Call this when the records may have changed."""
        event = self._changed
        self._changed = asyncio.Event()
        event.set()

    def current(self) -> SignedPacket:
        """Return the packet to publish, signing a new one if needed. Raises `InputError` for bad records."""
        message = build_message(self._identity.endpoint_id, self._records())
        now_us = self._wall_us()
        packet = self._packet
        if (
            packet is None
            or packet.message != message
            or packet.timestamp_us <= self._newest_conflict_us
            or now_us - packet.timestamp_us > _PKARR_RESIGN_MS * 1_000
        ):
            previous_us = packet.timestamp_us if packet is not None else 0
            timestamp_us = max(now_us, previous_us + 1, self._newest_conflict_us + 1)
            packet = SignedPacket.sign(self._identity, message, timestamp_us)
            self._packet = packet
        return packet

    async def publish_once(self, target: PkarrTarget) -> bool:
        """Publish to a single target, and return True if it accepted the packet."""
        progress = self.progress[target.name]
        try:
            packet = self.current()
            newer = await target.publish(packet)
        except (NetworkError, InputError) as error:
            self._record_failure(progress, target, str(error))
            self._drop_postdated_packet()
            return False
        if newer is not None:
            # Another node uses the same key, or our clock used to be ahead. The next packet must be newer.
            self._newest_conflict_us = max(self._newest_conflict_us, newer.timestamp_us)
            self._record_failure(
                progress, target, f"the target has a more recent packet (timestamp {newer.timestamp_us})"
            )
            return False
        progress.published = packet
        progress.failures = 0
        progress.error = ""
        if all(status.published is not None for status in self.progress.values()):
            self._published_to_all.set()
        return True

    def _drop_postdated_packet(self) -> None:
        """Discard the current packet if it was signed while the clock was ahead.

        Relays reject timestamps in the future. If we kept the packet, all its successors would get even
        higher timestamps, and be rejected too. However, the packet is kept if a target already stores one
        with a similar timestamp, because the next packet has to be newer than the stored one.
        """
        accepted_us = [status.published.timestamp_us for status in self.progress.values() if status.published]
        latest_us = (
            max(self._wall_us(), self._newest_conflict_us, *accepted_us) + limits.PKARR_FUTURE_MS * 1_000
        )
        if self._packet is not None and self._packet.timestamp_us > latest_us:
            self._packet = None

    async def _publish_forever(self, target: PkarrTarget) -> None:
        while True:
            changed = self._changed
            try:
                published = await self.publish_once(target)
            except Exception:
                log_internal_error(log, "pkarr_publish_crashed", target=target.name)
                published = False
            if not published and isinstance(target, DhtSource) and not target.is_connected:
                await target.wait_connected()
                continue
            failures = self.progress[target.name].failures
            delay_ms = self._republish_ms
            if not published:
                doublings = min(max(failures - 1, 0), _MAX_BACKOFF_DOUBLINGS)
                delay_ms = min(self._retry_ms << doublings, self._republish_ms)
            jitter = 0.9 + 0.2 * self._random()
            delay_s = delay_ms * jitter / 1_000
            with suppress(TimeoutError):
                async with asyncio.timeout(delay_s):
                    await changed.wait()

    def _record_failure(self, progress: PublishProgress, target: PkarrTarget, reason: str) -> None:
        progress.failures += 1
        if progress.error != reason:  # Log a recurring failure only once.
            log.warning("pkarr_publish_failed", target=target.name, reason=reason)
        progress.error = reason
