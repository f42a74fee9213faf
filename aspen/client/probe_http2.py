"""Probes a server that speaks only HTTP/2."""

from __future__ import annotations

import asyncio
from collections import defaultdict, deque
from typing import Final

from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.events import DataReceived, Event, ResponseReceived, StreamEnded, StreamReset
from h2.exceptions import H2Error

from aspen.base import limits
from aspen.client.probe_response import Headers, ProbeFailed, Request, ResponseReader, TextSearch

_STREAM_ID: Final = 1
_STATUS_DIGITS: Final = 3
_SLICE_BYTES: Final = 1_024


class Http2ResponseReader(ResponseReader):
    _transport: asyncio.Transport

    def __init__(self) -> None:
        super().__init__()
        self._connection = H2Connection(H2Configuration(validate_inbound_headers=False))
        self._events: deque[Event] = deque()
        self._headers: Headers = defaultdict(list)

    def send(self, transport: asyncio.Transport, request: Request) -> None:
        self._transport = transport
        control = {
            ":method": request.method,
            ":scheme": "https",
            ":authority": request.authority,
            ":path": request.target,
        }
        self._connection.initiate_connection()
        headers = list((control | request.headers).items())
        self._connection.send_headers(_STREAM_ID, headers, end_stream=not request.body)
        if request.body:
            self._connection.send_data(_STREAM_ID, request.body, end_stream=True)
        for stream_id in (None, _STREAM_ID):
            self._connection.increment_flow_control_window(limits.CHECK_BODY_BYTES, stream_id)
        transport.write(self._connection.data_to_send())

    async def _next_event(self) -> Event:
        """Return the next event of the request's stream."""
        while not self._events:
            if self._buffer:
                self._parse(self._take(_SLICE_BYTES))
                await asyncio.sleep(0)
            elif not await self._receive():
                raise ProbeFailed("the server closed the connection")
        event = self._events.popleft()
        if isinstance(event, StreamReset):
            raise ProbeFailed("the server reset the HTTP/2 stream")
        return event

    def _parse(self, data_untrusted: bytes) -> None:
        try:
            events = self._connection.receive_data(data_untrusted)
        except H2Error:
            raise ProbeFailed("the response isn't valid HTTP/2") from None
        self._events.extend(event for event in events if getattr(event, "stream_id", None) == _STREAM_ID)
        if not self._transport.is_closing():
            self._transport.write(self._connection.data_to_send())

    async def read_status(self) -> int:
        event = await self._next_event()
        while not isinstance(event, ResponseReceived):
            event = await self._next_event()
        for name, value in event.headers:
            self._headers[name].append(value)
        status = b"".join(self._headers[b":status"])
        if len(status) != _STATUS_DIGITS or not status.isdigit():
            raise ProbeFailed("the response has no valid status")
        return int(status)

    async def read_headers(self) -> Headers:
        return self._headers

    async def require_text(self, status: int, text: bytes) -> None:
        search = TextSearch(text, b",".join(self._headers[b"content-encoding"]).lower())
        while not search.is_finished and not isinstance(event := await self._next_event(), StreamEnded):
            if isinstance(event, DataReceived):
                search.feed(event.data)
        if not search.is_found:
            raise ProbeFailed(search.describe_failure())
