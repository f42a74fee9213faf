"""Reads the body of an HTTP response without letting the server decide how much memory that takes."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from aiohttp import ClientResponse


async def read_body(response: ClientResponse, limit_bytes: int) -> bytes:
    """Return the whole body. One that exceeds the limit is cut off one byte after the limit."""
    chunks: list[bytes] = []
    remaining = limit_bytes + 1
    async for chunk in response.content.iter_any():
        chunks.append(chunk[:remaining])
        remaining -= len(chunk)
        if remaining <= 0:
            break
    return b"".join(chunks)
