"""Fixtures that open the dashboard in a browser."""

from zlib import crc32

import pytest

from tests.support.e2e.browser import NARROW, WIDE, chromium, opened, ui
from tests.support.tiers import matrix


def pytest_generate_tests(metafunc):
    """Run half of the tests at desktop width and half at phone width. The gate runs them at the other width.

    A test that needs a particular width, or can run only once, parametrizes `page_width` itself.
    """
    has_own_width = any(
        "page_width" in mark.args[0] for mark in metafunc.definition.iter_markers("parametrize")
    )
    if "page_width" in metafunc.fixturenames and not has_own_width:
        either = (WIDE, NARROW)[crc32(metafunc.function.__name__.encode()) % 2]
        metafunc.parametrize("page_width", matrix([WIDE, NARROW], in_ci=[either]))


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
    """Yield the Zones page of `ui_node`, in a new page with a new profile.

    The runs at both widths share the node, so a test should include `page.viewport_size["width"]` in the
    names it creates.
    """
    with opened(browser, ui(ui_node, "zones"), page_width) as one:
        one.locator("h1").wait_for()
        yield one
