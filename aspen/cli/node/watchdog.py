"""Distinguishes a stalled node from an overloaded one, for the service manager's watchdog.

A node is stalled if one of its vital health checks fails, if a UDP worker's heartbeat has stopped, or if it
handles no DNS queries. These checks run on the event loop, so a blocked loop also trips the watchdog.

Under overload the kernel drops queries, including the node's own probes, and a restart would only make things
worse. Any handled query therefore counts as progress. The node sends itself a probe query only if its query
counter has not increased since the last check.
"""

from __future__ import annotations

import asyncio
import secrets
import socket
from contextlib import ExitStack, suppress
from typing import Final

from aspen.base import limits
from aspen.dns.wire.message import SOA, build_query
from aspen.identity import Address
from aspen.node import Node

# Timeout of the DNS query with which the node probes itself.
_SERVICE_PROBE_MS: Final = 1_000


_ROOT: Final = b"\0"
_WILDCARD_PROBE_HOSTS: Final = {"0.0.0.0": ("127.0.0.1",), "::": ("::1", "127.0.0.1")}  # noqa: S104 -- not bound here
"""The addresses at which to probe a wildcard listener. A listener on `::` also accepts IPv4, so it can be
probed at 127.0.0.1 on a machine that lacks ::1."""


class StallDetector:
    def __init__(self, node: Node) -> None:
        self._node = node
        self._query_count = 0
        """The UDP query count at the previous check."""

    async def check(self) -> str | None:
        """Return the reason why the node is stalled, or None if it has made progress since the last call."""
        node = self._node
        if not node.health.alive:
            return "; ".join(check.reason for check in node.health.liveness_checks() if check.reason)
        dns = node.dns
        if dns is None:
            return None
        # One stuck worker is a stall, because the kernel keeps sending it a share of the queries.
        if stuck := dns.heartbeats.stuck_workers(node.clock.monotonic_ms()):
            return f"UDP workers that don't respond: {', '.join(map(str, stuck))}"
        previous_count = self._query_count
        self._query_count = dns.udp_queries
        if self._query_count == previous_count and await _ignores_queries(dns.address):
            return "DNS doesn't answer"
        return None


async def _ignores_queries(address: Address) -> bool:
    """Return True if repeated UDP queries to the node's own address get no reply, not even REFUSED.

    Return False if the machine has lost that address, because restarting the node would not help.
    """
    host, port = address
    loop = asyncio.get_running_loop()
    query = build_query(secrets.randbits(16), _ROOT, SOA)
    replied = asyncio.Event()

    def receive(sock: socket.socket) -> None:
        with suppress(OSError):  # an ICMP error is not a reply
            sock.recv(limits.DNS_UDP_EDNS_BYTES)
            replied.set()

    with ExitStack() as stack:
        sockets = []
        for target in _WILDCARD_PROBE_HOSTS.get(host, (host,)):
            with suppress(OSError):
                family = socket.AF_INET6 if ":" in target else socket.AF_INET
                sock = stack.enter_context(socket.socket(family, socket.SOCK_DGRAM))
                sock.setblocking(False)
                sock.bind((target, 0))  # fails unless the address is local, so no query leaves the machine
                sock.connect((target, port))
                loop.add_reader(sock.fileno(), receive, sock)
                stack.callback(loop.remove_reader, sock.fileno())
                sockets.append(sock)
        if not sockets:
            return False
        for _ in range(_SERVICE_PROBE_MS // limits.SERVICE_PROBE_RETRY_MS):
            for sock in sockets:
                with suppress(OSError):  # counts as a lost query
                    sock.send(query)
            with suppress(TimeoutError):
                await asyncio.wait_for(replied.wait(), limits.SERVICE_PROBE_RETRY_MS / 1_000)
            if replied.is_set():
                return False
    return True
