"""The scripted primary leaves nothing behind that could fail a later test."""

import asyncio
import gc
import socket

import pytest

from tests.support.dns.scripted_primary import scripted, small_zone


@pytest.mark.parametrize("iterations", range(6))
async def test_last_moment_connection_is_not_leaked(iterations):
    async with scripted(small_zone) as address:
        socket.create_connection(address.split(":")).close()
        for _ in range(iterations):
            await asyncio.sleep(0)
    await asyncio.sleep(0)
    gc.collect()  # An unclosed socket causes a warning, which fails the test.
