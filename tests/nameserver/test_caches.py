"""The reply cache and cached zone lookups: correct, bounded, and invalidated per packet or zone."""

import asyncio
import random
import sys
import threading
import time
from contextlib import closing

import pytest

from aspen.base.limits import DNS_CHANGE_RING_SIZE
from aspen.base.z32 import encode_key
from aspen.dns.cache.replies import DNS_CACHE_ENTRY_BYTES
from aspen.dns.cache.responder import DNS_ZONE_LOOKUPS
from aspen.dns.wire.message import FLAG_TC, A, Rcode
from aspen.nameserver.udp_answers import WorkerMetric
from aspen.state.store.status_page import StatusPage
from aspen.state.zones.commands import ChangeKind, RecordUpdate, ZoneDelete, ZoneUpdate
from tests.nameserver.counting_member import Member
from tests.support.dns.dns_servers import (
    IROH,
    KEY_NAME,
    Pairs,
    Served,
    Worker,
    largest_table_size,
    long_texts,
    publication,
    queries_for,
    query_for,
)
from tests.support.dns.dns_zones import configuration, creation, wire, zone_from_text
from tests.support.dns.loopback import exchange
from tests.support.state.one_member import OneMember
from tests.support.tiers import seeds
from tests.support.waiting import eventually

pytestmark = [pytest.mark.thorough, pytest.mark.both_loops]


def key(number):
    return number.to_bytes(8, "big") + bytes(24)


@pytest.fixture
def page(tmp_path):
    with closing(StatusPage.create(workers=1)) as page:
        yield page


