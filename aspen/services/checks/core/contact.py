"""Keeps what a voter sees from inside a partition out of its verdicts.

A voter whose own network is down sees every address fail, and it notices the outage only later. So it doesn't
count a result at once. It holds the result until it hears from a quorum again, which normally takes less than
a heartbeat. The result counts only if that contact had no gap since the probe started.

A verdict thus never rests on a probe from inside a partition, and it doesn't matter how late a ballot is
committed. An election is a gap too, but it costs only the probes that overlap it.

All times are from a monotonic clock.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Mapping, Sequence

from aspen.base import limits


def last_quorum_contact_ms(
    node_id: int, leader_id: int, voters: Sequence[int], heard_ms: Mapping[int, int], now_ms: int
) -> int | None:
    """Return when a node last heard from a majority of the voters, or None if it never has.

    `heard_ms` has the time of each peer's last message. Followers don't send messages to each other, so the
    leader stands in for the majority.
    """
    known_ms = {**heard_ms, node_id: now_ms}
    newest_first = sorted((known_ms[voter] for voter in voters if voter in known_ms), reverse=True)
    candidates = newest_first[len(voters) // 2 :]
    if leader_id != node_id and leader_id in heard_ms:
        candidates.append(heard_ms[leader_id])
    return max(candidates, default=None)


class ContactFilter[T]:
    """Holds the results of probes until it is known whether they count."""

    def __init__(self, now_ms: int) -> None:
        self.has_contact = False
        self._since_ms = now_ms
        self._until_ms = now_ms
        """The contact had no gap from `_since_ms` to this time."""
        self._held: deque[tuple[int, int, T]] = deque()
        """The start, end and result of each probe, in the order of their ends. A gap releases them all."""

    def is_outage(self, now_ms: int) -> bool:
        """Return True if there has been no contact for longer than an election takes."""
        return now_ms - self._until_ms > limits.CHECK_OUTAGE_MS

    def observe(self, contact_ms: int | None, now_ms: int, max_silence_ms: float) -> bool:
        """Note the time of the last contact. Return True if it has ended an outage."""
        has_outage_ended = False
        if contact_ms is not None and contact_ms > self._until_ms:
            if contact_ms - self._until_ms > max_silence_ms:
                has_outage_ended = self.is_outage(contact_ms)
                self._since_ms = contact_ms
            self._until_ms = contact_ms
        self.has_contact = now_ms - self._until_ms <= max_silence_ms
        return has_outage_ended

    def hold(self, result: T, started_ms: int, ended_ms: int) -> None:
        self._held.append((started_ms, ended_ms, result))

    def release(self) -> Iterator[tuple[T, bool]]:
        """Yield each result that needn't be held any longer, and whether it counts."""
        while self._held:
            started_ms, ended_ms, result = self._held[0]
            if self.has_contact and ended_ms > self._until_ms:
                return
            self._held.popleft()
            yield result, self._since_ms <= started_ms and ended_ms <= self._until_ms
