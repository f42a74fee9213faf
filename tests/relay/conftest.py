"""Relays on loopback, a node's client of them, and a caller that says what it likes."""

from contextlib import AsyncExitStack

import aiohttp
import pytest
from relay_stations import COOKIE, Caller, Line, macs
from stations import until

from aspen.identity import Identity
from aspen.relay.core import RelayAccess, RelayLimits
from aspen.relay.server import StandaloneRelay


@pytest.fixture
async def stack():
    async with AsyncExitStack() as opened:
        yield opened


@pytest.fixture
def relay(stack):
    """Starts a relay; without `access`, for those who know the cookie."""

    async def start(port: int = 0, limits=None, **access) -> StandaloneRelay:
        access = RelayAccess(**access or {"authenticators": macs(COOKIE)})
        started = StandaloneRelay(access, limits or RelayLimits())
        await started.start(("127.0.0.1", port))
        stack.push_async_callback(started.close)
        return started

    return start


@pytest.fixture
def caller(stack):
    async def connect(to: StandaloneRelay, host: str = "", source: str = "127.0.0.1") -> Caller:
        """`host` is what the request calls the relay, if that isn't its address."""
        name, connector = "{}:{}".format(*to.address), aiohttp.TCPConnector(local_addr=(source, 0))
        session = await stack.enter_async_context(aiohttp.ClientSession(connector=connector))
        connecting = session.ws_connect(f"ws://{name}/relay", headers={"Host": host or name})
        return Caller(await stack.enter_async_context(connecting), host or name)

    return connect


@pytest.fixture
def line(stack):
    async def start(to, identity=None, cookie: str | None = COOKIE, fails: str = "") -> Line:
        made = Line("http://{}:{}".format(*to.address), identity or Identity.generate(), cookie)
        stack.push_async_callback(made.client.stop)
        await (made.fails(fails) if fails else until(lambda: made.client.connected))
        return made

    return start
