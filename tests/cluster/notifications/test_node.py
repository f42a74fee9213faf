"""Manages destinations and delivers messages, with nodes in this process and short delays."""

import socket
from functools import partial

import pytest
from structlog.testing import capture_logs

from aspen.base import limits
from aspen.client import NodeClient
from aspen.errors import ClientError
from aspen.identity import Identity
from tests.cluster.notifications.pair import running_pair
from tests.support.cli.documented import blocks_for
from tests.support.cli.runner import aspen
from tests.support.destinations import store_destination
from tests.support.real_node import COOKIE, node_in_thread, real_node, set_limit, url_of
from tests.support.receivers import SECRET
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

INCIDENT = ["Aspen: 1 new problem", "Aspen: 1 problem resolved"]
OTHER_SECRET = "91b4-another-secret-for-the-tests"
DELAY_MS = 50
LASTING_MS = 1_000


@pytest.fixture(autouse=True)
def short_delays(monkeypatch):
    for name in ("POLL", "GROUP", "INTERVAL", "RETRY", "REENCRYPT"):
        set_limit(monkeypatch, f"NOTIFICATION_{name}_MS", DELAY_MS)
    monkeypatch.setattr("aspen.cluster.notifications.core.policy.NOTIFICATION_LASTING_MS", LASTING_MS)
    monkeypatch.setattr("aspen.node.problems.PROBLEMS_REUSE_MS", 0)


async def problem_codes(node):
    return [problem.code for problem in (await node.problems.gather()).problems]


def test_commands_never_show_the_url_and_a_backup_keeps_it(tmp_path, webhook, monkeypatch):
    monkeypatch.setattr(limits, "NOTIFICATION_DESTINATIONS", 1)
    with node_in_thread(tmp_path / "node") as running, capture_logs() as logs:

        def run(*arguments, **expected):
            output = aspen(*arguments, "--addr", url_of(running.node), **expected).output
            assert SECRET not in output
            return output

        notifications = partial(run, "notifications")
        notifications("test", code=3, says="there is no destination")
        notifications("add", webhook.url.replace("json", "http"), code=1, says="jsons://")
        notifications("add", webhook.url, "--name", webhook.url, code=1, says="name must be")
        notifications("remove", webhook.url, code=2, says="name must be")
        assert "to json (JSON)" in notifications("add", "-", stdin=f"{webhook.url}\n")
        assert "to json (JSON)" in notifications("add", webhook.url)
        notifications("add", f"{webhook.url}/2", code=1, says="the limit of 1")
        assert "JSON" in notifications("list", "--json")
        assert "delivered" in notifications("test")
        assert webhook.titles == ["Aspen: test message"]
        webhook.status = 500
        assert "HTTP status 500" in notifications("test", "json", "--json", code=1)
        run("cluster", "backup", tmp_path / "backup")
        run("export", tmp_path / "export")
        notifications("remove", "json")
        notifications("remove", "json", code=3)
        audit = run("audit", "--diff")
    assert "notification destination json created" in audit
    assert "notification destination json deleted" in audit
    assert SECRET not in str(logs)
    assert not any(SECRET.encode() in file.read_bytes() for file in tmp_path.rglob("*") if file.is_file())

    webhook.status = 200
    aspen("cluster", "restore", tmp_path / "backup", "--data-dir", tmp_path / "restored", "--node-id", 1)
    with node_in_thread(tmp_path / "restored") as running:
        assert "delivered" in notifications("test", "json")


