"""Verifies published packets, either inline or, under load, in a subprocess.

Checking the signature takes almost half of the time of a PUT. A thread would help little, because it would
have to reacquire the GIL after every signature.

The subprocess's standard input is a socket. It reads keys and payloads from that socket, and writes back one
byte per packet, the *verdict*, which indicates whether the packet is valid.

The subprocess is only an optimization. If it rejects a packet, the packet is verified again inline to get the
error message. If the subprocess exits or hangs, all pending packets are verified inline.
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

_FRAME_HEADER: Final = struct.Struct(f"{KEY_BYTES}sH?")
"""The header of a frame: the public key, the payload's length, and whether the frame ends its batch."""
_READY: Final = b"\1"

Unverified = tuple[bytes, bytes]
"""A public key and a payload."""
Callback = Callable[[Sequence[SignedPacket | Exception]], None]


class Verifier:
    def __init__(self, *, may_start_process: bool) -> None:
        self._may_start = may_start_process
        self._channel: _Channel | None = None
        """The channel to the subprocess, or None if it isn't running."""
        self._tasks = Tasks()

    def verify(self, batch: Sequence[Unverified], callback: Callback) -> None:
        """Verify a batch, and call `callback` with the packet or the error for each item."""
        if len(batch) >= limits.PKARR_VERIFIER_MIN_BATCH and self._may_start:
            self._may_start = False
            self._tasks.start(self._supervise(), "verifier")
        channel = self._channel
        # For a single signature, the round trip to the subprocess takes longer than verifying it here.
        if channel is None or not channel.is_ready or (len(batch) == 1 and not channel.pending):
            callback([_verify(key, payload) for key, payload in batch])
        else:
            channel.send(batch, callback)

    async def close(self) -> None:
        self._may_start = False
        await self._tasks.stop()

    async def _supervise(self) -> None:
        try:
            exit_status = await self._run()
            log.warning("put_worker_ended", status=exit_status)
        except OSError as error:
            log.error("put_worker_cannot_start", error=str(error))
        await asyncio.sleep(limits.PKARR_VERIFIER_BACKOFF_MS / 1_000)
        self._may_start = True

    async def _run(self) -> int:
        """Run the subprocess until it fails, and return its exit status."""
        parent_socket, child_socket = socket.socketpair()
        channel = _Channel()
        # Unlike the event loop's transports, this one releases the GIL while it writes. A write often makes
        # the kernel switch to the subprocess, and holding the GIL during that time would block the thread
        # that writes the Raft log.
        transport = TcpTransport(Poller(), parent_socket, None, channel)
        transport.start()
        process = None
        try:
            with child_socket:
                # -P keeps the working directory out of the import path.
                command = (sys.executable, "-P", "-m", __name__)
                # Keep stdout off the socket, or anything that a library prints would be read as verdicts.
                process = await asyncio.create_subprocess_exec(
                    *command, stdin=child_socket.fileno(), stdout=asyncio.subprocess.DEVNULL
                )
            self._channel = channel
            await channel.wait_until_failed()
        finally:
            self._channel = None
            transport.abort()
            for batch, callback in channel.take_pending():
                self.verify(batch, callback)
            if process is not None:
                with suppress(ProcessLookupError):
                    process.kill()
                await process.wait()
        return process.returncode or 0


class _Channel(asyncio.Protocol):
    """The connection to the subprocess, which sends one byte when it is ready and then one per verdict."""

    _transport: asyncio.Transport

    def __init__(self) -> None:
        self.is_ready = False
        self.pending: deque[tuple[Sequence[Unverified], Callback]] = deque()
        self._verdicts = bytearray()
        self._waiting_since_s = 0.0
        self._closed = asyncio.Event()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def connection_lost(self, exc: Exception | None) -> None:
        self._closed.set()

    def send(self, batch: Sequence[Unverified], callback: Callback) -> None:
        if not self.pending:
            self._waiting_since_s = time.monotonic()
        self.pending.append((batch, callback))
        last = len(batch) - 1
        frames = [
            _FRAME_HEADER.pack(key, len(body), index == last) + body
            for index, (key, body) in enumerate(batch)
        ]
        self._transport.write(b"".join(frames))

    def data_received(self, data: bytes) -> None:
        if not self.is_ready:
            self.is_ready = True
            log.info("put_workers_ready", workers=1)
            return
        self._waiting_since_s = time.monotonic()
        self._verdicts += data
        while self.pending:
            batch, callback = self.pending[0]
            if len(self._verdicts) < len(batch):
                break
            self.pending.popleft()
            pairs = zip(batch, self._verdicts[: len(batch)], strict=True)
            del self._verdicts[: len(batch)]
            packets: list[SignedPacket | Exception] = []
            for (key, payload), is_valid in pairs:
                packets.append(SignedPacket.verified(key, payload) if is_valid else _verify(key, payload))
            callback(packets)

    def take_pending(self) -> list[tuple[Sequence[Unverified], Callback]]:
        batches = list(self.pending)
        self.pending.clear()
        return batches

    async def wait_until_failed(self) -> None:
        """Wait until the subprocess exits, or a batch has been pending for `PKARR_VERIFIER_TIMEOUT_MS`."""
        while not self._closed.is_set():
            waited_s = time.monotonic() - self._waiting_since_s if self.pending else 0.0
            remaining_s = limits.PKARR_VERIFIER_TIMEOUT_MS / 1_000 - waited_s
            if remaining_s <= 0:
                return
            with suppress(TimeoutError):
                await asyncio.wait_for(self._closed.wait(), remaining_s)


def _verify(public_key: bytes, payload_untrusted: bytes) -> SignedPacket | Exception:
    try:
        packet = SignedPacket(public_key, payload_untrusted)
        check_answers(packet.message, packet.record_types)
    except Exception as error:  # Even a bug should fail only this one request.
        return error
    return packet


def main() -> None:
    """Run the subprocess, which exits when its input is closed."""
    # These signals may be sent to the whole process group, while the node still has requests to finish.
    for signal_number in signal.SIGTERM, signal.SIGINT:
        signal.signal(signal_number, signal.SIG_IGN)
    with suppress(ConnectionError), open(sys.stdin.fileno(), "wb", closefd=False) as verdicts:
        _serve(sys.stdin.buffer, verdicts)


def _serve(source: BinaryIO, verdicts: BinaryIO) -> None:
    verdicts.write(_READY)
    verdicts.flush()
    batch_verdicts = bytearray()
    while len(header := source.read(_FRAME_HEADER.size)) == _FRAME_HEADER.size:
        key, size, is_last = _FRAME_HEADER.unpack(header)
        batch_verdicts.append(isinstance(_verify(key, source.read(size)), SignedPacket))
        if is_last:
            verdicts.write(batch_verdicts)
            verdicts.flush()
            batch_verdicts.clear()


if __name__ == "__main__":
    main()
