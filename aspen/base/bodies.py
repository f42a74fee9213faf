"""Reads the body of an HTTP response without letting the server decide how much memory that takes."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from aiohttp import ClientResponse


async def read_body(
    response: ClientResponse, limit_bytes: int, on_data: Callable[[int], None] | None = None
) -> bytes:
    """Return the whole body. One that exceeds the limit is cut off one byte after the limit.

    `on_data` is called with the size of each part that arrives.
    """
    chunks: list[bytes] = []
    remaining = limit_bytes + 1
    async for chunk in response.content.iter_any():
        chunks.append(chunk[:remaining])
        remaining -= len(chunk)
        if on_data is not None:
            on_data(len(chunk))
        if remaining <= 0:
            break
    return b"".join(chunks)
