"""The query log, which writes sampled queries to a JSON Lines file and counts them by zone and view.

Logging never delays an answer. Lines are dropped if they exceed `QUERY_LOG_PER_S` or can't be written, and
the `omitted` field of the next line reports how many were lost.
"""

from __future__ import annotations

import asyncio
import os
import stat
import time
from collections import Counter
from datetime import UTC, datetime
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final

import msgspec
import structlog

from aspen.base.limits import QUERY_LOG_PER_S, QUERY_LOG_VIEWS, QUERY_LOG_ZONES
from aspen.dns.text.presentation import type_name
from aspen.dns.wire.message import RCODE_MASK
from aspen.dns.wire.name import name_to_text
from aspen.nameserver.queries.core.summary import Scope
from aspen.nameserver.queries.core.text import rcode_name
from aspen.nameserver.query_samples import Sample

log = structlog.get_logger("aspen.dns.queries")

# Lines are buffered for this long before they are written.
QUERY_LOG_FLUSH_MS: Final = 200

OTHER_ZONES: Final = "other"
_OTHER_VIEWS: Final = "(other)"  # A view may be called `other`.
# Without `O_NONBLOCK`, a named pipe with no reader would block the whole node.
_OPEN_FLAGS: Final = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC | os.O_NONBLOCK


class QueryLog:
    """Writes samples to `file`. If `file` is None, they are only counted."""

    def __init__(self, file: Path | None) -> None:
        self._file = file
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

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._flush()

    def note_omitted(self, count: int) -> None:
        """Count samples that a sampler has dropped. Their zones and views are unknown."""
        self._omitted += count

    def record(self, sample: Sample, scope: Scope) -> None:
        views = scope.views
        subnet = sample.subnet
        if views:
            has_room = views[0] in self.views or len(self.views) < QUERY_LOG_VIEWS
            self.views[views[0] if has_room else _OTHER_VIEWS] += sample.weight
        apex = scope.zone or OTHER_ZONES
        if apex not in self.zones and len(self.zones) >= QUERY_LOG_ZONES:
            apex = OTHER_ZONES
        self.zones[apex] += sample.weight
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
        line: dict[str, Any] = {
            "time": datetime.fromtimestamp(now_s, UTC).isoformat(timespec="milliseconds"),
            "client": str(ip_address(sample.client)) if sample.client else "",
            "transport": sample.transport,
            "name": name_to_text(sample.name),
            "type": type_name(sample.qtype),
            "rcode": rcode_name(sample.rcode & RCODE_MASK),
            "bytes": sample.reply_bytes,
            "zone": apex,
        }
        if views:
            line["view"] = views[0]
        if len(views) > 1:
            line["enclosing_views"] = views[1:]
        if subnet is not None:
            line["subnet"] = f"{ip_address(subnet.address or 0)}/{subnet.prefix_bits}"
        if sample.is_forwarded:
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
