"""Fake primary servers that send scripted responses."""

import asyncio
import socket
from collections.abc import AsyncIterator, Iterable
from contextlib import aclosing, asynccontextmanager, suppress
from typing import Any

import dns.message
import dns.rrset
import dns.zone

from aspen.base.tasks import accept, start_task
from aspen.dns.wire.tsig import ALGORITHMS, TsigKey
from tests.support.dns.loopback import framed, next_message

ZONE = "zone.example."
KEY = TsigKey(b"\x08transfer\7example\0", ALGORITHMS["hmac-sha256"], bytes(range(32)))
SOA = "@ 300 SOA ns1 h {} 3600 600 86400 300"


def records_in(zone: dns.zone.Zone) -> list[tuple[bytes, int, int, bytes]]:
    return [(name.to_wire(), r.rdtype, ttl, r.to_wire()) for name, ttl, r in zone.iterate_rdatas()]


def records_of(text: str) -> list[tuple[bytes, int, int, bytes]]:
    """Return the records of a zone file, parsed by dnspython."""
    return records_in(dns.zone.from_text(text, ZONE, relativize=False, check_origin=False))


def answer_with(query: bytes, lines: Iterable[str], rcode: int = 0) -> bytes:
    """Build a response to `query`. Each line is `owner ttl type data`."""
    message = dns.message.make_response(dns.message.from_wire(query))
    message.set_rcode(rcode)
    zone = message.question[0].name
    for owner, ttl, rrtype, data in (line.split(" ", 3) for line in lines):
        owner = dns.name.from_text(owner, zone)
        message.answer.append(dns.rrset.from_text_list(owner, int(ttl), "IN", rrtype, [data], None, zone))
    return message.to_wire(origin=zone, max_size=65_535)


@asynccontextmanager
async def scripted(messages: Any) -> AsyncIterator[str]:
    """Yield the address of a server that sends the output of `messages(query, reader)` and then closes."""
    answering = []

    async def answer(connection: socket.socket) -> None:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        reader, writer = await asyncio.open_connection(sock=connection)
        with suppress(OSError, EOFError):  # the client may disconnect early
            query = await next_message(reader)
            async with aclosing(messages(query, reader)) as responses:
                async for message in responses:
                    writer.write(framed(message))
                    await writer.drain()
        writer.close()
        with suppress(OSError):
            await writer.wait_closed()

    async def accept_all() -> None:
        # `asyncio.start_server` leaks a connection that it has accepted just before it is closed.
        while True:
            connection, _ = await accept(listener)
            answering.append(asyncio.create_task(answer(connection)))

    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        stop_accepting = start_task(accept_all(), "scripted primary")
        try:
            yield f"127.0.0.1:{listener.getsockname()[1]}"
        finally:
            await stop_accepting()
            await asyncio.wait_for(asyncio.gather(*answering), 30)


async def small_zone(query: bytes, _reader: asyncio.StreamReader) -> AsyncIterator[bytes]:
    """A script that answers a transfer of any zone."""
    soa = "@ 60 SOA ns.test. admin.test. 1 3600 600 604800 60"
    yield answer_with(query, [soa, "@ 60 NS ns.test.", "www 60 A 10.20.0.1", soa])
