"""Workers that take PUTs of packets: which requests they serve, and how connections come and go."""

import asyncio
import os
import random
import re
import socket
import struct
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
from http_fakes import NODE_MS, Line, within
from relay_world import taken_by_workers
from test_relay import ALICE, BOB, MESSAGE, NOW_US, PACKET, PATH, signed

from aspen.errors import NoLeader, StorageError
from aspen.http.server.listeners import DOCUMENT_PATH, HttpServer
from aspen.http.server.service import HttpLimits, HttpService
from aspen.identity import Identity
from aspen.limits import PUTS_WITHOUT_WORKER as MANY
from aspen.pkarr.core.records import build_message
from aspen.pkarr.relay.put_request import read_put
from aspen.pkarr.relay.put_workers import PutWorkers
from aspen.pkarr.relay.routes import Relay
from aspen.slow import SlowLog

Served = tuple[HttpServer, Relay, PutWorkers | None]
OTHER = build_message(BOB.endpoint_id, ["@ A 192.0.2.1"])


def put(payload: bytes, path: str = PATH, fields: str = "") -> bytes:
    head = f"PUT {path} HTTP/1.1\r\nHost: relay.test\r\n{fields}Content-Length: {len(payload)}\r\n\r\n"
    return head.encode() + payload


@pytest.fixture
async def begin(cluster):
    """Starts a relay, with workers or without. `others` as for `taken_by_workers`."""
    async with AsyncExitStack() as stack:

        async def start(with_workers: bool, others: int = MANY, limits: HttpLimits | None = None) -> Served:
            server = HttpServer(listen=("127.0.0.1", 0), slow=SlowLog(1), limits=limits)
            relay = Relay(cluster, cluster.packet_reader, wall_us=lambda: NODE_MS * 1_000)
            relay.add_routes(server.public)
            stack.push_async_callback(server.close)
            workers = None
            if with_workers:
                workers = await taken_by_workers(cluster, relay, server, others=others)
                stack.push_async_callback(workers.close)
            await server.start()
            return server, relay, workers

        yield start
        for line in Line.opened:
            await line.close()
        Line.opened.clear()


Begin = Callable[..., Awaitable[Served]]


async def test_answers_are_the_same_octet_for_octet(begin, cluster):
    async def answers(*how: int) -> list[bytes]:
        server, relay, _ = await begin(*how)
        cluster.packets.clear()
        line = await Line.open(server.address)
        found = []

        async def ask(request: bytes) -> None:
            await line.send(request)
            head = await line.reader.readuntil(b"\r\n\r\n")
            length = re.search(rb"Content-Length: (\d+)", head)
            body = await line.reader.readexactly(int(length[1])) if length else b""
            found.append(re.sub(rb"(X-Request-Id|Date): [^\r]+", rb"\1", head) + body)

        await ask(put(PACKET.payload))
        await ask(put(PACKET.payload, f"/{ALICE.z32}"))
        await ask(put(signed(MESSAGE, NOW_US - 1)))
        await ask(put(b"garbage"))
        await ask(put(PACKET.payload[:-1]))
        cluster.failure = NoLeader("no leader is known")
        await ask(put(signed(OTHER, NOW_US, BOB), f"/pkarr/{BOB.z32}"))
        cluster.failure = RuntimeError("a bug")
        await ask(put(signed(OTHER, NOW_US, BOB), f"/pkarr/{BOB.z32}"))
        cluster.failure = None
        outcomes = {"stored": 1, "known": 1, "older": 1, "size": 1, "signature": 1, "no_leader": 1}
        assert {name: relay.puts.outcomes[name] for name in outcomes} == outcomes
        return found

    by_http = await answers(False)
    statuses = [answer.split()[1] for answer in by_http]
    assert statuses == [b"204", b"204", b"409", b"400", b"400", b"503", b"500"]
    assert await answers(True) == by_http
    assert await answers(True, 0) == by_http


def inherited() -> set[int]:
    """The files that processes started from here would have, too."""
    opened = [file for file in Path("/proc/self/fd").iterdir() if file.exists()]
    return {int(file.name) for file in opened if os.get_inheritable(int(file.name))}


