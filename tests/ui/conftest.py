"""Fixtures that open the dashboard in a browser."""

from zlib import crc32

import pytest

from tests.support.e2e.browser import NARROW, WIDE, chromium, opened, ui, visit
from tests.support.tiers import scaled


def pytest_generate_tests(metafunc):
    """Run half of the tests at desktop width and half at phone width. The nightly tier runs all at both.

    A test that needs a particular width, or can run only once, parametrizes `page_width` itself.
    """
    has_own_width = any(
        "page_width" in mark.args[0] for mark in metafunc.definition.iter_markers("parametrize")
    )
    if "page_width" in metafunc.fixturenames and not has_own_width:
        either = (WIDE, NARROW)[crc32(metafunc.function.__name__.encode()) % 2]
        metafunc.parametrize("page_width", scaled([either], nightly=[WIDE, NARROW]))


@pytest.fixture(scope="module")
def browser():
    """Yield a browser. The scope is a module because no other event loop can run while Playwright does."""
    with chromium() as one:
        yield one


@pytest.fixture
def ui_node(single_node):
    """The node whose dashboard `page` opens. A module that needs other settings overrides this fixture."""
    return single_node


@pytest.fixture
def page(browser, ui_node, page_width):
    """Yield the dashboard of `ui_node`.

    The runs at both widths share the node, so a test should include `page.viewport_size["width"]` in the
    names it creates.
    """
    with opened(browser, ui(ui_node), page_width) as one:
        one.locator("h1").wait_for()
        yield one


@pytest.fixture(scope="module")
def _module_page(browser, _one):
    with opened(browser, ui(_one.nodes[0])) as one:
        one.locator("h1").wait_for()
        yield one


@pytest.fixture
def shared_page(_module_page, page_width):
    """Like `page`, but the tests of a module share it, so the dashboard and axe are loaded only once.

    A test that changes the token or the clock needs a page of its own.
    """
    _module_page.keyboard.press("Escape")  # Close a dialog that the previous test has left open.
    visit(_module_page, "keys")  # Leave the previous test's page, so that a visit to it starts afresh.
    _module_page.get_by_role("heading", name="Key-value", exact=True).wait_for()
    _module_page.set_viewport_size({**_module_page.viewport_size, "width": page_width})
    _module_page.locator("#toast").evaluate("toast => { toast.hidden = true }")
    # The live region repeats the toast for screen readers, and Playwright considers it visible. An empty
    # announcement also replaces one that is still pending.
    _module_page.evaluate("import('./dom.js').then(dom => dom.announce(''))")
    return _module_page
