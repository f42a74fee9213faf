"""Verifies the packets that clients publish: under load in a process of its own, otherwise in place.

The signature takes nearly half of a PUT's time. A thread would gain little, because it needs the
interpreter's lock after each one. The process gets keys and payloads on its standard input, and answers one
byte for each on the same socket. It only saves time: what it refuses, and all that it has when it fails, is
verified in place.
"""

from __future__ import annotations

import asyncio
import signal
import socket
import struct
import sys
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import BinaryIO, Final, cast

import structlog

from aspen import limits
from aspen.base.tasks import Tasks
from aspen.pkarr.core.packet import KEY_BYTES, SignedPacket
from aspen.pkarr.core.records import check_answers
from aspen.tcp.poller import Poller
from aspen.tcp.transport import TcpTransport

log = structlog.get_logger("aspen.pkarr")

_HEAD: Final = struct.Struct(f"{KEY_BYTES}sH?")
"""The key, the length of the payload, and whether it is the last of its batch."""

Unverified = tuple[bytes, bytes]
"""A public key and a payload."""
Then = Callable[[Sequence[SignedPacket | Exception]], None]


class Verifier:
    def __init__(self, *, may_start_process: bool) -> None:
        self._may_start = may_start_process
        self._channel: _Channel | None = None
        """The channel to the process, while that runs."""
        self._tasks = Tasks()

    def verify(self, batch: Sequence[Unverified], then: Then) -> None:
        """Check size, signature, DNS message and records. `then` gets the packet or the error of each."""
        if len(batch) >= limits.PKARR_VERIFIER_FROM and self._may_start:
            self._may_start = False
            self._tasks.start(self._keep_running(), "verifier")
        channel = self._channel
        # The way to the process and back takes longer than one signature.
        if channel is None or not channel.is_ready or (len(batch) == 1 and not channel.pending):
            then([_verified(*each) for each in batch])
        else:
            channel.send(batch, then)

    async def close(self) -> None:
        self._may_start = False
        await self._tasks.stop()

    async def _keep_running(self) -> None:
        try:
            log.warning("put_worker_ended", status=await self._run())
        except OSError as error:
            log.error("put_worker_cannot_start", error=str(error))
        await asyncio.sleep(limits.PKARR_VERIFIER_PAUSE_MS / 1_000)
        self._may_start = True

    async def _run(self) -> int:
        """Returns the exit status of the process."""
        ours, theirs = socket.socketpair()
        channel = _Channel()
        # Unlike the event loop's transports, this one releases the interpreter lock while it writes. The
        # kernel often runs the woken process in our place, and the writer thread would wait meanwhile.
        transport = TcpTransport(Poller(), ours, None, channel)
        transport.start()
        process = None
        try:
            with theirs:
                # With -P, it imports nothing from the working directory.
                command = (sys.executable, "-P", "-m", __name__)
                # Its output must not be the socket: what a library prints would pass for verdicts.
                process = await asyncio.create_subprocess_exec(
                    *command, stdin=theirs.fileno(), stdout=asyncio.subprocess.DEVNULL
                )
            self._channel = channel
            await channel.wait_until_failed()
        finally:
            self._channel = None
            transport.abort()
            for batch, then in channel.take_pending():
                self.verify(batch, then)
            if process is not None:
                with suppress(ProcessLookupError):
                    process.kill()
                await process.wait()
        return process.returncode or 0


class _Channel(asyncio.Protocol):
    """The socket to the verifying process, which sends one byte when it is ready, and then its verdicts."""

    _transport: asyncio.Transport

    def __init__(self) -> None:
        self.is_ready = False
        self.pending: deque[tuple[Sequence[Unverified], Then]] = deque()
        self._verdicts = bytearray()
        self._waiting_since_s = 0.0
        self._closed = asyncio.Event()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self._closed.set()

    def send(self, batch: Sequence[Unverified], then: Then) -> None:
        if not self.pending:
            self._waiting_since_s = time.monotonic()
        self.pending.append((batch, then))
        last = len(batch) - 1
        frames = [_HEAD.pack(key, len(body), at == last) + body for at, (key, body) in enumerate(batch)]
        self._transport.write(b"".join(frames))

    def data_received(self, data: bytes) -> None:
        if not self.is_ready:
            self.is_ready = True
            log.info("put_workers_ready", workers=1)
            return
        self._waiting_since_s = time.monotonic()
        self._verdicts += data
        while self.pending and len(self._verdicts) >= len(self.pending[0][0]):
            batch, then = self.pending.popleft()
            pairs = zip(batch, self._verdicts[: len(batch)], strict=True)
            del self._verdicts[: len(batch)]
            then([SignedPacket.verified(*each) if good else _verified(*each) for each, good in pairs])

    def take_pending(self) -> list[tuple[Sequence[Unverified], Then]]:
        batches = list(self.pending)
        self.pending.clear()
        return batches

    async def wait_until_failed(self) -> None:
        """Return when the process has ended, or has let a batch wait for `PKARR_VERIFIER_MS`."""
        while not self._closed.is_set():
            waited_s = time.monotonic() - self._waiting_since_s if self.pending else 0.0
            left_s = limits.PKARR_VERIFIER_MS / 1_000 - waited_s
            if left_s <= 0:
                return
            with suppress(TimeoutError):
                await asyncio.wait_for(self._closed.wait(), left_s)


def _verified(public_key: bytes, payload_untrusted: bytes) -> SignedPacket | Exception:
    try:
        packet = SignedPacket(public_key, payload_untrusted)
        check_answers(packet.message, packet.record_types)
    except Exception as error:  # even a bug concerns one request only
        return error
    return packet


def main() -> None:
    """The process. It ends with its input."""
    for number in signal.SIGTERM, signal.SIGINT:  # they go to all processes, and the node still answers
        signal.signal(number, signal.SIG_IGN)
    with suppress(ConnectionError), open(sys.stdin.fileno(), "wb", closefd=False) as verdicts:
        _serve(sys.stdin.buffer, verdicts)


def _serve(source: BinaryIO, verdicts: BinaryIO) -> None:
    verdicts.write(b"\1")
    verdicts.flush()
    batch = bytearray()
    while len(head := source.read(_HEAD.size)) == _HEAD.size:
        key, size, is_last = _HEAD.unpack(head)
        batch.append(isinstance(_verified(key, source.read(size)), SignedPacket))
        if is_last:
            verdicts.write(batch)
            verdicts.flush()
            batch.clear()


if __name__ == "__main__":
    main()
