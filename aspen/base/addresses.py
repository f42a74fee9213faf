"""The syntax of an address with a port: `192.0.2.1:53`, `ns.example:53` or `[2001:db8::1]:53`."""

from __future__ import annotations

import re
from ipaddress import IPv6Address
from typing import Final

_HOST_AND_PORT: Final = re.compile(r"(?:\[([^][]+)\]|([^][:]+))(?::0*([0-9]{1,5}))?")
_MAX_PORT: Final = 65_535


def split_host_port(
    text_untrusted: str, default_port: int | None = None, *, min_port: int = 1
) -> tuple[str, int] | None:
    """Return the host and the port, or None if the text is malformed. The caller validates the host.

    The port is optional if there is a `default_port`. An IPv6 address without brackets never has a port,
    because that couldn't be told from its last group.
    """
    if match := _HOST_AND_PORT.fullmatch(text_untrusted):
        in_brackets, plain, digits = match.groups()
        host = in_brackets or plain
        port = default_port if digits is None else int(digits)
    elif text_untrusted.count(":") > 1 and "[" not in text_untrusted and "]" not in text_untrusted:
        host = text_untrusted
        port = default_port
    else:
        return None
    return (host, port) if port is not None and min_port <= port <= _MAX_PORT else None


def split_peer_address(text_untrusted: str) -> tuple[str, int] | None:
    """Like `split_host_port`, but also accept an IPv6 address and a port without brackets: `fd00::1:7300`.

    Released versions accept that form for members and DHT nodes, whose port is never optional.
    """
    host, _, port = text_untrusted.rpartition(":")
    try:
        IPv6Address(host)
    except ValueError:
        return split_host_port(text_untrusted)
    return split_host_port(f"[{host}]:{port}")