async def test_incident_outlasts_a_leader_and_a_failing_destination(tmp_path, webhook):
    async with running_pair(tmp_path) as (first, second, observed), NodeClient(url_of(first)) as client:

        async def failures():
            return [each.failure for each in await client.notifications() if each.failure]

        async def is_delivered():
            return not await failures()

        webhook.status = 503
        await client.notification_add(webhook.url)
        observed.is_failing = True
        await eventually(failures)
        assert "destination_failing" in await problem_codes(second)
        webhook.status = 200
        await eventually(is_delivered)

        await first.control.transfer_leader(2)
        await observed.polls(10)
        index = second.consensus.driver.applied_index
        await observed.polls(2 * LASTING_MS // DELAY_MS)
        assert second.consensus.driver.applied_index == index
        observed.is_failing = False
        await eventually(lambda: len(webhook.titles) >= 2)
        assert webhook.titles == INCIDENT
        assert "Sent by node 2" in webhook.messages[1]["message"]

        await second.shutdown()
        await eventually(lambda: any("quorum" in each["message"] for each in webhook.messages))


@pytest.mark.nightly
async def test_list_shows_the_last_test_of_any_member(tmp_path, webhook):
    async with running_pair(tmp_path) as (_, second, observed), NodeClient(url_of(second)) as client:
        await client.notification_add(webhook.url)
        observed.is_failing = True
        await eventually(lambda: webhook.titles)
        for webhook.status in (504, 200):
            tested = await client.notification_test("json")
            assert (tested.failure is None) == (webhook.status == 200)
            await observed.polls(3)
            assert await client.notifications() == [tested]
        assert webhook.titles == [INCIDENT[0], "Aspen: test message"]


async def test_url_that_an_earlier_version_stored_keeps_working(tmp_path, webhook):
    url = f"{webhook.url}?ignored=1"
    async with real_node(tmp_path) as node, NodeClient(url_of(node)) as client:
        with pytest.raises(ClientError, match="hyphen"):
            await client.notification_add(url)
        await store_destination(node, "old", url=url)
        assert (await client.notification_add(url)).name == "old"
        assert (await client.notification_test("old")).failure is None
        webhook.status = 403
        assert "403, and the URL's query" in (await client.notification_test("old")).failure


@pytest.mark.nightly
async def test_two_voters_are_announced_only_once_the_cluster_has_lost_a_member(tmp_path, webhook):
    async with running_pair(tmp_path) as (first, _second, observed), NodeClient(url_of(first)) as client:
        await client.notification_add(webhook.url)
        assert "voters_missing" in await problem_codes(first)
        await observed.polls(2 * LASTING_MS // DELAY_MS)
        assert not webhook.messages
        await first.control.add_learner(3, Identity.generate().endpoint_id, ())
        await first.control.remove(3)
        await eventually(lambda: any("too few voters" in each["message"] for each in webhook.messages))


async def test_url_needs_the_cluster_secret_and_survives_its_rotation(tmp_path, webhook):
    async with real_node(tmp_path) as node, NodeClient(url_of(node)) as client:
        await client.notification_add(webhook.url, name="hook")
        sealed = node.settings.get("notifications/destination/hook")
    async with real_node(tmp_path, cookie=OTHER_SECRET) as node:
        assert "destination_failing" in await problem_codes(node)
    async with real_node(tmp_path, cookie=OTHER_SECRET, cluster_secret_accepted=[COOKIE]) as node:
        await eventually(lambda: node.settings.get("notifications/destination/hook") != sealed)
    async with real_node(tmp_path, cookie=OTHER_SECRET) as node, NodeClient(url_of(node)) as client:
        assert (await client.notification_test("hook")).failure is None


async def test_node_says_that_apprise_hangs_or_is_missing(tmp_path, monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"json://127.0.0.1:{silent.getsockname()[1]}"
        async with real_node(tmp_path) as node, NodeClient(url_of(node)) as client:
            await client.notification_add(url)
            monkeypatch.setattr("aspen.cluster.notifications.sender.NOTIFICATION_SEND_MS", 100)
            assert "didn't finish" in (await client.notification_test("json")).failure

            monkeypatch.setattr("aspen.cluster.notifications.sender.find_spec", lambda _name: None)
            await eventually(partial(problem_codes, node), until=lambda codes: "notifier_missing" in codes)
            with pytest.raises(ClientError, match="the extra `notifications`"):
                await client.notification_add(url)


def test_guide(request, tmp_path, webhook):
    (blocks,) = blocks_for(request).values()
    commands = "\n".join(blocks).replace("jsons://hooks.example.com/aspen", webhook.url)
    assert commands.count("://") == commands.count(webhook.url) == 1
    with node_in_thread(tmp_path) as running:
        for command in filter(None, commands.splitlines()):
            aspen(*command.split()[1:], "--addr", url_of(running.node))
    assert webhook.titles == ["Aspen: test message"]