def test_status_page_reports_each_change_once(page):
    assert page.changes_since(0) == (0, [])
    page.note_changes({key(1)})
    page.note_changes({key(2), key(3)})
    seen, marks = page.changes_since(0)
    assert (sorted(marks), page.generation) == ([key(number)[:8] for number in (1, 2, 3)], 2)
    too_many = {key(number + 1) for number in range(DNS_CHANGE_RING_SIZE // 4 + 1)}
    for commits in ([{key(1)}, None, {key(2)}], [too_many]):
        assert page.changes_since(seen) == (seen, [])
        for packets in commits:
            page.note_changes(packets)
        seen, marks = page.changes_since(seen)
        assert marks is None


def test_reader_half_a_ring_behind_must_flush_everything(page):
    rng = random.Random(1)
    seen = 0
    number = 0
    while number < 3 * DNS_CHANGE_RING_SIZE:
        noted = {key(number + each + 1) for each in range(rng.randrange(1, DNS_CHANGE_RING_SIZE // 4))}
        number += len(noted)
        page.note_changes(noted)
        seen, marks = page.changes_since(seen)
        assert set(marks) == {packet[:8] for packet in noted}
    for number in range(DNS_CHANGE_RING_SIZE // 2):
        page.note_changes({key(number + 1)})
    assert page.changes_since(seen)[1] is not None
    page.note_changes({key(1)})
    assert page.changes_since(seen)[1] is None


def name_of(number):
    return f"{encode_key(key(number))}.aspen.local."


def test_packet_change_invalidates_only_its_replies():
    served = Served()
    served.put(f"@ 30 A 192.0.2.1\nto 30 CNAME {name_of(2)}", key(1))
    served.put("@ 30 A 192.0.2.2", key(2))
    names = [f"nope.{name_of(1)}", name_of(1), f"to.{name_of(1)}", name_of(2), "aspen.local"]
    worker = Worker(served)
    queries = list(map(query_for, names))
    for query in queries:
        worker.ask(query)
    for changed, outdated in (([3], []), ([1], queries[:3]), ([2, 2], queries[2:4])):
        for number in changed:
            served.put(f"@ 30 A 192.0.2.9\nto 30 CNAME {name_of(2)}\nnope 30 A 192.0.2.9", key(number))
        worker.invalidate(*map(key, changed))
        assert [query for query in queries if not worker.is_hit(query)] == outdated


@pytest.mark.parametrize("name", ["b00000.moved.test", f"b00000.{KEY_NAME}", "a.b00000"])
def test_the_cache_is_bounded(monkeypatch, name):
    monkeypatch.setattr("aspen.base.limits.DNS_CACHE_BYTES", 20_000)
    worker = Worker(Served("* 30 A 192.0.2.1", [zone_from_text("test.", "moved DNAME example.")]))
    sample = query_for(name)
    for number in range(2_000):
        worker.assert_matches_pipeline(sample.replace(b"b00000", b"b%05d" % number))
        assert 0 < largest_table_size(worker.responder.cache.entries) < 100


@pytest.mark.parametrize(("count", "is_cached"), [(10, True), (DNS_CACHE_ENTRY_BYTES // 200, False)])
def test_huge_replies_are_not_cached(count, is_cached):
    worker = Worker(Served(zones=[zone_from_text("test.", long_texts("big", count))]))
    assert len(worker.ask_connected(query_for("big.test", "TXT"))) > 200 * count
    assert bool(worker.cached) == is_cached


def test_remembered_parents_are_bounded():
    depth = 50
    owners = [f"{'a.' * depth}b{number}" for number in range(2 * DNS_ZONE_LOOKUPS // depth)]
    zone = zone_from_text("test.", "\n".join(f"{owner} A 192.0.2.1" for owner in owners))
    worker = Worker(Served(zones=[zone]))
    for owner in owners:
        worker.assert_matches_pipeline(query_for(f"{owner}.test"))
        assert 0 < worker.remembered_names() <= DNS_ZONE_LOOKUPS + depth


def test_uncached_queries_leave_nothing_in_the_snapshot():
    member = Member(zones=1)
    query = query_for("www.z0.example.", rdclass="ANY")
    blocks = []
    for _ in range(2):
        for _ in range(1_000):
            assert member.answers.reply_to(query, bytes(4))
        blocks.append(sys.getallocatedblocks())
    assert blocks[1] - blocks[0] < 1_000


def test_cached_replies_expire(served):
    worker = Worker(served)
    query = query_for(IROH, "TXT")
    old = worker.ask_wire(query)
    served.put("_iroh 30 TXT new")
    assert worker.ask_wire(query) == old
    worker.responder.changes.expire()
    assert worker.assert_matches_pipeline(query) != old


async def test_worker_notices_a_change_that_nobody_reports(replica):
    query = query_for(IROH, "A")
    async with replica.workers() as (_, port):

        async def has_answer():
            return bool((await exchange(port, query)).answer)

        assert not await has_answer()
        member = OneMember(replica.store)
        member.time_ms = time.time_ns() // 1_000_000
        member.apply(publication("_iroh 30 A 192.0.2.1", timestamp_us=2))
        await eventually(has_answer, "the cached reply has expired")


@pytest.mark.parametrize("origins", [("aspen.local",), ("aspen.local", "kv.aspen.local")])
def test_changed_keys_are_served_at_once(origins):
    store = Pairs()
    worker = Worker(Served(store=store, origins=origins, kv_prefix="dns/"))
    for store.pairs in ({}, {b"dns/port": b"1"}, {b"dns/port": b"2"}, {b"dns/*": b"3"}, {}):
        worker.assert_matches_pipeline(query_for("port.kv.aspen.local.", "TXT"))


def add(apex, owner, rrtype, rdata):
    return ZoneUpdate(wire(apex), (), (RecordUpdate(ChangeKind.ADD, wire(owner), rrtype, 300, rdata),))


def delete(apex, owner):
    return ZoneUpdate(wire(apex), (), (RecordUpdate(ChangeKind.DELETE_NAME, wire(owner)),))


APEXES = ("test.", "a.test.", "www.a.test.", "c.b.a.test.", "aspen.local.", "x.aspen.local.", ".")
LABELS = ("www", "b", "c", "ns1", "nope", "*", "x", "hostmaster")
CREATED = {apex: creation(apex, "www A 192.0.2.80\n*.b TXT wild") for apex in APEXES}


def random_command(rng):
    apex = rng.choice(APEXES)
    owner = ".".join(rng.sample(LABELS, rng.randrange(1, 3))) + "." + apex.lstrip(".")
    kind = rng.random()
    if kind < 0.25:
        return CREATED[apex]
    if kind < 0.35:
        return ZoneDelete(wire(apex))
    if kind < 0.5:
        settings = [{}, {"enabled": False}, {"query_acl": ("198.51.100.1",)}]
        return configuration(apex, **rng.choice(settings))
    if kind < 0.65:
        return delete(apex, owner)
    data = [(1, rng.randbytes(4)), (1, rng.randbytes(4)), (16, b"\x03new")]
    names = [(2, wire("ns." + owner)), (5, wire("www.a.test.")), (39, wire("c.b.a.test."))]
    return add(apex, owner, *rng.choice([*data, *names, (15, b"\x00\x0a" + wire("www.test."))]))


@pytest.mark.parametrize("seed", seeds(1, large=4))
def test_cache_matches_pipeline_after_random_changes(seed):
    """Nested zones are created, deleted, disabled and restricted, and their records change."""
    rng = random.Random(seed)
    member = Member()
    parents = "test.", "a.test.", "b.a.test.", "aspen.local.", "A.test.", ""
    names = [f"{label}.{parent}" for label in (*LABELS, "WwW", "y" * 63) for parent in parents]
    kinds = ("A", {}), ("TXT", {"use_edns": 0}), ("MX", {})
    queries = [query for name in names for kind in kinds for query in queries_for([name], *kind)]
    for _ in range(150):
        member.change(*(random_command(rng) for _ in range(rng.choice((1, 1, 3)))))
        for query in rng.sample(queries, 25):
            member.ask(query)


def test_store_reads_do_not_grow_with_zone_count():
    def work(member, number):
        member.reads("www.z0.example.")  # the index of zones is read once
        return [member.reads(f"{label}.z{number}.example.") for label in ("www", "nope", "nope")]

    many = Member(zones=500)
    assert work(Member(zones=20), 7) == work(many, 7) == work(many, 477)


def test_zone_change_keeps_other_zones_cached():
    member = Member(zones=3)
    for number in (1, 2):
        member.reads(f"www.z{number}.example.")
    member.change(add("z1.example.", "www.z1.example.", 1, bytes(4)))
    _, changed, unchanged = (member.reads(f"www.z{number}.example.") for number in range(3))
    assert unchanged <= 2 < changed


def test_oversized_rrset_is_cached_until_it_changes():
    member = Member(zones=1)
    full = "full.z0.example."
    member.change(*(add("z0.example.", full, 1, number.to_bytes(4, "big")) for number in range(500)))
    first = member.reads(full)
    for name in (full, "FuLL.z0.eXample.", "full.Z0.example."):
        assert member.reads(name) < first
        assert member.ask(query_for(name))[2] & FLAG_TC
    member.change(delete("z0.example.", full))
    assert member.ask(query_for(full))[3] & 15 == Rcode.NXDOMAIN


@pytest.mark.parametrize("changing", ["packets", "zone"])
async def test_worker_never_serves_stale_data(replica, changing):
    """While the data keeps changing, each answer is at least as recent as its query."""
    member = OneMember(replica.store)
    packets = [random.Random(number).randbytes(32) for number in range(4)]
    member.apply(creation("still.test.", "www TXT still"), creation("moves.test.", ""))
    names = ["n.moves.test."]
    still = "www.still.test."
    if changing == "packets":
        names = [f"n.{encode_key(packet)}.aspen.local" for packet in packets]
        still = IROH
    asked = written = 0
    stop = threading.Event()

    def write():
        nonlocal written
        while not stop.wait(0.002):
            text = f"{written + 1:09}"
            if changing == "packets":
                for packet in packets:
                    replica.put(f"n 30 TXT {text}", packet, timestamp_us=written + 2)
            else:
                added = add("moves.test.", *names, 16, b"\t" + text.encode())
                member.apply(delete("moves.test.", *names), added)
                replica.page.note_changes(None)
            written += 1

    async with replica.workers() as (_, port):
        await exchange(port, query_for(still, "TXT"))
        writing = asyncio.create_task(asyncio.to_thread(write))
        try:
            while (asked < 400 or written < 30) and not writing.done():
                asked = asked + 1
                before = written
                reply = await exchange(port, query_for(names[asked % len(names)], "TXT"))
                assert (int(reply.answer[0][0].strings[0]) if reply.answer else 0) >= before
                assert (await exchange(port, query_for(still, "TXT"))).answer
        finally:
            stop.set()
            await writing
    if changing == "packets":
        assert replica.counted(WorkerMetric.PACKET_INVALIDATIONS.name) > 20
        assert replica.counted("flushed") <= 2
        assert replica.counted("hits") > asked * 3 // 4, "replies from the unchanged packet stay cached"


@pytest.mark.parametrize("governs", [False, True])
def test_new_serial_of_an_origin_keeps_the_lookups_of_other_zones(governs):
    member = Member(zones=2)
    member.change(
        creation("aspen.local.", "www A 192.0.2.1", query_acl=("0.0.0.0/0", "::/0") if governs else ())
    )
    uncached = member.reads("www.z0.example")
    reads = []
    for apex in ("z1.example.", "aspen.local."):
        member.change(add(apex, f"new.{apex}", A, bytes(4)))
        reads.append(member.reads("www.z0.example"))
    assert reads[0] == reads[1] < uncached


def test_disabled_zone_that_starts_to_govern_drops_the_lookups():
    member = Member()
    member.change(creation("aspen.local.", "www A 192.0.2.1", enabled=False))
    query = query_for("absent.aspen.local")
    public = member.ask(query)
    member.change(configuration("aspen.local.", enabled=False, query_acl=("10.0.0.0/8",)))
    assert member.ask(query) != public
