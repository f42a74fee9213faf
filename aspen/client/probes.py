"""TCP and HTTP health probes. Instances that register themselves use them, and so do the voters.

The imports are inside the functions, because they are slow and most commands never run a probe.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from aspen.limits import CHECK_BODY_BYTES

if TYPE_CHECKING:
    from ssl import SSLContext


def describe_timeout(timeout_s: float) -> str:
    return f"no answer within {timeout_s:g} s"


async def probe_tcp(host: str, port: int, **options: Any) -> None:
    """Open a connection and close it again. `options` are those of `create_connection`. Raises `OSError`."""
    import asyncio

    transport, _ = await asyncio.get_running_loop().create_connection(asyncio.Protocol, host, port, **options)
    transport.close()


async def probe_http(
    url: str,
    *,
    follow_redirects: bool,
    headers: Mapping[str, str] | None = None,
    tls: SSLContext | bool = True,
    server_name: str | None = None,
    contains: str = "",
) -> str | None:
    """Send a GET request on a new connection. Return None if it is answered with 2xx, or else the reason.

    `tls` is the context with which the certificate is verified, or False to accept any certificate. The start
    of the body must contain the text `contains`. Raises `aiohttp.ClientError` or `OSError`.
    """
    import aiohttp

    async with (
        aiohttp.ClientSession() as session,
        session.get(
            url, allow_redirects=follow_redirects, headers=headers, ssl=tls, server_hostname=server_name
        ) as response,
    ):
        if not 200 <= response.status < 300:
            return f"status {response.status}"
        expected = contains.encode()
        body = b""
        while expected not in body:
            chunk = await response.content.read(CHECK_BODY_BYTES - len(body))
            if not chunk:
                return "the response doesn't contain the expected text"
            body += chunk
        return None
