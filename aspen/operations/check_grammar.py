"""The grammar of a health check, for instances that register themselves and for the voters alike.

| Text | It passes if |
|---|---|
| `tcp` | The instance's own port accepts a connection. |
| `tcp:PORT` | That port of the instance's address does. |
| `tcp://HOST:PORT` | That port of that host does. |
| `http://…`, `https://…` | The response has a 2xx status. |
| Anything else | It is a shell command that exits with 0. |

The voters accept only a part of it (see `services/checks/core/config.py`).
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from aspen.errors import InputError

DEFAULT_PORTS: Final = {"http": 80, "https": 443}
NETWORK_FORMS: Final = "tcp, tcp:PORT, tcp://HOST:PORT, or a URL that starts with http:// or https://"

_TCP_PORT: Final = re.compile(r"tcp:([0-9]{1,9})", re.IGNORECASE)
_NOT_A_COMMAND: Final = re.compile(
    r"""
    $
    | tcp(\s|:|$)
    | (https?|udp|grpc)(:|//)
    | [a-z][a-z0-9+.-]*://                  # a URL of any scheme
    | [\w.:\[\]-]*(:|^)[0-9]+(/\S*)?$       # a port, or a URL without its scheme
    """,
    re.IGNORECASE | re.VERBOSE,
)
"""Matches the start of whatever is meant to be a network check, so that a typo never reaches a shell."""


class ParsedCheck(NamedTuple):
    kind: str
    """`tcp`, `http`, `https` or `command`."""
    text: str
    host: str = ""
    """The host that the check names, if any."""
    port: int = 0


def parse_check(text_untrusted: str, own_port: int) -> ParsedCheck:
    """Parse a check of an instance whose port is `own_port`, or 0 if it has none. Raises `InputError`."""
    text = text_untrusted.strip()
    if "\0" in text:
        raise InputError("a check can't contain a NUL character")
    if not _NOT_A_COMMAND.match(text):
        return ParsedCheck("command", text_untrusted)
    if text.lower() == "tcp":
        if not own_port:
            raise InputError("the check tcp needs the instance's port: give it one, or write tcp:PORT")
        return ParsedCheck("tcp", f"tcp:{own_port}", port=own_port)
    if tcp := _TCP_PORT.fullmatch(text):
        return ParsedCheck("tcp", text.lower(), port=_validate_port(int(tcp[1])))
    scheme, separator, rest = text.partition("://")
    scheme = scheme.lower()
    if not separator or scheme not in ("tcp", *DEFAULT_PORTS):
        raise InputError(f"{text[:100]!r} is not a check: write {NETWORK_FORMS}")
    try:
        url = urlsplit(text)
        port = DEFAULT_PORTS.get(scheme, 0) if url.port is None else url.port
    except ValueError:
        raise InputError("the check's URL has an invalid host or port") from None
    if not url.hostname:
        raise InputError(f"the check's URL needs a host name, as in {scheme}://www.example.com:8080")
    return ParsedCheck(scheme, f"{scheme}://{rest}", url.hostname, _validate_port(port))


def _validate_port(port: int) -> int:
    if not 1 <= port <= 65_535:
        raise InputError("the check's port must be between 1 and 65535")
    return port
