"""The query log, which writes sampled queries to a JSON Lines file and counts them by zone and view.

Logging never delays an answer. Lines are dropped if they exceed `QUERY_LOG_PER_S` or can't be written, and
the `omitted` field of the next line reports how many were lost.
"""

from __future__ import annotations

import asyncio
import os
import socket
import stat
import time
from collections import Counter
from datetime import UTC, datetime
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final

import msgspec
import structlog

from aspen.base.networks import unmapped
from aspen.dns.answer.lookup import AnswerContext, PacketLocation, locate
from aspen.dns.answer.views import NO_VIEWS, ViewNames
from aspen.dns.server.query_samples import SAMPLE_BYTES, Sample, read_sample, take_sample
from aspen.dns.text.presentation import type_name
from aspen.dns.wire.message import ANCOUNT_OFFSET, QDCOUNT_OFFSET, RCODE_MASK, RCODE_OFFSET, Rcode
from aspen.dns.wire.name import HEADER_BYTES, name_to_text, read_name
from aspen.errors import DnsWireError
from aspen.limits import QUERY_LOG_FLUSH_MS, QUERY_LOG_PER_S, QUERY_LOG_VIEWS, QUERY_LOG_ZONES

log = structlog.get_logger("aspen.dns.queries")

_RCODES: Final = {code.value: code.name for code in Rcode}
OTHER_ZONES: Final = "other"
_OTHER_VIEWS: Final = "(other)"  # A view may be called `other`.
_NO_QUESTION: Final = bytes(2)
# The most samples to read before yielding to the event loop: the log's budget for 10 ms.
_SAMPLES_PER_READ: Final = QUERY_LOG_PER_S // 100
# Without `O_NONBLOCK`, a named pipe with no reader would block the whole node.
_OPEN_FLAGS: Final = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC | os.O_NONBLOCK


