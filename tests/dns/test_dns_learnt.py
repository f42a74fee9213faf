"""What is learnt of zones, for answering quickly: always true, little, and lost only with its own zone."""

import asyncio
import random
import socket
import struct
import threading
from typing import Any

import dns.message
import pytest
from dns_zones import records_in, wire, zone_from_text
from one_member import OneMember

from aspen.dns.answer.lookup import DnsSettings, View
from aspen.dns.answer.respond import DnsTransport, respond
from aspen.dns.server.sockets import bind_udp
from aspen.dns.server.udp import UdpWorkers
from aspen.dns.server.udp_answers import UdpAnswers, WorkerMetric
from aspen.dns.wire.message import FLAG_TC, Rcode
from aspen.dns.zones.rules import ZoneRecord
from aspen.dns.zones.zone import ZoneSettings
from aspen.limits import DNS_CACHE_LIFE_MS, DNS_PLACES, DNS_TICK_MS
from aspen.state.store.memory import MemoryEnvironment, MemoryStore, MemoryTxn
from aspen.state.zones.commands import (
    ChangeKind,
    RecordUpdate,
    ZoneConfigure,
    ZoneCreate,
    ZoneDelete,
    ZoneUpdate,
)
from aspen.state.zones.reader import LmdbZones, MomentZones

CLIENT = bytes((192, 0, 2, 1))
SECONDS = 30.0


class NoPackets:
    def packet_answers(self, public_key: bytes) -> bytes | None:
        return None


class CountingTxn(MemoryTxn):
    reads = 0

    def get(self, key: bytes, default: bytes | None = None, db: Any = None) -> bytes | None:
        CountingTxn.reads += 1
        return super().get(key, default, db)


class CountingEnvironment(MemoryEnvironment):
    def begin(self) -> MemoryTxn:
        return CountingTxn()


class CountingStore(MemoryStore):
    """Counts what is read outside of commands."""

    def __init__(self) -> None:
        super().__init__()
        self.environment = CountingEnvironment()

    def begin_read(self) -> MemoryTxn:
        return CountingTxn()


def make_query(name: str, rrtype: str = "A", **options: Any) -> bytes:
    return dns.message.make_query(name, rrtype, **options).to_wire()


class Member(OneMember):
    """A store to which commands are applied, and a worker's answers from it."""

    def __init__(self, store: Any, *, origins: tuple[str, ...] = ("aspen.local",)) -> None:
        super().__init__(store)
        self._settings = DnsSettings(origins=origins)
        self._zones = MomentZones(store)
        self._view = View.build(NoPackets(), self._settings, self._zones)
        self.answers = UdpAnswers(self._view)

    def tell(self) -> None:
        """As a worker that sees the word move."""
        self._zones.release()
        self.answers.look_again(origins=self._view.renew())

    def ask(self, query: bytes) -> bytes | None:
        return self.answers.reply_to(query, CLIENT)

    def pipeline(self, query: bytes) -> bytes | None:
        """The answer of somebody who has learnt nothing."""
        view = View.build(NoPackets(), self._settings, LmdbZones(self.store))
        reply = respond(query, view, DnsTransport.UDP, CLIENT)
        return None if reply is None else reply[2:]

    def reads(self, query: bytes) -> int:
        """How often the store is read for a query."""
        before, failures = CountingTxn.reads, self.answers.tally[WorkerMetric.FAILURES]
        assert self.ask(query) is not None
        assert self.answers.tally[WorkerMetric.FAILURES] == failures
        return CountingTxn.reads - before


def add(apex: str, owner: str, rrtype: int, rdata: bytes) -> ZoneUpdate:
    return ZoneUpdate(wire(apex), (), (RecordUpdate(ChangeKind.ADD, wire(owner), rrtype, 300, rdata),))


# --- always true -----------------------------------------------------------------------------------

APEXES = ("test.", "a.test.", "www.a.test.", "c.b.a.test.", "aspen.local.", "x.aspen.local.", ".")
LABELS = ("www", "b", "c", "ns1", "nope", "*", "x", "hostmaster")


