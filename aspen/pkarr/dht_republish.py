"""Republishes all stored packets to the DHT, because DHT nodes drop an item after two hours (BEP 44).

The leader does this in hourly *rounds*, which visit all keys in order. Each publication contacts about a
hundred hosts, so a round is spread over its hour: a key is *due* at the point of the hour that its first
bytes select. Keys are evenly distributed, and each keeps its time while others come and go.

A round's *position* is the last key up to which all publications have finished. It is stored as a replicated
setting, so a new or restarted leader resumes there. A failover thus repeats a little work, but skips nothing.
The position doesn't advance while the DHT is unreachable.

A round that has fallen behind catches up at a multiple of its usual rate. Only packets that are about to
expire, or have expired, are published as fast as `DhtPublisher` allows.
"""

from __future__ import annotations

from collections import deque
from typing import Final

import msgspec
import structlog

from aspen.base import limits
from aspen.base.tasks import Pace
from aspen.errors import PacketError
from aspen.pkarr.core.packet import SignedPacket
from aspen.pkarr.dht_publisher import DhtPublisher, Publication
from aspen.state.packets.table import LmdbPackets
from aspen.state.ports import Consistency, Proposer, propose_setting
from aspen.state.setting_kinds import Setting, json_codec
from aspen.state.settings import LmdbSettings

log = structlog.get_logger("aspen.pkarr.republish")

# At this interval, the leader starts a *round*, in which it republishes the stored packets.
DHT_REPUBLISH_MS: Final = limits.DHT_ITEM_LIFE_MS // 2

# A packet whose turn is this late is about to expire, and is limited only by `dht_publish_per_sec`.
DHT_REPUBLISH_URGENT_MS: Final = 2_700_000


# A round that takes longer than this is logged.
_DHT_REPUBLISH_SLOW_MS: Final = DHT_REPUBLISH_MS + 300_000
# A late round goes at this multiple of its usual rate, and at least at the pace of this many packets a round.
_DHT_REPUBLISH_CATCH_UP: Final = 2
_DHT_REPUBLISH_MIN_PACE: Final = 360
# A round's position waits for this many attempts to publish a packet.
_DHT_REPUBLISH_AWAITED_ATTEMPTS: Final = 3
# A round reads this many packets at a time.
_DHT_REPUBLISH_PAGE: Final = 16
# A round's unfinished publications are limited to the publication rate multiplied by this time.
_DHT_REPUBLISH_PENDING_S: Final = 20
# The leader saves the round's progress to the Raft log at this interval.
_DHT_REPUBLISH_SAVE_MS: Final = 120_000
# A new leader saves more often. Its interval is at most its time as the leader divided by this value.
_DHT_REPUBLISH_SAVE_DIVISOR: Final = 4
# The leader queues more packets for the round at this interval.
_DHT_REPUBLISH_TICK_MS: Final = 1_000

_BEFORE_FIRST_KEY: Final = b""
_QUEUED_RUNS: Final = 2
"""The queue may be filled with enough packets to last this many runs of `DhtRepublish`. The reserve keeps the
publisher busy if a run is late."""
_PREFIX_BYTES: Final = 4
"""This many bytes of a key select its time in the round."""


class Round(msgspec.Struct, frozen=True):
    """The progress of the current round."""

    began_ms: int
    after: bytes | None
    """All keys up to and including this one have been republished. Older versions of Aspen store None for a
    complete round."""
    last_took_ms: int = 0
    """The duration of the last complete round, not counting outages and earlier leaders' time."""
    origin_ms: int | None = None
    """The time at which the lowest possible key is due. Older versions don't store it."""


_SAVED_ROUND: Final = Setting("dht/republish", json_codec(Round))


def _offset_ms(public_key: bytes) -> int:
    """Return the time from the origin of a round until a key is due."""
    return (int.from_bytes(public_key[:_PREFIX_BYTES]) * DHT_REPUBLISH_MS) >> (8 * _PREFIX_BYTES)


