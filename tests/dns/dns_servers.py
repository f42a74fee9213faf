"""A server without sockets, a store on disk with its workers, queries for them, and replies as text."""

import time
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import dns.message
import dns.rcode
from dns_zones import MemoryZones, wire
from packets import KEY, Z32, MemoryRecords, make_packet

from aspen.dns.answer.lookup import DnsSettings, View
from aspen.dns.answer.respond import DnsTransport, Reply, answer
from aspen.dns.server.sockets import bind_udp
from aspen.dns.server.udp import UdpWorkers
from aspen.dns.zones.zone import ZoneReader
from aspen.state.apply import ApplyContext
from aspen.state.packets.commands import PacketPut
from aspen.state.packets.table import LmdbRecords, apply_packet_put
from aspen.state.store.environment import Store
from aspen.state.store.status_page import StatusPage
from aspen.z32 import encode_key

KEY_NAME = f"{Z32}.aspen.local."
IROH = f"_iroh.{KEY_NAME}"
IROH_AND_OTHERS = """
_iroh 30 TXT "relay=https://relay.example./"
_iroh 30 TXT "addr=192.0.2.1:1234"
@ 300 A 192.0.2.1
@ 300 AAAA 2001:db8::1
@ 300 MX 10 mail.KEY.
mail 60 A 192.0.2.25
www 60 CNAME KEY.
deep.er.down 60 TXT "deep"
"""
WITH_A_SERVICE = IROH_AND_OTHERS + "_http._tcp 60 SRV 0 5 80 www.KEY.\n"
"""Such a packet is kept as a zone, and no template answers from it."""


def long_texts(owner: str, count: int = 4, length: int = 200) -> str:
    """An RRset that doesn't fit 512 octets."""
    return "".join(f'\n{owner} 30 TXT "{number}{"x" * length}"' for number in range(count))


def query_for(name: str = KEY_NAME, rrtype: str = "A", **options: Any) -> bytes:
    return dns.message.make_query(name, rrtype, **options).to_wire()


def queries_for(names: Iterable[str], rrtypes: str, *options: dict[str, Any]) -> list[bytes]:
    """One for each name, type and set of options; far quicker than dnspython."""
    forms = [query_for(".", rrtype, id=7, **each) for rrtype in rrtypes.split() for each in options]
    return [form[:12] + name + form[13:] for name in map(wire, names) for form in forms]


def lines(section: Any) -> list[str]:
    """RRsets in their order, the records of each sorted."""
    return [line for rrset in section for line in sorted(rrset.to_text().splitlines())]


def outline(reply: dns.message.Message) -> tuple[str, int, int]:
    """The response code, and how many RRsets the answer and the authority section have."""
    return dns.rcode.to_text(reply.rcode()), len(reply.answer), len(reply.authority)


def extended_errors(reply: dns.message.Message) -> list[int]:
    return [option.code for option in reply.options if option.otype == 15]


class Served:
    """A view to ask: every answer passes through dnspython, an independent decoder."""

    def __init__(self, records: str = "", zones: Iterable[ZoneReader] = (), **settings: Any) -> None:
        self.records = MemoryRecords()
        self.settings = DnsSettings(**settings)
        if records:
            self.put(records)
        self.view = View.build(self.records, self.settings, MemoryZones(zones))
        self.client = b"\x7f\x00\x00\x01"

    def put(self, records: str, key: bytes = KEY) -> None:
        self.records.put(make_packet(records, encode_key(key)), key)

    def ask(
        self, name: str, rrtype: str = "TXT", *, transport: DnsTransport = DnsTransport.UDP, **options: Any
    ) -> dns.message.Message:
        query = dns.message.make_query(name, rrtype, **options)
        message = dns.message.from_wire(self.ask_wire(query.to_wire(), transport))
        assert query.is_response(message)
        return message

    def ask_wire(self, query: bytes, transport: DnsTransport = DnsTransport.UDP) -> bytes | None:
        reply = self.ask_for_reply(query, transport)
        return None if reply is None else reply.message

    def ask_for_reply(self, query: bytes, transport: DnsTransport = DnsTransport.UDP) -> Reply | None:
        return answer(query, self.view, transport, self.client)


class Unreadable:
    def packet_answers(self, public_key: bytes) -> bytes | None:
        raise OSError("disk on fire")


class Replica:
    """A real store on disk with a status page, written to as the node would."""

    def __init__(self, data_dir: Path) -> None:
        self.data_dir, self.page_path = data_dir, data_dir / "status.page"
        self.store = Store.open(data_dir)
        self.page = StatusPage.create(self.page_path, workers=2)

    def put(self, records: str, key: bytes = KEY, timestamp_us: int = 1) -> None:
        payload = bytes(64) + timestamp_us.to_bytes(8, "big") + make_packet(records, encode_key(key))
        with self.store.write() as txn:
            context = ApplyContext(self.store, txn, 1, time.time_ns() // 1_000_000)
            apply_packet_put(context, PacketPut(key, payload))
        self.page.note_changes({key})

    def view(self) -> View:
        return View.build(LmdbRecords(self.store), DnsSettings())

    def counted(self, metric: int) -> int:
        """Workers tell every second, and when they end."""
        return sum(self.page.worker(index).get(metric) for index in range(2))

    @asynccontextmanager
    async def workers(
        self, host: str = "127.0.0.1", count: int = 1, settings: DnsSettings | None = None, **options: Any
    ) -> AsyncIterator[tuple[UdpWorkers, int]]:
        """Worker processes and their port, at which queries wait until they have started."""
        sockets = bind_udp(host, 0, count)
        udp = UdpWorkers(self.data_dir, sockets, settings or DnsSettings(), self.page_path, **options)
        await udp.start()
        try:
            yield udp, sockets[0].getsockname()[1]
        finally:
            await udp.close()
        assert all(sock.fileno() < 0 for sock in sockets)
