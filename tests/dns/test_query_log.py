"""The query log: what is taken of the answers, what a line says, what is left out."""

import asyncio
import fcntl
import json
import os
import socket

import pytest
import structlog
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


class Batch:
    """Answered datagrams (`Datagrams`)."""

    def __init__(self, answers: list[bytes]) -> None:
        self.area = b"".join(each.ljust(SLOT_BYTES, b"\0") for each in answers)
        self.reply_sizes = list(map(len, answers))

    def client(self, slot: int) -> bytes:
        return bytes((10, 0, 0, slot))


@pytest.fixture
def pair():
    node, worker = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
    node.setblocking(False)
    worker.setblocking(False)
    with node, worker:
        yield node, worker


def received(node: socket.socket) -> list[tuple[bytes, int, bytes]]:
    found = []
    while True:
        try:
            found.append(read_sample(node.recv(1_000)))
        except BlockingIOError:
            return found


@pytest.mark.parametrize(("every", "taken"), [(1, 24), (5, 4), (24, 1), (25, 0)])
def test_one_of_every_so_many_is_taken(pair, every, taken):
    sampler = QuerySampler(pair[1], every)
    for count in (3, 8, 1, 12):
        sampler.take(Batch([answer("example.com")] * count), count)  # type: ignore[arg-type]
    samples = received(pair[0])
    assert len(samples) == taken
    for client, size, reply in samples:
        assert client[:3] == bytes((10, 0, 0))
        assert size == len(answer("example.com"))
        assert b"\x07example\x03com" in reply


def test_queries_without_an_answer_and_too_many_are_left_out(
    pair,
):
    sampler = QuerySampler(pair[1], 1)
    query = bytes(DNSRecord.question("example.com").pack())
    sampler.take(Batch([query, answer("a.example.com")]), 2)  # type: ignore[arg-type]
    assert len(received(pair[0])) == 1
    count = 0
    for _ in range(QUERY_SAMPLES_PER_S + 10):
        sampler.take(Batch([answer("example.com")]), 1)  # type: ignore[arg-type]
        count += len(received(pair[0]))
    assert count == QUERY_SAMPLES_PER_S - 1
    sampler.tick()
    sampler.take(Batch([answer("example.com")]), 1)  # type: ignore[arg-type]
    assert len(received(pair[0])) == 1


async def test_a_line_has_what_operators_ask_for(tmp_path):
    file = tmp_path / "queries"
    queries = QueryLog(file, 1, lambda name: ZONE if name.endswith(ZONE) else None)
    queries.answered("tcp", CLIENT, answer("WWW.example.com", "AAAA"))
    queries.answered("tls", b"", answer("other.test"))
    queries.close()
    first, second = map(json.loads, file.read_text().splitlines())
    assert first.pop("time").endswith("+00:00")
    assert first == {
        "client": "192.0.2.7",
        "transport": "tcp",
        "name": "WWW.example.com.",
        "type": "AAAA",
        "rcode": "NOERROR",
        "bytes": len(answer("www.example.com")),
        "zone": "example.com.",
    }
    assert (second["client"], second["zone"]) == ("", OTHER_ZONES)
    assert file.stat().st_mode & 0o077 == 0
    assert queries.zones == {"example.com.": 1, OTHER_ZONES: 1}


async def test_counts_are_estimates_and_zones_are_bounded():
    queries = QueryLog(None, 10, lambda name: name)
    for _ in range(100):
        queries.answered("tcp", CLIENT, answer("example.com"))
    assert queries.zones == {"example.com.": 100}
    for number in range(10 * (QUERY_LOG_ZONES + 5)):
        queries.answered("tcp", CLIENT, answer(f"z{number}.test"))
    assert len(queries.zones) == QUERY_LOG_ZONES + 1
    assert queries.zones[OTHER_ZONES] == 60


async def test_lines_that_find_no_room_are_counted(tmp_path):
    file = tmp_path / "queries"
    file.mkdir()
    queries = QueryLog(file, 1, lambda _: None)
    for _ in range(QUERY_LOG_PER_S + 3):
        queries.answered("tcp", CLIENT, answer("example.com"))
    queries.close()
    file.rmdir()
    queries._second = 0  # another one has begun
    queries.answered("tcp", CLIENT, answer("example.com"))
    queries.close()
    last = json.loads(file.read_text().splitlines()[-1])
    assert last["omitted"] >= 3


async def test_a_full_disk_is_reported_once_and_all_lost_lines_are_counted(tmp_path):
    file = tmp_path / "queries"
    file.symlink_to("/dev/full")
    queries = QueryLog(file, 1, lambda _: None)
    with structlog.testing.capture_logs() as told:
        for _ in range(3):
            queries.answered("tcp", CLIENT, answer("example.com"))
            queries.answered("tcp", CLIENT, answer("example.com"))
            queries.close()
    assert [entry["error"] for entry in told] == ["[Errno 28] No space left on device"]
    file.unlink()
    queries.answered("tcp", CLIENT, answer("example.com"))
    queries.close()
    assert json.loads(file.read_text())["omitted"] == 6


async def test_a_pipe_that_nobody_reads_holds_up_nothing(tmp_path):
    pipe = tmp_path / "queries"
    os.mkfifo(pipe)
    queries = QueryLog(pipe, 1, lambda _: None)
    queries.answered("tcp", CLIENT, answer("a.test"))
    await asyncio.wait_for(asyncio.to_thread(queries.close), 5)
    reader = os.open(pipe, os.O_RDONLY | os.O_NONBLOCK)
    try:
        queries.answered("tcp", CLIENT, answer("b.test"))
        queries.close()
        line = json.loads(os.read(reader, 1_000))
    finally:
        os.close(reader)
    assert (line["name"], line["omitted"]) == ("b.test.", 1)


async def test_lines_stay_whole_in_a_pipe_that_is_full(tmp_path):
    pipe = tmp_path / "queries"
    os.mkfifo(pipe)
    reader = os.open(pipe, os.O_RDONLY | os.O_NONBLOCK)
    try:
        room = fcntl.fcntl(reader, fcntl.F_SETPIPE_SZ, 4_096)
        queries = QueryLog(pipe, 1, lambda _: None)
        for _ in range(room // 50):
            queries.answered("tcp", CLIENT, answer("a.test"))
        queries.close()
        octets = os.read(reader, 2 * room)
        assert len(octets) == room
        queries.answered("tcp", CLIENT, answer("b.test"))
        queries.close()
        lines = [json.loads(line) for line in (octets + os.read(reader, room)).splitlines()]
    finally:
        os.close(reader)
    assert lines[-1]["name"] == "b.test."
    assert len(lines) - 1 + lines[-1]["omitted"] == room // 50


async def test_an_answer_without_a_question_is_none_of_a_zone():
    queries = QueryLog(None, 1, lambda _: ZONE)
    header = answer("example.com")[:4] + bytes(7) + b"\x01"
    queries.answered("tcp", CLIENT, header + b"\x00\x00\x29\x04\xd0" + bytes(6))  # FORMERR with EDNS
    assert not queries.zones