def random_command(rng: random.Random) -> Any:
    apex = rng.choice(APEXES)
    below = "" if apex == "." else apex
    owner = ".".join(rng.sample(LABELS, rng.randrange(1, 3))) + "." + below
    kind = rng.random()
    if kind < 0.25:
        return ZoneCreate(
            wire(apex), ZoneSettings(), records_in(zone_from_text(apex, "www A 192.0.2.80\n*.b TXT wild"))
        )
    if kind < 0.35:
        return ZoneDelete(wire(apex))
    if kind < 0.5:
        settings = [ZoneSettings(), ZoneSettings(enabled=False), ZoneSettings(query_acl=("198.51.100.1",))]
        return ZoneConfigure(wire(apex), rng.choice(settings))
    if kind < 0.65:
        return ZoneUpdate(wire(apex), (), (RecordUpdate(ChangeKind.DELETE_NAME, wire(owner), 0, 0, b""),))
    rrtype, rdata = rng.choice(
        [
            (1, rng.randbytes(4)),
            (1, rng.randbytes(4)),
            (16, b"\x03new"),
            (2, wire("ns." + owner)),  # a cut
            (5, wire("www.a.test.")),
            (39, wire("c.b.a.test.")),
            (15, b"\x00\x0a" + wire("www.test.")),
        ]
    )
    return add(apex, owner, rrtype, rdata)


@pytest.mark.parametrize("seed", range(4))
def test_after_any_change_the_answer_is_the_pipelines(seed):
    """Zones come and go below one another, open and close, and have their records changed; whatever was
    learnt before is never told."""
    rng = random.Random(seed)
    member = Member(MemoryStore())
    queries = [
        make_query(f"{label}.{parent}", rrtype, **options)
        for label in (*LABELS, "WwW", "y" * 63)
        for parent in ("test.", "a.test.", "b.a.test.", "aspen.local.", "A.test.", "")
        for rrtype, options in (("A", {}), ("TXT", {"use_edns": 0}), ("MX", {}))
    ]
    for _ in range(150):
        member.apply(*(random_command(rng) for _ in range(rng.choice((1, 1, 3)))))
        member.tell()
        for query in rng.sample(queries, 25):
            expected = member.pipeline(query)
            assert member.ask(query) == expected, dns.message.from_wire(query)
            assert member.ask(query) == expected


class Texts:
    """Keys of the key-value store, of whose changes nobody is told."""

    def __init__(self) -> None:
        self.values: dict[bytes, bytes] = {}

    def value(self, key: bytes) -> bytes | None:
        return self.values.get(key)

    def any_under(self, prefix: bytes) -> bool:
        return any(key.startswith(prefix) for key in self.values)


