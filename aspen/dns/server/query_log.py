"""The query log: sampled queries as lines of JSON in a file, and estimated counts for each zone.

It never holds back an answer. Lines over `QUERY_LOG_PER_S`, or that the disk has no room for, are left out,
and the next line says how many (`omitted`).
"""

from __future__ import annotations

import asyncio
import os
import socket
import stat
import time
from collections import Counter
from collections.abc import Callable
from datetime import UTC, datetime
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final

import msgspec
import structlog

from aspen.dns.server.query_samples import SAMPLE_BYTES, read_sample
from aspen.dns.text.presentation import type_name
from aspen.dns.wire.message import Rcode
from aspen.dns.wire.name import HEADER_BYTES, name_to_text, read_name
from aspen.errors import DnsWireError
from aspen.limits import QUERY_LOG_FLUSH_MS, QUERY_LOG_PER_S, QUERY_LOG_ZONES

log = structlog.get_logger("aspen.dns.queries")

_RCODES: Final = {code.value: code.name for code in Rcode}
OTHER_ZONES: Final = "other"
_NO_QUESTION: Final = bytes(2)
# Without `O_NONBLOCK`, a named pipe that nobody reads would hold up the whole node.
_OPEN: Final = os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC | os.O_NONBLOCK


class QueryLog:
    def __init__(self, file: Path | None, every: int, zone_of: Callable[[bytes], bytes | None]) -> None:
        """One of `every` queries is taken. Without a file they are only counted. `zone_of` returns the name
        of the zone or origin of a folded name."""
        self._file = file
        self._every = every
        self._zone_of = zone_of
        self._left = every
        self.zones: Counter[str] = Counter()
        """Zone → estimated number of queries."""
        self._lines: list[bytes] = []
        self._may_write = QUERY_LOG_PER_S
        self._omitted = 0
        self._cut = b""
        """The rest of a line that didn't fit."""
        self._fails = False
        """Whether the last lines couldn't be written, which is logged."""
        self._second = 0
        self._timer: asyncio.TimerHandle | None = None
        self._samples: socket.socket | None = None

    def read_from(self, samples: socket.socket) -> None:
        """Take the samples of UDP workers from a socket."""
        samples.setblocking(False)
        self._samples = samples
        asyncio.get_running_loop().add_reader(samples.fileno(), self._read, samples)

    def close(self) -> None:
        if self._samples is not None:
            asyncio.get_running_loop().remove_reader(self._samples.fileno())
        if self._timer is not None:
            self._timer.cancel()
            self._flush()

    def answered(self, transport: str, client: bytes, reply: bytes) -> None:
        """A query over a connection was answered."""
        self._left -= 1
        if self._left <= 0:
            self._left = self._every
            self._note(transport, client, len(reply), reply[:SAMPLE_BYTES])

    def _read(self, samples: socket.socket) -> None:
        for _ in range(QUERY_LOG_PER_S // 100):  # then others have their turn
            try:
                sample = samples.recv(2 * SAMPLE_BYTES)
            except OSError:
                return
            self._note("udp", *read_sample(sample))

    def _note(self, transport: str, client: bytes, size: int, reply: bytes) -> None:
        if reply[4:6] == _NO_QUESTION:
            return
        try:
            name, end = read_name(reply, HEADER_BYTES)
        except DnsWireError:
            return
        zone = self._zone_of(name.lower())
        apex = OTHER_ZONES if zone is None else name_to_text(zone)
        if apex not in self.zones and len(self.zones) >= QUERY_LOG_ZONES:
            apex = OTHER_ZONES
        self.zones[apex] += self._every
        if self._file is None:
            return
        now_s = time.time()
        if int(now_s) != self._second:
            self._second, self._may_write = int(now_s), QUERY_LOG_PER_S
        if self._may_write <= 0:
            self._omitted += 1
            return
        self._may_write -= 1
        rcode = reply[3] & 0x0F
        line: dict[str, Any] = {
            "time": datetime.fromtimestamp(now_s, UTC).isoformat(timespec="milliseconds"),
            "client": str(ip_address(client)) if client else "",
            "transport": transport,
            "name": name_to_text(name),
            "type": type_name(int.from_bytes(reply[end : end + 2], "big")),
            "rcode": _RCODES.get(rcode, str(rcode)),
            "bytes": size,
            "zone": apex,
        }
        if self._omitted:
            line["omitted"], self._omitted = self._omitted, 0
        self._lines.append(msgspec.json.encode(line) + b"\n")
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(QUERY_LOG_FLUSH_MS / 1_000, self._flush)

    def _flush(self) -> None:
        """Append the waiting lines. The file is opened each time, so it can be renamed at any moment."""
        assert self._file is not None  # for the type checker
        self._timer = None
        lost, self._lines = self._lines, []
        try:
            descriptor = os.open(self._file, _OPEN, 0o600)
            try:
                opened = os.fstat(descriptor)
                if self._cut and stat.S_ISREG(opened.st_mode) and not opened.st_size:
                    self._cut = b""  # its beginning is in a file that was renamed or deleted
                    self._omitted += 1
                octets = self._cut + b"".join(lost)
                rest = octets[os.write(descriptor, octets) :]
                self._cut, *lost = rest.splitlines(keepends=True) or [b""]
                self._fails &= bool(rest)
            finally:
                os.close(descriptor)
        except OSError as error:
            if not self._fails:
                log.warning("the query log can't be written", file=str(self._file), error=str(error))
            self._fails = True
        # A lost line may tell of others.
        self._omitted += sum(1 + msgspec.json.decode(line).get("omitted", 0) for line in lost)
