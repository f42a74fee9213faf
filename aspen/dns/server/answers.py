"""Answers to messages over TCP, TLS, QUIC and HTTPS.

Most are answered from the replica at once. `defer` answers the others: transfers, updates, and queries that
must wait for a read barrier or a lookup.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from enum import Enum
from typing import Any

import structlog

from aspen.dns.answer.respond import DnsTransport, View, answer, error_reply, servfail
from aspen.dns.answer.response_stats import ResponseTally
from aspen.dns.server.external_source import UnknownKey
from aspen.dns.wire.cookies import CookieMaker, add_cookie, take_cookie
from aspen.dns.wire.networks import UNKNOWN, unmapped
from aspen.dns.wire.padding import PADDING, option_codes, padded
from aspen.errors import DnsWireError
from aspen.limits import DNS_FAILURE_LOG_MS, DNS_TCP_MESSAGE_BYTES
from aspen.telemetry.slow_log import SlowLog

log = structlog.get_logger("aspen.dns.answers")

Send = Callable[[bytes], Awaitable[None]]
Defer = Callable[[bytes, Any, Send], Awaitable[None]]
"""Answers a client's message with one or more messages. If it raises, the connection is closed."""


class Padding(Enum):
    """Which answers are padded (RFC 7830 §4, RFC 8467)."""

    NONE = 0
    """Not encrypted: padding would hide nothing."""
    ASKED = 1
    """For clients that pad their queries."""
    EDNS = 2
    """For all clients with EDNS (RFC 9250 §5.4)."""


class MessageAnswers:
    """Answers messages from `view`, to which another view can be assigned."""

    def __init__(self, view: View, padding: Padding = Padding.NONE, *, defer: Defer | None = None) -> None:
        """`defer` answers messages that can't be answered at once (`needs_time`, `must_wait`)."""
        self.view = view
        self.padding = padding
        self.defer = defer
        self.cookies: Callable[[], CookieMaker | None] = lambda: None
        """Makes the cluster's DNS cookies; None if cookies are off."""
        self.must_wait = False
        """Whether the last query must wait: for the read barrier that its zone requires, or for the lookup of
        a key."""
        self.tally = ResponseTally()
        """Response times. An answer of several messages counts once, when the first is ready."""
        self.slow = SlowLog()
        """For answers over connections. UDP workers send too many to time each."""
        self.on_answer: Callable[[bytes, bytes], None] | None = None
        """Called with the client's packed address and the answer."""
        self._failure_logged_at = -float("inf")

    def answer(self, query_untrusted: bytes, client: bytes = UNKNOWN) -> bytes | None:
        """The reply; None for what must not be answered, unless `must_wait`. `client` is a packed
        address."""
        began_ns = time.perf_counter_ns()
        reply = self._answer(query_untrusted, client)
        if reply is None:
            return None
        reply = self.pad(query_untrusted, reply)
        self._note(reply, began_ns)
        if self.on_answer is not None:
            self.on_answer(client, reply)
        return reply

    def _note(self, reply: bytes, began_ns: int) -> None:
        elapsed_ns = time.perf_counter_ns() - began_ns
        rcode = self.tally.note(reply, elapsed_ns)
        self.slow.note("dns", elapsed_ns / 1e9, rcode=rcode, size=len(reply))

    def _answer(self, query_untrusted: bytes, client: bytes) -> bytes | None:
        """The reply without padding; None as `answer`."""
        self.must_wait = False
        maker, cookie = self.cookies(), None
        reply: bytes | None
        try:
            if maker is not None and client != UNKNOWN:
                cookie = take_cookie(query_untrusted, unmapped(client), int(time.time()), maker)
            if cookie is None:
                reply = self._message(query_untrusted, client)
            elif cookie.reply is not None:
                reply = cookie.reply
            elif (reply := self._message(cookie.plain, client)) is not None:
                reply = add_cookie(reply, cookie.octets, DNS_TCP_MESSAGE_BYTES)
        except DnsWireError as error:
            reply = error_reply(query_untrusted, error.rcode)
        except UnknownKey:
            if self.defer is not None:
                self.must_wait = True
                return None
            reply = servfail(query_untrusted)
        except Exception as error:
            # Not the query's fault (`answer` is total): the replica can't be read just now.
            now = asyncio.get_running_loop().time()
            if now - self._failure_logged_at >= DNS_FAILURE_LOG_MS / 1_000:
                self._failure_logged_at = now
                log.error("replica_unreadable", error=repr(error))
            reply = servfail(query_untrusted)
        return reply

    def _message(self, query_untrusted: bytes, client: bytes) -> bytes | None:
        """The reply without cookie and padding; None for what must not be answered, or waits."""
        conditional = answer(query_untrusted, self.view, DnsTransport.TCP, client)
        if conditional is None:
            return None
        if conditional.consistency != "stale" and self.defer is not None:
            self.must_wait = True
            return None
        return conditional.message

    async def answer_in_time(self, query_untrusted: bytes, client: bytes, peer: Any) -> bytes | None:
        """As `answer`, with the barrier waited for. `peer` is the client as the socket spells it."""
        reply = self.answer(query_untrusted, client)
        if reply is not None or not self.must_wait or self.defer is None:
            return reply

        async def send(message: bytes) -> None:
            nonlocal reply
            reply = message

        await self.defer(query_untrusted, peer, self.noting(send))
        return None if reply is None else self.pad(query_untrusted, reply)

    def noting(self, send: Send) -> Send:
        """`send` for one deferred answer that begins now: its first message is counted."""
        began_ns = time.perf_counter_ns()
        is_noted = False

        async def note_and_send(message: bytes) -> None:
            nonlocal is_noted
            if not is_noted:
                is_noted = True
                self._note(message, began_ns)
            await send(message)

        return note_and_send

    def pad(self, query_untrusted: bytes, reply: bytes) -> bytes:
        """The reply, padded if that is due."""
        if self.padding is not Padding.NONE:
            codes = option_codes(query_untrusted)
            if codes is not None and (self.padding is Padding.EDNS or PADDING in codes):
                return padded(reply)
        return reply
