"""The per-client limit on TLS handshakes of DNS over TLS doesn't apply to trusted proxies."""

import asyncio
import socket
import ssl

import pytest

from aspen.config import HttpsConfig
from tests.support.e2e.ports import free_port
from tests.support.real_node import HOST, real_node, set_limit

CLIENT = "192.0.2.1"


async def completes_handshake(port: int) -> bool:
    context = ssl.create_default_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    try:
        _, writer = await asyncio.open_connection(HOST, port, ssl=context)
    except OSError:
        return False
    writer.transport.abort()
    return True


@pytest.mark.parametrize(("proxy", "is_exempt"), [(CLIENT, True), ("192.0.2.2", False)])
async def test_only_trusted_proxies_exceed_the_handshake_limit(tmp_path, monkeypatch, proxy, is_exempt):
    set_limit(monkeypatch, "TLS_HANDSHAKES_PER_CLIENT", 1)
    set_limit(monkeypatch, "TLS_HANDSHAKE_MS", 600_000)
    # Loopback addresses are always exempt, so every connection appears to come from elsewhere.
    accept = socket.socket.accept
    monkeypatch.setattr(socket.socket, "accept", lambda listener: (accept(listener)[0], (CLIENT, 1)))
    port = free_port()
    https = HttpsConfig(port=0, dot_port=port, enable_doq=False)
    async with real_node(tmp_path, trusted_proxies=[proxy], dns={"https_config": https}):
        with socket.create_connection((HOST, port)):  # This handshake never ends.
            assert await completes_handshake(port) == is_exempt
