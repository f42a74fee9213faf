"""Builds the PROXY headers (version 2) that a load balancer sends."""

import struct
from ipaddress import ip_address

SIGNATURE = b"\r\n\r\n\x00\r\nQUIT\n"
LOCAL_HEADER = SIGNATURE + b"\x20\x00\x00\x00"
"""The header of a balancer's own connection, such as a health check."""


def proxy_header(client: str, port: int = 40_000, *, extensions: bytes = b"") -> bytes:
    address = ip_address(client).packed
    protocol = 0x11 if len(address) == 4 else 0x21
    body = address + bytes(len(address)) + struct.pack(">HH", port, 53) + extensions
    return SIGNATURE + struct.pack(">BBH", 0x21, protocol, len(body)) + body
