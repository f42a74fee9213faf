"""Fixtures of the process-level tests."""

from zlib import crc32

import pytest

from tests.support.e2e.cluster import LOG_TAIL_BYTES, RUNNING, running
from tests.support.sizes import scaled


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    """Attach the tail of each node's log to the report of a failed test."""
    report = yield
    if report.failed:
        for cluster in RUNNING:
            for node in cluster:
                report.sections.append((f"{node}, {node.log_path}", node.log()[-LOG_TAIL_BYTES:]))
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
    # A single voter needs no elections, and uses the least CPU time with the default timings.
    with running(tmp_path_factory.mktemp("one"), 1, profile="default") as cluster:
        yield cluster


@pytest.fixture
def single(_one):
    """Yield a single-node cluster that is shared within a module."""
    _one.restore()
    yield _one
    _one.restore()


@pytest.fixture(scope="module")
def browser():
    """Yield a browser. The scope is a module because no other event loop can run while Playwright does."""
    from tests.support.e2e.browser import chromium  # only the dashboard's tests need Playwright

    with chromium() as one:
        yield one


@pytest.fixture
def node(single):
    return single.nodes[0]


@pytest.fixture(params=scaled(["either"], full=[1400, 390]))
def page(browser, node, request):
    """Yield the dashboard of `node`, at desktop width for half of the tests and at phone width for the rest.

    At full size, each test runs at both widths. These runs share the node, so a test should include
    `page.viewport_size["width"]` in the names it creates.
    """
    from tests.support.e2e.browser import NARROW, WIDE, opened, ui

    width = request.param
    if width == "either":
        width = (WIDE, NARROW)[crc32(request.node.originalname.encode()) % 2]
    with opened(browser, ui(node), width) as one:
        one.locator("h1").wait_for()
        yield one