async def test_a_connection_goes_to_a_worker_and_comes_back(begin, cluster):
    before = inherited()
    server, _, workers = await begin(True)
    assert workers is not None
    (worker,) = workers.ready
    line = await Line.open(server.address)
    for number in range(3):
        await line.send(put(signed(MESSAGE, NOW_US + number)))
        assert (await line.answer()).status == 204
        assert (len(worker.connections), server.connections) == (1, 1)
        await line.send(f"GET {PATH} HTTP/1.1\r\nHost: relay.test\r\n\r\n".encode())
        assert (await line.answer()).body == signed(MESSAGE, NOW_US + number)
        assert (len(worker.connections), server.connections) == (0, 1)
        assert inherited() == before
    await line.send(put(PACKET.payload))
    assert (await line.answer()).status == 409
    assert len(worker.connections) == 1
    await line.close()
    await within(30, lambda: not worker.connections and not server.connections)


async def test_a_client_that_is_alone_is_served_here_until_others_come(begin, cluster):
    server, _, workers = await begin(True, 0)
    assert workers is not None
    (worker,) = workers.ready
    first, *others = [await Line.open(server.address) for _ in range(1 + MANY)]
    for number in range(3):
        await first.send(put(signed(MESSAGE, NOW_US + number)))
        assert (await first.answer()).status == 204
        await first.send(f"GET {PATH} HTTP/1.1\r\nHost: relay.test\r\n\r\n".encode())
        assert (await first.answer()).body == signed(MESSAGE, NOW_US + number)
    await first.send(put(signed(MESSAGE, NOW_US + 3)))
    assert (await first.answer()).status == 204
    assert (len(worker.connections), server.connections) == (0, 1 + MANY)
    cluster.held = asyncio.Event()
    for line in others:
        await line.send(put(signed(OTHER, NOW_US, BOB), f"/pkarr/{BOB.z32}"))
    await within(30, lambda: len(cluster.commands) == 4 + MANY)
    await first.send(put(signed(MESSAGE, NOW_US + 4)))
    await within(30, lambda: len(cluster.commands) == 5 + MANY)
    assert (len(worker.connections), server.connections) == (1, 1 + MANY)
    cluster.held.set()
    for line in (first, *others):
        assert (await line.answer()).status == 204
        await line.close()
    await within(30, lambda: not worker.connections and not server.connections)


async def with_unread_answers(
    server: HttpServer, workers: PutWorkers, monkeypatch: pytest.MonkeyPatch
) -> tuple[socket.socket, int]:
    """A client that reads nothing, and the number of its requests. The kernel takes no more answers."""
    offered: list[Any] = []
    offer = workers.offer

    def spy(connection: Any, data: bytes) -> bool:
        connection.transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1)
        offered.append(connection)
        return offer(connection, data)

    monkeypatch.setattr(workers, "offer", spy)
    sock, loop = socket.socket(), asyncio.get_running_loop()
    sock.setblocking(False)
    await loop.sock_connect(sock, server.address)
    while not offered or not offered[0].transport.get_write_buffer_size():
        count = len(offered) + 1
        await loop.sock_sendall(sock, f"GET {DOCUMENT_PATH} HTTP/1.1\r\nHost: relay.test\r\n\r\n".encode())
        await within(30, lambda count=count: len(offered) == count and offered[0]._idle())  # type: ignore[misc]
    return sock, len(offered)


async def test_answers_that_are_not_read_yet_are_not_cut_off(begin, cluster, monkeypatch):
    server, _, workers = await begin(True)
    assert workers is not None
    sock, asked = await with_unread_answers(server, workers, monkeypatch)
    await asyncio.get_running_loop().sock_sendall(sock, USUAL)
    await within(30, lambda: bool(cluster.commands))
    line = Line(*await asyncio.open_connection(sock=sock))
    Line.opened.append(line)
    assert [(await line.answer()).status for _ in range(asked + 1)] == [200] * asked + [204]


async def test_a_client_that_reads_no_answers_is_disconnected(begin, monkeypatch):
    server, relay, workers = await begin(True, 0, HttpLimits(send_ms=50))
    assert workers is not None
    sock, _ = await with_unread_answers(server, workers, monkeypatch)
    with sock:
        for count in range(1, 1_000):
            try:
                await asyncio.get_running_loop().sock_sendall(sock, USUAL)
            except ConnectionError:
                break
            while server.connections and sum(relay.puts.outcomes.values()) < count:  # noqa: ASYNC110  a counter can't be awaited
                await asyncio.sleep(0)
        assert not server.connections


