"""Helpers for DNS tests that would be too slow with a real node.

There are query builders, reply formatters, a server and a worker without sockets, and an on-disk store with
worker processes.
"""

import gc
import time
from collections.abc import Iterable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import dns.message
import dns.rcode
import msgspec

from aspen.base.z32 import encode_key
from aspen.dns.answer.cluster_records import MemberRecords, PublishedNode
from aspen.dns.answer.lookup import AnswerContext, DnsSettings
from aspen.dns.answer.respond import DnsTransport, Reply, answer
from aspen.dns.answer.response_stats import ResponseTally
from aspen.dns.answer.settings import CookiePolicy, RrlSettings, Staleness
from aspen.dns.cache.responder import Responder
from aspen.nameserver.connection_answers import MessageAnswers, Padding
from aspen.nameserver.registry_reader import RegistryReader
from aspen.nameserver.udp import UdpWorkers
from aspen.nameserver.udp_answers import UdpAnswers, WorkerMetric
from aspen.nameserver.worker import WorkerOptions
from aspen.state.context import ApplyContext
from aspen.state.packets.commands import PacketPut
from aspen.state.packets.table import LmdbRecords, PacketClock, apply_packet_put
from aspen.state.store.environment import Store
from aspen.state.store.status_page import StatusPage
from aspen.transport.sockets import bind_udp
from tests.support.dns.cached_replies import is_same_reply, skips_pipeline
from tests.support.dns.dns_zones import MemoryZones, wire
from tests.support.dns.packets import KEY, Z32, MemoryRecords, make_packet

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
"""A packet with these records is stored as a zone, so it has no precomputed answers."""


def long_texts(owner: str, count: int = 4, length: int = 200) -> str:
    """Return a TXT RRset that does not fit in 512 octets."""
    return "".join(f'\n{owner} 30 TXT "{number}{"x" * length}"' for number in range(count))


def query_for(name: str = KEY_NAME, rrtype: str = "A", **options: Any) -> bytes:
    return dns.message.make_query(name, rrtype, **options).to_wire()


def queries_for(names: Iterable[str], rrtypes: str, *options: dict[str, Any]) -> list[bytes]:
    """Build a query for each name, type and set of options. This is much faster than using dnspython."""
    forms = [query_for(".", rrtype, id=7, **each) for rrtype in rrtypes.split() for each in options]
    return [form[:12] + name + form[13:] for name in map(wire, names) for form in forms]


def lines(section: Any) -> list[str]:
    """Return a section as text lines, keeping the RRset order and sorting the records of each RRset."""
    return [line for rrset in section for line in sorted(rrset.to_text().splitlines())]


def outline(reply: dns.message.Message) -> tuple[str, int, int]:
    """Return the RCODE and the number of RRsets in the answer and authority sections."""
    return dns.rcode.to_text(reply.rcode()), len(reply.answer), len(reply.authority)


def extended_errors(reply: dns.message.Message) -> list[int]:
    return [option.code for option in reply.options if option.otype == 15]


def largest_table_size(part: object) -> int:
    """Return the size of the largest dict or set that the object references."""
    return max(len(each) for each in gc.get_referents(part) if isinstance(each, dict | set))


def publication(records: str, key: bytes = KEY, timestamp_us: int = 1) -> PacketPut:
    """Build a command for an unsigned packet. Signatures are verified before proposing, not when applying."""
    return PacketPut(key, bytes(64) + timestamp_us.to_bytes(8, "big") + make_packet(records, encode_key(key)))


class Pairs:
    """An in-memory key-value store without change notifications, and its service registry at time `now_s`."""

    def __init__(self, pairs=()) -> None:
        self.pairs = dict(pairs)
        self.now_s = 0.0
        self.services = RegistryReader(self, lambda: self.now_s)

    def value(self, key: bytes) -> bytes | None:
        return self.pairs.get(key)

    def first_under(self, prefix: bytes, limit: int) -> list[tuple[bytes, bytes]]:
        return sorted(pair for pair in self.pairs.items() if pair[0].startswith(prefix))[:limit]

    def any_under(self, prefix: bytes) -> bool:
        return bool(self.first_under(prefix, 1))

    def changed_keys(self, after: None, limit: int) -> tuple[None, None]:
        return None, None


class Served:
    """A server without sockets. `ask` parses every reply with dnspython, an independent decoder.

    Each of the `members` is a tuple of node ID, key and addresses.
    """

    def __init__(self, records="", zones=(), members=(), store: Pairs | None = None, **settings: Any) -> None:
        self.records = MemoryRecords()
        live = MemberRecords()
        self.client = b"\x7f\x00\x00\x01"
        if records:
            self.put(records)
        nodes = [PublishedNode(*member) for member in members]
        assert (live.replace(reversed(nodes)), live.replace(nodes)) == (bool(nodes), False)
        parts = self.records, DnsSettings(**settings), MemoryZones(zones), live if nodes else None, store
        self.context = AnswerContext.build(*parts, registry=store and store.services)

    def put(self, records: str, key: bytes = KEY) -> None:
        self.records.put(make_packet(records, encode_key(key)), key)

    def become(self, staleness: str) -> None:
        self.context.status.staleness = Staleness[staleness.upper()]

    def ask(self, name: str, rrtype: str = "TXT", *, tcp=False, **options: Any) -> dns.message.Message:
        query = dns.message.make_query(name, rrtype, **options)
        message = dns.message.from_wire(self.ask_wire(query.to_wire(), tcp))
        assert query.is_response(message)
        return message

    def ask_wire(self, query: bytes, tcp: bool = False) -> bytes | None:
        reply = self.ask_for_reply(query, tcp)
        return None if reply is None else reply.message

    def ask_for_reply(self, query: bytes, tcp: bool = False) -> Reply | None:
        return answer(query, self.context, DnsTransport.TCP if tcp else DnsTransport.UDP, self.client)

    def ask_connected(self, query: bytes, padding: str | None = None, maker=None) -> bytes | None:
        """Answer as on a connection, where replies get padding and DNS cookies from `maker`."""
        answers = MessageAnswers(Responder(self.context), *([Padding[padding]] if padding else []))
        if maker is not None:
            answers.cookies = lambda: maker
        return answers.answer(query, self.client)


