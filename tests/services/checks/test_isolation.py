"""Health checks and the rest of a node don't affect each other. Only a loopback listener is probed."""

import base64
import json

import pytest

from aspen.api import CheckClient, CheckConfig, KvClient, WriteCommand
from tests.support.cli.listeners import listening
from tests.support.waiting import eventually

pytestmark = pytest.mark.both_loops

ADDRESS = "127.0.43.1"


@pytest.fixture
async def check_node(nodes):
    return await nodes.start(check_local=True, CHECK_POLL_MS=20)


@pytest.fixture
def check(check_node):
    """Return a function that checks the service `web`, and returns its status once that has settled."""
    checks = CheckClient(check_node.node)
    with listening(ADDRESS) as listeners:

        async def run():
            await checks.check("web", CheckConfig(f"tcp:{listeners.port}", (ADDRESS,), every_ms=60_000))
            return await checks.check_status("web", wait_ms=30_000)

        yield run


async def test_nothing_is_polled_without_checks(check_node, check):
    tasks = (task for part in check_node.node.parts.all for task in part.leader_tasks())
    task = next(task for task in tasks if task.name == "checked addresses")
    idle_ms = task.interval_ms
    for _ in range(2):
        assert (await check()).mode == "primary"
        assert task.interval_ms < idle_ms
        await CheckClient(check_node.node).uncheck("web")
        await eventually(lambda: task.interval_ms == idle_ms)


async def test_other_keys_dont_hide_a_checked_address(nodes, check_node, check):
    nodes.limit(SERVICE_KEYS=1)
    for name in ("0", "00"):
        await KvClient(check_node.node).write(WriteCommand.Set(f"aspen/services/web/{name}", "junk"))
    assert (await check()).settled


async def test_tokens_cannot_attach_keys_to_a_ballot(check_node, check):
    await check()
    token = (await check_node.put("/v1/tokens/app", b'{"write":["keys:app/"]}')).json["token"]
    lease = check_node.node.kv.get(b"aspen/checks/ballots/1").lease
    put = {"op": "put", "key": base64.b64encode(b"app/key").decode(), "value": "", "lease": lease}
    for method, path, body in (
        ("PUT", f"/v1/kv/app/key?lease={lease}", b"value"),
        ("POST", "/v1/txn", json.dumps({"success": [put]}).encode()),
    ):
        response = await check_node.request(method, path, body, Authorization=f"Bearer {token}")
        assert response.error == (403, "no_right")
        assert "health-checked" in response.json["reason"]
