"""Repeats the lookup of each external ALIAS target whenever its TTL has passed. Only the leader does this."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from typing import Final

from aspen.base import limits
from aspen.base.tasks import Tasks
from aspen.dns.answer.explain import OutsideName
from aspen.dns.client import DnsClient
from aspen.zones.aliases.targets import Lookup, look_up

# A lookup counts as failed from this long after it was due until it has an answer.
_ALIAS_LOOKUP_LATE_MS: Final = 2_000


@dataclass(slots=True)
class _Lane:
    """A queue of names, with workers of its own."""

    queue: deque[OutsideName] = field(default_factory=deque)
    worker_count: int = 0


class ExternalTargets:
    """Keeps the leader's lookups up to date in the background. All times are those passed to `track`."""

    def __init__(self, client: DnsClient, is_leader: Callable[[], bool]) -> None:
        self.client = client
        self._is_leader = is_leader
        self.results: dict[OutsideName, Lookup] = {}
        """The latest result for each name that has been looked up."""
        self._due_ms: dict[OutsideName, int | None] = {}
        """The time of each name's next lookup. It is None while the lookup is queued or running."""
        self._waiting_since_ms: dict[OutsideName, int] = {}
        """When each lookup that is queued or running became due."""
        self._changed: set[OutsideName] = set()
        self._regular = _Lane()
        self._retries = _Lane()
        """Lookups that time out occupy their workers for long, so they are kept apart from the others."""
        self._now_ms = 0
        self._workers = Tasks()

    def track(self, names: Collection[OutsideName], urgent: Collection[OutsideName], now_ms: int) -> None:
        """Set the names to keep up to date, and start the lookups that are due. This never waits.

        A new name that is `urgent` goes before all others. The first lookups of the other new names are
        spread out, because a new leader gets all names at once.
        """
        self._now_ms = now_ms
        for name in self._due_ms.keys() - names:
            del self._due_ms[name]
            self.results.pop(name, None)
            self._waiting_since_ms.pop(name, None)
        new_names = [name for name in names if name not in self._due_ms]
        for position, name in enumerate(new_names):
            if name in urgent:
                self._due_ms[name] = None
                self._regular.queue.appendleft(name)
            else:
                self._due_ms[name] = now_ms + limits.ALIAS_LOOKUP_MIN_MS * position // len(new_names)
        for name, due_ms in self._due_ms.items():
            if due_ms is not None and due_ms <= now_ms:
                self._due_ms[name] = None
                has_failed = name in self.results and self.results[name].error
                lane = self._retries if has_failed else self._regular
                lane.queue.append(name)
            if self._due_ms[name] is None:
                self._note_waiting(name)
        for lane in (self._regular, self._retries):
            lane.queue = deque(name for name in lane.queue if name in names)
            for _ in range(min(len(lane.queue), limits.ALIAS_LOOKUPS - lane.worker_count)):
                lane.worker_count += 1
                self._workers.start(self._work(lane), "ALIAS lookups")

    def _note_waiting(self, name: OutsideName) -> None:
        """Count a lookup that is late as failed, because the last result has expired."""
        waited_ms = self._now_ms - self._waiting_since_ms.setdefault(name, self._now_ms)
        last = self.results.get(name, Lookup({}))
        if waited_ms >= _ALIAS_LOOKUP_LATE_MS and not last.error:
            self._set_result(name, last._replace(error="the resolver's answer is overdue"))

    def _set_result(self, name: OutsideName, lookup: Lookup) -> None:
        self.results[name] = lookup
        self._changed.add(name)

    def take_changed(self) -> set[OutsideName]:
        """Return the names that have got a result since the last call."""
        changed = self._changed
        self._changed = set()
        return changed

    async def wait(self) -> None:
        """Wait until the lookups that are due have finished."""
        await self._workers.wait()

    async def reset(self) -> None:
        """Cancel all lookups, and forget all names."""
        await self._workers.stop()
        self._regular = _Lane()
        self._retries = _Lane()
        self._due_ms.clear()
        self._waiting_since_ms.clear()
        self.results.clear()

    async def _work(self, lane: _Lane) -> None:
        try:
            while lane.queue and self._is_leader():
                name = lane.queue.popleft()
                lookup = await look_up(self.client, name)
                if name in self._due_ms:
                    due_ms = self._waiting_since_ms.pop(name, self._now_ms)
                    # A failed lookup must be repeated before its aliases are overdue, however long it took.
                    self._due_ms[name] = (due_ms if lookup.error else self._now_ms) + lookup.interval_ms
                    self._set_result(name, _without_first_contradiction(lookup, self.results.get(name)))
        finally:
            lane.worker_count -= 1


def _without_first_contradiction(lookup: Lookup, previous: Lookup | None) -> Lookup:
    """Ignore an NXDOMAIN for only one address type, unless the previous lookup had it too.

    When a name is deleted, its two types expire from the resolver's cache at different times. That must not
    be mistaken for the loss of one type, whose addresses would be removed at once. If the contradiction
    persists, it comes from a server that answers NXDOMAIN instead of NODATA (RFC 4074 §4.2).
    """
    rrtype = lookup.contradicted_type
    if not rrtype or (previous is not None and previous.contradicted_type == rrtype):
        return lookup
    others = {other: addresses for other, addresses in lookup.addresses.items() if other != rrtype}
    return lookup._replace(addresses=others)
