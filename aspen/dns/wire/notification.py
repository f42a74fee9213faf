"""NOTIFY messages (RFC 1996) and their targets.

A target is an entry in a zone's `notify` setting: an address with an optional port and TSIG key, as in
`192.0.2.1`, `192.0.2.1:5353`, `2001:db8::1`, `[2001:db8::1]:5353` or `192.0.2.1#transfer.example`.
"""

from __future__ import annotations

import ipaddress
import struct
from typing import Final, NamedTuple

from aspen.base.addresses import split_host_port
from aspen.base.limits import DNS_UDP_PLAIN_BYTES
from aspen.dns.wire.message import CLASS_IN, FLAG_AA, SOA
from aspen.dns.wire.writer import Records, ReplyWriter
from aspen.errors import ConfigError

OPCODE: Final = 4 << 3
"""The NOTIFY opcode, shifted to its position in the first flags byte."""
_DEFAULT_PORT: Final = 53
_QUESTION: Final = SOA.to_bytes(2, "big") + CLASS_IN.to_bytes(2, "big")


class NotifyTarget(NamedTuple):
    host: str
    """An IPv4 or IPv6 address."""
    port: int
    key: str | None
    """The name of the TSIG key to sign with."""

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def parse_target(text: str, role: str = "secondary") -> NotifyTarget:
    """Parse a target. `role` names the kind of server in error messages. Raises `ConfigError`."""
    endpoint, separator, key = text.strip().partition("#")
    if endpoint.startswith("[") and "]" not in endpoint:  # Stored settings may lack the closing bracket.
        endpoint += "]"
    host, port = split_host_port(endpoint, _DEFAULT_PORT) or ("", 0)
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        raise ConfigError(
            f"{text!r} is not a {role}: ADDRESS, ADDRESS:PORT or [ADDRESS]:PORT, with an optional #KEY. "
            "A port is 1 to 65535"
        ) from None
    if separator and not key:
        raise ConfigError(f"{text!r} lacks a key name after #")
    return NotifyTarget(str(address), port, key or None)


def notify_message(message_id: int, soa: tuple[bytes, int, int, bytes]) -> bytes:
    """Build a NOTIFY message, with the zone's new SOA in the answer section if it fits (RFC 1996 §3.7)."""
    apex, rrtype, ttl, rdata = soa
    writer = ReplyWriter(apex + _QUESTION, DNS_UDP_PLAIN_BYTES)
    has_soa = writer.add(Records(apex, rrtype, ttl, (rdata,)))
    id_and_flags = message_id.to_bytes(2, "big") + bytes((OPCODE | FLAG_AA, 0))
    counts = struct.pack(">HHHH", 1, 1 if has_soa else 0, 0, 0)
    return id_and_flags + counts + writer.finish()
