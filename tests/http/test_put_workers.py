"""Workers that take PUTs of packets: which requests they serve, and how connections come and go."""

import asyncio
import os
import random
import re
import socket
from contextlib import AsyncExitStack, suppress
from types import SimpleNamespace

import pytest
from http_fakes import Line, within
from relay_world import admitted, from_afar, get, sent, taken_by_workers
from signed_packets import ALICE, BOB, NOW_US, PATH, PAYLOAD, later, packet, somebody

from aspen.errors import NoLeader, StorageError
from aspen.http.server.listeners import DOCUMENT_PATH, HttpServer
from aspen.http.server.service import HttpLimits
from aspen.limits import PUTS_WITHOUT_WORKER as MANY
from aspen.pkarr.relay.put_request import read_put
from aspen.pkarr.relay.routes import Relay
from aspen.slow import SlowLog


def put(payload: bytes, path: str = PATH, fields: str = "") -> bytes:
    head = f"PUT {path} HTTP/1.1\r\nHost: relay.test\r\n{fields}Content-Length: {len(payload)}\r\n\r\n"
    return head.encode() + payload


USUAL = put(PAYLOAD)
BOBS = put(packet(by=BOB).payload, f"/pkarr/{BOB.z32}")
NO_ORDERLY_END = (socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")
alone_or_not = pytest.mark.parametrize("others", [0, MANY])


@pytest.fixture
async def begin(cluster):
    """Starts a relay. `others` as for `taken_by_workers`; with None it has no workers."""
    errors = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
    async with AsyncExitStack() as stack:

        async def start(others: int | None = MANY, **limits: int) -> SimpleNamespace:
            server = HttpServer(listen=("127.0.0.1", 0), slow=SlowLog(1), limits=HttpLimits(**limits))
            packets, workers = cluster.packet_reader, None
            relay = Relay(cluster, packets, wall_us=lambda: NOW_US)
            relay.add_routes(server.router)
            stack.push_async_callback(server.close)
            if others is not None:
                workers = await taken_by_workers(cluster, relay, server, others=others)
                stack.push_async_callback(workers.close)
            await server.start()
            parts = {"server": server, "relay": relay, "workers": workers, "packets": packets}
            return SimpleNamespace(address=server.address, **parts)

        yield start
        while Line.opened:
            await Line.opened.pop().close()
    assert not errors


async def statuses(line: Line, *requests: bytes) -> list[int]:
    """Of requests that are sent together."""
    await line.send(b"".join(requests))
    return [(await line.answer()).status for _ in requests]


def connections(node) -> tuple[int, int]:
    """At the worker, and in all."""
    return len(node.workers.ready[0].connections), node.server.connections


async def test_answers_are_the_same_octet_for_octet(begin, cluster):
    async def answers(others: int | None) -> list[bytes]:
        cluster.packets.clear()
        line, found = await sent(node := await begin(others)), []
        requests = [USUAL, put(PAYLOAD, f"/{ALICE.z32}"), *map(put, (later(-1), b"garbage", PAYLOAD[:-1]))]
        failures = [None] * 5 + [NoLeader("no leader is known"), RuntimeError("a bug")]
        for request, cluster.failure in zip([*requests, BOBS, BOBS], failures, strict=True):
            await line.send(request)
            head = await line.reader.readuntil(b"\r\n\r\n")
            length = re.search(rb"Content-Length: (\d+)", head)
            body = await line.reader.readexactly(int(length[1])) if length else b""
            found.append(re.sub(rb"(X-Request-Id|Date): [^\r]+", rb"\1", head) + body)
        for outcome in ("stored", "known", "older", "size", "signature", "no_leader"):
            assert node.relay.puts.outcomes[outcome] == 1
        return found

    by_http = await answers(None)
    assert [int(answer.split()[1]) for answer in by_http] == [204, 204, 409, 400, 400, 503, 500]
    assert await answers(MANY) == await answers(0) == by_http


def inherited() -> set[int]:
    """The files that processes started from here would have, too."""
    found = set()
    for number in map(int, os.listdir("/proc/self/fd")):
        with suppress(OSError):  # it was closed meanwhile
            found |= {number} if os.get_inheritable(number) else set()
    return found


async def test_a_connection_goes_to_a_worker_and_comes_back(begin):
    before, node = inherited(), await begin()
    line = await sent(node)
    for number in range(3):
        assert (await statuses(line, put(later(number))), connections(node)) == ([204], (1, 1))
        await line.send(get(PATH))
        assert ((await line.answer()).body, connections(node)) == (later(number), (0, 1))
        await within(30, lambda: inherited() <= before)  # the worker's thread closes its copy a moment later
    assert (await statuses(line, USUAL), connections(node)) == ([409], (1, 1))
    await line.close()
    await within(30, lambda: connections(node) == (0, 0))


async def test_a_client_that_is_alone_is_served_here_until_others_come(begin, cluster):
    node = await begin(0)
    first = await sent(node)
    for number in range(3):
        assert await statuses(first, put(later(number))) == [204]
        await first.send(get(PATH))
        assert (await first.answer()).body == later(number)
    assert (await statuses(first, put(later(3))), connections(node)) == ([204], (0, 1))
    cluster.held = asyncio.Event()
    others = [await sent(node, BOBS) for _ in range(MANY)]
    await within(30, lambda: len(cluster.commands) == 4 + MANY)
    await first.send(put(later(4)))
    await within(30, lambda: len(cluster.commands) == 5 + MANY)
    assert connections(node) == (1, 1 + MANY)
    cluster.held.set()
    for line in (first, *others):
        assert (await line.answer()).status == 204
        await line.close()
    await within(30, lambda: connections(node) == (0, 0))


def offered_to(workers) -> list:
    """Grows by the server's connection with each request."""
    offered, offer = [], workers.offer

    def spy(connection, data: bytes) -> bool:
        offered.append(connection)
        return offer(connection, data)

    workers.offer = spy
    return offered


async def with_unread_answers(node) -> tuple[socket.socket, int]:
    """A client that reads nothing, and the number of its requests. The kernel takes no more answers."""
    offered, sock, loop = offered_to(node.workers), socket.socket(), asyncio.get_running_loop()
    sock.setblocking(False)
    await loop.sock_connect(sock, node.address)
    while not offered or not offered[0].transport.get_write_buffer_size():
        count = len(offered) + 1
        await loop.sock_sendall(sock, get(DOCUMENT_PATH))
        await within(30, lambda count=count: len(offered) == count and offered[0]._idle())
        offered[0].transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1)
    return sock, len(offered)


