"""Bounds the open connections of a server, and decides which one is closed to make room for another.

Refusing new clients when a server is full would let idle connections lock everybody out. A server may close
an idle connection at any time (RFC 9112 §9.5, RFC 7766 §6.2.3), so the pool evicts instead, in this order:

1. the connection that has been idle the longest;
2. the oldest one that is waiting for its client: for a first request, for the rest of one, or for it to read.

A new connection is refused only if all others are being served. Active connections have buffers, so there
is a second, lower bound on their number.
"""

from __future__ import annotations

import time
from collections import OrderedDict
from collections.abc import Iterator
from typing import Generic, Protocol, TypeVar

from aspen import limits


class Evictable(Protocol):
    def waits_for_client(self) -> bool:
        """Whether it is up to the client to make progress."""
        ...

    def evict(self) -> None:
        """Close the socket at once."""
        ...


C = TypeVar("C", bound=Evictable)


class ConnectionPool(Generic[C]):
    """Each connection is *new* until its first byte, then alternately *active* and *idle*. Each of the three
    tables maps its connections to the time at which they entered it, oldest first."""

    def __init__(self, capacity: int, per_client: int) -> None:
        self.capacity = capacity
        self._per_client = per_client
        self._new: OrderedDict[C, float] = OrderedDict()
        self._active: OrderedDict[C, float] = OrderedDict()
        self._idle: OrderedDict[C, float] = OrderedDict()
        self._clients: dict[C, str | None] = {}
        self._by_client: dict[str, list[C]] = {}
        self.evicted = 0
        self.refused = 0

    def __len__(self) -> int:
        return len(self._clients)

    def __iter__(self) -> Iterator[C]:
        """Connections may be released during the iteration."""
        return iter(list(self._clients))

    @property
    def idle_count(self) -> int:
        return len(self._idle)

    def not_idle(self) -> list[C]:
        return [*self._new, *self._active]

    def idle_before(self, time_s: float) -> list[C]:
        """The connections that have been idle since before a time of `time.monotonic`."""
        found = []
        for connection, since_s in self._idle.items():
            if since_s >= time_s:
                break
            found.append(connection)
        return found

    def admit(self, connection: C, client: str | None) -> bool:
        """Add a new connection, if there is room or room can be made. The client None has no limit of its
        own."""
        if not self._make_room(client):
            self.refused += 1
            return False
        self._new[connection] = time.monotonic()
        self._clients[connection] = client
        if client is not None:
            self._by_client.setdefault(client, []).append(connection)
        return True

    def mark_active(self, connection: C) -> None:
        """Call this when a request begins to arrive."""
        if self._idle.pop(connection, None) is None and self._new.pop(connection, None) is None:
            return
        if len(self._active) >= limits.TCP_ACTIVE_CONNECTIONS:
            self._evict(self._oldest_stalled(before_s=float("inf")))
        self._active[connection] = time.monotonic()

    def mark_idle(self, connection: C) -> None:
        """Call this when all requests have been answered."""
        if self._active.pop(connection, None) is not None:
            self._idle[connection] = time.monotonic()

    def release(self, connection: C) -> None:
        """Does nothing if the connection was refused or has been released."""
        if connection not in self._clients:
            return
        client = self._clients.pop(connection)
        self._idle.pop(connection, None)
        self._active.pop(connection, None)
        self._new.pop(connection, None)
        if client is not None:
            self._by_client[client].remove(connection)
            if not self._by_client[client]:
                del self._by_client[client]

    def _make_room(self, client: str | None) -> bool:
        own = self._by_client.get(client, []) if client is not None else []
        if len(own) >= self._per_client:
            idle = [connection for connection in own if connection in self._idle]
            return self._evict(min(idle, key=self._idle.__getitem__, default=None))
        if len(self._clients) < self.capacity:
            return True
        if self._idle:
            return self._evict(next(iter(self._idle)))
        # A connection always waits for its client for a round trip or two.
        before_s = time.monotonic() - limits.TCP_EVICTION_GRACE_MS / 1_000
        silent = next(iter(self._new), None)
        if silent is not None and self._new[silent] < before_s:
            return self._evict(silent)
        return self._evict(self._oldest_stalled(before_s))

    def _oldest_stalled(self, before_s: float) -> C | None:
        """The oldest connection that has been active since before a time and is waiting for its client.

        Those that are being served get a second chance at the end of the table, so that the next search
        doesn't pass over them again.
        """
        for _ in range(len(self._active)):
            connection, since_s = next(iter(self._active.items()))
            if since_s >= before_s:
                break
            if connection.waits_for_client():
                return connection
            self._active[connection] = time.monotonic()
            self._active.move_to_end(connection)
        return None

    def _evict(self, connection: C | None) -> bool:
        """Returns whether there was a connection to evict."""
        if connection is None:
            return False
        self.release(connection)
        self.evicted += 1
        connection.evict()
        return True
