"""Fixtures for NAT relays on loopback, real relay clients and raw WebSocket clients."""

import aiohttp
import pytest

from aspen.identity import Identity
from tests.support.nat_relay.peers import COOKIE, RawClient, RelayPeer, running
from tests.support.net.peers import stack  # noqa: F401  a fixture
from tests.support.waiting import eventually


@pytest.fixture
def relay(stack):  # noqa: F811
    return lambda *addresses, **settings: stack.enter_async_context(running(*addresses, **settings))


@pytest.fixture
def raw_client(stack):  # noqa: F811
    async def connect(to, host: str = "", source: str = "127.0.0.1") -> RawClient:
        """Connect to the NAT relay `to`. `host` overrides the Host header."""
        name = "{}:{}".format(*to.address)
        connector = aiohttp.TCPConnector(local_addr=(source, 0))
        session = await stack.enter_async_context(aiohttp.ClientSession(connector=connector))
        connecting = session.ws_connect(f"{to.url}/relay", ssl=False, headers={"Host": host or name})
        return RawClient(await stack.enter_async_context(connecting), host or name)

    return connect


@pytest.fixture
def relay_peer(stack):  # noqa: F811
    async def start(to, identity=None, cookie: str | None = COOKIE, fails: str = "") -> RelayPeer:
        peer = RelayPeer(to.url, identity or Identity.generate(), cookie)
        stack.push_async_callback(peer.client.stop)
        await (peer.fails(fails) if fails else eventually(lambda: peer.client.connected))
        return peer

    return start
