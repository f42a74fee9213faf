import pytest

from tests.support.driver.in_process import cluster


@pytest.fixture
async def members(tmp_path):
    """Three by their ids, of which 1 leads. Ask for it after the fixtures that change limits."""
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
