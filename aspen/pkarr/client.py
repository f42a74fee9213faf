"""Publishes packets at pkarr relays and in the DHT, and finds them there or by DNS.

`PkarrRelayClient`, `DhtSource` and `DnsSource` each ask one source. `Resolver` and `Publisher` use several.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, NamedTuple, Self, TypeVar

import aiohttp
import structlog
from yarl import URL

from aspen import limits
from aspen.base.tasks import Tasks
from aspen.base.z32 import encode_key
from aspen.dns.client import DnsClient, PlainDns
from aspen.dns.wire.message import TXT
from aspen.dns.wire.name import name_from_text
from aspen.errors import ConfigError, DnsWireError, InputError, NetworkError, PacketError
from aspen.identity import Identity
from aspen.pkarr.core.packet import SignedPacket
from aspen.pkarr.core.records import LABEL, EndpointInfo, build_message, texts_at
from aspen.pkarr.dht import DhtClient

log = structlog.get_logger("aspen.pkarr.publisher")

T = TypeVar("T")

DEFAULT_ORIGIN: Final = "dns.iroh.link"


class DnsSource:
    """A DNS server, which is asked for TXT records at `_iroh.<key>.<origin>`.

    Its answer lacks the packet's signature, so it is only as trustworthy as the server and the path to it.
    That is enough to find an address to dial, because the peer there must prove that it has the key.
    """

    def __init__(self, origin: str = DEFAULT_ORIGIN, client: DnsClient | None = None) -> None:
        """Without `client`, the servers of `/etc/resolv.conf` are asked. Raises `ConfigError`."""
        self._origin = origin.strip(".")
        try:
            name_from_text(f"{LABEL}.{'y' * 52}.{self._origin}")
        except DnsWireError as error:
            raise ConfigError(f"not the origin of keys: {origin!r}: {error}") from None
        self._client = client or PlainDns()
        self.name = f"dns:{self._origin or '.'}"

    async def find_info(self, public_key: bytes) -> EndpointInfo | None:
        """The endpoint's addresses, unverified; None if there are no records. Raises `NetworkError`."""
        owner = f"{LABEL}.{encode_key(public_key)}"
        name = f"{owner}.{self._origin}" if self._origin else owner
        texts = texts_at(await self._client.ask(name_from_text(name), TXT), name)
        return EndpointInfo.of_attributes(texts) if texts else None


_MEDIA_TYPE: Final = "application/pkarr.org/relays#payload"
_CONFLICT: Final = frozenset({409, 412})


class PkarrRelayClient:
    """Sends `PUT` and `GET` to `<relay>/<key>` (https://pkarr.org, "Relays"). An async context manager.

    The URL of an iroh relay has a path (`https://dns.iroh.link/pkarr`), that of a pkarr relay has none
    (`https://relay.pkarr.org`). Packets from a relay are verified, and at most the size of one is read.
    """

    def __init__(self, url: str, *, timeout_ms: int = limits.PKARR_RELAY_MS) -> None:
        """Raises `ConfigError` if `url` is no HTTP URL."""
        self.url = parse_relay_url(url)
        self.name = str(self.url)
        self._timeout = aiohttp.ClientTimeout(
            total=timeout_ms / 1_000, sock_connect=min(limits.CLIENT_CONNECT_MS, timeout_ms) / 1_000
        )
        self._session: aiohttp.ClientSession | None = None
        self._checked = b""
        """Signature of the last packet that the relay accepted while it had no more recent one."""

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
        """Returns None if the relay has accepted the packet, or the more recent packet that it has.

        Raises `NetworkError` with the code `relay_refused` (permanent), `relay_unreachable` or `relay_busy`.
        """
        status, body = await self._request("PUT", packet.z32, packet.payload)
        is_taken = 200 <= status < 300
        if is_taken and packet.signature == self._checked:
            return None
        if not is_taken and status not in _CONFLICT:
            raise self._error(status, body)
        # iroh's relay also answers 204 for an older packet, which it drops.
        try:
            stored = await self._find(packet.public_key, {"Cache-Control": "no-cache"})
        except NetworkError:
            if not is_taken:
                raise
            return None
        if stored is not None and stored.more_recent_than(packet):
            return stored
        if not is_taken:
            raise self._error(status, body)
        self._checked = packet.signature
        return None

    async def find(self, public_key: bytes) -> SignedPacket | None:
        """The packet that the relay has under a key, verified. Raises `NetworkError`."""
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
            reason = f"{self.name} sent what is not the key's packet ({error.code}: {error})"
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
                return response.status, await response.content.read(limits.PKARR_PAYLOAD_BYTES + 1)
        except (TimeoutError, aiohttp.ClientError, OSError) as error:
            reason = f"{self.name} gave no answer: {str(error) or type(error).__name__}"
            raise NetworkError("relay_unreachable", reason) from None

    def _error(self, status: int, body: bytes) -> NetworkError:
        said = body[:200].decode("utf-8", "replace").strip()
        reason = f"{self.name} answered {status}" + (f": {said}" if said else "")
        if status == 429:
            return NetworkError("relay_busy", reason)
        return NetworkError("relay_refused" if 400 <= status < 500 else "relay_unreachable", reason)


