"""Remembers which DNS servers have stopped responding, so that every lookup in this process tries them last.

Silence is a property of the server, and most clients live for just one lookup, so all of them share this
record. UDP and TCP are kept apart, because a firewall may drop only one of them.
"""

from __future__ import annotations

import time
from collections.abc import Iterable
from typing import Final

from aspen.base.ratelimit import keep_latest
from aspen.dns.exchange import Server

# A server that didn't respond is tried last for this long. A process remembers this many for each transport.
DNS_SILENT_SERVER_MS: Final = 30_000
_DNS_SILENT_SERVERS: Final = 1_024


class SilentServers:
    """A server regains its place when it responds, or when nobody has confirmed its silence for a while."""

    def __init__(self) -> None:
        self._until_s: dict[Server, float] = {}

    def add(self, server: Server) -> None:
        until_s = time.monotonic() + DNS_SILENT_SERVER_MS / 1_000
        keep_latest(self._until_s, server, until_s, _DNS_SILENT_SERVERS)

    def discard(self, server: Server) -> None:
        self._until_s.pop(server, None)

    def put_last(self, servers: Iterable[Server]) -> list[Server]:
        """Return the servers in the order in which to try them."""
        if not self._until_s:
            return list(servers)
        now_s = time.monotonic()
        return sorted(servers, key=lambda server: now_s < self._until_s.get(server, 0))


SILENT_OVER_UDP: Final = SilentServers()
SILENT_OVER_TCP: Final = SilentServers()
