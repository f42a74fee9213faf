"""The dashboard shows which members aren't current, and why its live views are waiting."""

import json

import pytest

from tests.support.e2e.browser import opened, shows, ui, visit


@pytest.mark.slow
def test_stalled_member_and_stalled_watch_are_shown(browser, single_node):
    status = single_node.status()
    (own,) = status["members"]
    status["members"].append(own | {"node_id": 2, "name": "db-2", "role": "learner", "currency": "behind"})
    progress = {"revision": 0, "last_contact_ms": 7_000, "stalled": "this node has no contact with a leader"}
    stream = f"id: 0\nevent: progress\ndata: {json.dumps(progress)}\n\n"
    assert single_node.request("PUT", "/v1/kv/key", b"value").status == 200
    with opened(browser, ui(single_node, "cluster")) as page:
        page.route("**/v1/cluster/status", lambda route: route.fulfill(json=status))
        page.route(
            "**/v1/watch?*", lambda route: route.fulfill(content_type="text/event-stream", body=stream)
        )
        shows(page, "db-2 is not current.")
        shows(page, "1 of 2 members not current")
        visit(page, "keys")
        shows(page, "waiting: this node has no contact with a leader")