class QueryLog:
    """Logs one in `sample_interval` queries to `file`. If `file` is None, queries are only counted."""

    def __init__(self, file: Path | None, sample_interval: int, context: AnswerContext) -> None:
        self._file = file
        self._sample_interval = sample_interval
        self._context = context
        self._queries_until_sample = sample_interval
        self.zones: Counter[str] = Counter()
        """The estimated number of queries for each zone."""
        self.views: Counter[str] = Counter()
        """The same for each view. A client in several views counts for the one that takes precedence."""
        self._lines: list[bytes] = []
        self._line_budget = QUERY_LOG_PER_S
        self._omitted = 0
        self._partial_line = b""
        """The unwritten remainder of a line after a partial write."""
        self._is_failing = False
        """True after a write error has been logged, until a write succeeds completely."""
        self._current_second = 0
        self._timer: asyncio.TimerHandle | None = None
        self._sample_socket: socket.socket | None = None

    def read_from(self, samples: socket.socket) -> None:
        """Start reading the samples that UDP workers send to a socket."""
        samples.setblocking(False)
        self._sample_socket = samples
        asyncio.get_running_loop().add_reader(samples.fileno(), self._read_samples, samples)

    def close(self) -> None:
        if self._sample_socket is not None:
            asyncio.get_running_loop().remove_reader(self._sample_socket.fileno())
        if self._timer is not None:
            self._timer.cancel()
            self._flush()

    def on_answer(self, transport: str, client: bytes, reply: bytes, *, is_forwarded: bool = False) -> None:
        """Count a query that this process has answered, and log it if it is sampled."""
        self._queries_until_sample -= 1
        if self._queries_until_sample <= 0:
            self._queries_until_sample = self._sample_interval
            self._record(transport, take_sample(client, reply), is_forwarded=is_forwarded)

    def _read_samples(self, samples: socket.socket) -> None:
        for _ in range(_SAMPLES_PER_READ):
            try:
                sample = samples.recv(2 * SAMPLE_BYTES)  # Enough for the reply and the fields before it.
            except OSError:
                return
            self._record("udp", read_sample(sample))

    def _views_and_zone(self, sample: Sample, name: bytes) -> tuple[ViewNames, bytes | None]:
        """Return a client's views, and the zone or pkarr origin in which it finds a lower-cased name."""
        view_source = self._context.view_source
        table = NO_VIEWS if view_source is None else view_source.begin()
        try:
            views = table.for_query(sample.client, sample.subnet)
            source = locate(self._context.seen_by(views), name, qtype=0)
        finally:
            if view_source is not None:
                view_source.end()
        if source is None:
            return views, None
        return views, source.origin.name if isinstance(source, PacketLocation) else source.apex

    def _record(self, transport: str, sample: Sample, *, is_forwarded: bool = False) -> None:
        client, subnet, size, reply = sample
        if reply[QDCOUNT_OFFSET:ANCOUNT_OFFSET] == _NO_QUESTION:
            return
        try:
            name, name_end = read_name(reply, HEADER_BYTES)
        except DnsWireError:
            return
        views, zone = self._views_and_zone(sample, name.lower())
        if views:
            has_room = views[0] in self.views or len(self.views) < QUERY_LOG_VIEWS
            self.views[views[0] if has_room else _OTHER_VIEWS] += self._sample_interval
        apex = OTHER_ZONES if zone is None else name_to_text(zone)
        if apex not in self.zones and len(self.zones) >= QUERY_LOG_ZONES:
            apex = OTHER_ZONES
        self.zones[apex] += self._sample_interval
        if self._file is None:
            return
        now_s = time.time()
        if int(now_s) != self._current_second:
            self._current_second = int(now_s)
            self._line_budget = QUERY_LOG_PER_S
        if self._line_budget <= 0:
            self._omitted += 1
            return
        self._line_budget -= 1
        rcode = reply[RCODE_OFFSET] & RCODE_MASK
        line: dict[str, Any] = {
            "time": datetime.fromtimestamp(now_s, UTC).isoformat(timespec="milliseconds"),
            "client": str(ip_address(unmapped(client))) if client else "",
            "transport": transport,
            "name": name_to_text(name),
            "type": type_name(int.from_bytes(reply[name_end : name_end + 2], "big")),
            "rcode": _RCODES.get(rcode, str(rcode)),
            "bytes": size,
            "zone": apex,
        }
        if views:
            line["view"] = views[0]
        if len(views) > 1:
            line["enclosing_views"] = views[1:]
        if subnet is not None:
            line["subnet"] = f"{ip_address(subnet.address or 0)}/{subnet.prefix_bits}"
        if is_forwarded:
            line["forwarded"] = True
        if self._omitted:
            line["omitted"] = self._omitted
            self._omitted = 0
        self._lines.append(msgspec.json.encode(line) + b"\n")
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(QUERY_LOG_FLUSH_MS / 1_000, self._flush)

    def _flush(self) -> None:
        """Append the buffered lines. The file is reopened every time, so it can be rotated by renaming it."""
        assert self._file is not None  # For the type checker.
        self._timer = None
        unwritten = self._lines
        self._lines = []
        try:
            descriptor = os.open(self._file, _OPEN_FLAGS, 0o600)
            try:
                status = os.fstat(descriptor)
                if self._partial_line and stat.S_ISREG(status.st_mode) and not status.st_size:
                    # The start of the partial line is in a file that has been rotated away.
                    self._partial_line = b""
                    self._omitted += 1
                data = self._partial_line + b"".join(unwritten)
                written = os.write(descriptor, data)
                # After a partial write, keep the interrupted line for the next flush and drop the later ones.
                remaining_lines = data[written:].splitlines(keepends=True)
                self._partial_line = remaining_lines[0] if remaining_lines else b""
                unwritten = remaining_lines[1:]
                if written == len(data):
                    self._is_failing = False
            finally:
                os.close(descriptor)
        except OSError as error:
            if not self._is_failing:
                log.warning("query_log_write_failed", file=str(self._file), error=str(error))
            self._is_failing = True
        # Count the dropped lines as omitted. A dropped line may have an `omitted` field itself, so add that
        # number too.
        self._omitted += sum(1 + msgspec.json.decode(line).get("omitted", 0) for line in unwritten)
