"""Measures the connection between two members on loopback, and compares it with plain TCP.

    python bench/net.py [--seconds 3] [--datagram-bytes 0]

- `net_round_trips`: round trips per second for 100-byte frames, one at a time.
- `net_pipelined_round_trips`: the same with 64 frames in flight, which resembles Raft under load.
- `net_throughput_mb`: megabytes per second for 1 KB frames, sent in batches of 64.

Each is measured twice: over QUIC only, and over the TCP connection that members open in addition to QUIC.
Plain TCP has no encryption or authentication, so it shows the cost of the event loop and the kernel alone.
"""

from __future__ import annotations

import argparse
import asyncio
import multiprocessing
import os
import sys
import time
from collections.abc import Callable
from multiprocessing.connection import Connection

import structlog
import uvloop

from aspen.identity import ClusterSecret, ClusterSecrets, Identity
from aspen.peers import endpoint
from aspen.peers.address_book import AddressBook
from aspen.peers.channel import Service
from aspen.peers.endpoint import ALPN_RAFT, Endpoint
from aspen.peers.handshake import Hello
from aspen.peers.streams import FrameReader, encode_frames

ALICE = Identity.from_seed(b"a" * 32)
BOB = Identity.from_seed(b"b" * 32)
SMALL = bytes(100)
LARGE = b"\x01" + bytes(1023)  # The first byte distinguishes the two kinds of frame.
Send = Callable[[list[bytes]], object]


class Node:
    """One end of a connection that uses Aspen's real network stack."""

    def __init__(self, identity: Identity, other: Identity, datagram_bytes: int | None, *, tcp: bool) -> None:
        self.other = other.endpoint_id
        self.on_frame: Callable[[bytes], None] = lambda frame: None
        self.book = AddressBook()
        incarnation = os.urandom(8)
        if datagram_bytes is not None:
            endpoint.NET_LOOPBACK_DATAGRAM_BYTES = datagram_bytes
        self.endpoint = Endpoint(
            identity=identity,
            cluster_secrets=ClusterSecrets(ClusterSecret("a cookie for the bench")),
            address_book=self.book,
            tcp_timeout_ms=1_000 if tcp else 0,
        )
        self.endpoint.serve(
            Service(
                alpn=ALPN_RAFT,
                hello=lambda: Hello(1, bytes(16), 1, incarnation),
                admit=lambda peer: None,
                on_frame=lambda peer, frame: self.on_frame(frame),
                uses_tcp=tcp,
            )
        )

    async def start(self) -> tuple[str, int]:
        address = await self.endpoint.start("127.0.0.1", 0)
        self.endpoint.accept_tcp()
        return address

    async def connect(self, address: tuple[str, int], *, tcp: bool) -> None:
        """Connect, and wait until frames use the transport that is being measured."""
        self.book.add(self.other, address, "manual")
        self.endpoint.channel(ALPN_RAFT).dial(self.other)
        while not any(each.dialled and each.uses_tcp == tcp for each in self.endpoint.connections()):  # noqa: ASYNC110
            await asyncio.sleep(0.01)

    def send(self, frames: list[bytes]) -> bool:
        return self.endpoint.channel(ALPN_RAFT).send(self.other, frames)


class Tcp(asyncio.Protocol):
    """One end of a plain TCP connection that carries the same frames."""

    def __init__(self) -> None:
        self.on_frame: Callable[[bytes], None] = lambda frame: None
        self.reader = FrameReader(1 << 24)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport

    def data_received(self, data: bytes) -> None:
        for frame in self.reader.feed(data):
            self.on_frame(frame)

    def send(self, frames: list[bytes]) -> bool:
        self.transport.write(encode_frames(frames))  # type: ignore[attr-defined]
        return True


def make_responder(send: Send) -> Callable[[bytes], None]:
    """Return a handler that echoes small frames and acknowledges every 64th large frame."""
    large = 0

    def on_frame(frame: bytes) -> None:
        nonlocal large
        if frame[0]:
            large += 1
            if large % 64 == 0:
                send([SMALL])
        else:
            send([frame])

    return on_frame


