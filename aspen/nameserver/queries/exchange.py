"""The requests with which members ask each other for their queries.

Requests and replies are frames on the members' Raft connections, so they need no leader. A frame may be lost
or delivered twice. A lost one shows as a member that didn't answer, and a repeated one is ignored.

A watch is opened, polled and closed. The member discards it if the polls stop. Polling a watch that the
member doesn't have fails, so the reader learns of every gap, even after a quick restart.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack
from typing import Final, Literal
from weakref import WeakValueDictionary

import msgspec
import structlog

from aspen.base import limits
from aspen.base.files import DECODE_ERRORS
from aspen.base.internal_errors import log_internal_error
from aspen.base.replies import AwaitedReplies
from aspen.base.tasks import Tasks
from aspen.errors import InputError, Overloaded
from aspen.nameserver.queries.core.summary import Batch, Reader, Selection, Summary, WatchFilter, Window
from aspen.nameserver.queries.recorder import QueryRecorder
from aspen.nameserver.queries.slots import Slots
from aspen.nameserver.queries.watches import Watch

log = structlog.get_logger("aspen.queries")

# A node remembers this many requests, to recognize one that is delivered twice.
_QUERY_RECENT_REQUESTS: Final = 1_024


class Summarize(msgspec.Struct, frozen=True, tag="summarize"):
    window: Window
    selection: Selection
    reader: Reader


class OpenWatch(msgspec.Struct, frozen=True, tag="open"):
    watch_id: int
    filter: WatchFilter
    selection: Selection
    reader: Reader


class PollWatch(msgspec.Struct, frozen=True, tag="poll"):
    watch_id: int


class _CloseWatch(msgspec.Struct, frozen=True, tag="close"):
    watch_id: int


Question = Summarize | OpenWatch | PollWatch


class Absence(msgspec.Struct, frozen=True):
    """Why a member's queries are left out."""

    state: Literal["unreachable", "refused", "off", "no_dns"]
    reason: str
    is_bad_request: bool = False


class _Request(msgspec.Struct, frozen=True, tag="request"):
    request_id: int
    question: Question


class _Reply(msgspec.Struct, frozen=True, tag="reply"):
    request_id: int
    is_absence: bool
    answer: msgspec.Raw


_Message = _Request | _Reply | _CloseWatch
_DECODER: Final[msgspec.msgpack.Decoder[_Message]] = msgspec.msgpack.Decoder(_Message)
_NO_ANSWER: Final = Absence("unreachable", "it didn't answer")


class Responder:
    """Answers questions from this node's own statistics."""

    def __init__(self, recorder: QueryRecorder | None) -> None:
        """`recorder` is None on a node that doesn't serve DNS."""
        self._recorder = recorder
        self._summary_slots = Slots(limits.QUERY_RUNNING_SUMMARIES, "requests for statistics")
        self._watch_slots = Slots(limits.QUERY_WATCHES, "watches of queries")
        self._turns: WeakValueDictionary[Reader, asyncio.Lock] = WeakValueDictionary()
        self._watches: dict[int, tuple[Watch, ExitStack]] = {}
        self._expiries: dict[int, asyncio.TimerHandle] = {}

    async def answer(self, question: Question) -> Summary | Batch | Absence:
        recorder = self._recorder
        if recorder is None:
            return Absence("no_dns", "it doesn't serve DNS")
        if not recorder.is_enabled:
            return Absence("off", "dns_server.query_statistics is off")
        try:
            match question:
                case Summarize():
                    return await self._summarize(recorder, question)
                case OpenWatch():
                    self._open_watch(recorder, question)
                    return Batch()
                case PollWatch():
                    return await self._poll_watch(question.watch_id)
        except (InputError, Overloaded) as error:
            return Absence("refused", str(error), is_bad_request=isinstance(error, InputError))

    async def _summarize(self, recorder: QueryRecorder, question: Summarize) -> Summary:
        with self._summary_slots.hold(question.reader):
            # The recorder builds one summary at a time. Each reader gets only one place in its queue, so
            # that a reader's backlog doesn't make the requests of others time out.
            async with self._turns.setdefault(question.reader, asyncio.Lock()):
                return await recorder.summary(question.window, question.selection, limits.QUERY_SUMMARY_ROWS)

    def _open_watch(self, recorder: QueryRecorder, question: OpenWatch) -> None:
        self.close_watch(question.watch_id)
        with ExitStack() as stack:
            stack.enter_context(self._watch_slots.hold(question.reader))
            watch = stack.enter_context(recorder.watch(question.filter, question.selection))
            self._watches[question.watch_id] = (watch, stack.pop_all())
        self._expire_later(question.watch_id)

    async def _poll_watch(self, watch_id: int) -> Batch | Absence:
        if watch_id not in self._watches:
            return Absence("unreachable", "its watch was interrupted")
        watch, _ = self._watches[watch_id]
        self._expiries[watch_id].cancel()
        self._expire_later(watch_id)
        try:
            async with asyncio.timeout(limits.QUERY_POLL_WAIT_MS / 1_000):
                return await watch.next_batch()
        except TimeoutError:
            return Batch()

    def _expire_later(self, watch_id: int) -> None:
        delay_s = limits.QUERY_WATCH_EXPIRY_MS / 1_000
        self._expiries[watch_id] = asyncio.get_running_loop().call_later(delay_s, self.close_watch, watch_id)

    def close_watch(self, watch_id: int) -> None:
        if watch_id in self._watches:
            self._expiries.pop(watch_id).cancel()
            _, stack = self._watches.pop(watch_id)
            stack.close()

    def close(self) -> None:
        for watch_id in list(self._watches):
            self.close_watch(watch_id)


