"""NOTIFY (RFC 1996): the leader informs the secondaries of a zone that it has changed (`Notifier`), and
any node takes the NOTIFY of a followed zone's primary (`Notices`).

All nodes have the same zones, but only the leader sends NOTIFY, so that a secondary receives each change
once.

- **What to send.** When the node has applied commands, `_compare` compares the serials of all zones that have
  secondaries with those that were sent. Changes within `NOTIFY_DELAY_MS` share one NOTIFY. A new leader sends
  NOTIFY for all zones, because it doesn't know what the previous leader has sent.
- **Retry.** `_notify` repeats a NOTIFY until it is answered, with growing pauses and at most `NOTIFY_TRIES`
  times (RFC 1996 §3.6). If the zone changes again, it starts from the beginning with the new serial.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import cast

import structlog

from aspen import limits
from aspen.base.tasks import Pace, Tasks
from aspen.dns.answer.transfer import soa_of
from aspen.dns.wire.message import Rcode, is_reply
from aspen.dns.wire.name import name_from_text, name_to_text
from aspen.dns.wire.notification import NotifyTarget, notify_message, parse_target
from aspen.dns.wire.tsig import AnswerVerifier, KnownTsigKeys, TsigError, TsigSigner
from aspen.dns.zones.zone import NotifyingZone
from aspen.errors import ConfigError, DnsWireError
from aspen.state.ports import Proposer
from aspen.state.zones.commands import ZoneNotice
from aspen.state.zones.reader import LmdbZones
from aspen.zones.edit.proposing import propose_zone

log = structlog.get_logger("aspen.dns.notify")


@dataclass(eq=False)
class Notifier:
    _zones: LmdbZones
    _keys: KnownTsigKeys
    _leading_term: Callable[[], int | None]
    """The term in which this node leads, or None."""
    _now_s: Callable[[], float]
    _local_host: str | None
    """The source address of NOTIFY, by which secondaries recognize their primaries."""

    def __post_init__(self) -> None:
        self._progress = asyncio.Event()
        self._slots = asyncio.Semaphore(limits.NOTIFY_IN_FLIGHT)
        self._running = Tasks()
        self.close = self._running.stop
        self._term: int | None = None
        self._seen = -1
        self._sent: dict[bytes, NotifyingZone] = {}
        """The zones whose serials were sent to their targets, or are being sent."""
        self._tasks: dict[tuple[bytes, str], asyncio.Task[None]] = {}
        self.sent = self.answered = 0

    def start(self) -> None:
        self._running.start(self._watch(), "notify")

    def progressed(self) -> None:
        """Call this when the state may have changed. It only wakes the task that compares the zones."""
        self._progress.set()

    def notify_now(self, apex: bytes) -> None:
        """Send NOTIFY from this node, whether it leads or not, and though the zone hasn't changed."""
        for target in self._zones.secondaries(apex):
            self._start(apex, target)

    async def _watch(self) -> None:
        pace = Pace()
        while True:
            await self._progress.wait()
            # Several changes share one NOTIFY. Meanwhile the followers, which a secondary may ask for the
            # transfer, apply them, too.
            await asyncio.sleep(limits.NOTIFY_DELAY_MS / 1_000)
            self._progress.clear()
            try:
                with pace:
                    self._compare()
            except Exception:
                log.exception("zones_not_compared")
            await pace.rest(limits.LOOKS_REST)

    def _compare(self) -> None:
        term = self._leading_term()
        if term != self._term:
            self._term, self._seen = term, -1
            self._sent.clear()
            for task in self._tasks.values():
                task.cancel()
        if term is None:
            return
        changes = self._zones.changes()
        if changes == self._seen:
            return
        self._seen = changes
        before, self._sent = self._sent, {zone.apex: zone for zone in self._zones.announced()}
        for apex in before.keys() - self._sent.keys():
            self._cancel(apex, before[apex].targets)
        for apex, zone in self._sent.items():
            old = before.get(apex) or NotifyingZone(apex, (), zone.serial)
            if old is zone or old == zone:
                continue  # nearly all of them
            self._cancel(apex, set(old.targets) - set(zone.targets))
            for target in zone.targets:
                if old.serial != zone.serial or target not in old.targets:
                    self._start(apex, target)

    def _cancel(self, apex: bytes, targets: Iterable[str]) -> None:
        for target in targets:
            if task := self._tasks.get((apex, target)):
                task.cancel()

    def _start(self, apex: bytes, target: str) -> None:
        self._cancel(apex, (target,))
        task = self._tasks[apex, target] = self._running.start(self._notify(apex, target))
        task.add_done_callback(lambda done: self._ended((apex, target), done))

    def _ended(self, whom: tuple[bytes, str], task: asyncio.Task[None]) -> None:
        if self._tasks.get(whom) is task:
            del self._tasks[whom]
        if not task.cancelled() and (error := task.exception()) is not None:
            log.error("notify_failed", zone=name_to_text(whom[0]), target=whom[1], error=repr(error))

    # --- one secondary ------------------------------------------------------------------------

    async def _notify(self, apex: bytes, text: str) -> None:
        zone = name_to_text(apex)
        try:
            target = parse_target(text)
        except ConfigError as error:
            log.warning("notify_target_unusable", zone=zone, error=str(error))
            return
        pause_s = limits.NOTIFY_RETRY_MIN_MS / 1_000
        for _ in range(limits.NOTIFY_TRIES):
            async with self._slots:
                rcode = await self._send(apex, target, pause_s)
            if rcode is not None:
                self.answered += 1
                level = log.info if rcode == Rcode.NOERROR else log.warning
                level("notified", zone=zone, target=str(target), rcode=rcode)
                return
            pause_s = min(2 * pause_s, limits.NOTIFY_RETRY_MAX_MS / 1_000)
        log.warning("notify_unanswered", zone=zone, target=str(target), tries=limits.NOTIFY_TRIES)

    async def _send(self, apex: bytes, target: NotifyTarget, wait_s: float) -> int | None:
        """Send one NOTIFY. Returns the RCODE of the answer, or None if there was none within `wait_s`."""
        with self._zones.reading(apex) as zone:
            if zone is None:
                return None
            message = notify_message(secrets.randbits(16), soa_of(zone))
        verifier = None
        if target.key is not None:
            key = self._keys.get(name_from_text(target.key.lower()))
            if key is None:
                log.warning("notify_key_missing", zone=name_to_text(apex), key=target.key)
                await asyncio.sleep(wait_s)
                return None
            signer = TsigSigner(key)
            message = signer.sign(message, int(self._now_s()))
            verifier = AnswerVerifier(key, signer.mac)
        exchange, local = _Exchange(message, verifier, self._now_s), target.source(self._local_host)
        try:
            transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(
                lambda: exchange, remote_addr=(target.host, target.port), local_addr=local
            )
        except OSError as error:
            log.info("notify_not_sent", zone=name_to_text(apex), target=str(target), error=str(error))
            await asyncio.sleep(wait_s)
            return None
        self.sent += 1
        try:
            async with asyncio.timeout(wait_s):
                return await exchange.rcode
        except TimeoutError:
            return None
        finally:
            transport.close()


