"""Answers queries that a UDP worker has passed on because it doesn't know the key: looks up the key in the
DHT first.

This runs in the node process. Answers are made as in a worker, DNS cookies included, and marked if their data
comes from the DHT. Queries that need more than that (updates, for instance) are passed to `otherwise`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from aspen.dns.answer.lookup import View
from aspen.dns.answer.respond import DnsTransport, size_limit
from aspen.dns.answer.settings import DnsSettings
from aspen.dns.server.answers import Defer, Send
from aspen.dns.server.external_source import answering, is_foreign
from aspen.dns.server.forward import Answer, needs_node
from aspen.dns.server.udp_answers import UdpAnswers
from aspen.dns.wire.cookies import CookieMaker
from aspen.dns.wire.message import EDE_OTHER, ID_BYTES, add_option, extended_error, parse_query
from aspen.dns.wire.networks import packed_address, unmapped
from aspen.limits import DNS_TCP_MESSAGE_BYTES

_FOREIGN: Final = extended_error(EDE_OTHER, "from the DHT, not replicated")


def waiting_stream(stream: Defer) -> Defer:
    """Wrap a function that answers messages of connections, so that it waits for the lookup of unknown
    keys."""

    async def waiting(message_untrusted: bytes, client: Any, send: Send) -> None:
        async def send_marked(reply: bytes) -> None:
            await send(marked(reply, DNS_TCP_MESSAGE_BYTES) if is_foreign() else reply)

        # An unknown key shows before anything is sent.
        await answering(lambda: stream(message_untrusted, client, send_marked), client)

    return waiting


def marked(reply: bytes, limit: int) -> bytes:
    """The reply with an extended error that says that the data is from the DHT (RFC 8914 §4.1), if the reply
    has an OPT record and there is room."""
    return reply if len(reply) + len(_FOREIGN) > limit else add_option(reply, _FOREIGN)


class WaitingAnswers:
    """Answers the datagrams from the workers. Its `datagram` is a `forward.Answer`."""

    def __init__(
        self, view: View, settings: DnsSettings, cookies: Callable[[], CookieMaker | None], otherwise: Answer
    ) -> None:
        """`view` is over `FallbackRecords`."""
        self.answers = UdpAnswers(view, policy=settings.cookies, caching=False, waiting=True)
        self._cookies = cookies
        self._otherwise = otherwise

    async def datagram(self, query_untrusted: bytes, client: Any) -> bytes | None:
        """The reply; None if the datagram must not be answered."""

        async def once() -> bytes | None:
            answers = self.answers
            if not needs_node(query_untrusted):
                answers.use_cookies(self._cookies())
                reply = answers.reply_to(query_untrusted, unmapped(packed_address(client)))
                if reply is not None:
                    reply = query_untrusted[:ID_BYTES] + reply
                    if is_foreign():
                        return marked(reply, size_limit(parse_query(query_untrusted).edns, DnsTransport.UDP))
                    return reply
                if not answers.must_pass_on:
                    return None
            return await self._otherwise(query_untrusted, client)

        return await answering(once, client)
