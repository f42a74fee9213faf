"""Batched UDP I/O with recvmmsg(2) and sendmmsg(2).

Python's `socket` module has neither call, so this module invokes them through ctypes. All buffers are
allocated once. Each datagram has a *slot* for its payload, and an element in each array of a shared area::

    client addresses | control messages | struct mmsghdr | struct iovec

The kernel writes each query into a slot and fills in the client's address. The server writes the reply over
the query, and sends it with the same `mmsghdr`, so no addresses have to be parsed or copied.

A reply must come from the address that the query was sent to. On a socket bound to a wildcard address, the
kernel reports that address in a control message (IP_PKTINFO, or RFC 3542 §6.1 for IPv6), and passing the
control message back selects it as the source address.

A datagram from a load balancer in `proxy_from` starts with a PROXY header. `receive` removes the header, and
the address in it becomes the slot's client. The reply has no header, and goes back to the balancer.
"""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
import socket
import struct
import sys
from collections.abc import Sequence
from typing import Any, Final

from aspen.base.limits import (
    DNS_QUERY_BYTES,
    DNS_UDP_BATCH,
    DNS_UDP_EDNS_BYTES,
    DNS_UDP_LARGE_BYTES,
    PROXY_HEADER_BYTES,
)
from aspen.base.linux import IP_PKTINFO
from aspen.base.networks import Networks, unmapped
from aspen.errors import ProxyHeaderError
from aspen.nameserver.forward import ForwardedDatagram
from aspen.transport.sockets import Ancillary, is_wildcard
from aspen.transport.tcp.proxies import Proxies, socket_address
from aspen.transport.tcp.proxy_header import client_address, parse_header

SLOT_BYTES: Final = 8_256
"""The size of a payload slot. It holds any reply, and reveals a datagram that is too large to be a query."""
assert max(PROXY_HEADER_BYTES + DNS_QUERY_BYTES, DNS_UDP_LARGE_BYTES) < SLOT_BYTES

# struct msghdr: name, name length, iovecs, iovec count, control data, control length, flags.
_MSGHDR_FORMAT: Final = "@PIPNPNi0P"
# struct mmsghdr: a msghdr followed by the length of the datagram.
_MMSGHDR: Final = struct.Struct(_MSGHDR_FORMAT + "I0P")
# struct iovec: base address, length.
_IOVEC: Final = struct.Struct("@PN")
_UINT_BYTES: Final = 4

# Field offsets in sockaddr_in and sockaddr_in6. Address buffers are sized for the latter, which is larger.
_SOCKADDR_BYTES: Final = 28
_PORT_START: Final = 2
_PORT_END: Final = 4
_V4_ADDRESS_START: Final = 4
_V4_ADDRESS_END: Final = 8
_V6_FLOW_START: Final = 4
_V6_ADDRESS_START: Final = 8
_V6_ADDRESS_END: Final = 24

# in_pktinfo is (interface, local address, destination address). in6_pktinfo is (address, interface).
_V4_PKTINFO_BYTES: Final = 12
_V6_PKTINFO_BYTES: Final = 20
_V6_INTERFACE_START: Final = 16
_INTERFACE_BYTES: Final = 4
_ANY_INTERFACE: Final = bytes(_INTERFACE_BYTES)
_CONTROL_BYTES: Final = socket.CMSG_SPACE(_V6_PKTINFO_BYTES)
_PKTINFO_OFFSET: Final = socket.CMSG_LEN(0)

_COMMON_SLICES: Final = [slice(size) for size in range(DNS_UDP_EDNS_BYTES + 1)]
_MSG_WAITFORONE: Final = 0x10000
_CLOSED_ERRNOS: Final = frozenset({errno.EBADF, errno.ENOTSOCK})

_libc: Final[Any] = ctypes.CDLL(None, use_errno=True)
# These take only integers and pointers, and declaring their `argtypes` would double the cost of a call.
_recvmmsg: Final[Any] = _libc.recvmmsg
_sendmmsg: Final[Any] = _libc.sendmmsg


