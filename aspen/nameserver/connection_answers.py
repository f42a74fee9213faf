"""Answering logic shared by the connection-based transports: TCP, TLS, QUIC and HTTPS.

Most queries are answered immediately from the replica. Transfers, updates, and queries that must wait for a
read barrier (a consistent read) or a DHT lookup go to an asynchronous handler, `defer`. Queries that may
need a resolver go to a second one, `upstream`.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from enum import Enum
from typing import Any

import structlog

from aspen.base.eventual import Eventual
from aspen.base.internal_errors import log_internal_error
from aspen.base.limits import DNS_FAILURE_LOG_MS, DNS_TCP_MESSAGE_BYTES
from aspen.base.networks import UNKNOWN_ADDRESS, unmapped
from aspen.base.telemetry.slow_log import SlowLog
from aspen.dns.answer.lookup import AnswerContext
from aspen.dns.answer.respond import DnsTransport, error_reply, servfail
from aspen.dns.answer.response_stats import ResponseTally
from aspen.dns.cache.responder import Outcome, Responder
from aspen.dns.wire.cookies import Cookie, CookieMaker, add_cookie, extract_cookie, may_have_cookie
from aspen.dns.wire.message import Query, parse_ordinary_query, with_recursion_available
from aspen.dns.wire.padding import PADDING, option_codes, padded
from aspen.errors import DnsWireError
from aspen.nameserver.dht_fallback import UnknownKey
from aspen.nameserver.forward import Defer, Receipt, Send, is_signed_query, may_ask_upstream
from aspen.nameserver.upstream import UpstreamAnswers, UpstreamReply

log = structlog.get_logger("aspen.dns.answers")


class Padding(Enum):
    """The policy for padding replies (RFC 7830 §4, RFC 8467)."""

    NONE = 0
    """Never pad. On an unencrypted transport, padding hides nothing."""
    IF_REQUESTED = 1
    """Pad the reply if the query was padded."""
    ALWAYS = 2
    """Pad every reply to an EDNS query (RFC 9250 §5.4)."""


class MessageAnswers:
    """Answers queries with cookies, padding and metrics."""

    def __init__(
        self, responder: Responder, padding: Padding = Padding.NONE, *, defer: Defer | None = None
    ) -> None:
        """`defer` handles the messages that can't be answered immediately."""
        self.responder = responder
        self.padding = padding
        self.defer = defer
        self.upstream: UpstreamAnswers | None = None
        """Answers the deferred queries of the clients in `forward_for`, or None if forwarding is off."""
        self.cookies: Callable[[], CookieMaker | None] = lambda: None
        """Returns the cluster's current cookie maker, or None if DNS cookies are disabled."""
        self.must_defer = False
        """True if the last query must be deferred, to wait for a read barrier, the DHT or a resolver."""
        self.tally = ResponseTally()
        """Latency histograms. A response with several messages is timed until its first one is ready."""
        self.slow_log = SlowLog()
        """Logs slow answers. UDP workers have no such log, because timing every answer costs too much."""
        self.on_answer: Callable[[bytes, bytes], None] | None = None
        """A callback that receives the client's packed address and each reply."""
        self.on_upstream_answer: Callable[[bytes, UpstreamReply], None] | None = None
        """The same for the replies of `upstream`."""
        self.on_deferred_answer: Callable[[bytes, bytes], None] | None = None
        """The same for the first message of each response of `defer`."""
        self._batch: list[bytes] = []
        """The replies that `on_answer` hasn't received yet."""
        self._failure_logged_at = -float("inf")

    @property
    def context(self) -> AnswerContext:
        return self.responder.context

    def answer(self, query_untrusted: bytes, client: bytes = UNKNOWN_ADDRESS) -> bytes | None:
        """Return the reply to a query from `client`, a packed IP address.

        Return None if the message must be ignored or deferred. `must_defer` distinguishes the two cases.
        """
        try:
            return self.answer_in_batch(query_untrusted, parse_ordinary_query(query_untrusted), client)
        finally:
            self.end_batch(client)

    def answer_in_batch(self, query_untrusted: bytes, parsed: Query | None, client: bytes) -> bytes | None:
        """Like `answer`, but keep the snapshot for the client's next query. Call `end_batch` after the last.

        `parsed` is the result of `parse_ordinary_query`.
        """
        started_ns = time.perf_counter_ns()
        has_upstream = self._upstream_for(query_untrusted, client) is not None
        reply = self._answer(query_untrusted, parsed, client, has_upstream)
        if reply is None:
            return None
        if has_upstream:
            reply = with_recursion_available(reply)
        reply = self._pad(query_untrusted, parsed, reply)
        self._record_latency(reply, started_ns)
        self._batch.append(reply)
        return reply

    def end_batch(self, client: bytes) -> None:
        self.responder.end_batch()  # This comes first, because the callback may take a snapshot of its own.
        replies = self._batch
        self._batch = []
        if self.on_answer is not None:
            for reply in replies:
                self.on_answer(client, reply)

    def _record_latency(self, reply: bytes, started_ns: int) -> None:
        elapsed_ns = time.perf_counter_ns() - started_ns
        rcode = self.tally.record(reply, elapsed_ns)
        if (elapsed_s := elapsed_ns / 1e9) >= self.slow_log.threshold_s:
            self.slow_log.record("dns", elapsed_s, rcode=rcode, size=len(reply))

    def _upstream_for(self, query_untrusted: bytes, client: bytes) -> UpstreamAnswers | None:
        if self.upstream is None or not may_ask_upstream(self.context.policy, query_untrusted, client):
            return None
        return self.upstream

    def _take_cookie(self, query_untrusted: bytes, parsed: Query | None, client: bytes) -> Cookie | None:
        """Raises `DnsWireError` if the query has a malformed cookie."""
        if not may_have_cookie(parsed) or client == UNKNOWN_ADDRESS or (maker := self.cookies()) is None:
            return None
        return extract_cookie(query_untrusted, unmapped(client), int(time.time()), maker, parsed)

    def _answer(
        self, query_untrusted: bytes, parsed: Query | None, client: bytes, has_upstream: bool
    ) -> bytes | None:
        """Like `answer_in_batch`, but without padding and metrics."""
        self.must_defer = False
        reply: bytes | None
        try:
            cookie = self._take_cookie(query_untrusted, parsed, client)
            if cookie is not None and cookie.reply is not None:
                return cookie.reply
            reply = self.responder.answer(query_untrusted, parsed, DnsTransport.TCP, client, has_upstream)
            outcome = self.responder.outcome
            if outcome is Outcome.NEEDS_RESOLVER or (
                outcome is Outcome.NEEDS_BARRIER and self.defer is not None
            ):
                self.must_defer = True
                return None
            if cookie is not None and reply is not None:
                reply = add_cookie(reply, cookie.value, DNS_TCP_MESSAGE_BYTES)
        except DnsWireError as error:
            reply = error_reply(query_untrusted, error.rcode)
        except UnknownKey:
            if self.defer is not None:
                self.must_defer = True
                return None
            reply = servfail(query_untrusted)
        except Exception as error:
            # The pipeline never raises because of a bad query. An exception therefore means that the replica
            # is unreadable at the moment.
            now = asyncio.get_running_loop().time()
            if now - self._failure_logged_at >= DNS_FAILURE_LOG_MS / 1_000:
                self._failure_logged_at = now
                log_internal_error(log, "replica_unreadable", error=repr(error))
            reply = servfail(query_untrusted)
        return reply

    def answer_with_wait(self, query_untrusted: bytes, client: bytes, peer: Any) -> Eventual[bytes | None]:
        """Like `answer`, but run the deferred handler if necessary. `peer` is the client's socket address."""
        # Only the deferred handler verifies TSIG, and the key may select a view.
        if self.defer is None or not is_signed_query(query_untrusted):
            reply = self.answer(query_untrusted, client)
            if reply is not None or not self.must_defer:
                return reply
        return self._deferred_reply(query_untrusted, client, peer)

    async def _deferred_reply(self, query_untrusted: bytes, client: bytes, peer: Any) -> bytes | None:
        reply: bytes | None = None

        async def send(message: bytes) -> None:
            nonlocal reply
            reply = message

        await self.answer_deferred(query_untrusted, client, peer, send)
        return reply

    async def answer_deferred(
        self, query_untrusted: bytes, client: bytes, peer: Any, send: Send
    ) -> Receipt | None:
        """Answer a message that has to wait, and pass each padded message of the response to `send`.

        If this raises, the connection must be closed. The result is that of `Defer`.
        """
        started_ns = time.perf_counter_ns()
        is_recorded = False
        upstream = self._upstream_for(query_untrusted, client)

        async def pad_and_send(message: bytes) -> None:
            nonlocal is_recorded
            if not is_recorded:
                is_recorded = True
                self._record_latency(message, started_ns)
                if upstream is None and self.on_deferred_answer is not None:
                    self.on_deferred_answer(client, message)
            await send(self._pad(query_untrusted, None, message))

        if upstream is None:
            assert self.defer is not None  # Without a handler, nothing is deferred.
            return await self.defer(query_untrusted, peer, pad_and_send)
        reply = await upstream.answer(query_untrusted, client, peer, DnsTransport.TCP)
        cookie = self._take_cookie(query_untrusted, None, client)
        if cookie is not None:
            reply = reply._replace(message=add_cookie(reply.message, cookie.value, DNS_TCP_MESSAGE_BYTES))
        if self.on_upstream_answer is not None:
            self.on_upstream_answer(client, reply)
        await pad_and_send(reply.message)
        return None

    def _pad(self, query_untrusted: bytes, parsed: Query | None, reply: bytes) -> bytes:
        """Pad the reply if the padding policy requires it."""
        if self.padding is Padding.NONE:
            return reply
        if parsed is None:
            codes = option_codes(query_untrusted)
            has_edns = codes is not None
            is_requested = codes is not None and PADDING in codes
        else:
            has_edns = parsed.edns is not None
            is_requested = parsed.edns is not None and parsed.edns.has_option(PADDING)
        return padded(reply) if is_requested or (has_edns and self.padding is Padding.ALWAYS) else reply
