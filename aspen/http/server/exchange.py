"""A request, and the `Exchange` over which it has arrived and will be answered.

Handlers see the same two classes whether the request comes from an HTTP/1.1 connection (`connection.py`),
from an HTTP/2 stream (`http2.py`) or from a front-end worker (`aspen.pkarr.front_end.link`).
"""

from __future__ import annotations

import socket
import time
from collections.abc import Hashable
from typing import Any, Final

from multidict import MultiMapping

from aspen.base.eventual import Eventual
from aspen.base.linux import TCP_NOTSENT_LOWAT
from aspen.base.telemetry.tracing import RequestClient
from aspen.http.server.reply import Reply
from aspen.http.server.response_budget import Reservation
from aspen.http.server.service import HttpService, StreamSignal

# The kernel accepts no more of a large response while it has this much left to send.
_RESPONSE_KERNEL_UNSENT_BYTES: Final = 65_536


class Request:
    """The target is kept in raw form (RFC 9112 §3.2), so that it can contain any percent-encoded bytes."""

    def __init__(
        self, method: str, target: str, headers: MultiMapping[str], body: bytes | None, exchange: Exchange
    ) -> None:
        self.method = method
        self.authority: str | None = None
        """The authority in the target, which only its absolute form has."""
        if not target.startswith("/"):  # absolute-form, or `*`
            target = self._take_authority(target)
        self.path, _, self.query_string = target.partition("#")[0].partition("?")
        self.headers = headers
        """Other requests may share this object."""
        self.body = body
        """The whole body if it arrived with the head, as small bodies do. Otherwise use `exchange.read`."""
        self.exchange = exchange
        self.received_s = time.monotonic()
        self.for_streaming: Any = None
        """aiohttp's own request. Only the handler of an operation that `streams` can rely on it."""
        self.client: RequestClient | None = None
        """The state of the client's connection, if a front-end worker has that."""
        self.verified_key: bytes | None = None
        """The key in the path, if that worker has found the body to be a valid packet for it."""
        self.expects_more = False
        """Whether that worker is about to receive more packets."""

    def _take_authority(self, target: str) -> str:
        _, separator, rest = target.partition("://")
        if not separator:
            return target
        authority, _, path = rest.partition("/")
        self.authority, question_mark, query = authority.partition("?")
        return "/?" + query if question_mark else "/" + path


class Exchange:
    """The server's side of one request at a time."""

    def __init__(self, service: HttpService) -> None:
        self.service = service
        self.transport: Any = None
        """None if the client has disconnected."""
        self.host = ""
        """The address of the connection's peer."""
        self.response_headers: dict[str, str] = {}
        """Headers to add to the response. A handler that streams its response must add them itself."""
        self.signal: StreamSignal | None = None
        """The signal of the streaming response in progress, if any."""
        self.client_uid: int | None = None
        """The local user ID of the client, cached after the first lookup (`operators.client_uid`)."""
        self.received_eof = False
        self.bytes_sent_early = 0
        """How many bytes of the response were sent early, to probe for the client (see `presence.py`)."""
        self.stalled_since: float | None = None
        """The time at which the write buffer filled up, or None if the client is keeping up."""
        self.reservation: Reservation | None = None
        """The memory that the current request has reserved for its response, or is waiting for."""
        self._unflushed: list[Reservation] = []
        """The reservations of finished requests whose responses are still in the write buffer."""
        self._written_bytes = 0

    def send_reply(self, reply: Reply) -> None:
        """Answer a request that was started through `service.find_handling`."""
        raise NotImplementedError

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Send part of a response that aiohttp streams, in HTTP/1 format."""
        raise NotImplementedError

    async def read(self) -> bytes:
        """Return the next chunk of the body, or b"" at its end. Raises `HttpError` or `ConnectionError`."""
        return b""

    def waits_for_client(self) -> bool:
        return self.stalled_since is not None

    def stop(self) -> None:
        """Begin the shutdown: end an event stream or a long poll."""
        if self.signal is not None:
            self.signal.end()
            if self.stalled_since is not None:
                self.abort()

    # --- the transport ------------------------------------------------------------------------

    def connection_made(self, transport: Any) -> None:
        self.transport = transport
        self.host = transport.get_extra_info("peername")[0]

    def connection_lost(self, exc: Exception | None) -> None:
        self.transport = None
        self.stalled_since = None
        if self.reservation is not None:
            self.service.response_budget.withdraw(self.reservation)
        self._release_if_flushed()
        if self.signal is not None:
            self.signal.end()

    def pause_writing(self) -> None:
        self.stalled_since = time.monotonic()

    def resume_writing(self) -> None:
        self.stalled_since = None
        self._release_if_flushed()

    def is_closing(self) -> bool:
        return self.transport is None or bool(self.transport.is_closing())

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return default if self.transport is None else self.transport.get_extra_info(name, default)

    def close(self) -> None:
        if self.transport is not None:
            self.transport.close()

    def abort(self) -> None:
        """Close immediately, discarding unsent data."""
        if self.transport is not None:
            self.transport.abort()

    # --- the budget for large responses -------------------------------------------------------

    def reserve_memory(self, client: Hashable, size_bytes: int) -> Eventual[None]:
        """Reserve memory until the response has been sent. Raises `HttpError` or `ConnectionError`."""
        if self.is_closing():
            raise ConnectionResetError("the client has disconnected")
        # Otherwise the kernel would buffer megabytes for each slow reader. The budget wouldn't count them,
        # but a container's memory limit does.
        self.get_extra_info("socket").setsockopt(
            socket.IPPROTO_TCP, TCP_NOTSENT_LOWAT, _RESPONSE_KERNEL_UNSENT_BYTES
        )
        reservation = self.reservation = Reservation(client, self, size_bytes)
        if self.service.response_budget.try_acquire(reservation):
            return None
        return self._wait_for_memory(reservation)

    async def _wait_for_memory(self, reservation: Reservation) -> None:
        if self.is_closing():
            raise ConnectionResetError("the client has disconnected")
        self.service.in_flight -= 1  # Waiters have their own limit, so that they can't crowd out the rest.
        try:
            await self.service.response_budget.acquire(reservation)
        finally:
            self.service.in_flight += 1

    def resize_reservation(self, size_bytes: int) -> None:
        """Correct the reservation, if there is one, once the size of the response is known."""
        if self.reservation is not None:
            self.service.response_budget.resize(self.reservation, size_bytes)

    def end_reservation(self) -> None:
        """Release the reservation, if there is one, as soon as the response has left the write buffer."""
        if self.reservation is not None:
            self._unflushed.append(self.reservation)
            self.reservation = None
            self._release_if_flushed()

    @property
    def flushed_bytes(self) -> int:
        """The number of bytes that have left the write buffer so far."""
        return self._written_bytes - self._buffered_bytes()

    def _buffered_bytes(self) -> int:
        return 0 if self.transport is None else int(self.transport.get_write_buffer_size())

    def _release_if_flushed(self) -> None:
        while self._unflushed and self.stalled_since is None:
            self.service.response_budget.release(self._unflushed.pop())