class DhtRepublish:
    """The periodic leader task that runs the rounds (see `aspen.cluster.duties.LeaderTask`)."""

    name: Final = "dht-republish"

    def __init__(
        self, publisher: DhtPublisher, packets: LmdbPackets, settings: LmdbSettings, proposer: Proposer
    ) -> None:
        self.interval_ms = _DHT_REPUBLISH_TICK_MS
        self._publisher = publisher
        self._packets = packets
        self._settings = settings
        self._proposer = proposer
        self._led_for_ms = 0
        self._has_resumed = False
        """True once the saved round has been read in this term."""
        self._began_ms = 0
        self._origin_ms = 0
        self._last_took_ms = 0
        self._worked_ms = 0
        """How long this leader has worked on the current round while it was connected to the DHT."""
        self._position = _BEFORE_FIRST_KEY
        self._saved_at_ms = 0
        """How long this node had been the leader when it last saved the position."""
        self._pending: deque[Publication] = deque()
        """The publications beyond the position, in key order."""
        self._last_read_key = _BEFORE_FIRST_KEY
        self._allowance = 1.0
        """The number of packets that may be queued now, apart from urgent ones."""

    def interval_s(self, now_ms: int) -> float:
        """Estimate the longest time that a packet goes without being republished. Works on any member.

        The estimate is the maximum of the configured period, the time needed for all packets at the
        configured rate, the duration of the last round, and the age of the current round.
        """
        count = self._packets.count()
        durations_ms = [DHT_REPUBLISH_MS, 1_000 * count // self._publisher.per_s]
        if count and (saved := _SAVED_ROUND.get(self._settings)) is not None:
            durations_ms += [saved.last_took_ms, now_ms - saved.began_ms]
        return max(durations_ms) / 1_000

    async def run(self, now_ms: int, led_for_ms: int) -> bool:
        """Advance the round. `led_for_ms` is the time since this node became the leader.

        Always return False, which means that the next run can wait for the regular interval.
        """
        if not self._has_resumed or led_for_ms <= self._led_for_ms:
            # This is a new term, so another leader may have advanced the position.
            self._has_resumed = False
            await self._proposer.barrier(Consistency.CONSISTENT)
            self._resume(now_ms)
            self._has_resumed = True
            self._saved_at_ms = self._led_for_ms = led_for_ms
        elapsed_ms = led_for_ms - self._led_for_ms
        self._add_allowance(elapsed_ms)
        self._led_for_ms = led_for_ms
        self._advance()
        if self._publisher.is_connected:
            self._worked_ms += elapsed_ms
            self._limit_lag(now_ms)
            has_read_all = await self._queue_due(now_ms)
            # The round lasts its whole hour, or a key that arrives after the last one would miss its turn.
            if has_read_all and not self._pending and now_ms >= self._origin_ms + DHT_REPUBLISH_MS:
                self._begin_next_round(now_ms)
        await self._save_round(led_for_ms)
        return False

    def _resume(self, now_ms: int) -> None:
        saved = _SAVED_ROUND.get(self._settings)
        if saved is None:  # The very first round starts with the time of its first key.
            first = self._packets.records(_BEFORE_FIRST_KEY, 1)
            origin_ms = now_ms - (_offset_ms(first[0].public_key) if first else 0)
            saved = Round(now_ms, _BEFORE_FIRST_KEY, origin_ms=origin_ms)
        # Older versions publish all keys when a round begins. Each key's turn must come within an hour of
        # that, and the keys beyond the position were last published in the round before.
        if saved.origin_ms is not None:
            self._origin_ms = saved.origin_ms
        elif saved.after is None:
            self._origin_ms = saved.began_ms
        else:
            self._origin_ms = saved.began_ms - DHT_REPUBLISH_MS
        self._began_ms = saved.began_ms
        self._last_took_ms = saved.last_took_ms
        self._worked_ms = 0
        self._position = self._last_read_key = saved.after or _BEFORE_FIRST_KEY
        self._pending.clear()

    def _begin_next_round(self, now_ms: int) -> None:
        took_ms = max(0, now_ms - self._began_ms)
        if took_ms > _DHT_REPUBLISH_SLOW_MS:
            hint = (
                "the round took over an hour; check that the DHT is reachable, or raise dht_publish_per_sec"
            )
            log.warning("dht_republish_slow", took_s=took_ms // 1_000, hint=hint)
        # A pause says nothing about the next round, so health mustn't go on reporting it.
        self._last_took_ms = self._worked_ms
        self._worked_ms = 0
        self._began_ms = now_ms
        self._origin_ms += DHT_REPUBLISH_MS
        self._position = self._last_read_key = _BEFORE_FIRST_KEY

    def _limit_lag(self, now_ms: int) -> None:
        """Move the schedule if the clock has gone back, or if more than one pass over all keys is urgent."""
        latest_ms = now_ms - _offset_ms(self._last_read_key)
        earliest_ms = latest_ms - DHT_REPUBLISH_MS - DHT_REPUBLISH_URGENT_MS
        self._origin_ms = min(max(self._origin_ms, earliest_ms), latest_ms)

    def _add_allowance(self, elapsed_ms: int) -> None:
        per_round = max(_DHT_REPUBLISH_CATCH_UP * self._packets.count(), _DHT_REPUBLISH_MIN_PACE)
        per_ms = per_round / DHT_REPUBLISH_MS
        most = 1 + per_ms * _QUEUED_RUNS * self.interval_ms
        self._allowance = min(self._allowance + per_ms * elapsed_ms, most)

    def _advance(self) -> None:
        """Advance the position past the publications that have finished, or that keep failing."""
        while self._pending:
            first = self._pending[0]
            if not first.has_ended and first.failed_attempts < _DHT_REPUBLISH_AWAITED_ATTEMPTS:
                return
            self._position = self._pending.popleft().packet.public_key

    async def _queue_due(self, now_ms: int) -> bool:
        """Queue the packets whose time has come. Return True if the round has no further key."""
        pace = Pace()
        while page := self._packets.records(self._last_read_key, _DHT_REPUBLISH_PAGE):
            for record in page:
                lag_ms = now_ms - self._origin_ms - _offset_ms(record.public_key)
                may_start = self._allowance >= 1 or lag_ms >= DHT_REPUBLISH_URGENT_MS
                if lag_ms < 0 or not may_start or not self._has_room():
                    return False
                self._last_read_key = record.public_key
                with pace:
                    if not record.tombstone:
                        self._allowance = max(0.0, self._allowance - 1)
                        self._queue(record.public_key, record.payload)
                await pace.throttle()
        return True

    def _has_room(self) -> bool:
        per_s = self._publisher.per_s
        return (
            self._publisher.round_lane_size < _QUEUED_RUNS * per_s * self.interval_ms / 1_000
            and len(self._pending) < per_s * _DHT_REPUBLISH_PENDING_S
        )

    def _queue(self, public_key: bytes, payload: bytes) -> None:
        try:
            packet = SignedPacket.parse(public_key, payload)
        except PacketError as error:
            log.error("stored_packet_invalid", key=public_key.hex(), reason=str(error))
        else:
            self._pending.append(self._publisher.republish(packet))

    async def _save_round(self, led_for_ms: int) -> None:
        """Save the position if it is time to do so.

        Every change of a setting flushes the DNS caches, so the position is saved infrequently. A new leader
        saves it more often, so that the round makes progress even if leadership changes all the time.
        """
        current = Round(self._began_ms, self._position, self._last_took_ms, self._origin_ms)
        saved = _SAVED_ROUND.get(self._settings)
        if current == saved or (saved is None and not self._packets.count()):
            return
        interval_ms = min(_DHT_REPUBLISH_SAVE_MS, led_for_ms // _DHT_REPUBLISH_SAVE_DIVISOR)
        if led_for_ms - self._saved_at_ms >= interval_ms:
            await propose_setting(self._proposer, _SAVED_ROUND.put(current))
            self._saved_at_ms = led_for_ms