class _Exchange(asyncio.DatagramProtocol):
    """One NOTIFY and its answer, on its own connected socket. Its errors count as no answer."""

    def __init__(self, message: bytes, verifier: AnswerVerifier | None, now_s: Callable[[], float]) -> None:
        self._message = message
        self._verifier = verifier
        self.rcode = asyncio.Future[int]()
        self._now_s = now_s

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        cast(asyncio.DatagramTransport, transport).sendto(self._message)

    def datagram_received(self, data: bytes, addr: object) -> None:
        if self.rcode.done() or not is_reply(data, self._message):
            return
        rcode = data[3] & 0x0F
        if self._verifier is not None:
            try:
                error = self._verifier.verify(data, int(self._now_s()))
            except DnsWireError:
                return
            if error is not TsigError.NONE and rcode == Rcode.NOERROR:
                return  # perhaps forged: the secondary's answer may still arrive
        self.rcode.set_result(rcode)


class Notices:
    """Stores that a primary has sent NOTIFY to this node. The leader then refreshes the zone."""

    def __init__(self, proposer: Proposer, zones: LmdbZones) -> None:
        self._proposer = proposer
        self._zones = zones
        self._waiting: dict[bytes, asyncio.Task[None]] = {}
        self._stored_s: dict[bytes, float] = {}

    async def notified(self, apex: bytes) -> None:
        """Returns when it is stored. Raises `ProposalError`."""
        waiting = self._waiting.get(apex)
        if waiting is None:
            waiting = self._waiting[apex] = asyncio.create_task(self._store(apex), name="NOTIFY")
        await asyncio.shield(waiting)

    async def _store(self, apex: bytes) -> None:
        left_ms = limits.ZONE_NOTICES_APART_MS - 1_000 * (time.monotonic() - self._stored_s.get(apex, 0.0))
        try:
            await asyncio.sleep(max(limits.ZONE_NOTICE_MS, left_ms) / 1_000)
        finally:
            del self._waiting[apex]  # what comes from now on may be of a later change
        self._stored_s[apex] = time.monotonic()
        zone = self._zones.info(apex)
        if zone is not None:
            await propose_zone(self._proposer, ZoneNotice(apex, zone.zone_id, notified=True))
