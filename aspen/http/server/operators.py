"""Identifies local administrators, who may use the admin routes without a token.

A connection to loopback can come from any local user, or from a local proxy on behalf of a remote client. We
therefore ask the kernel which user owns the client's socket. We use sock_diag(7) to look up that one socket,
and fall back to scanning `/proc/net/tcp` (proc(5)) on kernels that don't support sock_diag.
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

from aspen.http.server.exchange import Exchange
from aspen.http.server.forwarded import Address, parse_address

UNKNOWN_UID: Final = -1
"""The user ID reported for a socket that its process has closed, or that is on another machine."""

_ADMIN_GROUPS: Final = ("sudo", "wheel")
_MONITORING_USER: Final = "prometheus"
_SOCK_DIAG: Final = 4  # NETLINK_SOCK_DIAG
_BY_FAMILY: Final = 20  # SOCK_DIAG_BY_FAMILY, the message type of both requests and responses
_DIAG_REQUEST: Final = struct.Struct("=IHHII BBHI HH16s16sIQ")
"""An `nlmsghdr` followed by an `inet_diag_req_v2`."""
_DIAG_RESPONSE: Final = struct.Struct("=4xH10x 4xHH56xII")
"""An `nlmsghdr` followed by an `inet_diag_msg`. Unpacks to the type, both ports, the UID and the inode."""
_REQUEST_FLAG: Final = 1  # NLM_F_REQUEST
_ANY_COOKIE: Final = 2**64 - 1  # INET_DIAG_NOCOOKIE
_TCP_CLOSE: Final = 7  # A TCP state in `tcp_info`.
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
        for name in _ADMIN_GROUPS:
            with suppress(KeyError):
                group = grp.getgrnam(name)
                self._admin_uids |= {account.pw_uid for account in accounts if account.pw_gid == group.gr_gid}
                self._admin_uids |= {*map(_lookup_uid, group.gr_mem)}
        self._monitoring_uid = _lookup_uid(_MONITORING_USER)

    def is_allowed(self, uid: int, *, monitored: bool) -> bool:
        """Return True if a user may call an operation. `monitored` means that Prometheus may call it too."""
        if uid == UNKNOWN_UID:
            return False
        return uid in self._admin_uids or (monitored and uid == self._monitoring_uid)

    def user_name(self, uid: int) -> str:
        return self._names.get(uid, str(uid))


def _lookup_uid(name: str) -> int:
    try:
        return pwd.getpwnam(name).pw_uid
    except KeyError:
        return UNKNOWN_UID


def connection_uid(exchange: Exchange) -> int:
    """Return the `client_uid` of a connection, looking it up only once."""
    if exchange.client_uid is None:
        exchange.client_uid = client_uid(exchange.transport)
    return exchange.client_uid


def client_uid(transport: BaseTransport | None) -> int:
    """Return the ID of the user who owns the client's end of a connection, or `UNKNOWN_UID`.

    Behind a load balancer, the user is always unknown. Its PROXY header could name the address and port of
    any local connection, and the balancer itself often runs as root.
    """
    if transport is None or transport.get_extra_info("proxy") is not None:
        return UNKNOWN_UID
    client = _parse_endpoint(transport.get_extra_info("peername"))
    server = _parse_endpoint(transport.get_extra_info("sockname"))
    if client is None or server is None:
        return UNKNOWN_UID
    try:
        uid, inode = _query_sock_diag(client, server)
    except OSError:
        uid, inode = _scan_proc(client, server)
    server_socket = transport.get_extra_info("socket")
    tcp_state = server_socket.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0]  # the first byte
    if tcp_state == _TCP_CLOSE:
        # The client has reset the connection, so the lookup may have found another socket that reuses its
        # port.
        return UNKNOWN_UID
    # A socket that its process has closed has no inode, and can appear to belong to root.
    return uid if inode else UNKNOWN_UID


_Endpoint = tuple[Address, int]


def _parse_endpoint(socket_address: tuple[str, int] | None) -> _Endpoint | None:
    if not socket_address:
        return None
    address = parse_address(socket_address[0])
    return None if address is None else (address, socket_address[1])


def _query_sock_diag(client: _Endpoint, server: _Endpoint) -> tuple[int, int]:
    """Return the UID and inode of the client's socket using sock_diag.

    Raises `OSError` if the kernel doesn't find the socket or doesn't support the request.
    """
    client_address, client_port = client
    server_address, server_port = server
    ports = [socket.htons(client_port), socket.htons(server_port)]
    family = socket.AF_INET if client_address.version == 4 else socket.AF_INET6
    # The zeros are fields that we don't use: sequence number, sender, extensions, states and interface.
    header = (_DIAG_REQUEST.size, _BY_FAMILY, _REQUEST_FLAG, 0, 0)
    socket_id = (*ports, client_address.packed, server_address.packed, 0, _ANY_COOKIE)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _SOCK_DIAG) as kernel:
        kernel.send(_DIAG_REQUEST.pack(*header, family, socket.IPPROTO_TCP, 0, 0, *socket_id))
        response = kernel.recv(1_024).ljust(_DIAG_RESPONSE.size)  # An error response may be shorter.
    message_type, *reported_ports, uid, inode = _DIAG_RESPONSE.unpack_from(response)
    # Compare the ports, because the kernel may return a listening socket on the client's port instead.
    if message_type != _BY_FAMILY or reported_ports != ports:
        raise OSError("the kernel doesn't know this connection")
    return uid, inode


def _scan_proc(client: _Endpoint, server: _Endpoint) -> tuple[int, int]:
    """Return the UID and inode of the client's socket by scanning /proc."""
    # An IPv4 client may be using an IPv6 socket, which tcp6 lists under an IPv4-mapped address.
    tables = [("tcp6", b"")] if client[0].version == 6 else [("tcp", b""), ("tcp6", _IPV4_MAPPED_PREFIX)]
    for table, prefix in tables:
        endpoints = [_proc_address(prefix + address.packed, port) for address, port in (client, server)]
        with suppress(OSError), open(f"/proc/self/net/{table}") as lines:
            for fields in map(str.split, lines):
                if fields[1:3] == endpoints:  # the local and remote address
                    uid = int(fields[7])
                    inode = int(fields[9])
                    return uid, inode
    return UNKNOWN_UID, 0


def _proc_address(address: bytes, port: int) -> str:
    """Format an address as /proc/net/tcp does: in hexadecimal 32-bit words of native byte order."""
    words = struct.unpack(f"={len(address) // 4}I", address)
    return "".join(f"{word:08X}" for word in words) + f":{port:04X}"
