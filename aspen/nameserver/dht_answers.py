"""Answers queries for public keys that must first be looked up in the DHT.

This code runs in the node process, because UDP workers can't wait for a lookup. It answers in the same way as
a worker, including DNS cookies, and adds an Extended DNS Error if the data came from the DHT.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from aspen.base.limits import DNS_TCP_MESSAGE_BYTES
from aspen.base.networks import packed_address, unmapped
from aspen.dns.answer.respond import DnsTransport, size_limit
from aspen.dns.answer.settings import DnsSettings
from aspen.dns.cache.responder import Responder
from aspen.dns.wire.cookies import CookieMaker
from aspen.dns.wire.message import EDE_OTHER, add_option, extended_error, parse_query
from aspen.nameserver.dht_fallback import answer_with_lookups, uses_external_data
from aspen.nameserver.forward import DatagramHandler, Defer, Receipt, Send, needs_node
from aspen.nameserver.udp_answers import UdpAnswers

_EDE_FROM_DHT: Final = extended_error(EDE_OTHER, "from the DHT, not replicated")


def with_dht_lookups(defer: Defer) -> Defer:
    """Wrap the deferred handler of a stream transport so that it waits for DHT lookups of unknown keys."""

    async def handler(message_untrusted: bytes, client: Any, send: Send) -> Receipt | None:
        async def send_marked(reply: bytes) -> None:
            await send(mark_as_from_dht(reply, DNS_TCP_MESSAGE_BYTES) if uses_external_data() else reply)

        # Retrying is safe, because `UnknownKey` is raised before anything is sent.
        return await answer_with_lookups(lambda: defer(message_untrusted, client, send_marked), client)

    return handler


def mark_as_from_dht(reply: bytes, limit: int) -> bytes:
    """Add an Extended DNS Error (RFC 8914 §4.1) stating that the data came from the DHT.

    The reply is returned unchanged if it has no OPT record or would exceed `limit`.
    """
    return reply if len(reply) + len(_EDE_FROM_DHT) > limit else add_option(reply, _EDE_FROM_DHT)


class DhtAnswers:
    """Answers the datagrams that UDP workers forward to the node process."""

    def __init__(
        self,
        responder: Responder,
        settings: DnsSettings,
        cookies: Callable[[], CookieMaker | None],
        other_handler: DatagramHandler,
    ) -> None:
        """`responder` must read from a `FallbackPacketSource`.

        `other_handler` answers the datagrams that workers forward for other reasons, such as dynamic updates.
        """
        self.answers = UdpAnswers(responder, policy=settings.cookies, forwards=True, raises_unknown_key=True)
        self._cookies = cookies
        self._other_handler = other_handler

    async def datagram(self, query_untrusted: bytes, client: Any) -> bytes | None:
        """Return the reply to a datagram, or None if it must be ignored."""

        async def attempt() -> bytes | None:
            answers = self.answers
            if needs_node(query_untrusted):
                return await self._other_handler(query_untrusted, client)
            answers.use_cookies(self._cookies())
            reply = answers.reply_to(query_untrusted, unmapped(packed_address(client)))
            if answers.must_forward:  # The query needs a read barrier.
                reply = await self._other_handler(query_untrusted, client)
            if reply is None or not uses_external_data():
                return reply
            return mark_as_from_dht(reply, size_limit(parse_query(query_untrusted).edns, DnsTransport.UDP))

        return await answer_with_lookups(attempt, client)
