"""The query log: sampling, the fields of a line, and omitted lines."""

import asyncio
import fcntl
import json
import os
import socket
from contextlib import AsyncExitStack, closing

import pytest
import structlog.testing

from aspen.api import NewZone, ZoneClient
from aspen.nameserver.queries.log import QUERY_LOG_FLUSH_MS
from tests.support.dns.dns_servers import query_for
from tests.support.dns.loopback import exchange, framed, next_message
from tests.support.http.http_fakes import Client
from tests.support.real_node import real_node, set_limit

pytestmark = pytest.mark.both_loops


class Logging:
    """A client of a node with a query log. The clock advances only to flush the log."""

    def __init__(self, node, turn_clock) -> None:
        self.node = node
        self.port = node.dns_address[1]
        self.turn_clock = turn_clock

    async def ask(self, count: int = 1, name: str = "example.com") -> None:
        """Send queries over TCP, and then flush the log."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self.port)
        with closing(writer):
            writer.write(framed(query_for(name)) * count)
            for _ in range(count):
                await next_message(reader)
        await self.advance(QUERY_LOG_FLUSH_MS / 1_000)

    async def ask_batch(self, *queries: bytes, answers: int | None = None) -> None:
        """Send queries over UDP, so that the node reads them as one batch."""
        with socket.socket(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as udp:
            for query in queries:
                udp.sendto(query, ("127.0.0.1", self.port))
            for _ in range(answers or len(queries)):
                await asyncio.get_running_loop().sock_recv(udp, 4_096)
        await self.advance(0)

    async def advance(self, seconds: float) -> None:
        self.turn_clock(seconds + 1e-6)
        for _ in range(5):
            await asyncio.sleep(0)

    async def zones(self) -> dict[str, float]:
        text = (await Client(self.node.http.address).get("/metrics", Connection="close")).body.decode()
        counts = (line.split('"') for line in text.splitlines() if line.startswith("aspen_dns_zone_queries"))
        return {zone: float(count[1:]) for _, zone, count in counts}


@pytest.fixture
def file(tmp_path):
    return tmp_path / "queries"


@pytest.fixture
async def start(turn_clock, tmp_path, file, monkeypatch):
    async def start(every: int = 1, log=file, zones=("example.com",), **bounds: int) -> Logging:
        for name, value in bounds.items():
            set_limit(monkeypatch, name, value)
        settings = {"query_log": log and str(log), "query_log_every": every}
        node = await stack.enter_async_context(real_node(tmp_path / "data", dns=settings))
        for zone in zones:
            await ZoneClient(node).create(NewZone(zone, ("ns.example.",)))
        stack.enter_context(turn_clock.stopped())
        await (client := Logging(node, turn_clock)).advance(0)  # run the timers that are already due
        return client

    async with AsyncExitStack() as stack:
        yield start


def lines_of(text: str | bytes) -> list[dict]:
    return [json.loads(line) for line in text.splitlines()]


@pytest.mark.parametrize(("every", "taken"), [(1, range(24)), (5, (4, 9, 14, 19)), (24, (23,)), (25, ())])
async def test_every_nth_query_is_sampled(start, file, every, taken):
    client = await start(every)
    names = [f"n{number}.example.com." for number in range(24)]
    for first, end in ((0, 3), (3, 11), (11, 12), (12, 24)):
        await client.ask_batch(*map(query_for, names[first:end]))
    file.touch()
    await client.advance(1)
    lines = lines_of(file.read_text())
    assert [line["name"] for line in lines] == [names[number] for number in taken]
    assert all((line["client"], line["transport"]) == ("127.0.0.1", "udp") for line in lines)


async def test_invalid_and_excess_queries_are_not_sampled(start, file):
    client = await start(QUERY_SAMPLES_PER_S=5)
    query = query_for("example.com", use_edns=0)
    without_question = query[:4] + bytes(7) + b"\1" + query[-11:]
    await client.ask_batch(query[:5], without_question, query, answers=2)
    assert await client.zones() == {"example.com.": 1}
    await client.ask_batch(*[query] * 8)
    assert await client.zones() == {"example.com.": 4}
    await client.advance(1)
    await client.ask_batch(query)
    assert await client.zones() == {"example.com.": 5}
    await client.ask_batch(query)
    await client.advance(1)
    assert [line.get("omitted", 0) for line in lines_of(file.read_text())] == [0, 0, 0, 0, 5, 0]


@pytest.mark.source  # only asyncio's own loop exposes its selector
async def test_shutdown_removes_the_event_loop_reader(tmp_path):
    before = set(descriptors := asyncio.get_running_loop()._selector.get_map())
    async with real_node(tmp_path, dns={"query_log_every": 1}):
        assert set(descriptors) > before
    assert set(descriptors) == before


@pytest.mark.parametrize("transport", ["udp", "tcp"])
async def test_line_fields_and_flush_on_shutdown(tmp_path, file, transport):
    async with real_node(tmp_path / "data", dns={"query_log": str(file), "query_log_every": 1}) as node:
        await ZoneClient(node).create(NewZone("example.com", ("ns.example.",)))
        queries = query_for("WWW.Example.com", "AAAA"), query_for("other.test")
        replies = [await exchange(node.dns_address[1], each, tcp=transport == "tcp") for each in queries]
        assert await Logging(node, None).zones() == {"example.com.": 1, "other": 1}
    first, second = lines_of(file.read_text())
    assert first.pop("time").endswith("+00:00")
    asked = {"client": "127.0.0.1", "transport": transport, "name": "WWW.Example.com.", "type": "AAAA"}
    assert first == asked | {"rcode": "NXDOMAIN", "bytes": len(replies[0].wire), "zone": "example.com."}
    assert (second["rcode"], second["zone"], file.stat().st_mode & 0o077) == ("REFUSED", "other", 0)


async def test_counts_are_estimates_and_zones_are_bounded(start):
    client = await start(10, log=None, zones=("a.test", "b.test", "c.test", "d.test"), QUERY_LOG_ZONES=2)
    for zone, count in zip("abcdab", (25, 5, 10, 10, 9, 0), strict=True):
        await client.ask(count, f"{zone}.test")
    assert await client.zones() == {"a.test.": 20, "b.test.": 10, "other": 20}


async def test_lines_over_the_rate_or_without_a_file_are_counted(start, file):
    file.mkdir()
    client = await start(QUERY_LOG_PER_S=100)
    await client.ask(100)
    file.rmdir()
    await client.ask(3)
    await client.advance(1)
    await client.ask(2)
    assert [line.get("omitted") for line in lines_of(file.read_text())] == [103, None]


async def test_a_full_disk_is_reported_once_and_all_lost_lines_are_counted(start, file):
    file.symlink_to("/dev/full")
    client = await start()
    with structlog.testing.capture_logs() as logs:
        for _ in range(3):
            await client.ask(2)
    assert [entry["error"] for entry in logs if "file" in entry] == ["[Errno 28] No space left on device"]
    file.unlink()
    await client.ask()
    assert json.loads(file.read_text())["omitted"] == 6


async def test_blocked_pipe_does_not_stall_or_split_lines(start, file):
    os.mkfifo(file)
    client = await start()
    await client.ask()
    with os.fdopen(os.open(file, os.O_RDONLY | os.O_NONBLOCK), "rb", buffering=0) as reader:
        await client.ask()
        assert json.loads(reader.read(1_000))["omitted"] == 1
        room = fcntl.fcntl(reader, fcntl.F_SETPIPE_SZ, 4_096)
        await client.ask(room // 50)
        octets = reader.read(2 * room)
        assert len(octets) == room
        await client.ask(name="b.test")
        *earlier, last = lines_of(octets + reader.read(room))
    assert (last["name"], len(earlier) + last["omitted"]) == ("b.test.", room // 50)
