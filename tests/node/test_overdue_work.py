"""A leader task goes on past a broken item, and every node reports that item until it recovers."""

import pytest

from aspen.api import AddLearnerRequest, CheckClient, CheckConfig, ClusterNode, RaftControlClient
from aspen.dns.wire.name import name_from_text
from aspen.node import bootstrap_node
from aspen.operations.zone_data import NewZone, RecordChange
from aspen.state.zones.commands import ZoneSecondaryStatus, ZoneTrimHistory
from tests.support.cli.listeners import listening
from tests.support.dns.scripted_primary import SOA, answer_with, scripted
from tests.support.node_handle import NodeHandle, zone_commands
from tests.support.overdue import (
    REASON,
    break_commands,
    break_notify,
    report_quickly,
    wait_overdue,
    wait_recovered,
)
from tests.support.real_node import COOKIE, config_of, real_node, set_limit, settled
from tests.support.waiting import eventually

pytestmark = [pytest.mark.thorough, pytest.mark.both_loops]

BROKEN = "broken.example."
FINE = "fine.example."
ADDRESS = "127.0.43.2"


@pytest.fixture
def short_limits(monkeypatch):
    report_quickly(monkeypatch)
    set_limit(monkeypatch, "CHECK_POLL_MS", 20)


@pytest.fixture
async def pair(tmp_path_factory, leader):
    """The leader and a learner, which can't take over."""
    config = config_of(tmp_path_factory.mktemp("learner"), node_id=2, cookie=COOKIE)
    async with await bootstrap_node(config) as node:
        member = ClusterNode(2, "{}:{}".format(*node.quic_address), node.identity.z32)
        await RaftControlClient(leader.node).add_learner(AddLearnerRequest(member))
        await settled(leader.node, node)
        yield leader, NodeHandle(node)


@pytest.fixture
async def leader(tmp_path, short_limits):
    async with real_node(tmp_path, check_local=True) as node:
        yield NodeHandle(node, zone_commands)


@pytest.fixture
def config():
    with listening(ADDRESS) as listeners:
        yield CheckConfig(f"tcp:{listeners.port}", (ADDRESS,), every_ms=60_000)


async def create_zones(leader) -> None:
    for name in (BROKEN, FINE):
        await leader.zones.create(NewZone(name, ("ns.example.net.",)))


async def findings(handle, zone: str) -> list[str]:
    checked = await handle.get_json(f"/v1/zones/{zone}/check")
    return [finding["reason"] for finding in checked["findings"] if finding["rule"] == "work-overdue"]


async def test_history_expiry_is_reported_by_a_follower(pair, monkeypatch):
    leader, follower = pair
    await create_zones(leader)
    for name in (BROKEN, FINE):
        await leader.zones.change(name, [RecordChange("add", "www", "A", ("192.0.2.1",))])
    set_limit(monkeypatch, "HISTORY_ZONE_ENTRIES", 1)
    with break_commands(leader.node):
        leader.node.leader_task_runner.wake()
        await wait_overdue(follower, "history expiry", BROKEN)
        trims = await eventually(lambda: [each for each in leader.applied if type(each) is ZoneTrimHistory])
        assert {trim.apex for trim in trims} == {name_from_text(FINE)}
        assert await findings(follower, BROKEN) == [
            f"the task `history expiry` is overdue for {BROKEN}: {REASON}"
        ]
        await eventually(lambda: findings(follower, FINE), until=lambda found: not found)
        assert (
            b'aspen_work_overdue{task="history expiry"} 1.0' in (await follower.send("GET", "/metrics")).body
        )
    await wait_recovered(follower)
    assert await findings(follower, BROKEN) == []


async def test_checked_services(leader, config):
    checks = CheckClient(leader.node)
    with break_commands(leader.node, "KvTxn"):
        for service in ("broken", "fine"):
            await checks.check(service, config)
        assert (await checks.check_status("fine", wait_ms=30_000)).settled
        await wait_overdue(leader, "checked addresses", "broken")
    assert (await checks.check_status("broken", wait_ms=30_000)).settled
    await wait_recovered(leader)


async def test_every_node_notices_a_leader_that_neither_updates_a_service_nor_reports_it(pair, config):
    for member in pair:
        await member.node.leader_task_runner.stop()
    await CheckClient(pair[0].node).check("web", config)
    for member in pair:
        await wait_overdue(
            member, "checked addresses", "web", "the leader hasn't applied the voters' verdicts"
        )


async def test_catalog_producer(leader):
    catalog = "catalog.example."
    await create_zones(leader)
    entry = f"{leader.node.zones.info(name_from_text(BROKEN)).zone_id}.zones.{catalog}"
    with break_commands(leader.node):
        assert (await leader.send("POST", f"/v1/zones/{catalog}/catalog", {"settings": {}})).status < 300
        await wait_overdue(leader, "catalog zone", catalog)
        await leader.zones.change(catalog, [RecordChange("add", entry, "CNAME", ("example.net.",))])
    await wait_overdue(leader, "catalog zone", entry, reason="")
    await eventually(lambda: leader.zones.export_zone(catalog), until=lambda text: FINE in text)
    await leader.zones.change(catalog, [RecordChange("delete", entry)])
    await eventually(lambda: leader.zones.export_zone(catalog), until=lambda text: BROKEN in text)
    await wait_recovered(leader)


async def test_secondary_zones(leader, monkeypatch):
    set_limit(monkeypatch, "ZONE_REFRESH_RETRY_MS", 30)
    zones = leader.node.zones
    serial = 1

    async def answer(query, _reader):
        yield answer_with(query, [SOA.format(serial), "@ 300 NS invalid.", SOA.format(serial)])

    async with scripted(answer) as primary:
        for name in (BROKEN, FINE):
            await leader.send("POST", f"/v1/zones/{name}/primaries", {"primaries": [primary]})
        serial = 2
        with break_commands(leader.node):
            for zone in zones.secondary_zones():
                await leader.propose(ZoneSecondaryStatus(zone.apex, zone.zone_id, notified=True))
            await eventually(lambda: zones.existing(name_from_text(FINE)).serial == 2)
            await wait_overdue(leader, "refresh of secondary zones", BROKEN)
        await eventually(lambda: zones.existing(name_from_text(BROKEN)).serial == 2)
        await wait_recovered(leader)


async def test_notify(leader):
    await create_zones(leader)
    with break_notify(name_from_text(BROKEN)) as notified:
        for name in (BROKEN, FINE):
            await leader.zones.configure(name, notify=[leader.dns_host_port])
        await wait_overdue(leader, "NOTIFY", BROKEN)
        await eventually(lambda: name_from_text(FINE) in notified)
    await wait_recovered(leader)


async def test_reason_is_hidden_from_those_who_may_not_read_what_it_quotes(leader):
    await create_zones(leader)
    await leader.zones.create(NewZone("example.", ("ns.example.net.",)))
    created = await leader.send("PUT", "/v1/tokens/tenant", {"read": ["cluster", f"zone:{BROKEN}"]})
    tenant = {"Authorization": f"Bearer {created.json['token']}"}
    with break_notify(name_from_text(BROKEN)):
        await leader.zones.configure(BROKEN, notify=[leader.dns_host_port])
        await eventually(lambda: findings(leader, BROKEN))
        for path in ("/health", f"/v1/zones/{BROKEN}/check"):
            text = (await leader.send("GET", path, **tenant)).body.decode()
            assert "an administrator can see why" in text
            assert REASON not in text