@pytest.mark.parametrize("others", [0, MANY])
async def test_requests_that_come_in_pieces_or_together_are_all_answered(begin, others):
    server, _, _ = await begin(True, others)
    line = await Line.open(server.address)
    await line.send(put(PACKET.payload))
    assert (await line.answer()).status == 204
    request = put(signed(MESSAGE, NOW_US + 1))
    for piece in (request[:30], request[30:-9], request[-9:]):
        await line.send(piece)
        await asyncio.sleep(0.01)
    assert (await line.answer()).status == 204
    await line.send(b"".join(put(signed(MESSAGE, NOW_US + number)) for number in range(2, 9)))
    assert [(await line.answer()).status for _ in range(7)] == [204] * 7
    await line.send(put(b"", PATH, "Transfer-Encoding: chunked\r\n").replace(b"Content-Length: 0\r\n", b""))
    await line.send(b"%x\r\n%b\r\n0\r\n\r\n" % (len(PACKET.payload), PACKET.payload))
    assert (await line.answer()).status == 409


async def test_many_connections_with_the_longest_requests_are_served_together(begin, cluster):
    server, relay, workers = await begin(True)
    assert workers is not None
    record = "@ TXT " + " ".join(["a" * 250] * 3)
    payload = signed(build_message(ALICE.endpoint_id, [record]), NOW_US)
    room = 4_000 - len(put(payload, PATH, "X-Forwarded-For: \r\n"))
    request = put(payload, PATH, f"X-Forwarded-For: {'1' * room}\r\n")
    lines = [await Line.open(server.address) for _ in range(150)]
    for count in (150, 300, 450):
        cluster.packets.clear()
        cluster.held = asyncio.Event()
        for line in lines:
            await line.send(request)
        await within(30, lambda count=count: len(cluster.commands) == count)  # type: ignore[misc]
        cluster.held.set()
        assert {(await line.answer()).status for line in lines} == {204}
    assert relay.puts.outcomes["stored"] == 450
    # Connections that find the worker's queue full stay with the node until their next request.
    assert len(workers.ready[0].connections) > 75


@pytest.mark.parametrize("others", [0, MANY])
async def test_a_client_that_sends_no_more_gets_its_answers(begin, cluster, others):
    server, _, _ = await begin(True, others)
    cluster.held = asyncio.Event()
    line = await Line.open(server.address)
    await line.send(put(PACKET.payload))
    await within(30, lambda: bool(cluster.commands))
    await line.send(put(signed(MESSAGE, NOW_US + 1)))
    line.writer.write_eof()
    cluster.held.set()
    assert [(await line.answer()).status for _ in range(2)] == [204, 204]
    async with asyncio.timeout(5):  # an idle connection stays longer
        assert await line.ended()
    await within(30, lambda: not server.connections)


@pytest.mark.parametrize("others", [0, MANY])
async def test_a_client_that_has_gone_before_it_is_accepted_harms_no_other(begin, others):
    server, _, workers = await begin(True, others)
    assert workers is not None
    errors: list[Any] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
    with socket.create_connection(server.address) as gone:
        gone.sendall(USUAL)
        gone.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))  # no orderly end
    line = await Line.open(server.address)
    await line.send(put(signed(MESSAGE, NOW_US + 1)))
    assert (await line.answer()).status == 204
    await line.close()
    await within(30, lambda: not server.connections)
    assert not errors


def local_client(_: HttpService, transport: asyncio.BaseTransport) -> str | None:
    """Replaces `client_of`, which limits no local clients."""
    return "local" if transport.get_extra_info("peername") else None


async def test_a_client_that_has_gone_when_it_comes_back_is_not_counted_any_more(begin, monkeypatch):
    monkeypatch.setattr(HttpService, "client_of", local_client)
    server, _, workers = await begin(True)
    assert workers is not None
    line = await Line.open(server.address)
    await line.send(USUAL)
    assert (await line.answer()).status == 204
    (place,) = workers.ready[0].connections.values()
    sock = line.writer.get_extra_info("socket")
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))  # no orderly end
    await line.send(f"GET {PATH} HTTP/1.1\r\nHost: relay.test\r\n\r\n".encode())
    await line.close()
    await within(30, lambda: not server.connections)
    assert not place.service._clients


