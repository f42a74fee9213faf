from collections.abc import Callable
from functools import partial

import pytest

from tests.support.raft.raft_cluster import Cluster


@pytest.fixture(params=["sync", "async"])
def cluster(request: pytest.FixtureRequest) -> Callable[..., Cluster]:
    """A cluster factory. Each test runs with both synchronous and asynchronous storage."""

    return partial(Cluster, async_storage_writes=request.param == "async")


@pytest.fixture
def nodes(cluster: Callable[..., Cluster]) -> Cluster:
    """Three voters, led by node 1."""
    return cluster(3, leader=1)
