"""Verifies the packets that clients publish: under load in a process of its own, otherwise in place.

The signature takes nearly half of a PUT's time. A thread would gain little, because it needs the
interpreter's lock after each one. The process gets keys and payloads on its standard input, and answers one
byte for each. It only saves time: what it refuses, and all that it has when it fails, is verified in place.
"""

from __future__ import annotations

import asyncio
import signal
import struct
import sys
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

import structlog

from aspen import limits
from aspen.pkarr.core.packet import KEY_BYTES, SignedPacket
from aspen.pkarr.core.records import check_answers
from aspen.tasks import Tasks

log = structlog.get_logger("aspen.pkarr")

_HEAD: Final = struct.Struct(f"{KEY_BYTES}sH?")
"""The key, the length of the payload, and whether it is the last of its batch."""

Unverified = tuple[bytes, bytes]
"""A public key and a payload."""
Then = Callable[[Sequence[SignedPacket | Exception]], None]


class Verifier:
    def __init__(self, *, may_start_process: bool) -> None:
        self._may_start = may_start_process
        self._input: asyncio.StreamWriter | None = None
        """That of the process, while it is ready."""
        self._sent: deque[tuple[Sequence[Unverified], Then]] = deque()
        self._has_sent = asyncio.Event()
        self._tasks = Tasks()

    def verify(self, batch: Sequence[Unverified], then: Then) -> None:
        """Check size, signature, DNS message and records. `then` gets the packet or the error of each."""
        if len(batch) >= limits.PKARR_VERIFIER_FROM and self._may_start:
            self._may_start = False
            self._tasks.start(self._keep_running(), "verifier")
        # The way to the process and back takes longer than one signature.
        if self._input is None or (len(batch) == 1 and not self._sent):
            then([_verified(*each) for each in batch])
            return
        last = len(batch) - 1
        frames = [_HEAD.pack(key, len(body), at == last) + body for at, (key, body) in enumerate(batch)]
        if not self._input.is_closing():  # uvloop would raise; `_run` finds that the process has ended
            self._input.write(b"".join(frames))
        self._sent.append((batch, then))
        self._has_sent.set()

    async def close(self) -> None:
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
        pipe = asyncio.subprocess.PIPE
        # With -P, it imports nothing from the working directory.
        command = (sys.executable, "-P", "-m", __name__)
        process = await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe)
        assert process.stdout is not None
        try:
            await process.stdout.readexactly(1)
            self._input = process.stdin
            log.info("put_workers_ready", workers=1)
            while await self._has_sent.wait():
                async with asyncio.timeout(limits.PKARR_VERIFIER_MS / 1_000):
                    verdicts = await process.stdout.readexactly(len(self._sent[0][0]))
                batch, then = self._sent.popleft()
                if not self._sent:
                    self._has_sent.clear()
                pairs = zip(batch, verdicts, strict=True)
                then([SignedPacket.verified(*each) if good else _verified(*each) for each, good in pairs])
        except (asyncio.IncompleteReadError, TimeoutError):
            pass
        finally:
            self._input = None
            self._has_sent.clear()
            while self._sent:
                self.verify(*self._sent.popleft())
            if process.returncode is None:
                process.kill()
            await process.communicate()
        return process.returncode or 0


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
    source, verdicts = sys.stdin.buffer, sys.stdout.buffer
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
