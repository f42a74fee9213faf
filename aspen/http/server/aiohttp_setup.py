"""How the server configures aiohttp, and the adapters that this takes."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

from aiohttp import web

from aspen.base import limits
from aspen.http.server.heads import PARSER_OPTIONS

_SERVER_OPTIONS: Final[Mapping[str, Any]] = {
    **PARSER_OPTIONS,
    "lingering_time": 0,  # The connection drains unread bodies.
    "tcp_keepalive": False,  # Connections inherit this option from the listening socket.
    "read_bufsize": limits.HTTP_READ_BUFFER_BYTES,
    "access_log": None,
    "logger": logging.Logger("aiohttp", logging.CRITICAL),
}
_NEVER_S: Final = 1e8


def create_protocol(
    handler: Callable[[web.BaseRequest], Awaitable[web.StreamResponse]],
    request_factory: Callable[..., web.BaseRequest],
    *,
    keep_alive: bool,
) -> asyncio.Protocol:
    """Create aiohttp's side of a connection. It has no deadlines, because the connection enforces them."""
    keepalive_s = _NEVER_S if keep_alive else 0
    server = web.Server(
        handler, request_factory=request_factory, keepalive_timeout=keepalive_s, **_SERVER_OPTIONS
    )
    return server()


class _AlreadySent(web.StreamResponse):
    """A no-op response, returned to aiohttp after we have sent the real one ourselves."""

    def __init__(self, *, keep_alive: bool) -> None:
        super().__init__()
        self._expects_next_request = keep_alive

    @property
    def keep_alive(self) -> bool:
        return self._expects_next_request

    async def prepare(self, request: web.BaseRequest) -> None:
        pass

    async def write_eof(self, data: bytes = b"") -> None:
        pass


ALREADY_SENT: Final[web.StreamResponse] = _AlreadySent(keep_alive=True)
LAST_ALREADY_SENT: Final[web.StreamResponse] = _AlreadySent(keep_alive=False)
"""Ends aiohttp's task, so that it needs neither a timer nor a cancellation."""