@pytest.mark.parametrize("others", [0, MANY])
@pytest.mark.parametrize(("part", "status"), [("_packets", 503), ("_judge", 500)])
async def test_a_failure_before_a_packet_is_replicated_is_answered(begin, monkeypatch, others, part, status):
    server, relay, _ = await begin(True, others)

    class Broken:
        def get_all(self, keys: Any) -> Any:
            raise StorageError("the disk is gone")

    line = await Line.open(server.address)
    with monkeypatch.context() as patch:
        patch.setattr(relay, part, Broken())
        await line.send(USUAL)
        async with asyncio.timeout(5):
            assert (await line.answer()).status == status
    await line.send(USUAL)
    assert (await line.answer()).status == 204


@pytest.mark.parametrize("others", [0, MANY])
async def test_workers_that_end_answer_what_has_arrived(begin, cluster, others):
    server, _, workers = await begin(True, others)
    assert workers is not None
    cluster.held = asyncio.Event()
    busy, idle = await Line.open(server.address), await Line.open(server.address)
    await busy.send(put(PACKET.payload))
    await within(30, lambda: bool(cluster.commands))
    await idle.send(put(PACKET.payload))
    await within(30, lambda: len(cluster.commands) == 2)
    closing = asyncio.ensure_future(workers.close())
    await asyncio.sleep(0.01)
    cluster.held.set()
    assert [(await line.answer()).status for line in (busy, idle)] == [204, 204]
    assert await busy.ended()
    await closing
    assert not workers.ready
    line = await Line.open(server.address)
    await line.send(put(PACKET.payload))
    assert (await line.answer()).status == 204  # the node's own process serves


async def test_a_request_that_is_not_answered_in_time_ends_with_the_node(begin, cluster, monkeypatch):
    server, _, workers = await begin(True, 0)
    assert workers is not None
    cluster.held = asyncio.Event()
    line = await Line.open(server.address)
    await line.send(put(PACKET.payload))
    await within(30, lambda: bool(cluster.commands))
    monkeypatch.setattr("aspen.limits.SHUTDOWN_MS", 200)
    await workers.close()
    async with asyncio.timeout(10):
        assert await line.ended()


async def test_an_idle_connection_of_a_client_that_is_alone_ends(begin):
    server, _, _ = await begin(True, 0, HttpLimits(keepalive_ms=20, head_ms=50))
    line = await Line.open(server.address)
    await line.send(put(PACKET.payload))
    assert (await line.answer()).status == 204
    assert await line.ended()
    assert not server.connections


class MixedClient:
    """Sends requests of all kinds in any way, and checks that each is answered once and in order."""

    def __init__(self, number: int, address: tuple[str, int], chance: random.Random) -> None:
        self._identity = Identity.from_seed(bytes([number]) * 32)
        self._address = address
        self._chance = chance
        self._path = f"/pkarr/{self._identity.z32}"
        self._time_us = NOW_US

    def _signed(self, timestamp_us: int) -> bytes:
        return signed(
            build_message(self._identity.endpoint_id, ["@ A 192.0.2.1"]), timestamp_us, self._identity
        )

    def _request(self) -> tuple[bytes, tuple[int, bytes | None]]:
        """A request, and the status and body of its answer. Errors have any body."""
        match self._chance.choice(["new", "new", "new", "older", "invalid", "get"]):
            case "new":
                self._time_us += 1
                return put(self._signed(self._time_us), self._path), (204, b"")
            case "older":
                return put(self._signed(NOW_US), self._path), (409, None)
            case "invalid":
                return put(self._signed(NOW_US)[:-1], self._path), (400, None)
        get = f"GET {self._path} HTTP/1.1\r\nHost: relay.test\r\n\r\n"
        return get.encode(), (200, self._signed(self._time_us))

    async def connect(self) -> None:
        """Use one connection."""
        line = await Line.open(self._address)
        self._time_us += 1
        await line.send(put(self._signed(self._time_us), self._path))
        expected: list[tuple[int, bytes | None]] = [(204, b"")]
        end = self._chance.choice(["leave", "half-close", "read"])
        for _ in range(self._chance.randrange(6)):
            together = [self._request() for _ in range(self._chance.choice([1, 1, 1, 2, 5]))]
            data = b"".join(request for request, _ in together)
            cut = self._chance.choice([0, 0, self._chance.randrange(len(data))])
            for piece in (data[:cut], data[cut:]):
                await line.send(piece)
                await asyncio.sleep(0)
            expected += [answer for _, answer in together]
            if self._chance.random() < 0.7:
                await self._read(line, expected)
        if end == "half-close":
            line.writer.write_eof()
        if end != "leave":
            await self._read(line, expected)
        if end == "half-close":
            assert await line.ended()
        await line.close()

    async def _read(self, line: Line, expected: list[tuple[int, bytes | None]]) -> None:
        for status, body in expected:
            answer = await line.answer()
            assert (answer.status, None if body is None else answer.body) == (status, body)
        expected.clear()


