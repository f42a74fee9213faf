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


WIDTHS = scaled(["either"], full=[1400, 390])


def _width(request) -> int:
    from tests.support.e2e.browser import NARROW, WIDE

    if request.param != "either":
        return request.param
    return (WIDE, NARROW)[crc32(request.node.originalname.encode()) % 2]


@pytest.fixture(params=WIDTHS)
def page(browser, node, request):
    """Yield the dashboard of `node`, at desktop width for half of the tests and at phone width for the rest.

    At full size, each test runs at both widths. These runs share the node, so a test should include
    `page.viewport_size["width"]` in the names it creates.
    """
    from tests.support.e2e.browser import opened, ui

    with opened(browser, ui(node), _width(request)) as one:
        one.locator("h1").wait_for()
        yield one


@pytest.fixture(scope="module")
def _module_page(browser, _one):
    from tests.support.e2e.browser import opened, ui

    with opened(browser, ui(_one.nodes[0])) as one:
        one.locator("h1").wait_for()
        yield one


@pytest.fixture(params=WIDTHS)
def shared_page(_module_page, request):
    """Like `page`, but the tests of a module share it, so the dashboard and axe are loaded only once.

    A test that changes the token or the clock needs a page of its own.
    """
    from tests.support.e2e.browser import visit

    _module_page.keyboard.press("Escape")  # Close a dialog that the previous test has left open.
    visit(_module_page, "keys")  # Leave the previous test's page, so that a visit to it starts afresh.
    _module_page.get_by_role("heading", name="Key-value", exact=True).wait_for()
    _module_page.set_viewport_size({**_module_page.viewport_size, "width": _width(request)})
    _module_page.locator("#toast").evaluate("toast => { toast.hidden = true }")
    return _module_page
