"""The leader refreshes zones that follow primaries (RFC 1034 §4.3.5, RFC 1995). A zone is due when its
REFRESH interval is over, or at once after a NOTIFY.

**When a primary refuses**, doesn't answer, or sends what can't be used:

1. If it has refused an IXFR, or its differences don't fit, it is asked for the whole zone (`_refresh_from`).
2. The next primary is asked (`_ask_primaries`).
3. If all have failed, the zone is served as it is, and is due again after RETRY. The reason, whose text is
   from `transfer_client`, is logged and stored for operators (`_all_primaries_failed`).
4. If no refresh has succeeded for EXPIRE (at least REFRESH + RETRY), the zone is answered with SERVFAIL
   until one does.

No zone waits for the primary of another: a slow refresh lets the next ones begin, failing zones wait among
themselves, and after a long refresh that failed a zone rests.

When all of this happened is in the replicated state, so that a new leader goes on where the last one was. The
SOA query is an IXFR over TCP: a primary without a newer serial answers it with its SOA alone.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

import structlog

from aspen import limits
from aspen.base.tasks import Pace, Tasks
from aspen.dns.answer.transfer import Form, may_be_newer, soa_of
from aspen.dns.text.presentation import check_rdata
from aspen.dns.wire.name import name_to_text
from aspen.dns.wire.notification import NotifyTarget
from aspen.dns.zones.entry_checks import SIGNED_TYPES, check_place
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone import soa_serial
from aspen.errors import CommandTooLarge, Overloaded, ProposalError, ZoneError, ZoneRuleError
from aspen.state.ports import Proposer
from aspen.state.zones.commands import Author, Way, ZoneNotice, ZoneRefresh, ZoneStatus
from aspen.state.zones.reader import FollowedZone, LmdbZones
from aspen.zones.edit.proposing import DERIVED, Terms, propose_zone
from aspen.zones.secondary.admin import staged
from aspen.zones.secondary.transfer_client import Difference, IncomingTransfer, TransferClient, parse_primary

log = structlog.get_logger("aspen.dns.secondary")

_NEVER: float = float("inf")


class _Failure(NamedTuple):
    """The last refresh of a zone has failed."""

    again_at_ms: float
    notices: int
    """The number of NOTIFY messages then. A further one is a reason to try again …"""
    rested_at_ms: float
    """… at this time: at once, unless the refresh took long."""


def _two_queues(places: int) -> tuple[asyncio.Semaphore, asyncio.Semaphore]:
    return asyncio.Semaphore(places), asyncio.Semaphore(places)


class ZoneRefresher:
    def __init__(
        self,
        zones: LmdbZones,
        proposer: Proposer,
        transfers: TransferClient,
        leading_term: Callable[[], int | None],
        wall_ms: Callable[[], int],
        cutoff_ms: Callable[[int], int],
    ) -> None:
        """`leading_term` returns the term in which this node leads, or None. `cutoff_ms` returns the time
        before which a refresh is older than the given lifetime."""
        self._zones = zones
        self._proposer = proposer
        self._transfers = transfers
        self._leading_term = leading_term
        self._wall_ms = wall_ms
        self._cutoff_ms = cutoff_ms
        self._scanned_at_ms = 0
        self._progress = asyncio.Event()
        # Of zones whose last refresh succeeded, and of those where it failed.
        self._open = _two_queues(limits.ZONE_REFRESHES)
        self._begun = _two_queues(limits.ZONE_REFRESHES_BEGUN)
        # Of small zones, and of large ones.
        self._whole = _two_queues(limits.ZONE_REFRESHES_WHOLE)
        self._running = Tasks()
        self.close = self._running.stop
        self._term: int | None = None
        self._seen = -1
        self._next_ms = 0.0
        """When the next zone is due."""
        self._followed: list[FollowedZone] = []
        self._tasks: dict[bytes, asyncio.Task[None]] = {}
        self._failures: dict[bytes, _Failure] = {}
        self.results: Counter[str] = Counter()
        """Refreshes by their result: `axfr`, `ixfr`, `current`, `failed`."""

    def start(self) -> None:
        self._running.start(self._watch(), "refresh of zones")

    def progressed(self) -> None:
        """Call this when the state may have changed."""
        self._progress.set()

    async def _watch(self) -> None:
        pace = Pace()
        while True:
            left_ms = self._next_ms - self._wall_ms()
            wait_s = None if left_ms == _NEVER else max(0.0, left_ms) / 1_000
            with suppress(TimeoutError):
                async with asyncio.timeout(wait_s):
                    await self._progress.wait()
            await asyncio.sleep(limits.ZONE_REFRESH_DELAY_MS / 1_000)
            self._progress.clear()
            try:
                with pace:
                    self._look()
            except Exception:
                log.exception("followed_zones_not_read")
            await pace.rest(limits.LOOKS_REST)  # each refresh is a reason to look at all zones

    # --- what is due --------------------------------------------------------------------------

    def _look(self) -> None:
        """Start what is due."""
        term = self._leading_term()
        if term != self._term:
            self._term, self._seen = term, -1
            self._failures.clear()
            for task in self._tasks.values():
                task.cancel()
        if term is None:
            self._next_ms = _NEVER
            return
        changes, now_ms = self._zones.follow_changes(), self._wall_ms()
        if now_ms < self._scanned_at_ms - limits.CLOCK_DIFFERENCE_MS:
            # The clock went back, so retries are scheduled for a time that is far away now.
            self._seen = -1
            self._failures.clear()
        self._scanned_at_ms = now_ms
        if changes == self._seen and now_ms < self._next_ms:
            return
        if changes != self._seen:
            self._seen, self._followed = changes, self._zones.followed()
        self._next_ms = _NEVER
        for zone in self._followed:
            if zone.apex in self._tasks:
                continue
            due_ms = self._due_ms(zone)
            if due_ms <= now_ms:
                task = self._tasks[zone.apex] = self._running.start(self._refresh(zone), "refresh of a zone")
                task.add_done_callback(partial(self._ended, zone.apex))
            else:
                self._next_ms = min(self._next_ms, due_ms)

    def _due_ms(self, zone: FollowedZone) -> float:
        state, failure = zone.state, self._failures.get(zone.apex)
        if failure is not None:
            return failure.again_at_ms if failure.notices == state.notices else failure.rested_at_ms
        if state.notices != state.handled:
            return 0
        return state.refreshed_at_ms + 1_000 * max(state.refresh_s, limits.ZONE_REFRESH_MIN_S)

    def _ended(self, apex: bytes, task: asyncio.Task[None]) -> None:
        del self._tasks[apex]
        self._seen = -1
        self._progress.set()
        if not task.cancelled() and (error := task.exception()) is not None:
            log.error("refresh_failed", zone=name_to_text(apex), error=repr(error))

    def _postpone(self, zone: FollowedZone, by_ms: float, rest_ms: float = 0.0) -> None:
        now_ms = self._wall_ms()
        self._failures[zone.apex] = _Failure(now_ms + by_ms, zone.state.notices, now_ms + rest_ms)

    # --- one zone -----------------------------------------------------------------------------

    async def _refresh(self, zone: FollowedZone) -> None:
        self._postpone(zone, limits.ZONE_REFRESH_RETRY_MS)  # whatever happens
        failed = bool(zone.state.error)
        async with self._open[failed]:
            async with self._begun[failed]:
                asking = self._running.start(self._ask_primaries(zone), "transfer of a zone")
                try:
                    await asyncio.wait({asking}, timeout=limits.ZONE_REFRESH_BEGUN_MS / 1_000)
                except asyncio.CancelledError:
                    asking.cancel()
                    raise
            try:
                await asking
            except ProposalError as error:
                log.info("refresh_postponed", zone=name_to_text(zone.apex), reason=str(error))
                self._postpone(zone, limits.ZONE_REFRESH_RETRY_MS)

    async def _ask_primaries(self, zone: FollowedZone) -> None:
        """Ask the primaries in order until one answers. After a NOTIFY ask all: any may have sent it."""
        state, reasons, serial, began_s = zone.state, [], None, time.monotonic()
        for text in zone.primaries:
            try:
                serial = await self._refresh_from(zone, parse_primary(text))
            except ZoneError as error:
                reasons.append(str(error))
                continue
            if state.notices == state.handled:
                break
        if serial is None:
            reason = "; ".join(reasons)[: limits.ZONE_REFRESH_ERROR_CHARS]
            await self._all_primaries_failed(zone, reason, 1_000 * (time.monotonic() - began_s))
            return
        await self._propose(ZoneRefresh(zone.apex, zone.zone_id, serial, state.notices))
        self._failures.pop(zone.apex, None)

    async def _all_primaries_failed(self, zone: FollowedZone, reason: str, took_ms: float) -> None:
        """Set the time of the next try, and store the reason and whether the zone has expired."""
        self.results["failed"] += 1
        state = zone.state
        expire_s = max(state.expire_s, state.refresh_s + state.retry_s)  # so that there is a second try
        left_ms = state.refreshed_at_ms - self._cutoff_ms(1_000 * expire_s)
        expires = left_ms <= 0 and not zone.expired
        rest_ms = 0.0
        if took_ms > limits.ZONE_REFRESH_LONG_MS:
            rest_ms = min(limits.ZONE_REFRESH_REST * took_ms, limits.ZONE_REFRESH_REST_MS)
        retry_ms = max(rest_ms, 1_000 * max(state.retry_s, limits.ZONE_REFRESH_MIN_S))
        by_ms = min(retry_ms, left_ms) if left_ms > 0 else retry_ms
        self._postpone(zone, by_ms, min(rest_ms, by_ms))
        if expires or reason != state.error:
            log.warning("zone_not_refreshed", zone=name_to_text(zone.apex), reason=reason, expired=expires)
            notice = ZoneNotice(zone.apex, zone.zone_id, expired=expires, error=reason)
            await propose_zone(self._proposer, notice)

    async def _refresh_from(self, zone: FollowedZone, primary: NotifyTarget) -> int:
        """Take what a primary has that is newer. Returns the zone's serial then. Raises `ZoneError` or
        `ProposalError`."""
        transfer = self._transfers.transfer(zone.apex, primary, self._soa(zone))
        try:
            async with transfer:
                if (serial := await self._take(zone, primary, transfer)) is not None:
                    return serial
        except ZoneError.TransferFailed:
            # A primary without IXFR or without its history, or with differences that can't be read, may still
            # send the whole zone.
            if not transfer.is_connected or transfer.reader.form not in (None, Form.IXFR):
                raise
        async with self._transfers.transfer(zone.apex, primary) as transfer:
            serial = await self._take(zone, primary, transfer)
        return soa_serial(self._soa(zone).rdata) if serial is None else serial

    def _soa(self, zone: FollowedZone) -> ZoneRecord:
        reader = self._zones.get(zone.apex)
        if reader is None:
            raise ZoneError.NotFound("the zone was deleted")
        return soa_of(reader)

    async def _take(
        self, zone: FollowedZone, primary: NotifyTarget, transfer: IncomingTransfer
    ) -> int | None:
        """Returns the new serial; None if the whole zone must be transferred instead."""
        form, soa = transfer.reader.form, transfer.reader.soa
        assert form is not None  # `async with` has read the beginning
        assert soa is not None
        serial, offered = soa_serial(self._soa(zone).rdata), soa_serial(soa.rdata)
        if offered == serial:
            self.results["current"] += 1
            return offered
        if not may_be_newer(offered, serial):
            raise ZoneError.TransferFailed(f"{primary} has serial {offered}, older than {serial} here")
        await transfer.finish()
        taken: int | None
        terms = Terms(Author(str(primary), Way.TRANSFER))
        if form is Form.IXFR:
            taken = await self._take_differences(zone, serial, transfer.reader.differences, terms)
        else:
            is_large = transfer.reader.records > limits.ZONE_DIFFERENCE_RECORDS
            async with self._whole[is_large], staged(self._proposer, zone.apex, transfer) as sent:
                command = ZoneRefresh(zone.apex, zone.zone_id, serial, zone.state.handled, sent)
                taken = await self._propose(command, terms)
        if taken is not None:
            self.results[form.name.lower()] += 1
            name = name_to_text(zone.apex)
            log.info("zone_refreshed", zone=name, serial=taken, form=form.value, primary=str(primary))
        return taken

    async def _take_differences(
        self, zone: FollowedZone, serial: int, differences: Sequence[Difference], terms: Terms
    ) -> int | None:
        """Returns the new serial; None if a difference can't be applied."""
        handled, pace = zone.state.handled, Pace()
        for removed, added in differences:
            command = ZoneRefresh(
                zone.apex, zone.zone_id, serial, handled, removed=tuple(removed), added=tuple(added)
            )
            try:
                async for batch in pace.batches(added, limits.MASTER_PIECE_RECORDS):
                    for record in batch:
                        check_rdata(record.rrtype, record.rdata)
                        if record.rrtype not in SIGNED_TYPES:
                            check_place(record, zone.apex)
                serial = await self._propose(command, terms)
            except (CommandTooLarge, ZoneRuleError, ZoneError.RuleBroken) as error:
                # The whole zone shows whether it is the difference or the zone that is wrong.
                log.info("difference_refused", zone=name_to_text(zone.apex), serial=serial, reason=str(error))
                return None
        return serial

    async def _propose(self, command: ZoneRefresh, terms: Terms = DERIVED) -> int:
        """Returns the serial."""
        result = await propose_zone(self._proposer, command, terms)
        if result.status is ZoneStatus.DONE:
            return result.serial
        if result.status is ZoneStatus.REFUSED:
            raise ZoneError.RuleBroken(result.reason, rule=result.rule)
        raise Overloaded(result.reason)  # it was changed meanwhile: look again
