"""Ready replies and how they go out of date: by packet, by everything, by time."""

import asyncio
import random
import socket
import threading
from collections.abc import Iterable

import dns.message
import pytest

from aspen.dns.answer.lookup import DnsSettings
from aspen.dns.server.sockets import bind_udp
from aspen.dns.server.udp import UdpWorkers
from aspen.dns.server.udp_answers import ReplyCache, UdpAnswers, WorkerMetric
from aspen.limits import DNS_CACHE_ENTRIES, DNS_CACHE_LIFE_MS, DNS_CHANGES, DNS_TICK_MS
from aspen.state.store.status_page import StatusPage
from aspen.z32 import encode_key

CLIENT = bytes((192, 0, 2, 1))
SECONDS = 30.0


# --- the ring of changes ---------------------------------------------------------------------------


@pytest.fixture
def page(tmp_path):
    page = StatusPage.create(tmp_path / "page", workers=1)
    yield page
    page.close()


def key(number: int) -> bytes:
    return number.to_bytes(8, "big") + bytes(24)


def test_a_reader_hears_of_each_changed_packet_once(page):
    seen, marks = page.changes_since(0)
    assert (seen, marks) == (0, [])
    page.note_changes({key(1)})
    page.note_changes({key(2), key(3)})
    seen, marks = page.changes_since(seen)
    assert marks is not None
    assert sorted(marks) == [key(number)[:8] for number in (1, 2, 3)]
    assert page.changes_since(seen) == (seen, [])
    assert page.generation == 2


def test_whatever_is_no_packet_concerns_everything(page):
    page.note_changes({key(1)})
    page.note_changes(None)
    page.note_changes({key(2)})
    seen, marks = page.changes_since(0)
    assert marks is None
    assert page.changes_since(seen) == (seen, [])


@pytest.mark.parametrize(("changes", "told"), [(DNS_CHANGES // 2, True), (DNS_CHANGES // 2 + 1, False)])
def test_a_reader_that_slept_through_half_a_ring_forgets_everything(page, changes, told):
    for number in range(changes):
        page.note_changes({key(number + 1)})
    _, marks = page.changes_since(0)
    assert (marks is not None) is told


def test_one_commit_of_very_many_packets_concerns_everything(page):
    page.note_changes({key(number + 1) for number in range(DNS_CHANGES // 4 + 1)})
    assert page.changes_since(0)[1] is None


def test_the_ring_goes_round(page):
    rng, seen, number = random.Random(1), 0, 0
    while number < 3 * DNS_CHANGES:
        noted = {key(number + each + 1) for each in range(rng.randrange(1, DNS_CHANGES // 4))}
        number += len(noted)
        page.note_changes(noted)
        seen, marks = page.changes_since(seen)
        assert marks is not None
        assert set(marks) == {packet[:8] for packet in noted}


# --- the cache -------------------------------------------------------------------------------------


def test_a_packet_takes_its_own_replies_and_no_others():
    cache = ReplyCache()
    cache.keep(b"one", b"1", [key(1)])
    cache.keep(b"also one", b"2", [key(1)])
    cache.keep(b"both", b"3", [key(1), key(2)])
    cache.keep(b"two", b"4", [key(2)])
    cache.keep(b"none", b"5", [])
    cache.forget([key(3)[:8]])
    assert len(cache.replies) == 5
    cache.forget([key(1)[:8]])
    assert set(cache.replies) == {b"two", b"none"}
    cache.forget([key(2)[:8], key(2)[:8]])
    assert set(cache.replies) == {b"none"}


def test_the_cache_is_bounded():
    cache = ReplyCache()
    for number in range(DNS_CACHE_ENTRIES + 10):
        cache.keep(b"%d" % number, b"", [key(number)])
    assert len(cache.replies) == 10
    cache.keep(b"long", bytes(10_000), [])
    assert b"long" not in cache.replies


def test_ready_replies_end_after_their_time(served, z32):
    answers = UdpAnswers(served.view)
    query = dns.message.make_query(f"_iroh.{z32}.aspen.local", "TXT").to_wire()
    answers.reply_to(query, CLIENT)
    for _ in range(DNS_CACHE_LIFE_MS // DNS_TICK_MS):
        assert len(answers.cache.replies) == 1
        answers.tick()
    assert not answers.cache.replies


def test_the_cache_rests_while_names_don_t_repeat(served):
    answers = UdpAnswers(served.view)
    sample = dns.message.make_query("aaaaa.aspen.local", "A").to_wire()

    def ask(names: Iterable[int]) -> int:
        """How many more replies are cached after the second in which these are asked for."""
        before = len(answers.cache.replies)
        for number in names:
            answers.reply_to(sample.replace(b"aaaaa", b"%05d" % number), CLIENT)
        added = len(answers.cache.replies) - before
        answers.tick()
        return added

    assert ask(range(10_001)) == 10_001, "an empty cache has no hits at first"
    assert ask(range(20_000, 30_001)) == 10_001
    for _ in range(10):
        assert ask(range(10)) == 0, "few queries say nothing"
        assert ask(range(30_000, 40_001)) == 0
    assert ask(range(40_000, 50_001)) == 10_001, "it is tried again"
    answers = UdpAnswers(served.view)
    for _ in range(3):
        ask(range(10_001))
    assert ask(range(50_000, 50_010)) == 10, "names that repeat stay"


# --- a worker --------------------------------------------------------------------------------------


async def test_changes_lose_no_query_and_leave_other_replies(replica, z32):
    """While packets change all the time, every query is answered, with what was true when it was asked or
    later; and names whose packets don't change stay ready."""
    sockets = bind_udp("127.0.0.1", 0, 1)
    udp = UdpWorkers(replica.data_dir, sockets, DnsSettings(), replica.page_path)
    address = sockets[0].getsockname()
    loop = asyncio.get_running_loop()
    changing = [random.Random(number).randbytes(32) for number in range(4)]
    written = dict.fromkeys(changing, 0)
    ending = threading.Event()

    def write() -> None:
        number = 0
        while not ending.wait(0.002):
            number += 1
            for packet in changing:
                replica.put(f'n 30 TXT "{number}"', packet, timestamp_us=number + 1)
                written[packet] = number

    writer = threading.Thread(target=write)
    await udp.start()
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
        client.setblocking(False)

        async def ask(name: str) -> dns.message.Message:
            query = dns.message.make_query(name, "TXT")
            await loop.sock_sendto(client, query.to_wire(), address)
            reply = dns.message.from_wire(await asyncio.wait_for(loop.sock_recv(client, 2_000), SECONDS))
            assert query.is_response(reply)
            return reply

        try:
            await ask(f"_iroh.{z32}.aspen.local")
            writer.start()
            asked = 0
            while asked < 400 or min(written.values()) < 30:
                packet = changing[asked % len(changing)]
                asked += 1
                before = written[packet]
                reply = await ask(f"n.{encode_key(packet)}.aspen.local")
                said = int(reply.answer[0][0].strings[0]) if reply.answer else 0
                assert said >= before
                assert (await ask(f"_iroh.{z32}.aspen.local")).answer
        finally:
            ending.set()
            if writer.ident is not None:
                writer.join()
            await udp.close()
    counters = replica.page.worker(0)
    assert counters.get(WorkerMetric.FORGOTTEN) > 20
    assert counters.get(WorkerMetric.FLUSHED) <= 2
    assert counters.get(WorkerMetric.HITS) > asked * 3 // 4, "of those for the packet that stayed as it was"
