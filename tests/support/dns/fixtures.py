"""Fixtures that the tests of DNS, of the name server and of zones share."""

import pytest

from tests.support.dns.dns_servers import WITH_A_SERVICE, Served
from tests.support.dns.signed_world import SignedWorld
from tests.support.node_handle import quiet_node
from tests.support.state.zone_helpers import add_tsig_key


@pytest.fixture
def served():
    return Served(WITH_A_SERVICE)


@pytest.fixture
async def tsig_node(tmp_path):
    """A node with the TSIG key `transfer.example`."""
    async with quiet_node(tmp_path) as node:
        await add_tsig_key(node)
        yield node


@pytest.fixture
def member(tmp_path, monkeypatch):
    member = SignedWorld(tmp_path / "store")
    member.pin_renewals(monkeypatch)
    yield member
    member.store.close()
