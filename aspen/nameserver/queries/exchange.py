"""The requests with which members ask each other for their queries.

A watch is opened, polled and closed. The member discards it if the polls stop. Polling a watch that the
member doesn't have fails, so the reader learns of every gap, even after a quick restart.
"""

from __future__ import annotations

import asyncio
from contextlib import ExitStack
from typing import Final, Literal
from weakref import WeakValueDictionary

import msgspec
import structlog
from msgspec import msgpack

from aspen.base import limits
from aspen.base.files import DECODE_ERRORS
from aspen.base.internal_errors import log_internal_error
from aspen.base.member_requests import Connect, MemberRequests, Reply, Request, new_id
from aspen.errors import InputError, Overloaded
from aspen.nameserver.queries.core.summary import Batch, Reader, Selection, Summary, WatchFilter, Window
from aspen.nameserver.queries.recorder import QueryRecorder
from aspen.nameserver.queries.slots import Slots
from aspen.nameserver.queries.watches import Watch

log = structlog.get_logger("aspen.queries")

# The maximum number of rows in each ranking that a node contributes to a summary.
QUERY_SUMMARY_ROWS: Final = 5_000

# A member holds the poll of a watch for this long if nothing matches.
QUERY_POLL_WAIT_MS: Final = 500

# A member discards a watch that hasn't been polled for this long.
QUERY_WATCH_EXPIRY_MS: Final = 10_000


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


class _Request(Request, frozen=True):
    question: Question


class _Reply(Reply, frozen=True):
    is_absence: bool
    answer: msgspec.Raw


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
                return await recorder.summary(question.window, question.selection, QUERY_SUMMARY_ROWS)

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
            async with asyncio.timeout(QUERY_POLL_WAIT_MS / 1_000):
                return await watch.next_batch()
        except TimeoutError:
            return Batch()

    def _expire_later(self, watch_id: int) -> None:
        delay_s = QUERY_WATCH_EXPIRY_MS / 1_000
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

    def __init__(self, responder: Responder, connect: Connect) -> None:
        self._responder = responder
        self._requests: MemberRequests[_Request, _Reply, _CloseWatch] = MemberRequests(
            connect, msgpack.Encoder(), msgpack.Decoder(_Request | _Reply | _CloseWatch)
        )

    def serve(self) -> None:
        self._requests.serve(self._answer, lambda notice: self._responder.close_watch(notice.watch_id))

    async def ask[T: (Summary, Batch)](self, node_id: int, question: Question, kind: type[T]) -> T | Absence:
        request = _Request(new_id(), question)
        reply = await self._requests.ask(node_id, request, limits.QUERY_MEMBER_TIMEOUT_MS)
        if reply is None:
            return _NO_ANSWER
        try:
            if reply.is_absence:
                return msgpack.decode(reply.answer, type=Absence)
            return msgpack.decode(reply.answer, type=kind)
        except DECODE_ERRORS:
            return Absence("unreachable", "its answer was malformed")

    def close_watch(self, node_id: int, watch_id: int) -> None:
        self._requests.tell(node_id, _CloseWatch(watch_id))

    async def _answer(self, request: _Request) -> _Reply:
        try:
            answer = await self._responder.answer(request.question)
        except Exception:
            log_internal_error(log, "query_request_failed")
            answer = Absence("refused", "it had an internal error")
        return _Reply(request.request_id, isinstance(answer, Absence), msgspec.Raw(msgpack.encode(answer)))

    async def close(self) -> None:
        await self._requests.close()
        self._responder.close()
