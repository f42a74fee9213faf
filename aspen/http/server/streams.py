"""Accounts for the requests that last as long as their clients want: event streams and long polls."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager

from aspen.base.telemetry.tracing import CURRENT
from aspen.errors import HttpError
from aspen.http.server.exchange import Request
from aspen.http.server.service import StreamSignal


@contextmanager
def streaming(request: Request, signal: StreamSignal) -> Iterator[None]:
    """Count the request as a stream for the duration of the block.

    A stream lasts as long as the client wants, so it isn't counted as in flight or logged as slow. Raises
    `HttpError` 503 if too many streams are open.
    """
    exchange = request.exchange
    service = exchange.service
    if service.streams >= service.limits.streams:
        raise HttpError(503, "overloaded", f"{service.limits.streams} streams are open; try again")
    service.streams += 1
    service.in_flight -= 1
    exchange.signal = signal
    if service.is_stopping:
        signal.end()
    trace = CURRENT.get()
    started_s = time.monotonic()
    try:
        yield
    finally:
        if trace is not None:
            trace.streamed_s = time.monotonic() - started_s
        exchange.signal = None
        service.in_flight += 1
        service.streams -= 1