def run_server(pipe: Connection, datagram_bytes: int | None) -> None:
    async def main() -> None:
        addresses = []
        nodes = [Node(BOB, ALICE, datagram_bytes, tcp=tcp) for tcp in (False, True)]
        for node in nodes:
            node.on_frame = make_responder(node.send)
            addresses.append(await node.start())

        def make() -> Tcp:
            tcp = Tcp()
            tcp.on_frame = make_responder(tcp.send)
            return tcp

        server = await asyncio.get_running_loop().create_server(make, "127.0.0.1", 0)
        pipe.send((addresses, server.sockets[0].getsockname()))
        before = time.process_time()
        while not await asyncio.to_thread(pipe.poll, 0.1):
            pass
        pipe.send(time.process_time() - before)

    disable_logging()
    uvloop.run(main())


async def round_trips(side: Node | Tcp, seconds: float, in_flight: int) -> float:
    done = asyncio.get_running_loop().create_future()
    count = 0
    ends_at = time.perf_counter() + seconds

    def on_frame(frame: bytes) -> None:
        nonlocal count
        count += 1
        if time.perf_counter() < ends_at:
            side.send([frame])
        elif not done.done():
            done.set_result(None)

    side.on_frame = on_frame
    for _ in range(in_flight):
        side.send([SMALL])
    started = time.perf_counter()
    await done
    return count / (time.perf_counter() - started)


async def throughput(side: Node | Tcp, seconds: float) -> float:
    """Return megabytes per second, with up to eight unacknowledged batches of 64 frames in flight."""
    done = asyncio.get_running_loop().create_future()
    batches = 0
    ends_at = time.perf_counter() + seconds

    def on_frame(frame: bytes) -> None:
        nonlocal batches
        batches += 1
        if time.perf_counter() < ends_at:
            side.send([LARGE] * 64)
        elif not done.done():
            done.set_result(None)

    side.on_frame = on_frame
    started = time.perf_counter()
    for _ in range(8):
        side.send([LARGE] * 64)
    await done
    return batches * 64 * len(LARGE) / (time.perf_counter() - started) / 1e6


async def run_client(pipe: Connection, seconds: float, datagram_bytes: int | None) -> None:
    addresses, tcp_address = pipe.recv()
    quic, members = (Node(ALICE, BOB, datagram_bytes, tcp=tcp) for tcp in (False, True))
    for node, address in zip((quic, members), addresses, strict=True):
        await node.start()
        await node.connect(address, tcp=node is members)
        await round_trips(node, 0.3, 1)  # This makes the other end connect too.
    _, tcp = await asyncio.get_running_loop().create_connection(Tcp, *tcp_address)
    for name, measure in (
        ("net_round_trips", lambda side: round_trips(side, seconds, 1)),
        ("net_pipelined_round_trips", lambda side: round_trips(side, seconds, 64)),
        ("net_throughput_mb", lambda side: throughput(side, seconds)),
    ):
        by_quic, ours, theirs = [await measure(side) for side in (quic, members, tcp)]
        for label, figure in ((f"{name}_quic", by_quic), (name, ours)):
            ratio = figure / theirs
            print(f"bench: {label} aspen={figure:.0f} peer={theirs:.0f} (TCP) ratio={ratio:.2f}", flush=True)
    tcp.transport.close()
    await quic.endpoint.close()
    await members.endpoint.close()


def disable_logging() -> None:
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(50))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=3.0)
    parser.add_argument("--datagram-bytes", type=int, default=0, help="datagram size, or 0 for the default")
    options = parser.parse_args()
    disable_logging()
    spawn = multiprocessing.get_context("spawn")
    here, there = spawn.Pipe()
    datagram_bytes = options.datagram_bytes or None
    process = spawn.Process(target=run_server, args=(there, datagram_bytes), daemon=True)
    process.start()
    uvloop.run(run_client(here, options.seconds, datagram_bytes))
    here.send("done")
    here.recv()
    process.join(5)
    return 0


if __name__ == "__main__":
    sys.exit(main())