@pytest.mark.parametrize("seed", range(3))
async def test_each_request_is_answered_once_and_in_order(begin, cluster, monkeypatch, seed):
    server, _, workers = await begin(True, 0)
    assert workers is not None
    chance, propose = random.Random(seed), cluster.propose
    services: set[Any] = set()
    errors: list[Any] = []
    offer = workers.offer

    async def propose_later(command: Any) -> Any:
        await asyncio.sleep(chance.choice([0, 0.001, 0.003]))
        return await propose(command)

    def spy(connection: Any, data: bytes) -> bool:
        services.add(connection.service)
        return offer(connection, data)

    async def use(client: MixedClient) -> None:
        for _ in range(8):
            await client.connect()

    monkeypatch.setattr(HttpService, "client_of", local_client)
    monkeypatch.setattr(cluster, "propose", propose_later)
    monkeypatch.setattr(workers, "offer", spy)
    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
    async with asyncio.timeout(30), asyncio.TaskGroup() as group:
        for number in range(1, 7):
            group.create_task(use(MixedClient(number, server.address, chance)))
    (service,) = services
    await within(30, lambda: not server.connections and not service.in_flight)
    assert not workers.ready[0].connections
    assert not service._clients
    assert not errors


USUAL = put(PACKET.payload)


@pytest.mark.parametrize(
    "fields",
    [
        "",
        "User-Agent: a/1 (b; c)\r\nAccept: */*\r\nAccept-Encoding: gzip, br\r\n",
        "Authorization: Bearer token\r\nCookie: a=b\r\n",
        "content-type: application/octet-stream\r\nCONNECTION: Keep-Alive\r\n",
    ],
)
def test_a_usual_request_is_recognised(fields):
    found = read_put(put(PACKET.payload, PATH, fields))
    assert found == (PATH.encode(), ALICE.z32.encode(), PACKET.payload, ())
    assert read_put(put(PACKET.payload, f"/{ALICE.z32}", fields)) == (
        f"/{ALICE.z32}".encode(),
        ALICE.z32.encode(),
        PACKET.payload,
        (),
    )


def test_clients_of_proxies_are_named_in_the_order_of_the_headers():
    fields = "X-Forwarded-For: 192.0.2.1, 192.0.2.2\r\nVia: 1.1 proxy\r\nx-forwarded-for: 192.0.2.3\r\n"
    found = read_put(put(PACKET.payload, PATH, fields))
    assert found is not None
    assert found.hops_untrusted == (
        ("x-forwarded-for", "192.0.2.1, 192.0.2.2"),
        ("x-forwarded-for", "192.0.2.3"),
    )


@pytest.mark.parametrize(
    "request_untrusted",
    [
        b"",
        b"PUT /",
        USUAL[:-1],
        USUAL + b"P",
        USUAL.replace(b"PUT", b"GET"),
        USUAL.replace(b"HTTP/1.1", b"HTTP/1.0"),
        USUAL.replace(b"HTTP/1.1", b"HTTP/1.1 "),
        USUAL.replace(b" HTTP/1.1", b"?a=b HTTP/1.1"),
        USUAL.replace(b"Host: relay.test\r\n", b""),
        USUAL.replace(b"Host:", b"Host :"),
        USUAL.replace(b"Content-Length: ", b"Content-Length: +"),
        USUAL.replace(b"\r\nHost", b"\nHost"),
        *(
            put(PACKET.payload, PATH, field + "\r\n")
            for field in (
                "Host: other.test",
                "Content-Length: 1",
                "Transfer-Encoding: chunked",
                "Connection: close",
                "Connection: upgrade",
                "Expect: 100-continue",
                "If-Match: *",
                "If-Unmodified-Since: Tue, 14 Nov 2023 22:13:20 GMT",
                "Content-Encoding: gzip",
                "X-Request-Id: mine",
                "Accept: \x00",
                " folded",
                "no colon",
                "Accept: " + "a" * 4_096,
                "\r\n".join(["Via: a"] * 101),
            )
        ),
    ],
)
def test_any_other_request_is_for_the_http_server(request_untrusted):
    assert read_put(request_untrusted) is None