async def test_answers_that_are_not_read_yet_are_not_cut_off(begin, cluster):
    sock, asked = await with_unread_answers(await begin())
    await asyncio.get_running_loop().sock_sendall(sock, USUAL)
    await within(30, lambda: bool(cluster.commands))
    line = Line(*await asyncio.open_connection(sock=sock))
    assert [(await line.answer()).status for _ in range(asked + 1)] == [200] * asked + [204]
    await line.close()


async def test_a_client_that_reads_no_answers_is_disconnected(begin):
    node = await begin(0, send_ms=50)
    sock, _ = await with_unread_answers(node)
    with sock:
        for count in range(1, 1_000):
            with suppress(ConnectionError):
                await asyncio.get_running_loop().sock_sendall(sock, USUAL)
            while node.server.connections and sum(node.relay.puts.outcomes.values()) < count:  # noqa: ASYNC110
                await asyncio.sleep(0)
        assert not node.server.connections


@alone_or_not
async def test_requests_that_come_in_pieces_or_together_are_all_answered(begin, others):
    line = await sent(await begin(others))
    assert await statuses(line, USUAL) == [204]
    request = put(later(1))
    for piece in (request[:30], request[30:-9]):
        await line.send(piece)
        await asyncio.sleep(0.01)  # so that it is read by itself
    assert await statuses(line, request[-9:]) == [204]
    assert await statuses(line, *(put(later(number)) for number in range(2, 9))) == [204] * 7
    await line.send(put(b"").replace(b"Content-Length: 0", b"Transfer-Encoding: chunked"))
    assert await statuses(line, b"%x\r\n%b\r\n0\r\n\r\n" % (len(PAYLOAD), PAYLOAD)) == [409]


async def test_many_connections_with_the_longest_requests_are_served_together(begin, cluster):
    node = await begin()
    payload = packet("@ TXT " + " ".join(["a" * 250] * 3)).payload
    room = 4_000 - len(put(payload, PATH, "X-Forwarded-For: \r\n"))
    lines = [await sent(node) for _ in range(150)]
    for count in (150, 300, 450):
        cluster.packets.clear()
        cluster.held = asyncio.Event()
        for line in lines:
            await line.send(put(payload, PATH, f"X-Forwarded-For: {'1' * room}\r\n"))
        await within(30, lambda count=count: len(cluster.commands) == count)
        cluster.held.set()
        assert {(await line.answer()).status for line in lines} == {204}
    assert node.relay.puts.outcomes["stored"] == 450
    assert connections(node)[0] > 75  # who finds the worker's queue full stays until its next request


