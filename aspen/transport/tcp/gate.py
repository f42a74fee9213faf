"""Keeps new clients away from an overloaded listener, while health checks still get through.

If a listener merely stopped accepting, a load balancer's health checks would wait behind a full backlog, and
the balancer would shift the storm to the other nodes. Instead, the *gate* makes the kernel drop the SYNs of
all clients but the health checkers. The others retransmit their SYN, which costs this process nothing.

The gate is a classic BPF program on the listening socket (`SO_ATTACH_FILTER` in socket(7)), so all processes
that share the socket share the gate. A process whose queue is full stops accepting. If connections then pile
up in the backlog, the other processes are full too, so it shuts the gate and empties the backlog. Any process
that has worked off half of its queue opens the gate again.

The gate opens gradually: it admits a random share of the SYNs, which doubles at every check. In a large
storm, the backlog would otherwise fill up before the next check, and health checks would wait behind it.

Some kernels allow a filter on a TCP socket only with `CAP_NET_ADMIN`, which a node normally lacks. Clients
then wait in the backlog, and health checkers get a *side door*: a second socket on the same port, with its
own backlog. Each overloaded process opens one, and the kernel steers the health checkers to one of them.

A socket that systemd owns can't have a side door. As a last resort, the backlog is kept moving for the health
checkers, by closing the connections that don't fit into the queue unread.
"""

from __future__ import annotations

import asyncio
import socket
import struct
import time
from collections.abc import Callable
from typing import Final

import structlog

from aspen.base import limits
from aspen.transport.tcp import bpf
from aspen.transport.tcp.acceptor import Acceptor, open_sibling
from aspen.transport.tcp.clients import Clients

log = structlog.get_logger("aspen.tcp")

# Once the queue is short again, this share of the other clients can connect. It doubles at every check.
_TCP_GATE_FIRST_SHARE: Final = 1 / 32
# The backlog of the second socket that health checkers get if the kernel forbids socket filters.
_TCP_GATE_SIDE_BACKLOG: Final = 128

# Once the queue of handshakes reaches `TCP_GATE_QUEUE`, it is checked at this interval, until it has been
# short for this long.
_TCP_GATE_CHECK_MS: Final = 20
TCP_GATE_LINGER_MS: Final = 5_000

# Without a filter or a side door, each check takes at most this many connections from the backlog.
_TCP_GATE_SHED_BATCH: Final = 512


_QUEUE_IS_FULL: Final = "the queue is full"
_BACKLOG_LENGTH: Final = struct.Struct("=24xI")
"""Extracts `tcpi_unacked` from `tcp_info`. For a listening socket, it counts the waiting connections."""


class Gate:
    """The gate of one listening socket. The gates of a listener with several addresses watch one queue."""

    def __init__(
        self,
        acceptor: Acceptor,
        listener: socket.socket,
        queue_length: Callable[[], int],
        max_length: int,
        clients: Clients,
    ) -> None:
        """`queue_length` counts the accepted connections that wait for this process.

        The queue is full at `TCP_GATE_QUEUE`. Emptying the backlog may extend it to `max_length`.
        """
        self._acceptor = acceptor
        self._listener = listener
        self._queue_length = queue_length
        self._max_length = max_length
        self._full_length = min(limits.TCP_GATE_QUEUE, max_length)
        self._clients = clients
        self._timer: asyncio.TimerHandle | None = None
        self._busy_at_s = 0.0
        self._has_filter = True
        self._side_door: socket.socket | None = None
        self._has_tried_side_door = False
        self._next_share = _TCP_GATE_FIRST_SHARE

    def on_enqueued(self) -> None:
        if self._queue_length() >= self._full_length:
            self._acceptor.pause(_QUEUE_IS_FULL)
            if self._timer is None:
                self._check_later()

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
            bpf.detach_filter(self._listener)
            self._close_side_door()
            self._has_tried_side_door = False

    def _check_later(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(_TCP_GATE_CHECK_MS / 1_000, self._check)

    def _check(self) -> None:
        self._check_later()
        if self._side_door is not None:
            self._serve_side_door(self._side_door)
        length = self._queue_length()
        if length >= self._full_length:
            self._make_way_for_health_checks()
        else:
            self._acceptor.resume(_QUEUE_IS_FULL)
        if length > self._full_length // 2:
            self._busy_at_s = time.monotonic()
            self._next_share = _TCP_GATE_FIRST_SHARE
        elif time.monotonic() - self._busy_at_s < TCP_GATE_LINGER_MS / 1_000:
            self._open_further()  # Do so repeatedly, because a busier process may shut it again.
        else:
            self.stop()

    def _open_further(self) -> None:
        listener = self._listener
        was_restricted = bpf.detach_filter(listener)
        if not was_restricted or self._next_share >= 1:
            return
        try:
            bpf.attach_filter(listener, self._clients.likely_health_checkers(), self._next_share)
        except OSError as error:
            self._give_up_filter(error)
        self._next_share *= 2

    def _give_up_filter(self, error: OSError) -> None:
        log.warning("socket_filter_unavailable", reason=str(error))
        self._has_filter = False

    def _make_way_for_health_checks(self) -> None:
        listener = self._listener
        if self._has_filter:
            self._shut_with_filter(listener)
        if self._has_filter or not self._clients.health_checkers:
            return
        if not self._has_tried_side_door:
            self._open_side_door(listener)
        if self._side_door is None:
            self._shed_backlog()

    def _shut_with_filter(self, listener: socket.socket) -> None:
        try:
            waiting = _backlog_length(listener)
            if waiting:
                bpf.attach_filter(listener, self._clients.likely_health_checkers(), share=0)
        except OSError as error:
            self._give_up_filter(error)
            return
        for _ in range(min(waiting, self._room())):
            if not self._acceptor.accept_one(listener):
                break

    def _open_side_door(self, listener: socket.socket) -> None:
        self._has_tried_side_door = True
        try:
            self._side_door = open_sibling(listener, _TCP_GATE_SIDE_BACKLOG)
            bpf.steer(listener, self._clients.likely_health_checkers())
        except OSError as error:
            log.warning("health_check_socket_unavailable", reason=str(error))
            self._close_side_door()

    def _serve_side_door(self, side_door: socket.socket) -> None:
        for _ in range(max(1, self._room())):
            if not self._acceptor.accept_one(side_door):
                return
        if _backlog_length(side_door) >= _TCP_GATE_SIDE_BACKLOG:
            # The storm itself comes from a health checker, such as a proxy. All processes must share it.
            self._close_side_door()

    def _close_side_door(self) -> None:
        if self._side_door is not None:
            self._side_door.close()
            self._side_door = None

    def _shed_backlog(self) -> None:
        """Queue as many connections as fit, but keep the last places for health checkers."""
        health_checkers = set(self._clients.likely_health_checkers())
        reserved = self._max_length * limits.TCP_GATE_RESERVED_SHARE
        for _ in range(_TCP_GATE_SHED_BATCH):
            room = self._room()
            only_from = health_checkers if room <= reserved else None
            if room <= 0 or not self._acceptor.accept_one(self._listener, only_from):
                break

    def _room(self) -> int:
        return self._max_length - self._queue_length()


def open_gates(acceptor: Acceptor) -> None:
    """Open the gates of all addresses completely."""
    for listener in acceptor.listening_sockets:
        bpf.detach_filter(listener)


def _backlog_length(listener: socket.socket) -> int:
    info = listener.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _BACKLOG_LENGTH.size)
    length: int = _BACKLOG_LENGTH.unpack(info)[0]
    return length
