"""Sending and receiving NOTIFY (RFC 1996).

`Notifier` notifies a zone's secondaries when the zone changes. Every node has the same zones, but only the
leader sends NOTIFY, so that a secondary is notified of each change once.

- **Detecting changes.** After the node has applied commands, `_notify_changed_zones` compares each zone's
  serial with the last serial sent. Changes within `NOTIFY_DELAY_MS` share one NOTIFY. A new leader sends
  NOTIFY for all zones, because it doesn't know what the previous leader sent.
- **Retries.** `_notify` repeats a NOTIFY with exponential backoff until it is answered, at most
  `NOTIFY_TRIES` times (RFC 1996 §3.6). If the zone changes again, it starts over with the new serial.

`NotifyRecorder` handles the other direction. Any node may receive a NOTIFY from the primary of a secondary
zone, and records it in the replicated state for the leader.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final

import structlog

from aspen.base import limits
from aspen.base.tasks import FairSlots, Pace, Tasks
from aspen.dns.answer.transfer import get_soa_record
from aspen.dns.exchange import sign_request, udp_exchange, udp_socket
from aspen.dns.wire.message import Rcode, is_reply
from aspen.dns.wire.name import name_from_text, name_to_text
from aspen.dns.wire.notification import NotifyTarget, notify_message, parse_target
from aspen.dns.wire.tsig import AnswerVerifier, KnownTsigKeys, TsigError
from aspen.dns.zones.zone import NotifyingZone
from aspen.errors import ConfigError, DnsWireError
from aspen.operations.zone_data import ChangeChannel
from aspen.state.audit.actor import acting_as
from aspen.state.audit.commands import Actor
from aspen.state.ports import Proposer
from aspen.state.zones.commands import ZoneSecondaryStatus
from aspen.state.zones.reader import LmdbZones
from aspen.state.zones.secondary_access import SecondaryAccess
from aspen.transport.sockets import request_source
from aspen.zones.backlog import WHOLE_TASK, zone_backlog
from aspen.zones.draft.submit import propose_zone
from aspen.zones.primary.request import read_rcode

log = structlog.get_logger("aspen.dns.notify")

# Incoming NOTIFY messages for a zone within this time are recorded as one.
_NOTIFY_RECORD_DELAY_MS: Final = 50

# Changes within this time are coalesced into one NOTIFY.
NOTIFY_DELAY_MS: Final = 200

# At most this many NOTIFY messages await a response at any time, and as many retransmissions.
NOTIFY_IN_FLIGHT: Final = 64
NOTIFY_IN_FLIGHT_PER_TARGET: Final = NOTIFY_IN_FLIGHT // 2

# An unanswered NOTIFY is retransmitted with exponential backoff (RFC 1996 §3.6).
NOTIFY_RETRY_MIN_MS: Final = 1_000
_NOTIFY_RETRY_MAX_MS: Final = 60_000

# The minimum interval between recording two NOTIFY messages for a zone. Each costs a write and a refresh.
NOTIFY_RECORD_INTERVAL_MS: Final = 500


@dataclass(eq=False)
class Notifier:
    """Sends NOTIFY for changed zones while this node is the leader."""

    _zones: LmdbZones
    _keys: KnownTsigKeys
    _leading_term: Callable[[], int | None]
    """Returns the current Raft term if this node is the leader, and None otherwise."""
    _now_s: Callable[[], float]
    _local_hosts: Sequence[str]
    """The source addresses for NOTIFY messages. Secondaries use them to recognize their primaries."""

    def __post_init__(self) -> None:
        self._state_changed = asyncio.Event()
        # A silent secondary holds its slots for long, so retransmissions have slots of their own.
        self._first_slots = FairSlots(NOTIFY_IN_FLIGHT, NOTIFY_IN_FLIGHT_PER_TARGET)
        self._retry_slots = FairSlots(NOTIFY_IN_FLIGHT, NOTIFY_IN_FLIGHT_PER_TARGET)
        self.backlog = zone_backlog(
            "NOTIFY", lambda zone, reason: log.error("zones_not_compared", zone=zone, reason=reason)
        )
        """The zones whose NOTIFY couldn't be started. Whether a secondary answers isn't up to this node."""
        self._task_group = Tasks()
        self.close = self._task_group.stop
        self._term: int | None = None
        self._seen_change_counter: int | None = None
        """The store's change counter at the last comparison. None forces a new comparison."""
        self._notified_zones: dict[bytes, NotifyingZone] = {}
        """The zones as of the last NOTIFY that was sent or started, keyed by apex."""
        self._tasks: dict[tuple[bytes, str], asyncio.Task[None]] = {}
        self.sent = 0
        """The number of NOTIFY messages sent, including retries."""
        self.answered = 0
        """The number of NOTIFY messages that got a response."""

    def start(self) -> None:
        self._task_group.start(self._watch(), "notify")

    def on_progress(self) -> None:
        """Signal that the state may have changed. This only wakes the task that compares the zones."""
        self._state_changed.set()

    def notify_now(self, apex: bytes) -> None:
        """Send NOTIFY for a zone now, even if the zone hasn't changed or this node isn't the leader."""
        for target in SecondaryAccess(self._zones).notify_targets(apex):
            self._start_notify(apex, target)

    async def _watch(self) -> None:
        pace = Pace(sleep=asyncio.sleep)
        while True:
            await self._state_changed.wait()
            # The delay coalesces changes into one NOTIFY. It also gives the Raft followers time to apply the
            # changes, since a secondary may request the transfer from any node.
            await asyncio.sleep(NOTIFY_DELAY_MS / 1_000)
            self._state_changed.clear()
            with pace, self.backlog.attempt(WHOLE_TASK):
                self._notify_changed_zones()
                self.backlog.mark_done(WHOLE_TASK)
            await pace.throttle(limits.ZONE_SCAN_IDLE_FACTOR)
            if self.backlog.due:
                self._state_changed.set()

    def _notify_changed_zones(self) -> None:
        term = self._leading_term()
        if term != self._term:
            self._term = term
            self._seen_change_counter = None
            self._notified_zones.clear()
            self.backlog.cancel_all()
            for task in self._tasks.values():
                task.cancel()
        if term is None:
            return
        change_counter = self._zones.change_counter()
        if change_counter == self._seen_change_counter and not any(
            map(self.backlog.may_attempt, self.backlog.due)
        ):
            return
        access = SecondaryAccess(self._zones)
        before = self._notified_zones
        self._notified_zones = {zone.apex: zone for zone in self._zones.notifying_zones()}
        self._seen_change_counter = change_counter
        self.backlog.keep_only(self._notified_zones)
        for apex in before.keys() - self._notified_zones.keys():
            self._cancel(apex, before[apex].targets)
        for apex, zone in self._notified_zones.items():
            # A zone that wasn't listed before has no old targets, so all of its targets are notified.
            old = before.get(apex) or NotifyingZone(apex, targets=(), serial=zone.serial)
            has_failed = apex in self.backlog.due
            if not has_failed and (old is zone or old == zone):  # The identity check is only a shortcut.
                continue  # The common case: the zone is unchanged.
            self._cancel(apex, set(old.targets) - set(zone.targets))
            with self.backlog.attempt(apex):
                for target in access.notify_targets(apex):
                    if has_failed or old.serial != zone.serial or target not in old.targets:
                        self._start_notify(apex, target)
                self.backlog.mark_done(apex)

    def _cancel(self, apex: bytes, targets: Iterable[str]) -> None:
        for target in targets:
            task = self._tasks.get((apex, target))
            if task:
                task.cancel()

    def _start_notify(self, apex: bytes, target: str) -> None:
        self._cancel(apex, (target,))
        task = self._task_group.start(self._notify(apex, target))
        self._tasks[apex, target] = task
        task.add_done_callback(lambda done: self._on_task_done((apex, target), done))

    def _on_task_done(self, key: tuple[bytes, str], task: asyncio.Task[None]) -> None:
        if self._tasks.get(key) is task:
            del self._tasks[key]
        if not task.cancelled() and (error := task.exception()) is not None:
            apex, target = key
            log.error("notify_failed", zone=name_to_text(apex), target=target, error=repr(error))

    # --- notifying one secondary --------------------------------------------------------------

    async def _notify(self, apex: bytes, target_text: str) -> None:
        zone = name_to_text(apex)
        try:
            target = parse_target(target_text)
        except ConfigError as error:
            log.warning("notify_target_unusable", zone=zone, error=str(error))
            return
        timeout_s = NOTIFY_RETRY_MIN_MS / 1_000
        for retries in range(limits.NOTIFY_TRIES):
            slots = self._retry_slots if retries else self._first_slots
            async with slots.hold((target.host, target.port)):
                rcode = await self._send(apex, target, timeout_s)
            if rcode is not None:
                self.answered += 1
                log_method = log.info if rcode == Rcode.NOERROR else log.warning
                log_method("notified", zone=zone, target=str(target), rcode=rcode)
                return
            timeout_s = min(2 * timeout_s, _NOTIFY_RETRY_MAX_MS / 1_000)
        log.warning("notify_unanswered", zone=zone, target=str(target), tries=limits.NOTIFY_TRIES)

    async def _send(self, apex: bytes, target: NotifyTarget, wait_s: float) -> int | None:
        """Send one NOTIFY. Return the response's RCODE, or None if there is no response within `wait_s`."""
        with self._zones.reading(apex) as zone:
            if zone is None:
                return None
            message = notify_message(secrets.randbits(16), get_soa_record(zone))
        key = None
        if target.key is not None:
            key = self._keys.get(name_from_text(target.key.lower()))
            if key is None:
                log.warning("notify_key_missing", zone=name_to_text(apex), key=target.key)
                await asyncio.sleep(wait_s)
                return None
        message, verifier = sign_request(message, key, self._now_s())
        try:
            secondary = (target.host, target.port)
            sock = udp_socket(secondary, request_source(self._local_hosts, secondary))
        except OSError as error:
            log.info("notify_not_sent", zone=name_to_text(apex), target=str(target), error=str(error))
            await asyncio.sleep(wait_s)
            return None
        self.sent += 1
        with sock, suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                with suppress(OSError):
                    return read_rcode(await udp_exchange(sock, message, partial(self._is_response, verifier)))
                await asyncio.sleep(wait_s)  # A closed port is retried no sooner than a silent one.
        return None

    def _is_response(
        self, verifier: AnswerVerifier | None, datagram_untrusted: bytes, message: bytes
    ) -> bool:
        if not is_reply(datagram_untrusted, message):
            return False
        if verifier is None:
            return True
        try:
            error = verifier.verify(datagram_untrusted, int(self._now_s()))
        except DnsWireError:
            return False
        # A success without a valid signature may be forged, so keep waiting for the secondary's real one.
        return error is TsigError.NONE or read_rcode(datagram_untrusted) != Rcode.NOERROR


