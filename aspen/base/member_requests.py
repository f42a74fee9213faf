"""Lets a member ask another, with frames on their Raft connection. It needs no leader.

A frame may be lost or delivered twice. A lost one shows as a member that didn't answer, and a repeated
request is ignored. Each feature has its own messages, whose bytes must stay the same across releases.
"""

from __future__ import annotations

import asyncio
import secrets
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Any, Final, Never, cast

import msgspec
import structlog

from aspen.base.files import DECODE_ERRORS
from aspen.base.internal_errors import log_internal_error
from aspen.base.tasks import Tasks

log = structlog.get_logger("aspen.node")

# A node remembers this many requests, to recognize one that is delivered twice.
_RECENT_REQUESTS: Final = 1_024

type Send = Callable[[int, bytes], bool]
"""Queues a frame for a node ID. It returns False if that member is known to be unreachable."""
type Receive = Callable[[int, bytes], None]
"""Is called with the sender's node ID and each frame."""
type Connect = Callable[[Receive], Send]


def new_id() -> int:
    return secrets.randbits(63)


class Request(msgspec.Struct, frozen=True, tag="request"):
    request_id: int
    """A value from `new_id`."""


class Reply(msgspec.Struct, frozen=True, tag="reply"):
    request_id: int


class MemberRequests[Q: Request, R: Reply, Notice = Never]:
    """One feature's requests, in both directions. A `Notice` is a message that gets no reply."""

    def __init__(
        self,
        connect: Connect,
        encoder: msgspec.msgpack.Encoder | msgspec.json.Encoder,
        decoder: msgspec.msgpack.Decoder[Any] | msgspec.json.Decoder[Any],
    ) -> None:
        """`decoder` reads the union of the feature's messages."""
        self._encoder = encoder
        self._decoder = decoder
        self._answer: Callable[[Q], Awaitable[R | None]] | None = None
        self._on_notice: Callable[[Notice], object] | None = None
        self._awaited: dict[tuple[int, int], asyncio.Future[R]] = {}
        """The replies that haven't arrived yet, by node ID and request ID."""
        self._recent_requests: deque[int] = deque(maxlen=_RECENT_REQUESTS)
        self._tasks = Tasks()
        self._send_frame = connect(self._receive)

    async def ask(self, node_id: int, request: Q, timeout_ms: int) -> R | None:
        """Return a member's reply, or None if there is none in time."""
        awaited: asyncio.Future[R] = asyncio.get_running_loop().create_future()
        self._awaited[node_id, request.request_id] = awaited
        try:
            if not self._send(node_id, request):
                return None
            async with asyncio.timeout(timeout_ms / 1_000):
                return await awaited
        except TimeoutError:
            return None
        finally:
            del self._awaited[node_id, request.request_id]

    def tell(self, node_id: int, notice: Notice) -> None:
        self._send(node_id, notice)

    def serve(
        self, answer: Callable[[Q], Awaitable[R | None]], on_notice: Callable[[Notice], object] | None = None
    ) -> None:
        """Handle the members' messages until `close`. If `answer` returns None, no reply is sent."""
        self._answer = answer
        self._on_notice = on_notice

    async def close(self) -> None:
        self._answer = self._on_notice = None
        await self._tasks.stop()

    def _send(self, node_id: int, message: Q | R | Notice) -> bool:
        return self._send_frame(node_id, self._encoder.encode(message))

    def _receive(self, node_id: int, frame_untrusted: bytes) -> None:
        try:
            message = self._decoder.decode(frame_untrusted)
        except DECODE_ERRORS as error:
            log.debug("member_frame_malformed", node_id=node_id, reason=str(error))
            return
        if isinstance(message, Reply):
            awaited = self._awaited.get((node_id, message.request_id))
            if awaited is not None and not awaited.done():
                awaited.set_result(cast(R, message))
        elif isinstance(message, Request):
            if self._answer is not None and message.request_id not in self._recent_requests:
                self._recent_requests.append(message.request_id)
                self._tasks.start(self._reply(node_id, cast(Q, message), self._answer))
        elif self._on_notice is not None:
            # A notice must not overtake an earlier request, whose task may not have run yet.
            asyncio.get_running_loop().call_soon(self._on_notice, message)

    async def _reply(self, node_id: int, request: Q, answer: Callable[[Q], Awaitable[R | None]]) -> None:
        try:
            reply = await answer(request)
        except Exception:
            log_internal_error(log, "member_request_failed", node_id=node_id)
            return
        if reply is not None:
            self._send(node_id, reply)