def unreadable() -> Served:
    served = Served()
    records = MemoryRecords(Mock(get=Mock(side_effect=OSError("disk on fire"))))
    served.context = AnswerContext.build(records, DnsSettings(), MemoryZones())
    return served


class Worker:
    """Answers datagrams as a UDP worker does, at time `now_s`. `rrl` holds the rate limiting settings."""

    def __init__(self, served, *, cookies="on", maker=None, now_s=1e9, processes=1, forwards=False, **rrl):
        self.served = served
        self.now_s = now_s
        self.responder = Responder(served.context, is_notified=True)
        options = {"policy": CookiePolicy(cookies), "rrl": RrlSettings(**rrl), "processes": processes}
        options |= dict.fromkeys(("wall_s", "monotonic_s"), lambda: self.now_s)
        self.answers = UdpAnswers(self.responder, forwards=forwards, **options)
        self.answers.use_cookies(maker)
        self.limiter = self.answers.limiter
        self.tick = self.answers.tick
        self.cached = self.responder.cache.entries.by_key

    def ask_wire(self, query: bytes, client: bytes | None = None) -> bytes | None:
        client = self.served.client if client is None else client
        reply = self.answers.reply_to(query, client)
        if self.limiter.rate:
            self.limiter.sample(client)
        return reply

    def ask(self, query: bytes, client: bytes | None = None) -> dns.message.Message | None:
        reply = self.ask_wire(query, client)
        return None if reply is None else dns.message.from_wire(reply)

    def ask_connected(self, query: bytes) -> bytes | None:
        """Answer from the same cache as on a connection."""
        return MessageAnswers(self.responder).answer(query, self.served.client)

    def assert_matches_pipeline(self, query: bytes) -> bytes | None:
        """Assert that the cache gives the same reply as the pipeline, and return it."""
        reply = self.ask_wire(query, self.served.client)
        assert is_same_reply(reply, self.served.ask_wire(query)), query
        return reply

    def is_forwarded(self, query: bytes) -> bool:
        return self.ask_wire(query) is None and self.answers.must_forward

    def skips_pipeline(self, query: bytes) -> bool:
        return skips_pipeline(self.responder, query, self.served.client)

    def is_hit(self, query: bytes) -> bool:
        """Check the reply against the pipeline's, and return True if it counts as a hit of the cache."""
        before = self.counted("hits")
        self.assert_matches_pipeline(query)
        return self.counted("hits") > before

    def remembered_names(self) -> int:
        """Return the number of zones and parent names that the cache knows."""
        return sum(len(groups._regions) for groups in self.responder._groups.values())

    def invalidate(self, *changed_keys: bytes) -> None:
        self.responder.changes.note_packets([key[:8] for key in changed_keys])

    def counted(self, metric: str) -> int:
        return self.answers.totals()[WorkerMetric[metric.upper()]]

    def rcodes(self) -> dict[int, int]:
        counted = ResponseTally(self.answers.totals()[len(WorkerMetric) :]).counts_by_rcode
        return {rcode: count for rcode, count in enumerate(counted) if count}


class Replica:
    """A real on-disk store with a status page, written as a node would write it."""

    def __init__(self, data_dir: Path) -> None:
        self.data_dir = data_dir
        self.store = Store.open(data_dir)
        self.page = StatusPage.create(workers=2)

    def put(self, records: str, key: bytes = KEY, timestamp_us: int = 1) -> None:
        with self.store.write() as txn:
            context = ApplyContext(self.store, txn, 1, time.time_ns() // 1_000_000)
            apply_packet_put(context, publication(records, key, timestamp_us))
        self.page.note_changes({key})

    def context(self) -> AnswerContext:
        return AnswerContext.build(
            LmdbRecords(self.store, PacketClock(lambda: 0, lambda: 0), strict_ttl=False),
            DnsSettings(),
            MemoryZones(),
        )

    def counted(self, metric: str) -> int:
        """Return a metric summed over the workers, which publish it every second and on exit."""
        return sum(self.page.worker(index).get(WorkerMetric[metric.upper()]) for index in range(2))

    def worker_options(self, descriptor: int) -> str:
        """Return a worker process's argument, with placeholders for `parent_pid` and `forward_descriptor`."""
        paths = {"data_dir": str(self.data_dir), "status_descriptor": self.page.descriptor}
        numbers = {"index": 0, "descriptors": (descriptor,), "forward_descriptor": 0, "parent_pid": 0}
        return msgspec.json.encode(WorkerOptions(settings=DnsSettings(), **paths, **numbers)).decode()

    @asynccontextmanager
    async def workers(self, host="127.0.0.1", count=1, rrl=None, **options: Any):
        """Yield worker processes and their port. Queries queue on the socket until the workers have
        started."""
        sockets = bind_udp(host, 0, count)
        settings = DnsSettings(rrl=RrlSettings(**rrl or {}))
        udp = UdpWorkers(self.data_dir, sockets, settings, self.page.descriptor, **options)
        await udp.start()
        try:
            yield udp, sockets[0].getsockname()[1]
        finally:
            await udp.close()
        assert all(sock.fileno() < 0 for sock in sockets)