@pytest.mark.parametrize("origins", [("aspen.local",), ("aspen.local", "kv.aspen.local")])
def test_what_is_known_of_keys_ends_after_its_time(origins):
    texts = Texts()
    settings = DnsSettings(origins=origins, kv_prefix="dns/")
    view = View.build(NoPackets(), settings, texts=texts)
    answers = UdpAnswers(view)
    query = make_query("port.kv.aspen.local.", "TXT")
    for texts.values in ({}, {b"dns/port": b"1"}, {b"dns/port": b"2"}, {b"dns/*": b"3"}, {}):
        for _ in range(DNS_CACHE_LIFE_MS // DNS_TICK_MS):
            answers.tick()
        expected = respond(query, view, DnsTransport.UDP, CLIENT)
        assert expected is not None
        assert answers.reply_to(query, CLIENT) == expected[2:]


# --- lost only with its own zone -------------------------------------------------------------------


def many_zones(count: int) -> Member:
    member = Member(CountingStore())
    numbers = struct.pack(">IIIII", 1, 3_600, 600, 604_800, 60)
    for number in range(count):
        apex = wire(f"z{number}.example.")
        soa = ZoneRecord(apex, 6, 300, b"\x03ns1" + apex + b"\x0ahostmaster" + apex + numbers)
        records = (
            soa,
            ZoneRecord(apex, 2, 300, b"\x03ns1" + apex),
            ZoneRecord(b"\x03www" + apex, 1, 300, bytes(4)),
        )
        member.apply(ZoneCreate(apex, ZoneSettings(), records))
    member.tell()
    return member


@pytest.fixture(scope="module")
def few():
    return many_zones(20)


@pytest.fixture(scope="module")
def many():
    return many_zones(2_000)


def test_a_query_reads_as_much_among_many_zones_as_among_few(few, many):
    def work(member: Member, number: int) -> list[int]:
        return [member.reads(make_query(f"{label}.z{number}.example.")) for label in ("www", "nope", "nope")]

    for member in (few, many):
        member.ask(make_query("www.z0.example."))  # the index of zones is read once
    assert work(few, 7) == work(many, 7) == work(many, 1_777)


def test_a_change_in_one_zone_leaves_what_was_learnt_of_others(many):
    places = many.answers._templates._places
    for number in (300, 301):
        many.ask(make_query(f"www.z{number}.example."))
    changed, kept = (places[wire(f"z{number}.example.")] for number in (300, 301))
    many.apply(add("z300.example.", "www.z300.example.", 1, b"\x01\x01\x01\x01"))
    many.tell()
    for number in (300, 301):
        many.ask(make_query(f"www.z{number}.example."))
    assert places[wire("z300.example.")] is not changed
    assert places[wire("z301.example.")] is kept


def test_an_rrset_that_fits_no_datagram_is_looked_up_once():
    """In whatever case the name is written, and until it changes."""
    member = many_zones(1)
    member.apply(
        *(add("z0.example.", "full.z0.example.", 1, bytes((10, 0, *divmod(n, 256)))) for n in range(500))
    )
    member.tell()
    first = member.reads(make_query("full.z0.example."))
    for query in map(make_query, ("full.z0.example.", "FuLL.z0.eXample.", "full.Z0.example.")):
        assert member.reads(query) < first
        reply = member.ask(query)
        assert reply == member.pipeline(query)
        assert reply is not None
        assert reply[0] & FLAG_TC
    member.apply(
        ZoneUpdate(
            wire("z0.example."),
            (),
            (RecordUpdate(ChangeKind.DELETE_NAME, wire("full.z0.example."), 0, 0, b""),),
        )
    )
    member.tell()
    reply = member.ask(make_query("full.z0.example."))
    assert reply == member.pipeline(make_query("full.z0.example."))
    assert reply is not None
    assert reply[1] & 0x0F == Rcode.NXDOMAIN


def test_places_are_bounded(few):
    places = few.answers._templates._places
    query = make_query("a.b00000.z1.example.")
    for number in range(DNS_PLACES + 10):
        few.ask(query.replace(b"b00000", b"b%05d" % number))
        assert len(places) <= DNS_PLACES


# --- a worker --------------------------------------------------------------------------------------


@pytest.fixture
def zones_on_disk(replica):
    member = Member(replica.store)
    for apex in ("still.test.", "moves.test."):
        member.apply(
            ZoneCreate(wire(apex), ZoneSettings(), records_in(zone_from_text(apex, "www A 192.0.2.1")))
        )
    return member


async def test_a_worker_never_tells_what_was_before_a_change(replica, zones_on_disk):
    """While records of one zone change all the time, each answer is what was true when it was asked for or
    later."""
    sockets = bind_udp("127.0.0.1", 0, 1)
    udp = UdpWorkers(replica.data_dir, sockets, DnsSettings(), replica.page_path)
    address = sockets[0].getsockname()
    loop = asyncio.get_running_loop()
    asked = written = 0
    ending = threading.Event()

    def write() -> None:
        nonlocal written
        number = 0
        while not ending.wait(0.002):
            number += 1
            owner = wire("n.moves.test.")
            zones_on_disk.apply(
                ZoneUpdate(
                    wire("moves.test."),
                    (),
                    (
                        RecordUpdate(ChangeKind.DELETE_RRSET, owner, 1, 0, b""),
                        RecordUpdate(ChangeKind.ADD, owner, 1, 300, number.to_bytes(4, "big")),
                    ),
                )
            )
            replica.page.note_changes(None)
            written = number

    writer = threading.Thread(target=write)
    await udp.start()
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
        client.setblocking(False)

        async def ask(name: str) -> dns.message.Message:
            query = dns.message.make_query(name, "A")
            await loop.sock_sendto(client, query.to_wire(), address)
            reply = dns.message.from_wire(await asyncio.wait_for(loop.sock_recv(client, 2_000), SECONDS))
            assert query.is_response(reply)
            return reply

        try:
            await ask("www.still.test.")
            writer.start()
            while asked < 400 or written < 30:
                asked += 1
                assert writer.is_alive()
                before = written
                reply = await ask("n.moves.test.")
                said = int.from_bytes(reply.answer[0][0].to_wire(), "big") if reply.answer else 0
                assert said >= before
                assert (await ask("www.still.test.")).answer
        finally:
            ending.set()
            if writer.ident is not None:
                writer.join()
            await udp.close()