class NotifyRecorder:
    """Records incoming NOTIFY messages in the replicated state, so that the leader refreshes the zone.

    Messages for the same zone are coalesced and rate-limited, because each write also triggers a refresh.
    """

    def __init__(self, proposer: Proposer, zones: LmdbZones) -> None:
        self._proposer = proposer
        self._zones = zones
        self._pending: dict[bytes, asyncio.Task[None]] = {}
        self._last_stored_at_s: dict[bytes, float] = {}

    async def record(self, apex: bytes) -> None:
        """Record a NOTIFY for a zone, and wait until it is committed. Raises `ProposalError`."""
        task = self._pending.get(apex)
        if task is None:
            task = asyncio.create_task(self._store(apex), name="NOTIFY")
            self._pending[apex] = task
        await asyncio.shield(task)

    async def _store(self, apex: bytes) -> None:
        elapsed_s = time.monotonic() - self._last_stored_at_s.get(apex, 0.0)
        remaining_ms = NOTIFY_RECORD_INTERVAL_MS - 1_000 * elapsed_s
        try:
            await asyncio.sleep(max(_NOTIFY_RECORD_DELAY_MS, remaining_ms) / 1_000)
        finally:
            # From now on, a new NOTIFY may announce a later change, so it must cause another write.
            del self._pending[apex]
        self._last_stored_at_s[apex] = time.monotonic()
        zone = self._zones.info(apex)
        if zone is not None:
            with acting_as(Actor("primary", ChangeChannel.TRANSFER.value)):
                await propose_zone(self._proposer, ZoneSecondaryStatus(apex, zone.zone_id, notified=True))
