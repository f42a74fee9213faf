"""Polls the connections of one listener with a dedicated epoll instance.

The event loop watches only the epoll descriptor. This has two benefits. Registering and unregistering a
socket takes two system calls, whereas uvloop needs seven and a handle object. And each event loop callback
serves a limited batch of sockets, so thousands of clients that send at the same moment cannot delay Raft.
"""

from __future__ import annotations

import asyncio
import select
from collections.abc import Callable
from typing import Final

# At most this many connections of one listener are served in one event loop iteration.
_TCP_POLL_BATCH: Final = 256

READ: Final[int] = select.EPOLLIN
WRITE: Final[int] = select.EPOLLOUT
_BROKEN: Final[int] = select.EPOLLERR | select.EPOLLHUP


class Poller:
    """An epoll instance that is reference-counted, because connections can outlive their listener."""

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self._epoll = select.epoll()
        self._callbacks: dict[int, Callable[[int], None]] = {}
        self._references = 0
        self.loop.add_reader(self._epoll.fileno(), self._dispatch)

    def acquire(self) -> None:
        self._references += 1

    def release(self) -> None:
        self._references -= 1
        if not self._references:
            self.loop.remove_reader(self._epoll.fileno())
            self._epoll.close()

    def watch(self, fd: int, events: int, callback: Callable[[int], None]) -> None:
        """Call `callback` with the events that are ready. A broken connection reports all events as ready."""
        if fd in self._callbacks:
            self._epoll.modify(fd, events)
        else:
            self._epoll.register(fd, events)
        self._callbacks[fd] = callback

    def unwatch(self, fd: int) -> None:
        if self._callbacks.pop(fd, None) is not None:
            self._epoll.unregister(fd)

    def _dispatch(self) -> None:
        for fd, events in self._epoll.poll(0, _TCP_POLL_BATCH):
            callback = self._callbacks.get(fd)  # An earlier callback may have closed this connection.
            if callback is not None:
                ready_events = READ | WRITE if events & _BROKEN else events
                callback(ready_events)
