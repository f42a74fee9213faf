"""Verifies the packets that clients publish, those of one turn of the event loop together in a thread.

The signature takes nearly all of the time, and libsodium checks it without the interpreter's lock. So the
event loop reads and answers other requests meanwhile.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from aspen.pkarr.core.packet import SignedPacket
from aspen.pkarr.core.records import check_answers


class _Waiting(NamedTuple):
    public_key: bytes
    payload_untrusted: bytes
    packet: asyncio.Future[SignedPacket]


class Verifier:
    """Each request waits for one packet, so the bound of requests is that of packets."""

    def __init__(self) -> None:
        self._waiting: list[_Waiting] = []
        # Not the loop's own threads: they may all be waiting for a disk or a name server.
        self._thread = ThreadPoolExecutor(1, "aspen-verifier")

    def verify(self, public_key: bytes, payload_untrusted: bytes) -> asyncio.Future[SignedPacket]:
        """Check size, signature, DNS message and records. The future raises `PacketError`."""
        loop = asyncio.get_running_loop()
        if not self._waiting:
            loop.call_soon(self._begin, loop)
        packet = loop.create_future()
        self._waiting.append(_Waiting(public_key, payload_untrusted, packet))
        return packet

    def _begin(self, loop: asyncio.AbstractEventLoop) -> None:
        batch, self._waiting = self._waiting, []
        if len(batch) == 1:  # the way to the thread and back takes longer than one signature
            _pass_on(batch, _verified(batch))
        else:
            self._thread.submit(lambda: loop.call_soon_threadsafe(_pass_on, batch, _verified(batch)))

    def close(self) -> None:
        self._thread.shutdown()


def _verified(batch: Sequence[_Waiting]) -> list[SignedPacket | Exception]:
    results: list[SignedPacket | Exception] = []
    for public_key, payload_untrusted, _ in batch:
        try:
            packet = SignedPacket(public_key, payload_untrusted)
            check_answers(packet.message, packet.record_types)
        except Exception as error:  # even a bug concerns one request only
            results.append(error)
        else:
            results.append(packet)
    return results


def _pass_on(batch: Sequence[_Waiting], results: Sequence[SignedPacket | Exception]) -> None:
    for (_, _, packet), result in zip(batch, results, strict=True):
        if packet.cancelled():
            continue
        if isinstance(result, Exception):
            packet.set_exception(result)
        else:
            packet.set_result(result)
