"""Republishes all stored packets to the DHT, because DHT nodes drop an item after two hours (BEP 44).

The leader does this in *rounds*. A round visits all keys in order, as fast as `DhtPublisher` allows. Rounds
start an hour apart. If a round takes longer than an hour, the next round starts as soon as it ends.

A round's *position* is the last key up to which all publications have finished. It is stored as a replicated
setting, so a new or restarted leader resumes there. A failover thus repeats a few seconds of work, but skips
nothing. The position doesn't advance while the DHT is unreachable.

Deriving the position from the time of day would need no state, but would skip keys whenever the cluster is
down or a round is running late.
"""

from __future__ import annotations

from collections import deque
from typing import Final

import msgspec
import structlog
from msgspec.structs import replace

from aspen import limits
from aspen.base.tasks import Pace
from aspen.errors import PacketError
from aspen.pkarr.core.packet import SignedPacket
from aspen.pkarr.dht_publisher import DhtPublisher, Publication
from aspen.state.packets.table import LmdbPackets
from aspen.state.ports import Consistency, Proposer, propose_setting
from aspen.state.setting_kinds import Setting, json_codec
from aspen.state.settings import LmdbSettings

log = structlog.get_logger("aspen.pkarr.republish")

_BEFORE_FIRST_KEY: Final = b""
_QUEUED_RUNS: Final = 2
"""The queue is filled with enough packets to last this many runs of `DhtRepublish`. The reserve keeps the
publisher busy if a run is late."""


class Round(msgspec.Struct, frozen=True):
    """The progress of the current round, or of the last one."""

    began_ms: int
    after: bytes | None
    """All keys up to and including this one have been republished. None means that the round is complete."""
    last_took_ms: int = 0
    """The duration of the last complete round."""


_SAVED_ROUND: Final = Setting("dht/republish", json_codec(Round))


class DhtRepublish:
    """The periodic leader task that runs the rounds (see `aspen.cluster.duties.LeaderTask`)."""

    name: Final = "dht-republish"

    def __init__(
        self, publisher: DhtPublisher, packets: LmdbPackets, settings: LmdbSettings, proposer: Proposer
    ) -> None:
        self.interval_ms = limits.DHT_REPUBLISH_TICK_MS
        self._publisher = publisher
        self._packets = packets
        self._settings = settings
        self._proposer = proposer
        self._led_for_ms = 0
        self._round: Round | None = None
        self._saved_at_ms = 0
        """How long this node had been the leader when it last saved the position."""
        self._pending: deque[Publication] = deque()
        """The publications beyond the round's position, in key order."""
        self._last_read_key: bytes | None = None
        """The last key that was read from the store, or None if there are no more keys."""
        self._is_probing = False
        """True while the DHT seems to be unreachable. Only one packet at a time is tried then."""

    def interval_s(self, now_ms: int) -> float:
        """Estimate the longest time that a packet goes without being republished. Works on any member.

        The estimate is the maximum of the configured period, the time needed for all packets at the
        configured rate, the duration of the last round, and the age of the current round.
        """
        count = self._packets.count()
        durations_ms = [limits.DHT_REPUBLISH_MS, 1_000 * count // self._publisher.per_s]
        if count and (saved := _SAVED_ROUND.get(self._settings)) is not None:
            durations_ms += [saved.last_took_ms, now_ms - saved.began_ms]
        return max(durations_ms) / 1_000

    async def run(self, now_ms: int, led_for_ms: int) -> bool:
        """Advance the round. `led_for_ms` is the time since this node became the leader.

        Always return False, which means that the next run can wait for the regular interval.
        """
        current = self._round
        if current is None or led_for_ms <= self._led_for_ms:
            # This is a new term, so another leader may have advanced the position.
            self._round = None
            await self._proposer.barrier(Consistency.CONSISTENT)
            current = _SAVED_ROUND.get(self._settings) or Round(began_ms=now_ms, after=_BEFORE_FIRST_KEY)
            self._rewind(current)
            self._saved_at_ms = led_for_ms
        self._led_for_ms = led_for_ms
        is_complete = current.after is None
        if is_complete and abs(now_ms - current.began_ms) >= limits.DHT_REPUBLISH_MS:
            current = Round(began_ms=now_ms, after=_BEFORE_FIRST_KEY, last_took_ms=current.last_took_ms)
            self._rewind(current)
        if current.after is not None:
            current = self._advance(current)
            await self._queue_more()
            if not self._pending and self._last_read_key is None:
                current = _complete_round(current, now_ms)
        self._round = current
        await self._save_round(current, led_for_ms)
        return False

    def _rewind(self, current: Round) -> None:
        """Forget the pending publications, and continue reading keys from the round's position."""
        self._pending.clear()
        self._last_read_key = current.after

    def _advance(self, current: Round) -> Round:
        """Advance the position past the publications that have finished."""
        while self._pending and self._pending[0].ended.is_set():
            publication = self._pending.popleft()
            self._is_probing = publication.was_unreachable
            if publication.was_unreachable:
                self._rewind(current)
            else:
                current = replace(current, after=publication.packet.public_key)
        return current

    async def _queue_more(self) -> None:
        per_s = self._publisher.per_s
        queue_target = max(1, _QUEUED_RUNS * per_s * self.interval_ms // 1_000)
        max_pending = 1 if self._is_probing else per_s * limits.DHT_REPUBLISH_PENDING_S
        count = min(queue_target - self._publisher.round_lane_size, max_pending - len(self._pending))
        if self._last_read_key is None or count <= 0:
            return
        page = self._packets.payloads(self._last_read_key, count)
        self._last_read_key = None
        if len(page) == count:
            self._last_read_key, _ = page[-1]
        pace = Pace()
        for public_key, payload in page:
            with pace:
                self._queue(public_key, payload)
            await pace.throttle()

    def _queue(self, public_key: bytes, payload: bytes) -> None:
        try:
            packet = SignedPacket.parse(public_key, payload)
        except PacketError as error:
            log.error("stored_packet_invalid", key=public_key.hex(), reason=str(error))
        else:
            self._pending.append(self._publisher.republish(packet))

    async def _save_round(self, current: Round, led_for_ms: int) -> None:
        """Save the position if it is time to do so.

        Every change of a setting flushes the DNS caches, so the position is saved infrequently. A new leader
        saves it more often, so that the round makes progress even if leadership changes all the time.
        """
        saved = _SAVED_ROUND.get(self._settings)
        if current == saved or (saved is None and not self._packets.count()):
            return
        interval_ms = min(limits.DHT_REPUBLISH_SAVE_MS, led_for_ms // limits.DHT_REPUBLISH_SAVE_DIVISOR)
        if current.after is None or led_for_ms - self._saved_at_ms >= interval_ms:
            await propose_setting(self._proposer, _SAVED_ROUND.put(current))
            self._saved_at_ms = led_for_ms


def _complete_round(current: Round, now_ms: int) -> Round:
    took_ms = max(0, now_ms - current.began_ms)
    if took_ms > limits.DHT_REPUBLISH_MS:
        log.warning(
            "dht_republish_slow",
            took_s=took_ms // 1_000,
            hint="the round took over an hour; check that the DHT is reachable, or raise dht_publish_per_sec",
        )
    return Round(current.began_ms, after=None, last_took_ms=took_ms)
