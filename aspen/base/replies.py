"""Matches replies to requests, for frames between members that may be lost or delivered twice."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable


def new_id() -> int:
    return secrets.randbits(63)


class AwaitedReplies[Reply]:
    def __init__(self) -> None:
        self._awaited: dict[tuple[int, int], asyncio.Future[Reply]] = {}
        """The replies that haven't arrived yet, by node ID and request ID."""

    async def ask(self, node_id: int, send: Callable[[int], bool], timeout_ms: int) -> Reply | None:
        """Return a member's reply, or None if there is none in time.

        `send` gets the ID for the request, and returns False if the member is known to be unreachable.
        """
        request_id = new_id()
        awaited: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()
        self._awaited[node_id, request_id] = awaited
        try:
            if not send(request_id):
                return None
            async with asyncio.timeout(timeout_ms / 1_000):
                return await awaited
        except TimeoutError:
            return None
        finally:
            del self._awaited[node_id, request_id]

    def deliver(self, node_id: int, request_id: int, reply: Reply) -> None:
        awaited = self._awaited.get((node_id, request_id))
        if awaited is not None and not awaited.done():
            awaited.set_result(reply)
