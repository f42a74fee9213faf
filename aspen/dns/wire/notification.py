"""NOTIFY messages (RFC 1996) and their targets.

A target is an entry of a zone's setting `notify`: an address, optionally with a port and a TSIG key, as in
`192.0.2.1`, `192.0.2.1:5353`, `2001:db8::1`, `[2001:db8::1]:5353` or `192.0.2.1#transfer.example`.
"""

from __future__ import annotations

import ipaddress
from typing import Final, NamedTuple

from aspen.dns.wire.message import CLASS_IN, FLAG_AA, SOA
from aspen.dns.wire.writer import Records, ReplyWriter
from aspen.errors import ConfigError
from aspen.limits import DNS_UDP_PLAIN_BYTES

OPCODE: Final = 4 << 3
"""NOTIFY, as it stands in octet 2."""
_PORT: Final = 53
_QUESTION: Final = SOA.to_bytes(2, "big") + CLASS_IN.to_bytes(2, "big")


class NotifyTarget(NamedTuple):
    host: str
    """An address, IPv4 or IPv6."""
    port: int
    key: str | None
    """Name of the TSIG key to sign with."""

    def source(self, host: str | None) -> tuple[str, int] | None:
        """The address to send from: this host, if it is of the target's family."""
        return (host, 0) if host is not None and (":" in host) == (":" in self.host) else None

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def parse_target(text: str, role: str = "secondary") -> NotifyTarget:
    """Raises `ConfigError`. `role` is what the server is to this one."""
    where, separator, key = text.strip().partition("#")
    host, port = where, str(_PORT)
    if where.startswith("["):
        host, _, rest = where[1:].partition("]")
        port = rest[1:] if rest.startswith(":") else port if not rest else ""
    elif where.count(":") == 1:
        host, _, port = where.partition(":")
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        raise ConfigError(
            f"{text!r} is not a {role}: ADDRESS, ADDRESS:PORT or [ADDRESS]:PORT, then #KEY to sign"
        ) from None
    if not (port.isascii() and port.isdigit() and len(port) <= 5 and 0 < int(port) < 65_536):
        raise ConfigError(f"{text!r} has no port from 1 to 65535")
    if separator and not key:
        raise ConfigError(f"{text!r} names no key after #")
    return NotifyTarget(str(address), int(port), key or None)


def notify_message(message_id: int, soa: tuple[bytes, int, int, bytes]) -> bytes:
    """Make a NOTIFY message. Its question is the zone's SOA, and its answer section has the new one (RFC 1996
    §3.7)."""
    apex, rrtype, ttl, rdata = soa
    writer = ReplyWriter(apex + _QUESTION, DNS_UDP_PLAIN_BYTES)
    hint = writer.add(Records(apex, rrtype, ttl, (rdata,)))
    head = message_id.to_bytes(2, "big") + bytes((OPCODE | FLAG_AA, 0))
    counts = b"\x00\x01" + (b"\x00\x01" if hint else b"\x00\x00") + bytes(4)
    return head + counts + writer.finish()
