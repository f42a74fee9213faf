"""A pytest plugin with the fixtures that run nodes as separate processes."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.e2e.cluster import LOG_TAIL_BYTES, RUNNING, running
from tests.support.lab.lab import Lab


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item):
    """Attach the tail of each node's log to the report of a failed test."""
    report = yield
    if report.failed:
        nodes = [node for cluster in RUNNING for node in cluster]
        if isinstance(lab := getattr(item, "funcargs", {}).get("lab"), Lab):
            nodes += lab.nodes
        report.sections += [(f"{node}, {node.log_path}", node.log()[-LOG_TAIL_BYTES:]) for node in nodes]
    return report


@pytest.fixture(scope="module")
def _three(tmp_path_factory):
    with running(tmp_path_factory.mktemp("three"), 3) as cluster:
        yield cluster


@pytest.fixture
def cluster(_three):
    """Yield a three-node cluster that is shared within a module. Killed nodes are restarted after
    each test.
    """
    _three.restore()
    yield _three
    _three.restore()


@pytest.fixture(scope="module")
def _one(tmp_path_factory):
    with running(tmp_path_factory.mktemp("one"), 1) as cluster:
        yield cluster


@pytest.fixture
def single(_one):
    """Yield a single-node cluster that is shared within a module."""
    _one.restore()
    yield _one
    _one.restore()


@pytest.fixture
def single_node(single):
    """Return the node of `single`."""
    return single.nodes[0]


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[Lab]:
    """Yield an empty virtual network. The test is skipped if this machine allows no network namespaces."""
    with closing(Lab(tmp_path)) as lab_instance:
        yield lab_instance
