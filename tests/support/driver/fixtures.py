"""Fixtures that run Raft members in this process, with real stores."""

import pytest

from tests.support.driver.in_process import cluster


@pytest.fixture
async def members(tmp_path):
    """Three members by ID, led by node 1. Request this fixture after any that change limits."""
    async with cluster(tmp_path) as members:
        yield members


@pytest.fixture
def leader(members):
    return members[1]


@pytest.fixture
async def lone(tmp_path):
    """The member of a cluster of one."""
    async with cluster(tmp_path, 1) as members:
        yield members[1]
