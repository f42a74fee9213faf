"""Limits the concurrent outgoing transfers, each of which holds a read transaction.

A secondary on a slow link keeps its slots for a long time. So that it can't lock the others out, there are
spare slots for clients that have no transfer running.
"""

from __future__ import annotations

import asyncio

from aspen.base import limits


class TransferSlots:
    def __init__(self) -> None:
        self._holders: list[str] = []
        """The client of each running transfer."""
        self._waiters: dict[asyncio.Event, str] = {}

    async def acquire(self, client: str) -> None:
        """Wait for a slot, which the caller must `release`."""
        if self._try_acquire(
            client
        ):  # This overtakes nobody, because waiters get a slot as soon as they can.
            return
        granted = asyncio.Event()
        self._waiters[granted] = client
        try:
            await granted.wait()
        except asyncio.CancelledError:
            if granted.is_set():
                self.release(client)
            else:
                del self._waiters[granted]
            raise

    def release(self, client: str) -> None:
        self._holders.remove(client)
        for granted, waiter in self._waiters.items():
            if self._try_acquire(waiter):
                del self._waiters[granted]
                granted.set()
                return

    def _try_acquire(self, client: str) -> bool:
        spare = 0 if client in self._holders else limits.DNS_SPARE_TRANSFERS
        if len(self._holders) >= limits.DNS_TRANSFERS + spare:
            return False
        self._holders.append(client)
        return True
