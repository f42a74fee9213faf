"""Relays on loopback, a node's client of them, and a caller that says what it likes."""

import aiohttp
import pytest

from aspen.identity import Identity
from tests.support.nat_relay.peers import COOKIE, Caller, Line, running
from tests.support.net.peers import stack, until  # noqa: F401  a fixture


@pytest.fixture
def relay(stack):  # noqa: F811
    return lambda *addresses, **settings: stack.enter_async_context(running(*addresses, **settings))


@pytest.fixture
def caller(stack):  # noqa: F811
    async def connect(to, host: str = "", source: str = "127.0.0.1") -> Caller:
        """`host` is what the request calls the relay, if that isn't its address."""
        name, connector = "{}:{}".format(*to.address), aiohttp.TCPConnector(local_addr=(source, 0))
        session = await stack.enter_async_context(aiohttp.ClientSession(connector=connector))
        connecting = session.ws_connect(f"{to.url}/relay", ssl=False, headers={"Host": host or name})
        return Caller(await stack.enter_async_context(connecting), host or name)

    return connect


@pytest.fixture
def line(stack):  # noqa: F811
    async def start(to, identity=None, cookie: str | None = COOKIE, fails: str = "") -> Line:
        made = Line(to.url, identity or Identity.generate(), cookie)
        stack.push_async_callback(made.client.stop)
        await (made.fails(fails) if fails else until(lambda: made.client.connected))
        return made

    return start
