"""Receives and sends many datagrams with one system call (recvmmsg(2), sendmmsg(2)).

The kernel writes queries and their clients' addresses into memory that is allocated once. A reply overwrites
its query after the id, and is sent with the same headers. So it goes to the client, from the address that the
client has used; a socket on a wildcard address receives this address with each datagram (IP_PKTINFO; RFC 3542
§6.1 for IPv6).
"""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
import socket
import struct
import sys
from typing import Any, Final

from aspen.dns.server.forward import Forwarded
from aspen.dns.server.sockets import IP_PKTINFO, Ancillary, is_wildcard
from aspen.dns.wire.networks import unmapped
from aspen.limits import DNS_QUERY_BYTES, DNS_UDP_BATCH, DNS_UDP_EDNS_BYTES

SLOT_BYTES: Final = 4_160
"""Size of a slot: larger than the largest query, so that longer datagrams are recognized."""
assert max(DNS_QUERY_BYTES, DNS_UDP_EDNS_BYTES) < SLOT_BYTES

# As C lays them out: `struct mmsghdr` (name and its size, vectors and their number, control data and its
# size, flags, size of the datagram) and `struct iovec`.
_MESSAGE: Final = "@PIPNPNi0P"
_HEADER: Final = struct.Struct(_MESSAGE + "I0P")
_VECTOR: Final = struct.Struct("@PN")
_NAME_BYTES: Final = 28  # sockaddr_in6, the larger of the two
_CONTROL_BYTES: Final = socket.CMSG_SPACE(20)  # in6_pktinfo
_INFO_AT: Final = socket.CMSG_LEN(0)
_ANY_INTERFACE: Final = bytes(4)
_MSG_WAITFORONE: Final = 0x10000
_CLOSED: Final = frozenset({errno.EBADF, errno.ENOTSOCK})

_libc: Final[Any] = ctypes.CDLL(None, use_errno=True)
_recvmmsg: Final[Any] = _libc.recvmmsg
_recvmmsg.argtypes = (ctypes.c_int, ctypes.c_void_p, ctypes.c_uint, ctypes.c_int, ctypes.c_void_p)
_sendmmsg: Final[Any] = _libc.sendmmsg
_sendmmsg.argtypes = (ctypes.c_int, ctypes.c_void_p, ctypes.c_uint, ctypes.c_int)


class Datagrams:
    """Up to `DNS_UDP_BATCH` datagrams of a socket, each in a slot of `area`."""

    def __init__(self, sock: socket.socket) -> None:
        self._descriptor = sock.fileno()
        self._is_v6 = sock.family == socket.AF_INET6
        self._is_wildcard = is_wildcard(sock)
        count = DNS_UDP_BATCH
        self._names_at = count * SLOT_BYTES
        self._controls_at = self._names_at + count * _NAME_BYTES
        headers_at = self._controls_at + count * _CONTROL_BYTES
        vectors_at = headers_at + count * _HEADER.size
        end = vectors_at + count * _VECTOR.size
        self.area = area = mmap.mmap(-1, end)
        self._base = base = ctypes.addressof(ctypes.c_char.from_buffer(area))
        self._headers = base + headers_at
        for slot in range(count):
            vector = vectors_at + slot * _VECTOR.size
            _VECTOR.pack_into(area, vector, base + slot * SLOT_BYTES, SLOT_BYTES)
            name, control = base + self._names_at + slot * _NAME_BYTES, 0
            if self._is_wildcard:
                control = base + self._controls_at + slot * _CONTROL_BYTES
            _HEADER.pack_into(
                area,
                headers_at + slot * _HEADER.size,
                *(name, _NAME_BYTES, base + vector, 1, control, _CONTROL_BYTES if control else 0, 0, 0),
            )
        view = memoryview(area)
        # Both calls change them; each batch begins with them as they are now.
        self._in_use, self._fresh = view[headers_at:end], area[headers_at:end]
        sizes = view[headers_at:vectors_at].cast("I")
        self._sizes = sizes[struct.calcsize(_MESSAGE) // 4 :: _HEADER.size // 4]
        self.reply_sizes = view[vectors_at:end].cast("L")[1::2]
        """To be set for each reply, the id included."""

    def receive(self) -> list[int]:
        """Wait for a datagram, and take up those that came with it: their sizes, by slot. There are none if
        the socket's time-out passed, or a signal came. Raises `OSError` if the socket is closed."""
        self._in_use[:] = self._fresh
        count: int = _recvmmsg(self._descriptor, self._headers, DNS_UDP_BATCH, _MSG_WAITFORONE, None)
        if count < 0:
            if ctypes.get_errno() in _CLOSED:
                raise _last_error()
            return []
        if self._is_wildcard:
            for slot in range(count):
                self._forget_interface(slot)
        sizes: list[int] = self._sizes[:count].tolist()
        return sizes

    def send(self, first: int, end: int) -> int:
        """Send the replies of some slots; how many the kernel refused. Raises `OSError` if the socket is
        closed."""
        refused = 0
        while first < end:
            sent: int = _sendmmsg(self._descriptor, self._headers + first * _HEADER.size, end - first, 0)
            if sent < 0:
                code = ctypes.get_errno()
                if code in _CLOSED:
                    raise _last_error()
                sent = int(code != errno.EINTR)
                refused += sent
            first += sent
        return refused

    def client(self, slot: int) -> bytes:
        """The octets of a client's address: four for IPv4, also when mapped into IPv6."""
        at = self._names_at + slot * _NAME_BYTES
        return unmapped(self.area[at + 8 : at + 24]) if self._is_v6 else self.area[at + 4 : at + 8]

    def forwarded(self, slot: int, size: int) -> Forwarded:
        """A datagram that somebody else is to answer."""
        at = self._names_at + slot * _NAME_BYTES
        name = self.area[at : at + _NAME_BYTES]
        port = int.from_bytes(name[2:4], "big")
        client: tuple[Any, ...]
        if self._is_v6:
            flow, scope = int.from_bytes(name[4:8], "big"), int.from_bytes(name[24:28], sys.byteorder)
            client = socket.inet_ntop(socket.AF_INET6, name[8:24]), port, flow, scope
        else:
            client = socket.inet_ntop(socket.AF_INET, name[4:8]), port
        source: Ancillary = []
        if self._is_wildcard:
            info = self._controls_at + slot * _CONTROL_BYTES + _INFO_AT
            if self._is_v6:
                source = [(socket.IPPROTO_IPV6, socket.IPV6_PKTINFO, self.area[info : info + 20])]
            else:
                source = [(socket.IPPROTO_IP, IP_PKTINFO, self.area[info : info + 12])]
        return Forwarded(self.area[slot * SLOT_BYTES : slot * SLOT_BYTES + size], client, source)

    def _forget_interface(self, slot: int) -> None:
        """Leave the way back to the routing table, unless the address that was asked means nothing without
        its interface: a link-local one."""
        area, info = self.area, self._controls_at + slot * _CONTROL_BYTES + _INFO_AT
        if not self._is_v6:
            area[info : info + 4] = _ANY_INTERFACE  # in_pktinfo: interface, local address, destination
        elif area[info] != 0xFE or area[info + 1] & 0xC0 != 0x80:
            area[info + 16 : info + 20] = _ANY_INTERFACE  # in6_pktinfo: address, interface


def _last_error() -> OSError:
    code = ctypes.get_errno()
    return OSError(code, os.strerror(code))
