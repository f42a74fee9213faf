"""Fixtures of the process-level tests."""

import pytest

from tests.support.e2e.cluster import LOG_TAIL_BYTES, RUNNING, running


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    """A failure shows the end of each node's log."""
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
    """Three nodes, shared by the tests of a file; whatever a test kills is started again after it."""
    _three.restore()
    yield _three
    _three.restore()


@pytest.fixture(scope="module")
def _one(tmp_path_factory):
    with running(tmp_path_factory.mktemp("one"), 1) as cluster:
        yield cluster


@pytest.fixture
def single(_one):
    """One node that is a cluster of its own, shared likewise."""
    _one.restore()
    yield _one
    _one.restore()


@pytest.fixture(scope="module")
def browser():
    """Not for the session: while Playwright runs, no other event loop can."""
    from tests.support.e2e.browser import chromium  # only the dashboard's tests need Playwright

    with chromium() as one:
        yield one


@pytest.fixture
def node(single):
    return single.nodes[0]


@pytest.fixture(params=[1400, 390])
def page(browser, node, request):
    """The dashboard of `node`, on a desk and on a phone. Both runs share the node, so names of what a test
    makes should have `page.viewport_size["width"]` in them."""
    from tests.support.e2e.browser import opened, ui

    with opened(browser, ui(node), request.param) as one:
        one.locator("h1").wait_for()
        yield one
