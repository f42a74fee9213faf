"""The dashboard shows the problems of other members, and why its live views are waiting."""

import json

import pytest
from playwright.sync_api import expect

from tests.support.e2e.browser import cells, look, opened, shows, ui, visit


@pytest.mark.slow
def test_stalled_member_and_stalled_watch_are_shown(browser, single_node):
    status = single_node.status()
    (own,) = status["members"]
    status["members"].append(own | {"node_id": 2, "name": "db-2", "role": "learner", "currency": "behind"})
    status["members"].append(own | {"node_id": 3, "name": "db-3"})
    behind = {
        "code": "member_behind",
        "severity": "warning",
        "subject": {"kind": "member", "name": "db-2"},
        "members": [{"node_id": 2, "name": "db-2"}],
        "since_ms": 0,
        "summary": "db-2 is <b>out of sync</b>.",
        "remedy": "Run `aspen doctor`.",
    }
    problems = {"problems": [behind] * 7, "not_checked": []}
    progress = {"revision": 0, "last_contact_ms": 7_000, "stalled": "this node has no contact with a leader"}
    stream = f"id: 0\nevent: progress\ndata: {json.dumps(progress)}\n\n"
    assert single_node.request("PUT", "/v1/kv/key", b"value").status == 200
    with opened(browser, ui(single_node, "cluster")) as page:
        page.route("**/v1/cluster/status", lambda route: route.fulfill(json=status))
        page.route(
            "**/v1/watch?*", lambda route: route.fulfill(content_type="text/event-stream", body=stream)
        )
        shows(page, "db-3")
        page.route("**/v1/problems", lambda route: route.fulfill(json=problems))
        shows(page, "db-2 is <b>out of sync</b>.")
        shows(page, "7 problems")
        states = {row[0]: row[1] for row in cells(page, "Members")}
        assert states == {own["name"]: "up", "db-2": "behind, and 6 more", "db-3": "up"}
        look(page, "members-problems")
        page.get_by_text("2 more problems").click()
        expect(page.locator("[data-code]:visible")).to_have_count(7)
        visit(page, "keys")
        shows(page, "waiting: this node has no contact with a leader")
