"""Clients for the end-to-end tests: plain HTTP, DNS through dnspython, and a builder of signed packets."""

import http.client
import json
import time
from contextlib import closing
from dataclasses import dataclass
from typing import Any

import dns.flags
import dns.message
import dns.query
import dns.rdatatype
import dns.rrset

from aspen.identity import Identity
from aspen.pkarr.core.packet import SignedPacket

HOST = "127.0.0.1"


@dataclass(frozen=True)
class Answer:
    """A complete HTTP response."""

    status: int
    headers: dict[str, str]
    body: bytes

    @property
    def json(self) -> Any:
        return json.loads(self.body)


def http_request(port, method, path, body=None, headers=None, timeout_s=10.0, host=HOST) -> Answer:
    """Send one request on a new connection. Raise `OSError` or `HTTPException` if there is no response."""
    with closing(http.client.HTTPConnection(host, port, timeout=timeout_s)) as connection:
        connection.request(method, path, body=body, headers=headers or {})
        response = connection.getresponse()
        return Answer(response.status, {k.lower(): v for k, v in response.getheaders()}, response.read())


def dns_query(port, name, rtype, *, tcp=False, timeout_s=5.0, host=HOST) -> dns.message.Message:
    """Send a query and decode the response with dnspython, an independent parser that rejects
    trailing bytes.
    """
    ask = dns.query.tcp if tcp else dns.query.udp
    return ask(dns.message.make_query(name, rtype), host, timeout=timeout_s, port=port)


def texts(message: dns.message.Message, rtype: str = "TXT") -> list[str]:
    """Return the sorted data of the answer records of one type, in presentation format."""
    rdtype = dns.rdatatype.from_text(rtype)
    return sorted(item.to_text() for rrset in message.answer if rrset.rdtype == rdtype for item in rrset)


@dataclass(frozen=True)
class Published:
    """A signed packet, and the TXT data that DNS must serve once the packet is stored."""

    identity: Identity
    payload: bytes
    texts: tuple[str, ...]

    @property
    def z32(self) -> str:
        return self.identity.z32

    @property
    def path(self) -> str:
        return f"/pkarr/{self.z32}"

    def name(self, origin: str = "aspen.local") -> str:
        return f"_iroh.{self.z32}.{origin}".rstrip(".") + "."


_last_timestamp_us = 0


def now_us() -> int:
    """Return the time in microseconds. It increases strictly, so that a later packet always wins."""
    global _last_timestamp_us
    _last_timestamp_us = max(_last_timestamp_us + 1, time.time_ns() // 1_000)
    return _last_timestamp_us


def sign(*texts: str, identity: Identity | None = None, more: tuple[str, ...] = ()) -> Published:
    """Return a packet with a TXT record at `_iroh`, plus `more` records given as `<owner> <type> <data>`.

    Owner names are relative to the key, and `@` is the key itself.
    """
    identity = identity or Identity.generate()
    message = dns.message.Message(id=0)
    message.flags = dns.flags.Flag(dns.flags.QR | dns.flags.AA)
    quoted = tuple(f'"{text}"' for text in texts)
    records = [f"_iroh TXT {text}" for text in quoted] + list(more)
    grouped: dict[tuple[str, str], list[str]] = {}
    for record in records:
        owner, rtype, data = record.split(" ", 2)
        grouped.setdefault((owner, rtype), []).append(data)
    for (owner, rtype), data in grouped.items():
        full = identity.z32 + "." if owner == "@" else f"{owner}.{identity.z32}."
        message.answer.append(dns.rrset.from_text(full, 30, "IN", rtype, *data))
    packet = SignedPacket.sign(identity, message.to_wire(), now_us())
    return Published(identity, packet.payload, tuple(sorted(quoted)))