@alone_or_not
async def test_a_client_that_sends_no_more_gets_its_answers(begin, cluster, others):
    node = await begin(others, connections=1)
    cluster.held = asyncio.Event()
    line = await sent(node, USUAL)
    await within(30, lambda: bool(cluster.commands))
    await line.send(put(later(1)))
    line.writer.write_eof()
    cluster.held.set()
    assert [(await line.answer()).status for _ in range(2)] == [204, 204]
    assert await asyncio.wait_for(line.ended(), 20)  # an idle connection stays longer
    await admitted(node)


@alone_or_not
async def test_a_client_that_has_gone_before_it_is_accepted_harms_no_other(begin, others):
    node = await begin(others, connections=2)
    with socket.create_connection(node.address) as gone:
        gone.sendall(USUAL)
        gone.setsockopt(*NO_ORDERLY_END)
    assert await statuses(await sent(node), put(later(1))) == [204]
    await admitted(node)


@pytest.mark.parametrize("last", [get(PATH), BOBS], ids=["when it comes back", "before its answer"])
async def test_a_client_that_has_gone_is_not_counted_any_more(begin, cluster, monkeypatch, last):
    from_afar(monkeypatch)
    line = await sent(node := await begin(connections=1, connections_per_client=1))
    assert await statuses(line, USUAL) == [204]
    cluster.held = asyncio.Event()
    line.writer.get_extra_info("socket").setsockopt(*NO_ORDERLY_END)
    await line.send(last)
    await within(30, lambda: len(cluster.commands) == 1 + (last == BOBS))
    await line.close()
    cluster.held.set()
    await admitted(node)


@alone_or_not
async def test_a_failure_before_a_packet_is_replicated_is_answered(begin, monkeypatch, others):
    def fail(*_):
        raise failure

    node = await begin(others)
    line = await sent(node)
    for failure, part, name, status in (  # noqa: B007
        (StorageError("the disk is gone"), node.packets, "get_all", 503),
        (RuntimeError("a bug"), node.relay, "_judge", 500),
    ):
        with monkeypatch.context() as patch:
            patch.setattr(part, name, fail)
            assert await asyncio.wait_for(statuses(line, USUAL), 30) == [status]
    assert await statuses(line, USUAL) == [204]


@alone_or_not
async def test_workers_that_end_answer_what_has_arrived(begin, cluster, others):
    node = await begin(others)
    cluster.held = asyncio.Event()
    lines = [await sent(node, USUAL) for _ in range(2)]
    await within(30, lambda: len(cluster.commands) == 2)
    asyncio.get_running_loop().call_later(0.01, cluster.held.set)
    closing = asyncio.ensure_future(node.workers.close())
    assert [(await line.answer()).status for line in lines] == [204, 204]
    assert await lines[0].ended()
    await closing
    assert not node.workers.ready
    assert await statuses(await sent(node), USUAL) == [204]  # the node's own process serves


async def test_a_request_that_is_not_answered_in_time_ends_with_the_node(begin, cluster, monkeypatch):
    node = await begin(0)
    cluster.held = asyncio.Event()
    line = await sent(node, USUAL)
    await within(30, lambda: bool(cluster.commands))
    monkeypatch.setattr("aspen.limits.SHUTDOWN_MS", 200)
    await node.workers.close()
    assert await asyncio.wait_for(line.ended(), 20)


async def test_an_idle_connection_of_a_client_that_is_alone_ends(begin):
    node = await begin(0, keepalive_ms=200, send_ms=100, connections=1)
    line = await sent(node)
    assert (await statuses(line, USUAL), await line.ended()) == ([204], True)
    await admitted(node)


