"""What PUT workers are tested with: threads for processes, connections, clients from afar."""

import asyncio
import os
import socket
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from http_fakes import FakeCluster, Line, within

from aspen.http.server import service
from aspen.http.server.forwarded import parse_address
from aspen.http.server.listeners import HttpServer
from aspen.limits import PUTS_WITHOUT_WORKER
from aspen.pkarr.relay.put_worker import PutWorker, PutWorkerOptions
from aspen.pkarr.relay.put_workers import PutWorkers
from aspen.pkarr.relay.routes import Relay
from aspen.state.packets.commands import PacketPut
from aspen.tracing import Trace


async def taken_by_workers(
    cluster: FakeCluster, relay: Relay, server: HttpServer, *, others: int = PUTS_WITHOUT_WORKER
) -> PutWorkers:
    """Workers that take the server's PUTs. They run in threads, not in processes.

    `others`: how many more requests seem to be under way. With few, the node takes a PUT itself.
    """

    def replicate(commands: Sequence[PacketPut], _trace: Trace, done: Callable[[Any], None]) -> None:
        results = asyncio.gather(*map(cluster.propose, commands), return_exceptions=True)
        results.add_done_callback(lambda results: done(results.result()))

    def run(options: PutWorkerOptions) -> int:
        with socket.socket(fileno=os.dup(options.descriptor)) as node:
            PutWorker(node, options).run()
        return 0

    workers = PutWorkers(
        relay, replicate, lambda: True, server.tracing, 1, lambda options: asyncio.to_thread(run, options)
    )

    def offer(connection: Any, data: bytes) -> bool:
        connection.service.in_flight += others
        try:
            return workers.offer(connection, data)
        finally:
            connection.service.in_flight -= others

    server.offer = offer
    workers.start()
    await within(30, lambda: bool(workers.ready))
    return workers


def get(target: str, fields: str = "") -> bytes:
    return f"GET {target} HTTP/1.1\r\nHost: localhost\r\n{fields}\r\n".encode()


async def sent(server: HttpServer, data: bytes = b"") -> Line:
    """A new connection on which this was sent."""
    line = await Line.open(server.address)
    await line.send(data)
    return line


async def admitted(server: HttpServer) -> Line:
    """A new connection, as soon as the server has room for it."""
    async with asyncio.timeout(30):
        while True:
            line = await sent(server, get("/"))
            with suppress(ConnectionError, asyncio.IncompleteReadError):
                if (await line.answer()).status == 200:
                    return line
            await line.close()
            await asyncio.sleep(0.005)


def from_afar(monkeypatch: Any, address: str = "192.0.2.1") -> None:
    """Clients count as coming from there: those of this machine have no limit of their own."""
    monkeypatch.setattr(service, "parse_address", lambda _: parse_address(address))