class Datagrams:
    """The buffers for a batch of up to `DNS_UDP_BATCH` datagrams, with one slot for each."""

    def __init__(self, sock: socket.socket, proxy_from: Sequence[str] = (), socket_index: int = 0) -> None:
        """`proxy_from` lists the networks whose datagrams must start with a PROXY header."""
        self._socket_index = socket_index
        self._proxies = Proxies(Networks(proxy_from)) if proxy_from else None
        self._proxied_clients: dict[int, tuple[bytes, int]] = {}
        """The client's packed address and port, for each slot of this batch that came from a proxy."""
        self._addresses = b""
        """A copy of the batch's socket addresses, which is faster to slice than the memory area."""
        self._descriptor = sock.fileno()
        self._is_v6 = sock.family == socket.AF_INET6
        self._is_wildcard = is_wildcard(sock)
        count = DNS_UDP_BATCH
        self._slots = [mmap.mmap(-1, SLOT_BYTES) for _ in range(count)]
        self._controls_offset = count * _SOCKADDR_BYTES
        headers_offset = self._controls_offset + count * _CONTROL_BYTES
        iovecs_offset = headers_offset + count * _MMSGHDR.size
        end = iovecs_offset + count * _IOVEC.size
        area = mmap.mmap(-1, end)  # Anonymous memory, whose address never changes.
        self._area = area
        first_byte = ctypes.c_char.from_buffer(area)
        self._headers: list[object] = [
            ctypes.byref(first_byte, headers_offset + slot * _MMSGHDR.size) for slot in range(count)
        ]
        """A pointer to each slot's `mmsghdr`."""
        base = _address_of(area)
        for slot in range(count):
            iovec = iovecs_offset + slot * _IOVEC.size
            _IOVEC.pack_into(area, iovec, _address_of(self._slots[slot]), SLOT_BYTES)
            address = base + slot * _SOCKADDR_BYTES
            control = 0
            control_bytes = 0
            if self._is_wildcard:
                control = base + self._controls_offset + slot * _CONTROL_BYTES
                control_bytes = _CONTROL_BYTES
            # One iovec. The kernel fills in the last two fields: the flags and the datagram's length.
            header = (address, _SOCKADDR_BYTES, base + iovec, 1, control, control_bytes, 0, 0)
            _MMSGHDR.pack_into(area, headers_offset + slot * _MMSGHDR.size, *header)

        # Receiving and sending modify the headers and iovecs, so each batch restores them from a copy.
        view = memoryview(area)
        self._live_headers = view[headers_offset:end]
        self._initial_headers = area[headers_offset:end]

        # Strided views that select one field from every struct: mmsghdr.msg_len and iovec.iov_len. An iovec
        # consists of two machine words, and iov_len is the second one.
        header_words = view[headers_offset:iovecs_offset].cast("I")
        msg_len_index = struct.calcsize(_MSGHDR_FORMAT) // _UINT_BYTES
        self._sizes = header_words[msg_len_index :: _MMSGHDR.size // _UINT_BYTES]
        self.reply_sizes = view[iovecs_offset:end].cast("L")[1::2]
        """The length of the reply in each slot."""

    def receive(self) -> list[int]:
        """Block until a datagram arrives, receive a batch, and return the size of the datagram in each slot.

        The list is empty after a socket timeout or a signal. Raises `OSError` if the socket is closed.
        """
        self._live_headers[:] = self._initial_headers
        count: int = _recvmmsg(self._descriptor, self._headers[0], DNS_UDP_BATCH, _MSG_WAITFORONE, None)
        if count < 0:
            if ctypes.get_errno() in _CLOSED_ERRNOS:
                raise _last_error()
            return []
        if self._is_wildcard:
            for slot in range(count):
                self._clear_interface(slot)
        self._addresses = self._area[: count * _SOCKADDR_BYTES]
        sizes: list[int] = self._sizes[:count].tolist()
        if self._proxies is not None:
            self._remove_proxy_headers(self._proxies, sizes)
        return sizes

    def _remove_proxy_headers(self, proxies: Proxies, sizes: list[int]) -> None:
        """Remove the header from each datagram of a proxy, and update `sizes`.

        A datagram without a valid header gets the size 0, so that it is ignored.
        """
        self._proxied_clients.clear()
        for slot, size in enumerate(sizes):
            sender = self._sender(slot)
            if sender not in proxies.networks:
                continue
            try:
                header = parse_header(self.query(slot, size))
                if header is None:
                    raise ProxyHeaderError("the datagram ends within its PROXY header")
            except ProxyHeaderError as error:
                proxies.reject(sender, str(error))
                sizes[slot] = 0
                continue
            sizes[slot] = size - header.size
            self._slots[slot].move(0, header.size, sizes[slot])
            self._proxied_clients[slot] = (client_address(header, sender), header.port)

    def query(self, slot: int, size: int) -> bytes:
        return self._slots[slot][_first(size)]

    def set_reply(self, slot: int, reply: bytes) -> None:
        self._slots[slot][_first(len(reply))] = reply
        self.reply_sizes[slot] = len(reply)

    def send(self, first: int, end: int) -> int:
        """Send the replies in slots `first` to `end - 1`, and return how many the kernel rejected.

        Raises `OSError` if the socket is closed.
        """
        rejected = 0
        while first < end:
            sent: int = _sendmmsg(self._descriptor, self._headers[first], end - first, 0)
            if sent < 0:
                code = ctypes.get_errno()
                if code in _CLOSED_ERRNOS:
                    raise _last_error()
                if code != errno.EINTR:
                    # Skip the datagram that failed and continue with the next one.
                    rejected += 1
                    first += 1
            else:
                first += sent
        return rejected

    def reply(self, slot: int) -> bytes:
        """Return the reply in a slot, or nothing if the datagram hasn't been answered."""
        size = self.reply_sizes[slot]
        if size == SLOT_BYTES:  # This is still the value that `receive` has set.
            return b""
        return self._slots[slot][:size]

    def client(self, slot: int) -> bytes:
        """Return the packed address of a slot's client. IPv4-mapped addresses are returned as four bytes."""
        if self._proxies is not None and slot in self._proxied_clients:
            address, _ = self._proxied_clients[slot]
            return address
        return self._sender(slot)

    def _sender(self, slot: int) -> bytes:
        """Return the packed source address of a slot's datagram."""
        offset = slot * _SOCKADDR_BYTES
        if self._is_v6:
            return unmapped(self._addresses[offset + _V6_ADDRESS_START : offset + _V6_ADDRESS_END])
        return self._addresses[offset + _V4_ADDRESS_START : offset + _V4_ADDRESS_END]

    def copy_for_forwarding(self, slot: int, size: int) -> ForwardedDatagram:
        """Copy a query and its addresses out of a slot, so that the node process can answer it."""
        offset = slot * _SOCKADDR_BYTES
        sockaddr = self._area[offset : offset + _SOCKADDR_BYTES]
        port = int.from_bytes(sockaddr[_PORT_START:_PORT_END], "big")
        sender: tuple[Any, ...]
        if self._is_v6:
            host = socket.inet_ntop(socket.AF_INET6, sockaddr[_V6_ADDRESS_START:_V6_ADDRESS_END])
            flow_info = int.from_bytes(sockaddr[_V6_FLOW_START:_V6_ADDRESS_START], "big")
            scope_id = int.from_bytes(sockaddr[_V6_ADDRESS_END:], sys.byteorder)
            sender = (host, port, flow_info, scope_id)
        else:
            host = socket.inet_ntop(socket.AF_INET, sockaddr[_V4_ADDRESS_START:_V4_ADDRESS_END])
            sender = (host, port)
        source: Ancillary = []
        if self._is_wildcard:
            pktinfo_start = self._controls_offset + slot * _CONTROL_BYTES + _PKTINFO_OFFSET
            if self._is_v6:
                source = [
                    (
                        socket.IPPROTO_IPV6,
                        socket.IPV6_PKTINFO,
                        self._area[pktinfo_start : pktinfo_start + _V6_PKTINFO_BYTES],
                    )
                ]
            else:
                source = [
                    (
                        socket.IPPROTO_IP,
                        IP_PKTINFO,
                        self._area[pktinfo_start : pktinfo_start + _V4_PKTINFO_BYTES],
                    )
                ]
        query = self.query(slot, size)
        if slot in self._proxied_clients:
            address, client_port = self._proxied_clients[slot]
            client = socket_address(address, client_port)
            return ForwardedDatagram(query, client, source, sender, self._socket_index)
        return ForwardedDatagram(query, sender, source, None, self._socket_index)

    def _clear_interface(self, slot: int) -> None:
        """Clear the interface in a slot's control message, so that the reply is routed normally.

        An IPv6 link-local address is meaningless without its interface, so in that case it is kept.
        """
        area = self._area
        pktinfo_start = self._controls_offset + slot * _CONTROL_BYTES + _PKTINFO_OFFSET
        if not self._is_v6:
            area[pktinfo_start : pktinfo_start + _INTERFACE_BYTES] = _ANY_INTERFACE
            return
        is_link_local = area[pktinfo_start] == 0xFE and area[pktinfo_start + 1] & 0xC0 == 0x80  # fe80::/10
        if not is_link_local:
            area[pktinfo_start + _V6_INTERFACE_START : pktinfo_start + _V6_PKTINFO_BYTES] = _ANY_INTERFACE


def _address_of(memory: mmap.mmap) -> int:
    return ctypes.addressof(ctypes.c_char.from_buffer(memory))


def _first(size: int) -> slice:
    """Return `slice(size)`. Creating that object would take longer than copying a datagram."""
    return _COMMON_SLICES[size] if size < len(_COMMON_SLICES) else slice(size)


def _last_error() -> OSError:
    code = ctypes.get_errno()
    return OSError(code, os.strerror(code))
