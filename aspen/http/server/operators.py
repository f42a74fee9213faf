"""Who is an administrator without a token: some users of this machine.

A proxy may forward requests exactly as a client on this machine sends them. Only the kernel tells them apart:
it knows whose socket the client's end of a connection is. It is asked for this one socket (sock_diag(7)).
Kernels that can't answer have a list of all (`/proc/net/tcp`, proc(5)).
"""

from __future__ import annotations

import grp
import os
import pwd
import socket
import struct
from asyncio import BaseTransport
from contextlib import suppress
from typing import Final

from aspen.http.server.forwarded import Address, parse_address

NOBODY: Final = -1
"""Owns a socket that its process has closed, and one that isn't on this machine."""

_GROUPS: Final = ("sudo", "wheel")
_MONITORING: Final = "prometheus"
_SOCK_DIAG: Final = 4  # the netlink family
_BY_FAMILY: Final = 20  # the type of questions and answers
_QUESTION: Final = struct.Struct("=IHHII BBHI HH16s16sIQ")
"""`nlmsghdr` and `inet_diag_req_v2`."""
_ANSWER: Final = struct.Struct("=4xH10x 4xHH56xII")
"""`nlmsghdr` and `inet_diag_msg`: type, both ports, user, inode."""
_ANY_COOKIE: Final = 2**64 - 1
_CLOSED: Final = 7  # a state of TCP
_MAPPED: Final = bytes(10) + b"\xff\xff"
"""Before an IPv4 address in an IPv6 one (RFC 4291 §2.5.5.2)."""


class Operators:
    """The users that need no token. Only the constructor looks them up, because this can take long
    (nsswitch.conf(5))."""

    def __init__(self) -> None:
        accounts = pwd.getpwall()
        self._names = {account.pw_uid: account.pw_name for account in accounts}
        self._all = {0, os.geteuid()}
        for name in _GROUPS:
            with suppress(KeyError):
                group = grp.getgrnam(name)
                self._all |= {account.pw_uid for account in accounts if account.pw_gid == group.gr_gid}
                self._all |= {*map(_uid_of, group.gr_mem)}
        self._monitoring = _uid_of(_MONITORING)

    def may_use(self, uid: int, *, monitored: bool) -> bool:
        return uid != NOBODY and (uid in self._all or (monitored and uid == self._monitoring))

    def name_of(self, uid: int) -> str:
        return self._names.get(uid, str(uid))


def _uid_of(name: str) -> int:
    try:
        return pwd.getpwnam(name).pw_uid
    except KeyError:
        return NOBODY


def client_uid(transport: BaseTransport | None) -> int:
    """The user at the other end of a connection."""
    if transport is None:
        return NOBODY
    names = map(transport.get_extra_info, ("peername", "sockname"))
    ends = [(address, name[1]) for name in names if name and (address := parse_address(name[0]))]
    if len(ends) < 2:
        return NOBODY
    try:
        uid, inode = _ask(*ends)
    except OSError:
        uid, inode = _look_up(*ends)
    server = transport.get_extra_info("socket")
    if server.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0] == _CLOSED:
        return NOBODY  # and what was found may be the next connection from this port
    return uid if inode else NOBODY  # a socket that its process has closed may seem to be root's


_End = tuple[Address, int]


def _ask(client: _End, server: _End) -> tuple[int, int]:
    """Raises `OSError` if the kernel doesn't know the socket, or doesn't support the question."""
    ports = socket.htons(client[1]), socket.htons(server[1])
    family = socket.AF_INET if client[0].version == 4 else socket.AF_INET6
    about = (family, socket.IPPROTO_TCP, 0, 0, *ports, client[0].packed, server[0].packed, 0, _ANY_COOKIE)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _SOCK_DIAG) as kernel:
        kernel.send(_QUESTION.pack(_QUESTION.size, _BY_FAMILY, 1, 0, 0, *about))
        kind, *found, uid, inode = _ANSWER.unpack_from(kernel.recv(1_024).ljust(_ANSWER.size))
    if kind != _BY_FAMILY or found != [*ports]:  # of a listener at the client's port, it tells too
        raise OSError("the kernel doesn't know this connection")
    return uid, inode


def _look_up(client: _End, server: _End) -> tuple[int, int]:
    tables = [("tcp6", b"")] if client[0].version == 6 else [("tcp", b""), ("tcp6", _MAPPED)]
    for table, prefix in tables:
        ends = [_listed(prefix + address.packed, port) for address, port in (client, server)]
        with suppress(OSError), open(f"/proc/self/net/{table}") as lines:
            for fields in map(str.split, lines):
                if fields[1:3] == ends:
                    return int(fields[7]), int(fields[9])
    return NOBODY, 0


def _listed(address: bytes, port: int) -> str:
    """Words in the byte order of the machine."""
    words = struct.unpack(f"={len(address) // 4}I", address)
    return "".join(f"{word:08X}" for word in words) + f":{port:04X}"
