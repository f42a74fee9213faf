"""Limits a server's open connections, and decides which one to evict to make room for a new one.

If a full server rejected new clients, idle connections could lock everyone out. A server may close an idle
connection at any time (RFC 9112 §9.5, RFC 7766 §6.2.3), so the pool instead evicts, in this order:

1. The connection that has been idle the longest.
2. The oldest stalled connection, which is one that is waiting for its client to send a first request, to
   finish a request, or to read a response.

A new connection is rejected only if the server is busy serving all the others. Active connections use buffer
memory, so there is a separate limit on their number (`TCP_ACTIVE_CONNECTIONS`).
"""

from __future__ import annotations

import heapq
import time
from collections import OrderedDict
from collections.abc import Callable, Iterator
from typing import Protocol

from aspen.base import limits


class Evictable(Protocol):
    def waits_for_client(self) -> bool:
        """Return True if the connection cannot make progress until the client sends or reads."""
        ...

    def evict(self) -> None:
        """Close the socket immediately."""
        ...


class ConnectionPool[C: Evictable]:
    """Tracks the state of a server's connections.

    A connection is *new* until its first byte arrives, and then alternates between *active* and *idle*. Each
    state has a table that maps its connections to the time at which they entered the state, oldest first.
    """

    def __init__(self, capacity: int, per_client: int, pass_on: Callable[[C], bool] | None = None) -> None:
        """`pass_on` tries to move a connection to another pool that shares these limits.

        That pool may have idle connections, which must be evicted before any of this pool's stalled ones.
        """
        self._pass_on = pass_on
        self.capacity = capacity
        self._per_client = per_client
        self._client_limits: dict[str, int] = {}
        self._new: OrderedDict[C, float] = OrderedDict()
        self._active: OrderedDict[C, float] = OrderedDict()
        self._idle: OrderedDict[C, float] = OrderedDict()
        self._client_of: dict[C, str | None] = {}
        self._by_client: dict[str, list[C]] = {}
        self.evicted = 0
        self.refused = 0

    def __len__(self) -> int:
        return len(self._client_of)

    def __iter__(self) -> Iterator[C]:
        """Iterate over a snapshot of the connections, which may be released during the iteration."""
        return iter(list(self._client_of))

    @property
    def idle_count(self) -> int:
        return len(self._idle)

    def not_idle(self) -> list[C]:
        return [*self._new, *self._active]

    def idle_before(self, time_s: float) -> list[C]:
        """Return the connections that have been idle since before `time_s`, a `time.monotonic` value."""
        connections = []
        for connection, since_s in self._idle.items():
            if since_s >= time_s:
                break
            connections.append(connection)
        return connections

    def resize(self, capacity: int) -> None:
        """Change the capacity, and evict idle connections that exceed it."""
        self.capacity = capacity
        while len(self._client_of) > capacity and self._idle:
            self._evict(next(iter(self._idle)))

    def room_by_client(self, count: int) -> dict[str, int]:
        """Return how many more connections the `count` clients with the most connections may open."""
        usage = [(len(connections), client) for client, connections in self._by_client.items()]
        return {client: self._per_client - used for used, client in heapq.nlargest(count, usage)}

    def set_client_limits(self, client_limits: dict[str, int]) -> None:
        """Override the limit of these clients, and evict their excess idle or stalled connections."""
        self._client_limits = client_limits
        for client, limit in client_limits.items():
            connections = self._by_client.get(client, [])
            excess = len(connections) - limit
            if excess > 0:
                waiting = [connection for connection in connections if connection.waits_for_client()]
                waiting.sort(key=lambda connection: connection not in self._idle)
                for connection in waiting[:excess]:
                    self._evict(connection)

    def admit(self, connection: C, client: str | None) -> bool:
        """Add a connection, evicting another if necessary. Return False if there is no room.

        The per-client limit does not apply if `client` is None.
        """
        if not self._make_room(client):
            self.refused += 1
            return False
        self._new[connection] = time.monotonic()
        self._client_of[connection] = client
        if client is not None:
            self._by_client.setdefault(client, []).append(connection)
        return True

    def mark_active(self, connection: C) -> None:
        """Mark a connection as active when a request starts to arrive."""
        was_idle = self._idle.pop(connection, None) is not None
        if not was_idle and self._new.pop(connection, None) is None:
            return  # The connection is already active, or is not in the pool.
        if len(self._active) >= limits.TCP_ACTIVE_CONNECTIONS:
            self._evict(self._oldest_stalled(before_s=float("inf")))
        self._active[connection] = time.monotonic()

    def mark_idle(self, connection: C) -> None:
        """Mark a connection as idle when all its requests have been answered."""
        if self._active.pop(connection, None) is not None:
            self._idle[connection] = time.monotonic()

    def release(self, connection: C) -> None:
        """Remove a connection. Do nothing if it was rejected or has already been released."""
        if connection not in self._client_of:
            return
        client = self._client_of.pop(connection)
        self._idle.pop(connection, None)
        self._active.pop(connection, None)
        self._new.pop(connection, None)
        if client is not None:
            self._by_client[client].remove(connection)
            if not self._by_client[client]:
                del self._by_client[client]

    def _make_room(self, client: str | None) -> bool:
        client_connections = self._by_client.get(client, []) if client is not None else []
        limit = self._per_client if client is None else self._client_limits.get(client, self._per_client)
        if len(client_connections) >= limit:
            idle = [connection for connection in client_connections if connection in self._idle]
            return self._evict(min(idle, key=self._idle.__getitem__, default=None))
        if len(self._client_of) < self.capacity:
            return True
        if self._idle:
            return self._evict(next(iter(self._idle)))
        # Even a healthy connection waits for its client for a round trip or two. It counts as stalled only
        # after a grace period.
        before_s = time.monotonic() - limits.TCP_EVICTION_GRACE_MS / 1_000
        oldest_new = next(iter(self._new), None)
        if oldest_new is not None and self._new[oldest_new] < before_s:
            return self._evict(oldest_new)
        return self._evict(self._oldest_stalled(before_s))

    def _oldest_stalled(self, before_s: float) -> C | None:
        """Return the oldest stalled connection among those that became active before `before_s`.

        Connections that are being served are moved to the end of the table, so that the next search does not
        have to skip them again.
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
        """Evict or pass on `connection` and return True, or return False if it is None."""
        if connection is None:
            return False
        was_idle = connection in self._idle
        self.release(connection)
        if not was_idle and self._pass_on is not None and self._pass_on(connection):
            return True
        self.evicted += 1
        connection.evict()
        return True