class Exchange:
    """Asks any member, including this one, and answers the others."""

    def __init__(self, node_id: int, responder: Responder, send: Callable[[int, bytes], bool]) -> None:
        """`send` queues a frame for another member, and returns False if that is known to be unreachable."""
        self._node_id = node_id
        self._responder = responder
        self._send_frame = send
        self._tasks = Tasks()
        self._replies: AwaitedReplies[_Reply] = AwaitedReplies()
        self._recent_requests: deque[int] = deque(maxlen=_QUERY_RECENT_REQUESTS)

    async def ask[T: (Summary, Batch)](self, node_id: int, question: Question, kind: type[T]) -> T | Absence:
        reply = await self._replies.ask(
            node_id,
            lambda request_id: self._send(node_id, _Request(request_id, question)),
            limits.QUERY_MEMBER_TIMEOUT_MS,
        )
        if reply is None:
            return _NO_ANSWER
        try:
            if reply.is_absence:
                return msgspec.msgpack.decode(reply.answer, type=Absence)
            return msgspec.msgpack.decode(reply.answer, type=kind)
        except DECODE_ERRORS:
            return Absence("unreachable", "its answer was malformed")

    def close_watch(self, node_id: int, watch_id: int) -> None:
        self._send(node_id, _CloseWatch(watch_id))

    def _send(self, node_id: int, message: _Message) -> bool:
        frame = msgspec.msgpack.encode(message)
        if node_id != self._node_id:
            return self._send_frame(node_id, frame)
        self.receive(node_id, frame)
        return True

    def receive(self, node_id: int, frame_untrusted: bytes) -> None:
        try:
            message = _DECODER.decode(frame_untrusted)
        except DECODE_ERRORS as error:
            log.debug("query_frame_malformed", node_id=node_id, reason=str(error))
            return
        match message:
            case _Request() if message.request_id not in self._recent_requests:
                self._recent_requests.append(message.request_id)
                self._tasks.start(self._reply(node_id, message))
            case _Reply():
                self._replies.deliver(node_id, message.request_id, message)
            case _CloseWatch():
                # The task that opens this watch may not have run yet.
                asyncio.get_running_loop().call_soon(self._responder.close_watch, message.watch_id)

    async def _reply(self, node_id: int, request: _Request) -> None:
        try:
            answer = await self._responder.answer(request.question)
        except Exception:
            log_internal_error(log, "query_request_failed", node_id=node_id)
            answer = Absence("refused", "it had an internal error")
        encoded = msgspec.Raw(msgspec.msgpack.encode(answer))
        self._send(node_id, _Reply(request.request_id, isinstance(answer, Absence), encoded))

    async def close(self) -> None:
        await self._tasks.stop()
        self._responder.close()
