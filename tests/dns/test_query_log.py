"""The query log: what is taken of the answers, what a line says, what is left out."""

import asyncio
import fcntl
import json
import os
import socket
import time
from contextlib import suppress
from types import SimpleNamespace

import pytest
import structlog.testing
from dnslib import DNSRecord

from aspen.dns.server.datagrams import SLOT_BYTES
from aspen.dns.server.query_log import OTHER_ZONES, QueryLog
from aspen.dns.server.query_samples import QuerySampler, read_sample
from aspen.dns.wire.name import name_from_text
from aspen.limits import QUERY_LOG_PER_S, QUERY_LOG_ZONES, QUERY_SAMPLES_PER_S

ZONE = name_from_text("example.com")
CLIENT = bytes((192, 0, 2, 7))


def answer(name: str, rtype: str = "A") -> bytes:
    return bytes(DNSRecord.question(name, rtype).reply().pack())


PLAIN = answer("example.com")


def log_lines(queries: QueryLog, count: int = 1, reply: bytes = PLAIN) -> None:
    """Note so many answers, and write them."""
    for _ in range(count):
        queries.answered("tcp", CLIENT, reply)
    queries.close()


def batch(answers: list[bytes]) -> SimpleNamespace:
    """Answered datagrams (`Datagrams`)."""
    area, sizes = b"".join(each.ljust(SLOT_BYTES, b"\0") for each in answers), list(map(len, answers))
    return SimpleNamespace(area=area, reply_sizes=sizes, client=lambda slot: bytes((10, 0, 0, slot)))


@pytest.fixture
def file(tmp_path):
    return tmp_path / "queries"


@pytest.fixture
def pair():
    node, worker = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    with node, worker:
        yield node, worker


def received(node: socket.socket) -> list[tuple[bytes, int, bytes]]:
    found = []
    with suppress(BlockingIOError):
        while True:
            found.append(read_sample(node.recv(1_000)))
    return found


@pytest.mark.parametrize(("every", "taken"), [(1, 24), (5, 4), (24, 1), (25, 0)])
def test_one_of_every_so_many_is_taken(pair, every, taken):
    sampler = QuerySampler(pair[1], every)
    for count in (3, 8, 1, 12):
        sampler.take(batch([PLAIN] * count), count)
    samples = received(pair[0])
    assert len(samples) == taken
    for client, size, reply in samples:
        assert client[:3] == bytes((10, 0, 0))
        assert size == len(PLAIN)
        assert b"\x07example\x03com" in reply


def test_queries_without_an_answer_and_too_many_are_left_out(pair):
    sampler = QuerySampler(pair[1], 1)
    query = bytes(DNSRecord.question("example.com").pack())
    sampler.take(batch([query, answer("a.example.com")]), 2)
    assert len(received(pair[0])) == 1
    count = 0
    for _ in range(QUERY_SAMPLES_PER_S + 10):
        sampler.take(batch([PLAIN]), 1)
        count += len(received(pair[0]))
    assert count == QUERY_SAMPLES_PER_S - 1
    sampler.tick()
    sampler.take(batch([PLAIN]), 1)
    assert len(received(pair[0])) == 1


async def test_a_line_has_what_operators_ask_for(file):
    queries = QueryLog(file, 1, lambda name: ZONE if name.endswith(ZONE) else None)
    queries.answered("tcp", CLIENT, answer("WWW.example.com", "AAAA"))
    queries.answered("tls", b"", answer("other.test"))
    queries.close()
    first, second = map(json.loads, file.read_text().splitlines())
    assert first.pop("time").endswith("+00:00")
    asked = {"client": "192.0.2.7", "transport": "tcp", "name": "WWW.example.com.", "type": "AAAA"}
    answered = {"rcode": "NOERROR", "bytes": len(answer("www.example.com")), "zone": "example.com."}
    assert first == asked | answered
    assert (second["client"], second["zone"]) == ("", OTHER_ZONES)
    assert file.stat().st_mode & 0o077 == 0
    assert queries.zones == {"example.com.": 1, OTHER_ZONES: 1}


async def test_counts_are_estimates_and_zones_are_bounded():
    queries = QueryLog(None, 10, lambda name: name)
    log_lines(queries, 100)
    assert queries.zones == {"example.com.": 100}
    for number in range(10 * (QUERY_LOG_ZONES + 5)):
        queries.answered("tcp", CLIENT, PLAIN.replace(b"example", b"%07d" % number))
    assert len(queries.zones) == QUERY_LOG_ZONES + 1
    assert queries.zones[OTHER_ZONES] == 60


async def test_lines_over_the_rate_or_without_a_file_are_counted(file, monkeypatch):
    file.mkdir()
    queries = QueryLog(file, 1, lambda _: None)
    monkeypatch.setattr(time, "time", lambda: 1e9)
    log_lines(queries, QUERY_LOG_PER_S)
    file.rmdir()
    log_lines(queries, 3)
    monkeypatch.setattr(time, "time", lambda: 1e9 + 1)
    log_lines(queries)
    assert json.loads(file.read_text())["omitted"] == QUERY_LOG_PER_S + 3


async def test_a_full_disk_is_reported_once_and_all_lost_lines_are_counted(file):
    file.symlink_to("/dev/full")
    queries = QueryLog(file, 1, lambda _: None)
    with structlog.testing.capture_logs() as told:
        for _ in range(3):
            log_lines(queries, 2)
    assert [entry["error"] for entry in told] == ["[Errno 28] No space left on device"]
    file.unlink()
    log_lines(queries)
    assert json.loads(file.read_text())["omitted"] == 6


async def test_a_pipe_that_nobody_reads_holds_up_nothing_and_lines_stay_whole_in_a_full_one(file):
    os.mkfifo(file)
    queries = QueryLog(file, 1, lambda _: None)
    queries.answered("tcp", CLIENT, PLAIN)
    await asyncio.wait_for(asyncio.to_thread(queries.close), 30)
    with os.fdopen(os.open(file, os.O_RDONLY | os.O_NONBLOCK), "rb", buffering=0) as reader:
        log_lines(queries)
        assert json.loads(reader.read(1_000))["omitted"] == 1
        room = fcntl.fcntl(reader, fcntl.F_SETPIPE_SZ, 4_096)
        log_lines(queries, room // 50)
        octets = reader.read(2 * room)
        assert len(octets) == room
        log_lines(queries, reply=answer("b.test"))
        *earlier, last = map(json.loads, (octets + reader.read(room)).splitlines())
    assert (last["name"], len(earlier) + last["omitted"]) == ("b.test.", room // 50)


async def test_an_answer_without_a_question_is_none_of_a_zone():
    queries = QueryLog(None, 1, lambda _: ZONE)
    header = PLAIN[:4] + bytes(7) + b"\x01"
    queries.answered("tcp", CLIENT, header + b"\x00\x00\x29\x04\xd0" + bytes(6))  # FORMERR with EDNS
    assert not queries.zones
