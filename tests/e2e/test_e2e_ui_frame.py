"""What all pages of the dashboard share, the search, and the cluster's pages, in a browser."""

import pytest
from browser import button, choose, look, visit, zone

pytestmark = pytest.mark.long


def test_every_page_opens(page, node):
    zone(node, f"a{page.viewport_size['width']}.example.", ("www", "A", "192.0.2.1"))
    for place in ("zones/a1400.example.", "services", "keys/", "packets", "cluster"):
        visit(page, place)
        look(page, place.partition("/")[0])
    button(page, "admin").click()
    look(page, "menu")
    page.keyboard.press("Escape")
    choose(page, "admin", "Use a token")
    look(page, "dialog")
