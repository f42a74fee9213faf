"""Copies packets into a cluster, and reads them back.

Packets are published like any client's, so the cluster's policy applies, and a newer packet always stays.
They are read back only after all have been copied, because a later one may have caused an eviction.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from typing import Final

import msgspec

from aspen.base import limits
from aspen.base.z32 import encode_key
from aspen.client import NodeClient
from aspen.client.calls import build_path
from aspen.errors import (
    ClientError,
    ClientNotFound,
    ClientOlder,
    ClientOutcomeUnknown,
    ClientUnavailable,
    PacketError,
)
from aspen.operations import pkarr
from aspen.pkarr.core.packet import SignedPacket, order
from aspen.pkarr.core.records import verify_packet
from aspen.state.packets.table import unpublishes
from aspen.tools.migrate.core.description import Progress
from aspen.tools.migrate.core.findings import Consequence, Finding

# This many packets are copied concurrently, so that they share log entries.
_MIGRATE_PACKET_BATCH: Final = 64
# A request for a packet is retried for this long, which lets a whole batch pass the default rate limit.
_MIGRATE_PACKET_MS: Final = 60_000
_MIGRATE_PACKET_RETRY_MS: Final = 500
# The interval between progress messages while packets are copied.
_MIGRATE_PROGRESS_MS: Final = 2_000


class PacketFailure(msgspec.Struct):
    key: str
    error: str
    """`invalid`, `missing`, or the code with which the cluster rejected the packet."""
    reason: str


class PacketReport(msgspec.Struct):
    """What happened to the packets, or what would happen in a dry run."""

    total: int
    copied: int = 0
    unchanged: int = 0
    """The cluster already had these packets."""
    superseded: int = 0
    """The cluster has newer packets for these keys, or has deleted them."""
    unpublished: int = 0
    """These packets have no records. The cluster remembers them, but doesn't serve them."""
    expired: int = 0
    """These packets were left out, because the old server would evict them."""
    verified: int = 0
    """The copied and unchanged packets that the cluster served at the end, unless it had a newer one."""
    failures: list[PacketFailure] = []


