"""Keeps new clients away from an overloaded listener, while health checks still get through.

If a listener merely stopped accepting, a load balancer's health checks would wait behind a full backlog, and
the balancer would shift the storm to the other nodes. Instead, the *gate* makes the kernel drop the SYNs of
all clients but the health checkers. The others retransmit their SYN, which costs this process nothing.

The gate is a classic BPF program on the listening socket (`SO_ATTACH_FILTER` in socket(7)), so all processes
that share the socket share the gate. A process whose queue is full stops accepting. If connections then pile
up in the backlog, the other processes are full too, so it shuts the gate and empties the backlog. Any process
that has worked off half of its queue opens the gate again.

Some kernels allow a filter on a TCP socket only with `CAP_NET_ADMIN`, which a node normally lacks. Clients
then wait in the backlog. If the listener has health checkers, though, the backlog must keep moving, so the
connections that don't fit into the queue are closed unread.
"""

from __future__ import annotations

import asyncio
import ctypes
import socket
import struct
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from ipaddress import ip_address
from typing import Final

import structlog

from aspen import limits
from aspen.tcp.acceptor import Acceptor
from aspen.tcp.clients import Clients

log = structlog.get_logger("aspen.tcp")

_QUEUE_IS_FULL: Final = "the queue is full"
_SO_ATTACH_FILTER: Final = 26
_SO_DETACH_FILTER: Final = 27
_BACKLOG_LENGTH: Final = struct.Struct("=24xI")
"""Extracts `tcpi_unacked` from `tcp_info`. For a listening socket, it counts the waiting connections."""

_INSTRUCTION: Final = struct.Struct("=HBBI")
"""An opcode, the numbers of instructions to skip if a test is true and if it is false, and an operand."""
_LOAD_WORD: Final = 0x20
_LOAD_BYTE: Final = 0x30
_SKIP: Final = 0x05
_TEST_EQUAL: Final = 0x15
_TEST_BITS: Final = 0x45
_PASS: Final = (0x06, 0, 0, 0xFFFF_FFFF)
_DROP: Final = (0x06, 0, 0, 0)

_TCP_FLAGS: Final = 13
_SYN: Final = 0x02
_IP_HEADER: Final = 0xFFF0_0000  # SKF_NET_OFF
_IPV6_VERSION_BIT: Final = 0x20
_IPV4_SOURCE: Final = _IP_HEADER + 12
_IPV6_SOURCE_END: Final = _IP_HEADER + 20


class Gate:
    def __init__(
        self,
        acceptor: Acceptor,
        queue_length: Callable[[], int],
        max_length: int,
        clients: Clients,
    ) -> None:
        """`queue_length` counts the accepted connections that wait for this process.

        The queue is full at `TCP_GATE_QUEUE`. Emptying the backlog may extend it to `max_length`.
        """
        self._acceptor = acceptor
        self._queue_length = queue_length
        self._max_length = max_length
        self._full_length = min(limits.TCP_GATE_QUEUE, max_length)
        self._clients = clients
        self._timer: asyncio.TimerHandle | None = None
        self._busy_at_s = 0.0
        self._has_filter = True

    def on_enqueued(self) -> None:
        if self._queue_length() >= self._full_length:
            self._acceptor.pause(_QUEUE_IS_FULL)
            if self._timer is None:
                self._check_later()

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
            open_gate(self._acceptor)

    def _check_later(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(limits.TCP_GATE_CHECK_MS / 1_000, self._check)

    def _check(self) -> None:
        self._check_later()
        length = self._queue_length()
        if length >= self._full_length:
            self._shut_and_empty_backlog()
        else:
            self._acceptor.resume(_QUEUE_IS_FULL)
        if length > self._full_length // 2:
            self._busy_at_s = time.monotonic()
        elif time.monotonic() - self._busy_at_s < limits.TCP_GATE_LINGER_MS / 1_000:
            open_gate(self._acceptor)  # Do so repeatedly, because a busier process may shut it again.
        else:
            self.stop()

    def _shut_and_empty_backlog(self) -> None:
        listener = self._acceptor.listening_socket
        if listener is None:
            return
        if self._has_filter:
            self._shut_with_filter(listener)
        elif self._clients.health_checkers:
            self._shed_backlog()

    def _shut_with_filter(self, listener: socket.socket) -> None:
        try:
            info = listener.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _BACKLOG_LENGTH.size)
            (waiting,) = _BACKLOG_LENGTH.unpack(info)
            if waiting:
                _attach(listener, _program(self._clients.likely_health_checkers()))
        except OSError as error:
            log.warning("socket_filter_unavailable", reason=str(error))
            self._has_filter = False
            return
        for _ in range(min(waiting, self._room())):
            if not self._acceptor.accept_one():
                break

    def _shed_backlog(self) -> None:
        """Queue as many connections as fit, but keep the last places for health checkers."""
        health_checkers = set(self._clients.likely_health_checkers())
        reserved = self._max_length * limits.TCP_GATE_RESERVED_SHARE
        for _ in range(limits.TCP_GATE_SHED_BATCH):
            room = self._room()
            only_from = health_checkers if room <= reserved else None
            if room <= 0 or not self._acceptor.accept_one(only_from):
                break

    def _room(self) -> int:
        return self._max_length - self._queue_length()


def open_gate(acceptor: Acceptor) -> None:
    if acceptor.listening_socket is not None:
        with suppress(OSError):  # The gate is open already.
            acceptor.listening_socket.setsockopt(socket.SOL_SOCKET, _SO_DETACH_FILTER, 0)


def _program(exempt_hosts: Iterable[str]) -> bytes:
    """Return a filter that drops the SYNs of all other hosts.

    It compares only the last 32 bits of an address. A false match merely lets another client wait in line.
    """
    instructions = [
        (_LOAD_BYTE, 0, 0, _TCP_FLAGS),
        (_TEST_BITS, 1, 0, _SYN),
        _PASS,
        (_LOAD_BYTE, 0, 0, _IP_HEADER),
        (_TEST_BITS, 2, 0, _IPV6_VERSION_BIT),
        (_LOAD_WORD, 0, 0, _IPV4_SOURCE),
        (_SKIP, 0, 0, 1),
        (_LOAD_WORD, 0, 0, _IPV6_SOURCE_END),
    ]
    for host in exempt_hosts:
        instructions += [(_TEST_EQUAL, 0, 1, int(ip_address(host)) & 0xFFFF_FFFF), _PASS]
    return b"".join(_INSTRUCTION.pack(*instruction) for instruction in (*instructions, _DROP))


def _attach(listener: socket.socket, program: bytes) -> None:
    buffer = ctypes.create_string_buffer(program)
    sock_fprog = struct.pack("HP", len(program) // _INSTRUCTION.size, ctypes.addressof(buffer))
    listener.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, sock_fprog)
