"""A client of the wrong kind is refused at once, instead of failing at the first call."""

from functools import partial

import pytest

from aspen.api import KvClient
from aspen.client import Counter, NodeZones, Services, Session
from aspen.client.sync import SyncClient


@pytest.mark.parametrize(
    "create", [partial(Session, ttl_ms=5_000), partial(Counter, key="a"), Services, NodeZones]
)
def test_asyncio_class_refuses_a_blocking_or_embedded_client(create):
    with SyncClient("127.0.0.1:1") as blocking:
        for client in (blocking, KvClient(None)):
            with pytest.raises(TypeError, match=f"asyncio HTTP client.*not aspen.*{type(client).__name__}"):
                create(client)
