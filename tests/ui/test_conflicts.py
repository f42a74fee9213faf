"""No form overwrites what someone else has changed since the user saw it.

A form is a call of `dialog`, `form` or `new SaveBar`. It is named `FILE:FUNCTION`, after the named function
around it. Each one needs a case here, or an entry in `EDITS_NOTHING`.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import pytest
from playwright.sync_api import Locator, Page

from tests.support import REPOSITORY
from tests.support.e2e.browser import WIDE, api, button, opened, shows, ui, visit
from tests.support.e2e.cluster import NodeProcess, running

pytestmark = pytest.mark.slow

UI = REPOSITORY / "aspen/ui"
FORM = re.compile(r"(?<![\w.`])(?<!function )(?:dialog|form|new SaveBar)\((?!\w*\) \{)")
FUNCTION = re.compile(r"\bfunction (\w+)\(|^(?:export )?class (\w+)")

EDITS_NOTHING: dict[str, list[str]] = {
    "It only shows or asks something.": [],
    "It creates something, and the node refuses a name that is taken.": [],
    "It confirms an action that replaces nothing that someone else could have entered.": [],
}


@dataclass
class Race:
    """A form that is filled in, and whose object someone else has changed since."""

    submit: Locator
    read: Callable[[], object]
    """Returns the stored object."""
    message: str = "Conflict"


Case = Callable[[Page, NodeProcess], Race]
CASES: dict[Case, tuple[str, ...]] = {}


def case(*forms: str) -> Callable[[Case], Case]:
    def register(function: Case) -> Case:
        CASES[function] = forms
        return function

    return register


def in_dialog(page: Page, name: str) -> Locator:
    return page.get_by_role("dialog").last.get_by_role("button", name=name, exact=True)


def getter(node: NodeProcess, path: str) -> Callable[[], object]:
    return partial(api, node, "GET", path)


@pytest.fixture(scope="module")
def ui_node(tmp_path_factory):
    with running(tmp_path_factory.mktemp("conflicts"), 1, settings={"ASPEN_CHECK_LOCAL": "true"}) as cluster:
        yield cluster.nodes[0]


# Views and forwarding


@case("zones/views/page.js:edit")
def edit_view(page, node):
    api(node, "PUT", "/v1/views/edited", {"networks": ["10.1.0.0/16"]})
    visit(page, "zones/views")
    button(page, "Edit edited").click()
    page.get_by_label("Networks").fill("10.1.0.0/16\n10.2.0.0/16")
    api(node, "PATCH", "/v1/views/edited", {"networks": ["10.1.0.0/16", "10.3.0.0/16"]})
    return Race(in_dialog(page, "Save"), getter(node, "/v1/views/edited"))


@case("zones/views/page.js:remove")
def delete_view(page, node):
    api(node, "PUT", "/v1/views/deleted", {})
    visit(page, "zones/views")
    button(page, "Delete deleted").click()
    api(node, "PATCH", "/v1/views/deleted", {"networks": ["10.4.0.0/16"]})
    return Race(in_dialog(page, "Delete view"), getter(node, "/v1/views/deleted"))


# Access


# Health checks


# Zones


# Records, secondaries and signing


# Keys


# Packets and the cluster


# Notifications


# The tests


@pytest.mark.parametrize("prepare", CASES, ids=lambda prepare: prepare.__name__)
def test_form_shows_a_conflict_and_keeps_the_other_change(browser, ui_node, prepare):
    with opened(browser, ui(ui_node, "zones"), WIDE) as page:
        race = prepare(page, ui_node)
        theirs = race.read()
        race.submit.click()
        shows(page, race.message)
        assert race.read() == theirs


def find_forms() -> set[str]:
    forms = set()
    for path in UI.rglob("*.js"):
        function = ""
        for line in path.read_text().splitlines():
            if match := FUNCTION.search(line):
                function = match[1] or match[2]
            if FORM.search(line):
                forms.add(f"{path.relative_to(UI)}:{function}")
    return forms
