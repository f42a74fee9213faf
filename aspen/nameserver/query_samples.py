"""The messages between the samplers (see `query_sampler`) and the node process, and their transport.

All UDP workers share one socket pair with the node process. They send their reports through it. In the other
direction, it always holds one message, with the filters of the current watches. Workers peek at that message
without removing it, so every worker finds it, also after a restart, and no filter is ever written to disk.
"""

from __future__ import annotations

import socket
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import msgspec

from aspen.dns.answer.views import Subnet, ViewNames

# A worker keeps this much of its reports while the node process is busy.
_QUERY_BACKLOG_BYTES: Final = 1_024 * 1_024

# The maximum size of a message between a worker's sampler and the node process, in either direction.
QUERY_MESSAGE_BYTES: Final = 96 * 1_024


class Sample(msgspec.Struct, array_like=True, gc=False):
    """One answered query."""

    transport: str
    client: bytes
    subnet: Subnet | None
    """The Client Subnet option, if that has selected the views."""
    key: bytes
    """The name of the TSIG key that has signed the query, if any."""
    is_forwarded: bool
    name: bytes
    qtype: int
    rcode: int
    reply_bytes: int
    weight: int
    """The number of queries that the sample stands for."""


class Match(msgspec.Struct, array_like=True, gc=False):
    """A sample that has passed the filter of a watch."""

    watch_id: int
    sample: Sample
    time_ms: int
    reply_start: bytes


class Report(msgspec.Struct, array_like=True):
    """What a sampler has collected since its last report."""

    logged: list[Sample] = []
    counted: list[Sample] = []
    matches: list[Match] = []
    has_uncounted: bool = False
    """Whether some queries aren't in `counted`."""
    skipped: dict[int, int] = {}
    """For each watch, the number of queries that have passed its filter but aren't in `matches`."""
    unlogged: int = 0
    """The number of datagrams that were due for the log, but aren't in `logged`."""
    follows_loss: bool = False
    """Whether earlier reports have been lost."""


class QueryFilter(msgspec.Struct, kw_only=True):
    """The conditions of a watch, as a sampler checks them. Names are lower-cased, and in wire format."""

    watch_id: int = 0
    first_client: bytes = b""
    last_client: bytes = b""
    """The range of packed addresses. Both ends are empty for all clients."""
    name: bytes = b""
    is_wildcard: bool = False
    """Whether the filter is for the names below `name`."""
    qtype: int = -1
    rcode: int = -1
    zones: tuple[bytes, ...] = ()
    """If there are any, the name must be in one of them."""
    child_zones: dict[bytes, ViewNames] = {}
    """Zones below `zones` that don't match, each with the views to which it is limited."""
    views: ViewNames = ()
    """If there are any, the client must be in one of them. An empty string stands for no view."""


_REPORT_DECODER: Final = msgspec.msgpack.Decoder(Report)
_FILTERS_DECODER: Final = msgspec.msgpack.Decoder(list[QueryFilter])
_LOSS: Final = msgspec.msgpack.encode(Report(follows_loss=True))


class SampleChannel:
    """The socket pair, as the node process uses it."""

    def __init__(self) -> None:
        self.node_end, self.worker_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
        for end in (self.node_end, self.worker_end):
            end.setblocking(False)
            end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _QUERY_BACKLOG_BYTES // 4)
        self.node_end.send(msgspec.msgpack.encode([]))

    def receive(self) -> Report | None:
        try:
            return _REPORT_DECODER.decode(self.node_end.recv(QUERY_MESSAGE_BYTES))
        except BlockingIOError:
            return None

    def replace_filters(self, filters: Sequence[QueryFilter]) -> None:
        self.node_end.send(msgspec.msgpack.encode(filters))
        self.worker_end.recv(1)  # This discards the whole previous message.

    def close(self) -> None:
        self.node_end.close()
        self.worker_end.close()


class WorkerChannel:
    """The socket pair, as a worker uses it. It never waits for the node process."""

    def __init__(self, worker_end: socket.socket) -> None:
        self._socket = worker_end
        self._backlog: deque[bytes] = deque()
        self._backlog_bytes = 0
        self._unlogged = 0
        """The log's share of the dropped reports, which the next report takes over."""

    def read_filters(self) -> list[QueryFilter]:
        return _FILTERS_DECODER.decode(self._socket.recv(QUERY_MESSAGE_BYTES, socket.MSG_PEEK))

    def send(self, report: Report) -> None:
        if self._backlog_bytes < _QUERY_BACKLOG_BYTES:
            report.unlogged += self._unlogged
            self._unlogged = 0
            self._enqueue(msgspec.msgpack.encode(report))
        else:
            self._unlogged += len(report.logged) + report.unlogged
            if self._backlog[-1] is not _LOSS:
                self._enqueue(_LOSS)
        self.send_backlog()

    def send_backlog(self) -> None:
        with suppress(OSError):  # The node process is busy, or is shutting down.
            while self._backlog:
                self._socket.send(self._backlog[0])
                self._backlog_bytes -= len(self._backlog.popleft())

    def _enqueue(self, message: bytes) -> None:
        self._backlog.append(message)
        self._backlog_bytes += len(message)
