"""Classic BPF programs with which the kernel sorts new connections by source address (see socket(7)).

They compare only the last 32 bits of an address. A false match merely lets another client wait in line.
"""

from __future__ import annotations

import ctypes
import socket
import struct
from collections.abc import Iterable
from ipaddress import ip_address
from typing import Final

_SO_ATTACH_FILTER: Final = 26
_SO_DETACH_FILTER: Final = 27
_SO_ATTACH_REUSEPORT_CBPF: Final = 51

_Instruction = tuple[int, int, int, int]
"""An opcode, the numbers of instructions to skip if a test is true and if it is false, and an operand."""
_INSTRUCTION: Final = struct.Struct("=HBBI")
_LOAD_WORD: Final = 0x20
_LOAD_BYTE: Final = 0x30
_SKIP: Final = 0x05
_TEST_EQUAL: Final = 0x15
_TEST_AT_LEAST: Final = 0x35
_TEST_BITS: Final = 0x45
_RETURN: Final = 0x06
_PASS: Final = (_RETURN, 0, 0, 0xFFFF_FFFF)
_DROP: Final = (_RETURN, 0, 0, 0)
_FIRST_SOCKET: Final = (_RETURN, 0, 0, 0)
_SECOND_SOCKET: Final = (_RETURN, 0, 0, 1)

_TCP_FLAGS: Final = 13
_SYN: Final = 0x02
_RANDOM_WORD: Final = 0xFFFF_F038  # SKF_AD_OFF + SKF_AD_RANDOM
_IP_HEADER: Final = 0xFFF0_0000  # SKF_NET_OFF
_IPV6_VERSION_BIT: Final = 0x20
_IPV4_SOURCE: Final = _IP_HEADER + 12
_IPV6_SOURCE_END: Final = _IP_HEADER + 20


def attach_filter(listener: socket.socket, exempt_hosts: Iterable[str], share: float) -> None:
    """Drop the SYNs of all other hosts, except for a random share below 1. Raises `OSError`."""
    program = [
        (_LOAD_BYTE, 0, 0, _TCP_FLAGS),
        (_TEST_BITS, 1, 0, _SYN),
        _PASS,
        (_LOAD_WORD, 0, 0, _RANDOM_WORD),
        (_TEST_AT_LEAST, 1, 0, int(share * 2**32)),
        _PASS,
        *_if_from(exempt_hosts, _PASS),
        _DROP,
    ]
    _attach(listener, _SO_ATTACH_FILTER, program)


def detach_filter(listener: socket.socket) -> bool:
    """Return False if there was no filter."""
    try:
        listener.setsockopt(socket.SOL_SOCKET, _SO_DETACH_FILTER, 0)
    except OSError:
        return False
    return True


def steer(listener: socket.socket, hosts: Iterable[str]) -> None:
    """Send these hosts to the port's second socket, if any, and others to the first. Raises `OSError`."""
    _attach(listener, _SO_ATTACH_REUSEPORT_CBPF, [*_if_from(hosts, _SECOND_SOCKET), _FIRST_SOCKET])


def _if_from(hosts: Iterable[str], verdict: _Instruction) -> list[_Instruction]:
    instructions = [
        (_LOAD_BYTE, 0, 0, _IP_HEADER),
        (_TEST_BITS, 2, 0, _IPV6_VERSION_BIT),
        (_LOAD_WORD, 0, 0, _IPV4_SOURCE),
        (_SKIP, 0, 0, 1),
        (_LOAD_WORD, 0, 0, _IPV6_SOURCE_END),
    ]
    for host in hosts:
        instructions += [(_TEST_EQUAL, 0, 1, int(ip_address(host)) & 0xFFFF_FFFF), verdict]
    return instructions


def _attach(listener: socket.socket, option: int, program: list[_Instruction]) -> None:
    buffer = ctypes.create_string_buffer(b"".join(_INSTRUCTION.pack(*instruction) for instruction in program))
    sock_fprog = struct.pack("HP", len(program), ctypes.addressof(buffer))
    listener.setsockopt(socket.SOL_SOCKET, option, sock_fprog)
