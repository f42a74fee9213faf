"""Waits for the connections of one listener, with an epoll instance of its own.

The event loop watches only this instance. Registering a socket with uvloop and removing it again takes seven
system calls and a handle; here it takes two calls. One callback of the loop serves a bounded batch of
sockets, so thousands of clients that send at the same moment can't hold up Raft.
"""

from __future__ import annotations

import asyncio
import select
from collections.abc import Callable
from typing import Final

from aspen import limits

READ: Final[int] = select.EPOLLIN
WRITE: Final[int] = select.EPOLLOUT
_BROKEN: Final[int] = select.EPOLLERR | select.EPOLLHUP


class Poller:
    """It closes itself when its last user has left: connections may outlive their listener."""

    def __init__(self) -> None:
        self.loop = asyncio.get_running_loop()
        self._epoll = select.epoll()
        self._callbacks: dict[int, Callable[[int], None]] = {}
        self._users = 0
        self.loop.add_reader(self._epoll.fileno(), self._dispatch)

    def join(self) -> None:
        self._users += 1

    def leave(self) -> None:
        self._users -= 1
        if not self._users:
            self.loop.remove_reader(self._epoll.fileno())
            self._epoll.close()

    def watch(self, fd: int, events: int, callback: Callable[[int], None]) -> None:
        """Call `callback` with the events that are ready. A broken connection is ready for all of them."""
        if fd in self._callbacks:
            self._epoll.modify(fd, events)
        else:
            self._epoll.register(fd, events)
        self._callbacks[fd] = callback

    def unwatch(self, fd: int) -> None:
        if self._callbacks.pop(fd, None) is not None:
            self._epoll.unregister(fd)

    def _dispatch(self) -> None:
        for fd, events in self._epoll.poll(0, limits.TCP_POLL_BATCH):
            callback = self._callbacks.get(fd)  # An earlier callback may have closed this connection.
            if callback is not None:
                callback(READ | WRITE if events & _BROKEN else events)
