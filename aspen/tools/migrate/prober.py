"""Asks the old server whether it allows a request, in ways that are cheap and can change nothing.

- A query asks for the zone's NS records.
- A transfer is an IXFR from a future serial, to which the answer is a single SOA record (RFC 1995 §2).
- An update has no changes. It uses UDP, because with `update-policy`, BIND accepts an empty update from
  everybody over TCP.
"""

from __future__ import annotations

import asyncio
import secrets
import struct
import time
from collections import Counter
from collections.abc import Mapping
from contextlib import closing
from typing import Final

from aspen.base.limits import MIGRATE_QUERY_MS
from aspen.dns.exchange import Server, TcpSession, sign_request, udp_exchange, udp_socket
from aspen.dns.wire.message import (
    FLAG_AA,
    FLAG_RA,
    FLAG_TC,
    FLAGS_OFFSET,
    NS,
    RCODE_MASK,
    RCODE_OFFSET,
    SOA,
    Rcode,
    build_query,
    is_reply,
    section_counts,
)
from aspen.dns.wire.name import ROOT
from aspen.dns.zones.rules import ZoneRecord
from aspen.errors import InputError
from aspen.tools.migrate.core.description import KeyDescription
from aspen.tools.migrate.core.probes import Probe, Request
from aspen.zones.secondary.transfer_client import build_transfer_query

# After this many probes without a response, an address sends no more over that transport.
_MIGRATE_UNANSWERED_PROBES: Final = 2

_UPDATE_FLAGS: Final = 5 << 3  # The opcode UPDATE.
_SERIAL_LEAD: Final = 1 << 30
"""How far the serial of an IXFR is ahead, which is half of what RFC 1982 can compare."""


class Prober:
    """Sends probes. It gives up on a source that gets no responses, so that the zones don't each time out."""

    def __init__(self, server: Server, keys: Mapping[str, KeyDescription]) -> None:
        """`server` must have an IP address."""
        self._server = server
        self._keys = keys
        self._unanswered = Counter[tuple[str, bool]]()

    async def is_allowed(self, probe: Probe, apex: bytes, serial: int) -> bool | None:
        """Return None if there is no response, or if it doesn't tell."""
        uses_udp = probe.request is Request.UPDATE
        if self._unanswered[probe.source, uses_udp] >= _MIGRATE_UNANSWERED_PROBES:
            return None
        try:
            key = self._keys[probe.key].to_key() if probe.key else None
        except KeyError, InputError:
            return None
        message, _ = sign_request(_build_request(probe.request, apex, serial), key, time.time())
        try:
            async with asyncio.timeout(MIGRATE_QUERY_MS / 1_000):
                reply = await self._exchange(message, (probe.source, 0), uses_udp=uses_udp)
        except OSError:
            self._unanswered[probe.source, uses_udp] += 1
            return None
        return _read_verdict(probe.request, reply) if is_reply(reply, message) else None

    async def _exchange(self, message: bytes, source: Server, *, uses_udp: bool) -> bytes:
        if uses_udp:
            with udp_socket(self._server, source) as sock:
                return await udp_exchange(sock, message, is_reply)
        # Each request gets a connection, because a server may respond to an IXFR with the whole zone.
        with closing(await TcpSession.open(self._server, source)) as session:
            session.send(message)
            return await session.receive()


def _build_request(request: Request, apex: bytes, serial: int) -> bytes:
    if request is Request.QUERY:
        return build_query(secrets.randbits(16), apex, NS, use_edns=False)
    if request is Request.UPDATE:
        return build_query(secrets.randbits(16), apex, SOA, _UPDATE_FLAGS, use_edns=False)
    soa = ROOT + ROOT + struct.pack("!5I", (serial + _SERIAL_LEAD) % (1 << 32), 0, 0, 0, 0)
    return build_transfer_query(apex, ZoneRecord(apex, SOA, 0, soa), opt=b"")


def _read_verdict(request: Request, reply: bytes) -> bool | None:
    rcode = reply[RCODE_OFFSET] & RCODE_MASK
    if rcode in (Rcode.REFUSED, Rcode.NOTAUTH):
        return False
    if rcode not in (Rcode.NOERROR, Rcode.NXDOMAIN) or reply[FLAGS_OFFSET] & FLAG_TC:
        return None
    if request is not Request.QUERY:
        return rcode == Rcode.NOERROR
    if reply[FLAGS_OFFSET] & FLAG_AA:  # Without an answer, this is a denial from a parent zone.
        _, answer_count, _, _ = section_counts(reply)
        return answer_count > 0
    # This is a referral. A server that offers recursion may show the zone to the client in that way.
    return None if reply[RCODE_OFFSET] & FLAG_RA else False