async def use_in_any_way(node, number: int, chance: random.Random) -> None:
    """Send requests of all kinds on eight connections, and check that each is answered once and in order."""
    identity, newest = somebody(number), 0
    path = f"/pkarr/{identity.z32}"

    def request(kind: str) -> tuple[bytes, int, bytes | None]:
        """With the status and body of its answer. Errors have any body."""
        nonlocal newest
        newest += kind == "new"
        payload = packet(later_us=0 if kind == "older" else newest, by=identity).payload
        return {
            "new": (put(payload, path), 204, b""),
            "older": (put(payload, path), 409, None),
            "invalid": (put(payload[:-1], path), 400, None),
            "get": (get(path), 200, payload),
        }[kind]

    async def read() -> None:
        while unanswered:
            (_, status, body), answer = unanswered.pop(0), await line.answer()
            assert (answer.status, None if body is None else answer.body) == (status, body)

    for end in chance.choices(["leave", "half-close", "read"], k=8):
        unanswered = [request("new")]
        line = await sent(node, unanswered[0][0])
        for count in chance.choices([1, 1, 1, 2, 5], k=chance.randrange(6)):
            together = [*map(request, chance.choices(["new"] * 3 + ["older", "invalid", "get"], k=count))]
            data = b"".join(each[0] for each in together)
            cut = chance.choice([0, 0, chance.randrange(len(data))])
            for piece in (data[:cut], data[cut:]):
                await line.send(piece)
                await asyncio.sleep(0)
            unanswered += together
            if chance.random() < 0.7:
                await read()
        if end == "half-close":
            line.writer.write_eof()
        if end != "leave":
            await read()
        assert end != "half-close" or await line.ended()
        await line.close()


@pytest.mark.parametrize("seed", range(3))
async def test_each_request_is_answered_once_and_in_order(begin, cluster, monkeypatch, seed):
    from_afar(monkeypatch)
    node = await begin(0, connections_per_client=48)
    chance, propose, offered = random.Random(seed), cluster.propose, offered_to(node.workers)

    async def propose_later(command):
        await asyncio.sleep(chance.choice([0, 0.001, 0.003]))
        return await propose(command)

    cluster.propose = propose_later
    async with asyncio.timeout(60):
        await asyncio.gather(*(use_in_any_way(node, number, chance) for number in range(6)))
    await within(30, lambda: connections(node) == (0, 0) and not offered[0].service.in_flight)
    assert not offered[0].service._clients, "a client that has left takes no memory"
    for _ in range(48):  # none of the others counts for the client any more
        await admitted(node)
    assert ((await (await sent(node)).answer()).status, offered[0].service.refused) == (503, 1)


def test_a_usual_request_is_recognised_with_the_clients_of_proxies_in_the_order_of_the_headers():
    usual = "User-Agent: a/1 (b; c)\r\nAccept: */*\r\nAccept-Encoding: gzip, br\r\nCookie: a=b\r\n"
    usual += "Authorization: Bearer t\r\ncontent-type: application/octet-stream\r\nCONNECTION: Keep-Alive\r\n"
    proxied = "X-Forwarded-For: 192.0.2.1, 192.0.2.2\r\nVia: 1.1 proxy\r\nx-forwarded-for: 192.0.2.3\r\n"
    named = (("x-forwarded-for", "192.0.2.1, 192.0.2.2"), ("x-forwarded-for", "192.0.2.3"))
    for path in (PATH, f"/{ALICE.z32}"):
        for fields, hops in (("", ()), (usual, ()), (proxied, named)):
            assert read_put(put(PAYLOAD, path, fields)) == (path.encode(), ALICE.z32.encode(), PAYLOAD, hops)


def test_any_other_request_is_for_the_http_server():
    line = [(b"PUT", b"GET"), (b"/1.1", b"/1.0"), (b"/1.1", b"/1.1 "), (b" HTTP", b"?a=b HTTP")]
    head = [(b"Host: relay.test\r\n", b""), (b"Host:", b"Host :"), (b"th: ", b"th: +"), (b"\r\nH", b"\nH")]
    framing = ["Host: other.test", "Content-Length: 1", "Transfer-Encoding: chunked", "Expect: 100-continue"]
    wishes = ["Connection: close", "Connection: upgrade", "Content-Encoding: gzip", "X-Request-Id: mine"]
    conditions = ["If-Match: *", "If-Unmodified-Since: Tue, 14 Nov 2023 22:13:20 GMT"]
    bad = ["Accept: \0", " folded", "no colon", "Accept: " + "a" * 4_096, "\r\n".join(["Via: a"] * 101)]
    for request in (
        *(b"", b"PUT /", USUAL[:-1], USUAL + b"P"),
        *(USUAL.replace(*change) for change in line + head),
        *(put(PAYLOAD, PATH, field + "\r\n") for field in framing + wishes + conditions + bad),
    ):
        assert read_put(request) is None, request