def parse_relay_url(text: str) -> URL:
    """Raises `ConfigError`."""
    try:
        url = URL(text.strip().rstrip("/"))
        usable = url.scheme in ("http", "https") and bool(url.host) and not url.query and not url.fragment
    except ValueError:
        usable = False
    if not usable:
        raise ConfigError(f"not the URL of a pkarr relay: {text!r} (as in https://dns.iroh.link/pkarr)")
    return url


class ResolvedKey(NamedTuple):
    packet: SignedPacket | None
    """The most recent one; None if no source has one."""
    info: EndpointInfo | None
    """How the key's endpoint can be reached: from the packet, or else from DNS."""
    source: str
    """Whose answer this is; empty if there is none."""
    failures: tuple[str, ...]
    """What kept sources from answering."""

    @property
    def verified(self) -> bool:
        return self.packet is not None


class DhtSource:
    """The DHT, with the methods of `PkarrRelayClient`."""

    name = "dht"

    def __init__(self, client: DhtClient) -> None:
        self._client = client

    async def find(self, public_key: bytes) -> SignedPacket | None:
        return (await self._client.get(public_key)).result()

    async def publish(self, packet: SignedPacket) -> SignedPacket | None:
        """Returns None if nodes have stored the packet, or the more recent packet that they have. Raises
        `NetworkError`."""
        stored = await self._client.put(packet)
        if stored.newer is None and not stored.nodes:
            said = ", ".join(dict.fromkeys(stored.refusals)) or "none answers"
            raise NetworkError("network_unreachable", f"no node of the DHT accepted the packet: {said}")
        return stored.newer


PkarrPlace = PkarrRelayClient | DhtSource
"""Where packets are published and found."""


class Resolver:
    """Looks up a key at relays, in the DHT and by DNS.

    All sources are asked at once, and the most recent packet is chosen when all have answered or the time is
    up: a fast source may have an old packet. DNS answers count only if no source has a packet.
    """

    def __init__(
        self,
        sources: Sequence[PkarrPlace],
        dns: Sequence[DnsSource] = (),
        *,
        timeout_ms: int = limits.PKARR_RESOLVE_MS,
    ) -> None:
        self._sources = tuple(sources)
        self._dns = tuple(dns)
        self._timeout_s = timeout_ms / 1_000

    async def resolve(self, public_key: bytes) -> ResolvedKey:
        """Never raises: `failures` has a line for each source that failed."""
        failures: list[str] = []
        asked = [self._asked(each.name, each.find, public_key, failures) for each in self._sources]
        asked_dns = [self._asked(each.name, each.find_info, public_key, failures) for each in self._dns]
        packets, infos = await asyncio.gather(asyncio.gather(*asked), asyncio.gather(*asked_dns))
        best: tuple[SignedPacket, str] | None = None
        for source, packet in zip(self._sources, packets, strict=True):
            if packet is not None and (best is None or packet.more_recent_than(best[0])):
                best = packet, source.name
        if best is not None:
            return ResolvedKey(best[0], EndpointInfo.of_packet(best[0]), best[1], tuple(failures))
        for dns, info in zip(self._dns, infos, strict=True):
            if info is not None:
                return ResolvedKey(None, info, dns.name, tuple(failures))
        return ResolvedKey(None, None, "", tuple(failures))

    async def _asked(
        self, name: str, find: Callable[[bytes], Awaitable[T | None]], key: bytes, failures: list[str]
    ) -> T | None:
        try:
            async with asyncio.timeout(self._timeout_s):
                return await find(key)
        except TimeoutError:
            failures.append(f"{name}: no answer in {self._timeout_s:g} seconds")
        except NetworkError as error:
            failures.append(f"{name}: {error}")
        return None


@dataclass
class PublishProgress:
    """The state of publishing at one target."""

    published: SignedPacket | None = None
    failures: int = 0
    """Since the last success."""
    error: str = ""
    """Of the last failure."""


