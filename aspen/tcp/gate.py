"""Keeps the backlog of an overloaded listener short, so that health checks still get through.

An overloaded listener stops accepting. Left alone, its backlog would fill up, and the kernel would then drop
every SYN, including those of a load balancer's health checks. The balancer would shift the storm to the other
nodes. The gate makes the kernel drop SYNs earlier, and exempts the health checkers. The other clients
retransmit their SYN, which costs this process nothing.

The gate is a classic BPF program on the listening socket (`SO_ATTACH_FILTER` in socket(7)). Processes that
share the socket need no coordination, because each of them decides by the length of the same backlog.
"""

from __future__ import annotations

import asyncio
import ctypes
import socket
import struct
from collections.abc import Callable, Iterable
from contextlib import suppress
from ipaddress import ip_address
from typing import Final

import structlog

from aspen import limits

log = structlog.get_logger("aspen.tcp")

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
    def __init__(self, listener: socket.socket, exempt_hosts: Callable[[], Iterable[str]]) -> None:
        self._listener = listener
        self._exempt_hosts = exempt_hosts
        self._timer: asyncio.TimerHandle | None = None
        self._is_supported = True
        open_gate(listener)  # A socket from systemd may have outlived a node that was killed in a storm.

    def regulate(self) -> None:
        """Shut the gate if the backlog is long, and keep it shut until the backlog is short again."""
        if self._timer is None and self._is_supported:
            self._check_later()

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
            open_gate(self._listener)

    def _check_later(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(limits.TCP_GATE_CHECK_MS / 1_000, self._check)

    def _check(self) -> None:
        try:
            info = self._listener.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _BACKLOG_LENGTH.size)
            if _BACKLOG_LENGTH.unpack(info)[0] < limits.TCP_GATE_BACKLOG:
                self.stop()
            else:
                _attach(self._listener, _program(self._exempt_hosts()))
                self._check_later()
        except OSError as error:
            log.warning("health_check_priority_unavailable", reason=str(error))
            self._is_supported = False
            self.stop()


def open_gate(listener: socket.socket) -> None:
    with suppress(OSError):  # The gate is open already.
        listener.setsockopt(socket.SOL_SOCKET, _SO_DETACH_FILTER, 0)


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
