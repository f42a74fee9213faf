from collections.abc import Callable
from typing import Any

import pytest
from raft_cluster import Cluster


@pytest.fixture(params=["sync", "async"])
def cluster(request: pytest.FixtureRequest) -> Callable[..., Cluster]:
    """Builds a cluster; every story is told with storage in step with the core and apart from it."""

    def build(size: int = 3, **settings: Any) -> Cluster:
        return Cluster(size, async_storage_writes=request.param == "async", **settings)

    return build


@pytest.fixture
def nodes(cluster: Callable[..., Cluster]) -> Cluster:
    """Three voters, led by node 1."""
    three = cluster(3)
    three.elect(1)
    return three
