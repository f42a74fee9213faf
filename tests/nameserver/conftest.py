"""Fixtures for the name server's tests: a server without sockets and an on-disk store."""

import pytest

from tests.support.dns.dns_servers import IROH_AND_OTHERS, Replica
from tests.support.dns.fixtures import served  # noqa: F401


@pytest.fixture
def replica(tmp_path):
    replica = Replica(tmp_path)
    replica.put(IROH_AND_OTHERS)
    yield replica
    replica.page.close()
    replica.store.close()
