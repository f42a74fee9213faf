"""Fixtures for the DNS tests: a server without sockets and an on-disk store."""

import pytest

from tests.support.dns.dns_servers import IROH_AND_OTHERS, WITH_A_SERVICE, Replica, Served
from tests.support.dns.fixtures import member, tsig_node  # noqa: F401


@pytest.fixture
def served():
    return Served(WITH_A_SERVICE)


@pytest.fixture
def replica(tmp_path):
    replica = Replica(tmp_path)
    replica.put(IROH_AND_OTHERS)
    yield replica
    replica.page.close()
    replica.store.close()
