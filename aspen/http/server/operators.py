"""Identifies local administrators, who may use the admin routes without a token.

A request forwarded by a local proxy can look exactly like one from a local client, so we ask the kernel which
user owns the client's socket. We use sock_diag(7) to look up that one socket, and fall back to scanning
`/proc/net/tcp` (proc(5)) on kernels that don't support it.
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
"""The user ID reported for a socket that its process has closed, or that is on another machine."""

_GROUPS: Final = ("sudo", "wheel")
_MONITORING: Final = "prometheus"
_SOCK_DIAG: Final = 4  # NETLINK_SOCK_DIAG
_BY_FAMILY: Final = 20  # SOCK_DIAG_BY_FAMILY, the message type of both requests and responses
_DIAG_REQUEST: Final = struct.Struct("=IHHII BBHI HH16s16sIQ")
"""An `nlmsghdr` followed by an `inet_diag_req_v2`."""
_DIAG_RESPONSE: Final = struct.Struct("=4xH10x 4xHH56xII")
"""An `nlmsghdr` followed by an `inet_diag_msg`. Unpacks to the type, both ports, the UID and the inode."""
_ANY_COOKIE: Final = 2**64 - 1
_TCP_CLOSE: Final = 7  # TCP_CLOSE
_IPV4_MAPPED_PREFIX: Final = bytes(10) + b"\xff\xff"
"""The prefix of IPv4-mapped IPv6 addresses (RFC 4291 §2.5.5.2)."""


class Operators:
    """The local users who need no token.

    They are looked up once, in the constructor, because user databases can be slow (nsswitch.conf(5)).
    """

    def __init__(self) -> None:
        accounts = pwd.getpwall()
        self._names = {account.pw_uid: account.pw_name for account in accounts}
        self._admin_uids = {0, os.geteuid()}
        for name in _GROUPS:
            with suppress(KeyError):
                group = grp.getgrnam(name)
                self._admin_uids |= {account.pw_uid for account in accounts if account.pw_gid == group.gr_gid}
                self._admin_uids |= {*map(_lookup_uid, group.gr_mem)}
        self._monitoring_uid = _lookup_uid(_MONITORING)

    def may_use(self, uid: int, *, monitored: bool) -> bool:
        return uid != NOBODY and (uid in self._admin_uids or (monitored and uid == self._monitoring_uid))

    def name_of(self, uid: int) -> str:
        return self._names.get(uid, str(uid))


def _lookup_uid(name: str) -> int:
    try:
        return pwd.getpwnam(name).pw_uid
    except KeyError:
        return NOBODY


def client_uid(transport: BaseTransport | None) -> int:
    """Return the ID of the user who owns the client's end of a connection, or `NOBODY`."""
    if transport is None:
        return NOBODY
    names = map(transport.get_extra_info, ("peername", "sockname"))
    endpoints = [(address, name[1]) for name in names if name and (address := parse_address(name[0]))]
    if len(endpoints) < 2:
        return NOBODY
    try:
        uid, inode = _query_sock_diag(*endpoints)
    except OSError:
        uid, inode = _scan_proc(*endpoints)
    server = transport.get_extra_info("socket")
    if server.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0] == _TCP_CLOSE:
        return NOBODY  # The lookup may have found a new connection from the same port.
    return uid if inode else NOBODY  # A socket that its process has closed can appear to belong to root.


_Endpoint = tuple[Address, int]


def _query_sock_diag(client: _Endpoint, server: _Endpoint) -> tuple[int, int]:
    """Return the UID and inode of the client's socket using sock_diag.

    Raises `OSError` if the kernel doesn't find the socket or doesn't support the request.
    """
    ports = socket.htons(client[1]), socket.htons(server[1])
    family = socket.AF_INET if client[0].version == 4 else socket.AF_INET6
    request = (family, socket.IPPROTO_TCP, 0, 0, *ports, client[0].packed, server[0].packed, 0, _ANY_COOKIE)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _SOCK_DIAG) as kernel:
        kernel.send(_DIAG_REQUEST.pack(_DIAG_REQUEST.size, _BY_FAMILY, 1, 0, 0, *request))
        message_type, *reported_ports, uid, inode = _DIAG_RESPONSE.unpack_from(
            kernel.recv(1_024).ljust(_DIAG_RESPONSE.size)
        )
    if message_type != _BY_FAMILY or reported_ports != [
        *ports
    ]:  # The kernel may return a listener on the client's port.
        raise OSError("the kernel doesn't know this connection")
    return uid, inode


def _scan_proc(client: _Endpoint, server: _Endpoint) -> tuple[int, int]:
    """Return the UID and inode of the client's socket by scanning /proc."""
    tables = [("tcp6", b"")] if client[0].version == 6 else [("tcp", b""), ("tcp6", _IPV4_MAPPED_PREFIX)]
    for table, prefix in tables:
        endpoints = [_proc_address(prefix + address.packed, port) for address, port in (client, server)]
        with suppress(OSError), open(f"/proc/self/net/{table}") as lines:
            for fields in map(str.split, lines):
                if fields[1:3] == endpoints:
                    return int(fields[7]), int(fields[9])
    return NOBODY, 0


def _proc_address(address: bytes, port: int) -> str:
    """Format an address as /proc/net/tcp does: in hexadecimal 32-bit words of native byte order."""
    words = struct.unpack(f"={len(address) // 4}I", address)
    return "".join(f"{word:08X}" for word in words) + f":{port:04X}"
