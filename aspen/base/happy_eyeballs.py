"""Happy Eyeballs (RFC 8305): connect to whichever of a host's addresses responds first.

This module implements the algorithm for blocking TCP sockets. `aspen.peers.link` implements it for QUIC.
asyncio and aiohttp have their own implementations.
"""

from __future__ import annotations

import errno
import os
import selectors
import socket
import time
from collections.abc import Sequence
from itertools import count
from typing import Any, Final

# The next address of a host is dialled after this delay (Happy Eyeballs, RFC 8305 §5).
DIAL_NEXT_MS: Final = 250


DIAL_NEXT_S: Final = DIAL_NEXT_MS / 1_000


def interleave_families(addresses: Sequence[Any]) -> list[Any]:
    """Deduplicate socket addresses and interleave IPv6 with IPv4, otherwise keeping their order (§4)."""
    counters = {"ipv4": count(), "ipv6": count()}
    rank_in_family = {}
    for address in dict.fromkeys(addresses):
        host = address[0].removeprefix("::ffff:")  # An IPv4-mapped address counts as IPv4.
        family = "ipv6" if ":" in host else "ipv4"
        rank_in_family[address] = next(counters[family])
    # Sorting by rank puts the first address of each family first, then the second of each, and so on.
    return sorted(rank_in_family, key=rank_in_family.__getitem__)


def connect(hosts: Sequence[str], port: int, timeout_s: float) -> socket.socket:
    """Open a TCP connection to one of `hosts`, without an event loop. Raises `OSError`.

    `timeout_s` limits the time to connect, and also becomes the timeout of the returned socket.
    """
    deadline = time.monotonic() + timeout_s
    results = [each for host in hosts for each in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)]
    families = {address: family for family, _, _, _, address in results}
    untried = interleave_families(list(families))
    error = 0
    sock: socket.socket
    with selectors.DefaultSelector() as selector:
        try:
            # Each iteration starts one more attempt. The selector holds the attempts that are in progress.
            while untried or selector.get_map():
                if untried:
                    address = untried.pop(0)
                    sock = socket.socket(families[address], socket.SOCK_STREAM)
                    selector.register(sock, selectors.EVENT_WRITE, (sock, address))
                    sock.setblocking(False)
                    sock.connect_ex(address)
                wait_s = max(deadline - time.monotonic(), 0)
                ready = selector.select(min(wait_s, DIAL_NEXT_S) if untried else wait_s)
                if not ready and time.monotonic() >= deadline:
                    raise TimeoutError
                connecting: list[tuple[socket.socket, Any]] = [key.data for key, _ in ready]
                for sock, address in connecting:
                    selector.unregister(sock)
                    # Calling `connect_ex` again reports whether the non-blocking connect succeeded.
                    error = sock.connect_ex(address)
                    if error in (0, errno.EISCONN):
                        sock.settimeout(timeout_s)
                        return sock
                    sock.close()
            raise OSError(error, os.strerror(error))
        finally:
            for key in selector.get_map().values():
                pending_socket, _ = key.data
                pending_socket.close()
