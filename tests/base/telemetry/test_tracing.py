"""Tests that a request ID appears in the response and in the log of every node that handled the request."""

import json
import re
from functools import partial
from typing import Any

import pytest

from tests.support.e2e.clients import sign
from tests.support.e2e.cluster import NodeProcess, running
from tests.support.waiting import wait_until


@pytest.fixture(scope="module")
def slow_cluster(tmp_path_factory):
    """Yield a cluster that logs every operation of at least one millisecond as slow."""
    with running(tmp_path_factory.mktemp("slow"), 3, settings={"ASPEN_SLOW_OPERATION_MS": "1"}) as cluster:
        yield cluster


def lines(node: NodeProcess, **fields: Any) -> list[dict[str, Any]]:
    """Return the node's log entries that have these field values."""
    entries = [json.loads(line) for line in node.log().splitlines() if line.startswith("{")]
    return [line for line in entries if all(line.get(name) == value for name, value in fields.items())]


def test_client_request_id_is_traced_on_every_node(slow_cluster):
    leader = slow_cluster.leader()
    follower = slow_cluster.followers()[0]
    packet = sign("traced")
    request_id = "order-66/a:b"
    answer = follower.request("PUT", packet.path, packet.payload, {"X-Request-Id": request_id})
    assert (answer.status, answer.headers["x-request-id"]) == (204, request_id)
    slow_cluster.wait_caught_up()
    (answered,) = wait_until(lambda: lines(follower, event="request_answered"), "the request is logged")
    assert (answered["request_id"], answered["method"], answered["status"]) == (request_id, "PUT", 204)
    stages = answered["stages_ms"]
    assert list(stages) == ["receive", "verify", "queue", "commit", "writer", "apply", "sync", "answer"]
    assert all(ms >= 0 for ms in stages.values())
    assert sum(stages.values()) == pytest.approx(answered["ms"], abs=0.5)
    (proposed,) = lines(follower, event="write_proposed", request_id=request_id)
    assert proposed["leader"] == leader.node_id
    (forwarded,) = lines(leader, event="write_forwarded", request_id=request_id)
    assert forwarded["sender"] == follower.node_id
    applied = [partial(lines, node, event="write_applied", request_id=request_id) for node in slow_cluster]
    applied = [line for found in applied for line in wait_until(found, "the write is applied")]
    entries = [(line["index"], line["term"], line["result"]) for line in applied]
    assert entries == 3 * [(*entries[0][:2], "PacketResult")]
    # A write sent directly to the leader is traced too, but not forwarded.
    assert leader.request("PUT", "/v1/kv/k", b"v", {"X-Request-Id": "second"}).status == 200
    assert lines(leader, event="write_proposed", request_id="second")
    assert not lines(leader, event="write_forwarded", request_id="second")
    slow_cluster.wait_same_state()


def test_generated_request_ids_are_not_replicated(slow_cluster):
    node = slow_cluster.leader()

    def entries_of_three_writes() -> int:
        before = node.status()["applied_index"]
        for headers in ({}, {"X-Request-Id": "no id\tat all"}, {"X-Request-Id": "x" * 65}):
            answer = node.request("PUT", "/v1/kv/untraced", b"v", headers)
            assert re.fullmatch(r"[0-9a-f]{8}-[0-9a-f]+", answer.headers["x-request-id"])
        return node.status()["applied_index"] - before

    wait_until(lambda: entries_of_three_writes() == 3, "no background write interferes")
    slow_cluster.wait_caught_up()
    traced_ids = {line["request_id"] for one in slow_cluster for line in lines(one, event="write_applied")}
    assert traced_ids <= {"order-66/a:b", "second"}
    assert node.request("GET", "/nothing/here").headers["x-request-id"]
    assert node.request("GET", "/v1/kv/none").headers["x-request-id"]


def test_slow_operation_is_logged_with_its_stages(slow_cluster):
    node = slow_cluster.followers()[0]

    def put_is_slow() -> dict[str, Any] | None:
        answer = node.request("PUT", "/v1/kv/slow", b"v")
        slow = lines(node, event="slow_operation", operation="http")
        return next((line for line in slow if line["request_id"] == answer.headers["x-request-id"]), None)

    slow = wait_until(put_is_slow, "a PUT that takes a millisecond", 20)
    assert (slow["path"], slow["level"]) == ("/v1/kv/slow", "warning")
    assert {"queue", "commit", "sync"} <= slow["stages_ms"].keys()
    commits = [line for one in slow_cluster for line in lines(one, operation="commit")]
    assert all(line["ms"] >= line["sync_ms"] >= 0 for line in commits)