class Publisher:
    """Publishes `records` under an identity, from `start` to `close`, and republishes them regularly.

    Each target has its own task, so one that is down doesn't delay the others. The task waits for
    `republish_ms` after a success; after failures it waits one second, then twice as long each time, up to
    `republish_ms`. Both times vary by 10 %, so that nodes don't publish simultaneously. A new packet is
    signed when its records have changed, after a day, and when a target has a more recent one. Otherwise the
    same packet is sent again, which a relay needn't write.
    """

    def __init__(
        self,
        identity: Identity,
        targets: Sequence[PkarrPlace],
        records: Callable[[], Sequence[str]],
        *,
        wall_us: Callable[[], int],
        republish_ms: int = limits.PKARR_REPUBLISH_MS,
        retry_ms: int = limits.PKARR_PUBLISH_RETRY_MS,
        chance: Callable[[], float] = random.random,
    ) -> None:
        """`records` is called before each publication and returns lines for `build_message`."""
        self._identity = identity
        self._targets = tuple(targets)
        self._records = records
        self._wall_us = wall_us
        self._republish_ms = republish_ms
        self._retry_ms = min(retry_ms, republish_ms)
        self._chance = chance
        self._packet: SignedPacket | None = None
        self._floor_us = 0
        self._changed = asyncio.Event()
        self._everywhere = asyncio.Event()
        self._tasks = Tasks()
        self.progress = {target.name: PublishProgress() for target in self._targets}

    def start(self) -> None:
        for target in self._targets:
            self._tasks.start(self._keep(target))

    async def close(self) -> None:
        await self._tasks.stop()

    async def wait_published(self) -> None:
        """Returns once each target has accepted a packet."""
        await self._everywhere.wait()

    def changed(self) -> None:
        """Publish now: `records` may return something else."""
        changed, self._changed = self._changed, asyncio.Event()
        changed.set()

    def current(self) -> SignedPacket:
        """The packet to publish now. Raises `InputError` for invalid records."""
        message = build_message(self._identity.endpoint_id, self._records())
        now_us, packet = self._wall_us(), self._packet
        if (
            packet is None
            or packet.message != message
            or packet.timestamp_us <= self._floor_us
            or now_us - packet.timestamp_us > limits.PKARR_RESIGN_MS * 1_000
        ):
            before_us = packet.timestamp_us if packet is not None else 0
            timestamp_us = max(now_us, before_us + 1, self._floor_us + 1)
            self._packet = packet = SignedPacket.sign(self._identity, message, timestamp_us)
        return packet

    async def publish_once(self, target: PkarrPlace) -> bool:
        """Publish at one target now. Returns whether it accepted the packet."""
        progress = self.progress[target.name]
        try:
            packet = self.current()
            newer = await target.publish(packet)
        except (NetworkError, InputError) as error:
            self._failed(progress, target, str(error))
            self._drop_postdated_packet()
            return False
        if newer is not None:
            # Another node has the same key, or our clock was ahead earlier: the next packet must be newer.
            self._floor_us = max(self._floor_us, newer.timestamp_us)
            self._failed(progress, target, f"a more recent packet is there ({newer.timestamp_us})")
            return False
        progress.published = packet
        progress.failures, progress.error = 0, ""
        if all(each.published is not None for each in self.progress.values()):
            self._everywhere.set()
        return True

    def _drop_postdated_packet(self) -> None:
        """Forget a packet that was signed while the clock was ahead, unless a target has accepted one as new.

        Relays refuse timestamps in the future, and every later packet would get an even higher one.
        """
        accepted_us = [each.published.timestamp_us for each in self.progress.values() if each.published]
        latest_us = max(self._wall_us(), self._floor_us, *accepted_us) + limits.PKARR_FUTURE_MS * 1_000
        if self._packet is not None and self._packet.timestamp_us > latest_us:
            self._packet = None

    async def _keep(self, target: PkarrPlace) -> None:
        while True:
            changed = self._changed
            try:
                published = await self.publish_once(target)
            except Exception:
                log.exception("publication failed", target=target.name)
                published = False
            failures = self.progress[target.name].failures
            pause_ms = self._republish_ms
            if not published:
                pause_ms = min(self._retry_ms << min(max(failures - 1, 0), 20), self._republish_ms)
            pause_s = pause_ms * (0.9 + 0.2 * self._chance()) / 1_000
            with suppress(TimeoutError):
                async with asyncio.timeout(pause_s):
                    await changed.wait()

    def _failed(self, progress: PublishProgress, target: PkarrPlace, reason: str) -> None:
        progress.failures += 1
        if progress.error != reason:  # log a repeated failure once
            log.warning("not published", target=target.name, reason=reason)
        progress.error = reason
