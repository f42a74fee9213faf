"""Fixtures for the DNS tests: a server without sockets and an on-disk store."""

import pytest

from tests.support.dns.dns_servers import IROH_AND_OTHERS, WITH_A_SERVICE, Replica, Served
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
def member(tmp_path):
    member = SignedWorld(tmp_path / "store")
    yield member
    member.store.close()


@pytest.fixture
def replica(tmp_path):
    replica = Replica(tmp_path)
    replica.put(IROH_AND_OTHERS)
    yield replica
    replica.page.close()
    replica.store.close()