class PacketMover:
    def __init__(
        self,
        client: NodeClient,
        payloads_untrusted: Mapping[bytes, bytes],
        *,
        eviction_s: int,
        dry_run: bool,
        progress: Progress,
    ) -> None:
        self._client = client
        self._payloads = payloads_untrusted
        self._oldest_us = (time.time() - eviction_s) * 1e6
        self._dry_run = dry_run
        self._progress = progress
        self._report = PacketReport(len(payloads_untrusted))
        self._stored_keys: list[bytes] = []
        self._is_rate_limited = False
        self._published_us: list[int] = []

    async def run(self) -> PacketReport:
        """Raises `ClientError` if the cluster stays unavailable. Other errors are in the report."""
        keys = sorted(self._payloads)
        if self._dry_run:
            await self._for_each(keys, self._copy, "checking packets")
        else:
            await self._for_each(keys, self._copy, "copying packets")
            await self._for_each(self._stored_keys, self._verify, "verifying packets")
        self._report.failures.sort(key=lambda failure: (failure.error, failure.key))
        return self._report

    async def findings(self) -> list[Finding]:
        """Sum up what `run` has found. A dry run adds what it can tell about the cluster's policy."""
        report = self._report
        reasons = []
        if report.failures:
            reasons.append(f"{len(report.failures)} of the {report.total} packets can't be moved")
        if not self._dry_run:
            return [Finding(Consequence.NOT_MOVED, reason) for reason in reasons]
        metrics = (await self._client.request("GET", "/metrics")).body.decode()
        future_s = _gauge(metrics, "aspen_pkarr_future_seconds")
        max_packets = _gauge(metrics, "aspen_pkarr_max_packets")
        reasons += _check_timestamps(self._published_us, report.total, future_s)
        reasons += _check_count(len(self._stored_keys), max_packets)
        unknown = "a dry run doesn't know the keys that the cluster denies, or the space that it has left"
        return [
            *(Finding(Consequence.NOT_MOVED, reason) for reason in reasons),
            Finding(Consequence.UNCHECKED, unknown),
        ]

    async def _for_each(
        self, keys: Sequence[bytes], action: Callable[[bytes], Awaitable[None]], step: str
    ) -> None:
        next_report_s = 0.0
        for start in range(0, len(keys), _MIGRATE_PACKET_BATCH):
            batch = keys[start : start + _MIGRATE_PACKET_BATCH]
            for outcome in await asyncio.gather(*map(action, batch), return_exceptions=True):
                if outcome is not None:
                    raise outcome
            done = start + len(batch)
            if done == len(keys) or time.monotonic() >= next_report_s:
                advice = " (rate-limited: a node's loopback address is faster)"
                self._progress(step + advice if self._is_rate_limited else step, done, len(keys))
                next_report_s = time.monotonic() + _MIGRATE_PROGRESS_MS / 1_000

    async def _copy(self, key: bytes) -> None:
        try:
            packet = SignedPacket.parse(key, self._payloads[key])
        except PacketError as error:
            self._fail(key, "invalid", f"the stored packet is damaged or invalid: {error}")
            return
        if packet.timestamp_us < self._oldest_us:
            self._report.expired += 1
            return
        stored = await self._fetch(key)
        if stored == packet.payload:
            self._report.unchanged += 1
            self._stored_keys.append(key)
        elif stored is not None and order(stored) > order(packet.payload):
            self._report.superseded += 1
        else:
            await self._publish(packet)

    async def _publish(self, packet: SignedPacket) -> None:
        self._published_us.append(packet.timestamp_us)
        try:
            if self._dry_run:
                verify_packet(packet.public_key, packet.payload)
            else:
                await self._with_retries(lambda: self._client.pkarr_put(packet.z32, packet.payload))
        except PacketError as error:
            self._fail(packet.public_key, error.code, str(error))
        except ClientOlder:
            self._report.superseded += 1
        except ClientError as error:
            if _is_transient(error):
                raise
            self._fail(packet.public_key, error.code, str(error))
        else:
            if unpublishes(packet.payload):
                self._report.unpublished += 1
            else:
                self._report.copied += 1
                self._stored_keys.append(packet.public_key)

    async def _verify(self, key: bytes) -> None:
        stored = await self._fetch(key)
        payload = self._payloads[key]
        if stored is not None and (stored == payload or order(stored) > order(payload)):
            self._report.verified += 1
        else:
            self._fail(key, "missing", "accepted, but not served: check pkarr.max_packets and pkarr.max_mib")

    async def _fetch(self, key: bytes) -> bytes | None:
        """Return the node's own packet. One that it finds in the DHT would prove nothing."""
        path = build_path(pkarr.GET, encode_key(key))
        query = {"policy": "CacheOnly"}
        try:
            response = await self._with_retries(lambda: self._client.request("GET", path, query))
        except ClientNotFound:
            return None
        return response.body

    async def _with_retries[T](self, request: Callable[[], Awaitable[T]]) -> T:
        """Wait for an election or a rate limit. It is safe to send a packet twice."""
        deadline_s = time.monotonic() + _MIGRATE_PACKET_MS / 1_000
        while True:
            try:
                return await request()
            except ClientError as error:
                if not _is_transient(error) or time.monotonic() >= deadline_s:
                    raise
                self._is_rate_limited |= error.code == "rate_limited"
            await asyncio.sleep(_MIGRATE_PACKET_RETRY_MS / 1_000)

    def _fail(self, key: bytes, code: str, reason: str) -> None:
        self._report.failures.append(PacketFailure(encode_key(key), code, reason))


def check_packets(payloads_untrusted: Mapping[bytes, bytes], eviction_s: int) -> Iterator[str]:
    """Yield the reasons why a new node with the default limits wouldn't accept all packets."""
    total = len(payloads_untrusted)
    oldest_us = (time.time() - eviction_s) * 1e6
    timestamps_us = []
    invalid = 0
    for key, payload in payloads_untrusted.items():
        try:
            timestamps_us.append(verify_packet(key, payload).timestamp_us)
        except PacketError:
            invalid += 1
    if invalid:
        yield f"{invalid} of the {total} packets can't be moved: --dry-run lists the damaged or invalid ones"
    yield from _check_timestamps(timestamps_us, total, limits.PKARR_FUTURE_MS // 1_000)
    current = sum(timestamp_us >= oldest_us for timestamp_us in timestamps_us)
    yield from _check_count(current, limits.PKARR_MAX_PACKETS)


def _check_timestamps(timestamps_us: Sequence[int], total: int, future_s: int) -> Iterator[str]:
    latest_us = (time.time() + future_s) * 1e6
    if postdated := sum(timestamp_us > latest_us for timestamp_us in timestamps_us):
        yield (
            f"the cluster will reject {postdated} of the {total} packets for a timestamp more "
            f"than {future_s} seconds ahead: raise pkarr.future_secs"
        )


def _check_count(count: int, max_packets: int) -> Iterator[str]:
    if 0 < max_packets < count:
        yield f"{count} packets don't fit, because pkarr.max_packets is {max_packets}"


def _gauge(metrics: str, name: str) -> int:
    """Return a setting from a node's metrics."""
    return int(float(re.findall(rf"^{name} (\S+)", metrics, re.MULTILINE)[0]))


def _is_transient(error: ClientError) -> bool:
    return isinstance(error, ClientUnavailable | ClientOutcomeUnknown) and error.code != "full"
