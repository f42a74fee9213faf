"""Parses the header of the PROXY protocol, version 2 (HAProxy's proxy-protocol.txt, §2.2).

A load balancer sends this header before the client's first byte, to tell the server the client's address::

    signature (12) | version, command (1) | family, transport (1) | length (2) | addresses | extensions

The addresses are the source, the destination, and their two ports. Extensions (TLVs) are skipped.
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

from aspen.base.limits import PROXY_HEADER_BYTES
from aspen.errors import ProxyHeaderError

_SIGNATURE: Final = b"\r\n\r\n\x00\r\nQUIT\n"
_VERSION_1_SIGNATURE: Final = b"PROXY "
_FIXED: Final = struct.Struct(">12xBBH")
# The version is in the high four bits of the same byte as the command.
_LOCAL: Final = 0x20
_PROXY: Final = 0x21
_ADDRESS_BYTES: Final = {0x11: 4, 0x12: 4, 0x21: 16, 0x22: 16}
"""The size of an address for TCP and UDP over IPv4, and for TCP and UDP over IPv6."""
_PORT_BYTES: Final = 2
_IPV4_LOOPBACK_NETWORK: Final = 127
_IPV6_LOOPBACK: Final = bytes(15) + b"\x01"
_IPV4_MAPPED_PREFIX: Final = bytes(10) + b"\xff\xff"


class ProxyHeader(NamedTuple):
    size: int
    address: bytes = b""
    """The client's packed IP address. It is empty if the proxy speaks for itself, as in a health check."""
    port: int = 0


def parse_header(data_untrusted: bytes) -> ProxyHeader | None:
    """Parse the header at the start of the data. Return None if it is incomplete.

    Raises `ProxyHeaderError` as soon as the data can't be the start of an acceptable header.
    """
    data = data_untrusted
    if not _SIGNATURE.startswith(data[: len(_SIGNATURE)]):
        if data.startswith(_VERSION_1_SIGNATURE):
            raise ProxyHeaderError("the proxy sends version 1 of the PROXY protocol instead of version 2")
        raise ProxyHeaderError("the address is in proxy_from, but sent no PROXY header")
    if len(data) < _FIXED.size:
        return None
    command, protocol, length = _FIXED.unpack_from(data)
    size = _FIXED.size + length
    if command not in (_LOCAL, _PROXY):
        raise ProxyHeaderError("the PROXY header has an unknown version or command")
    if size > PROXY_HEADER_BYTES:
        raise ProxyHeaderError(f"the PROXY header is longer than {PROXY_HEADER_BYTES} bytes")
    if command == _LOCAL:
        return ProxyHeader(size) if len(data) >= size else None
    address_bytes = _ADDRESS_BYTES.get(protocol)
    if address_bytes is None:
        # Falling back to the proxy's address would give an unknown client the proxy's view and access.
        raise ProxyHeaderError("the PROXY header has no IP address")
    if length < 2 * (address_bytes + _PORT_BYTES):
        raise ProxyHeaderError("the PROXY header is too short for its addresses")
    if len(data) < size:
        return None
    address = data[_FIXED.size : _FIXED.size + address_bytes]
    port_offset = _FIXED.size + 2 * address_bytes
    port = int.from_bytes(data[port_offset : port_offset + _PORT_BYTES], "big")
    return ProxyHeader(size, address, port)


def client_address(header: ProxyHeader, proxy: bytes) -> bytes:
    """Return the packed address that counts as the client of a header from the packed address `proxy`.

    A loopback address in a header means the proxy's machine. Unless that is also this machine, the client
    must not get the exemptions and permissions that loopback has here, so it counts as the proxy.
    """
    proxy = _unmapped(proxy)
    address = _unmapped(header.address)
    if not address or (_is_loopback(address) and not _is_loopback(proxy)):
        return proxy
    return address


def _unmapped(address: bytes) -> bytes:
    return address.removeprefix(_IPV4_MAPPED_PREFIX)


def _is_loopback(address: bytes) -> bool:
    return address[0] == _IPV4_LOOPBACK_NETWORK if len(address) == 4 else address == _IPV6_LOOPBACK
