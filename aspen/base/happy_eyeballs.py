"""Reaches a host at whichever of its addresses answers first (RFC 8305).

`aspen.net.link` does this for QUIC. asyncio and aiohttp can do it themselves.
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

from aspen.limits import DIAL_NEXT_MS

DIAL_NEXT_S: Final = DIAL_NEXT_MS / 1_000


def alternating(addresses: Sequence[Any]) -> list[Any]:
    """Addresses of sockets, each once, IPv6 and IPv4 in turn, otherwise in the given order (§4)."""
    ranks = {False: count(), True: count()}
    order = {each: next(ranks[":" in each[0].removeprefix("::ffff:")]) for each in dict.fromkeys(addresses)}
    return sorted(order, key=order.__getitem__)


def connect(host: str, port: int, timeout_s: float) -> socket.socket:
    """Open a TCP connection without an event loop. The time limit stays set. Raises `OSError`."""
    deadline = time.monotonic() + timeout_s
    families = {found[4]: found[0] for found in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)}
    untried, error = alternating(list(families)), 0
    dial: socket.socket
    with selectors.DefaultSelector() as dialled:
        try:
            while untried or dialled.get_map():
                if untried:
                    address = untried.pop(0)
                    dial = socket.socket(families[address], socket.SOCK_STREAM)
                    dialled.register(dial, selectors.EVENT_WRITE, (dial, address))
                    dial.setblocking(False)
                    dial.connect_ex(address)
                wait_s = max(deadline - time.monotonic(), 0)
                ended = dialled.select(min(wait_s, DIAL_NEXT_S) if untried else wait_s)
                if not ended and time.monotonic() >= deadline:
                    raise TimeoutError
                for dial, address in [key.data for key, _ in ended]:
                    dialled.unregister(dial)
                    error = dial.connect_ex(address)  # again: this tells how the first call ended
                    if error in (0, errno.EISCONN):
                        dial.settimeout(timeout_s)
                        return dial
                    dial.close()
            raise OSError(error, os.strerror(error))
        finally:
            for key in dialled.get_map().values():
                key.data[0].close()
