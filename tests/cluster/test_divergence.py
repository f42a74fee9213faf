"""A damaged node is found, stops serving, and returns after a repair or once its data is accepted."""

import asyncio
import io
import json
import os
from collections import defaultdict
from functools import partial

import aiohttp
import dns.asyncquery
import dns.message
import dns.rcode
import pytest

from aspen.api import KvClient
from aspen.base.systemd import NO_SOCKETS
from aspen.client import NodeClient
from aspen.client.zones import NodeZones
from aspen.cluster.damage import UNVERIFIED_FILE
from aspen.cluster.early_start import EarlyStart
from aspen.cluster.offline import restore
from aspen.config.sso import SsoConfig
from aspen.dns.answer.settings import Staleness
from aspen.errors import ClientError, KeyValueStoreError, NotReady
from aspen.node import Node
from aspen.state.settings import SettingPut
from aspen.zones.dnssec.verification import SignatureVerification
from tests.support.real_node import COOKIE, settled, url_of
from tests.support.waiting import eventually

pytestmark = pytest.mark.thorough

SETTINGS = {"cookie": COOKIE, "hash_check_interval_secs": 1, "dns": {"workers": 0}}
RIGHT = "203.0.113.77"
WRONG = "202.0.113.77"
ADDITION = {"op": "add", "name": "www", "type": "A", "data": ["192.0.2.1"]}
ZONE = f"$TTL 300\n@ SOA ns admin 1 3600 600 604800 300\n@ NS ns\nns A 192.0.2.53\nwww A {RIGHT}\n"


@pytest.fixture(autouse=True)
def frequent_checks(monkeypatch):
    monkeypatch.setattr("aspen.cluster.divergence.HASH_RECHECK_MS", 50)
    monkeypatch.setattr("aspen.base.limits.HASH_CHECK_IDLE_FACTOR", 1)
    monkeypatch.setattr("aspen.cluster.divergence.PeriodicHashCheck.interval_ms", 20)
    monkeypatch.setattr("aspen.node.repair.REPAIR_ROUND_MS", 50)
    monkeypatch.setattr("aspen.node.repair.REPAIR_RETRY_MS", 50)


@pytest.fixture
def no_periodic_checks(monkeypatch):
    monkeypatch.setitem(SETTINGS, "hash_check_interval_secs", 0)


@pytest.fixture(autouse=True)
def may_repair(monkeypatch) -> asyncio.Event:
    """Keep it from being anybody's turn to be repaired until the test sets this event."""
    event = asyncio.Event()
    monkeypatch.setattr("aspen.cluster.repair.Inquirers.is_turn_of", lambda *_: event.is_set())
    return event


async def zone_file():
    yield ZONE.encode()


async def add_member(nodes, sponsor: Node, node_id: int) -> Node:
    node = await nodes.start(str(node_id), node_id=node_id, **SETTINGS)
    await sponsor.control.add_learner(node_id, node.identity.endpoint_id, (node.quic_address,))
    await sponsor.control.promote(node_id)
    return node


async def start_cluster(nodes, size: int) -> list[Node]:
    members = [await nodes.start("1", node_id=1, init=True, **SETTINGS)]
    members += [await add_member(nodes, members[0], node_id) for node_id in range(2, size + 1)]
    await settled(*members)
    async with NodeClient(url_of(members[0])) as client:
        await NodeZones(client).import_zone("example.com", zone_file)
    await answers_become(members, RIGHT)
    return members


async def status_of(node: Node, method: str, path: str, body: bytes | None = None, **headers: str) -> int:
    async with aiohttp.request(method, url_of(node) + path, data=body, headers=headers) as response:
        await response.read()
        return response.status


async def answer_of(node: Node) -> str:
    host, port = node.dns_address
    reply = await dns.asyncquery.tcp(dns.message.make_query("www.example.com", "A"), host, 30, port)
    return str(reply.answer[0][0]) if reply.answer else dns.rcode.to_text(reply.rcode())


async def answers_become(members: list[Node], answer: str) -> None:
    async def all_answer() -> bool:
        return {await answer_of(node) for node in members} == {answer}

    await eventually(all_answer, f"the answer is {answer}")


def flip_bit(node: Node) -> None:
    """Turn `RIGHT` into `WRONG` behind LMDB's back."""
    with node.store.write(), open(node.store.path / "data.mdb", "r+b") as file:
        data = file.read()
        offset = -1
        while (offset := data.find(bytes([203, 0, 113, 77]), offset + 1)) > 0:
            os.pwrite(file.fileno(), bytes([202]), offset)


async def find_flipped_bit(node: Node) -> None:
    flip_bit(node)
    assert await asyncio.to_thread(node.store.scan)


async def accept_damage(node: Node) -> bool:
    async with NodeClient(url_of(node)) as client:
        return (await client.accept_damage())["changed"]


async def zone_problems(node: Node, zone: str = "example.com") -> int:
    async with NodeClient(url_of(node)) as client:
        return (await NodeZones(client).check(zone))["problems"]


async def signatures_verified(node: Node) -> None:
    await eventually(lambda: not (node.store.data_dir / UNVERIFIED_FILE).exists(), "it has verified them")


def damage(node: Node) -> None:
    """Make the state diverge as a bug would, so that the store still passes its own scan."""
    with node.store.write() as txn:
        txn.put(b"stray", b"bits", db=node.store.tables["settings"])


def repair(node: Node) -> None:
    with node.store.write() as txn:
        txn.delete(b"stray", db=node.store.tables["settings"])


async def repaired(node: Node, times: int = 1) -> None:
    await eventually(lambda: node.repair.repairs == times and node.health.health().ready, "it is repaired")


def state_check(node: Node):
    return next(check for check in node.health.health().checks if check.name == "data_integrity")


async def states_become(members: list[Node], *states: str) -> None:
    await eventually(
        lambda: tuple(state_check(node).status for node in members) == states, f"the states are {states}"
    )


async def test_a_diverged_member_is_not_ready(nodes):
    one, two, three = members = await start_cluster(nodes, 3)
    damage(three)
    await states_become(members, "degraded", "degraded", "unhealthy")
    health = three.health.health()
    assert (health.alive, health.ready, health.answers) == (True, False, False)
    assert two.health.health().ready
    await eventually(lambda: "node 3" in state_check(one).reason, "the leader reports node 3")
    metrics = [metric for part in one.parts.all for metric in part.metrics()]
    [diverged] = [metric for metric in metrics if metric.name == "aspen_state_diverged"]
    assert [sample.labels for sample in diverged.samples if sample.value] == [{"member": "3"}]
    for node in members:
        assert [member.node_id for member in node.status_source.status().members if member.diverged] == [3]
    async with aiohttp.request("GET", url_of(members[2]) + "/v1/cluster/backup") as response:
        assert response.status == 503
        assert (await response.json())["error"] == "not_ready"


async def test_a_diverged_leader_transfers_leadership(nodes):
    one, two, _ = await start_cluster(nodes, 3)
    damage(one)
    await one.check(30_000)
    await eventually(lambda: two.consensus.leader_id in (2, 3), "another member leads")


async def test_the_verdict_clears_when_hashes_agree(nodes):
    members = await start_cluster(nodes, 3)
    damage(members[2])
    await members[0].check(30_000)
    await states_become(members, "degraded", "degraded", "unhealthy")
    repair(members[2])
    await states_become(members, "healthy", "healthy", "healthy")


async def test_the_verdict_clears_when_the_member_is_removed(nodes):
    one, two, three = await start_cluster(nodes, 3)
    damage(three)
    await one.check(30_000)
    await one.control.remove(3)
    await states_become([one, two], "healthy", "healthy")


async def test_the_verdict_survives_a_restart(nodes):
    members = await start_cluster(nodes, 3)
    damage(members[2])
    await members[2].check(30_000)
    await states_become(members, "degraded", "degraded", "unhealthy")
    for node in members:
        await node.shutdown()
    assert state_check(await nodes.start("3", node_id=3, **SETTINGS)).status == "unhealthy"


async def test_no_member_is_flagged_without_a_majority(nodes):
    members = await start_cluster(nodes, 2)
    damage(members[1])
    await members[0].check(30_000)
    await states_become(members, "degraded", "degraded")
    assert all(node.health.health().ready for node in members)


@pytest.mark.parametrize("size", [2, 3])
async def test_a_damaged_leader_stops_serving_and_returns(nodes, may_repair, size):
    members = await start_cluster(nodes, size)
    *_, intact, victim = sorted(members, key=lambda node: node.consensus.is_leader)
    flip_bit(victim)
    await answers_become([victim], "SERVFAIL")
    await eventually(lambda: intact.consensus.leader_id not in (0, victim.node_id), "it has handed over")
    assert await status_of(victim, "PUT", "/v1/kv/refused", b"v") == 503
    for path in ("/v1/kv/k", "/v1/kv/k?consistency=stale", "/v1/zones/example.com", "/readyz?for=dns"):
        assert await status_of(victim, "GET", path) == 503
    await eventually(lambda: "fetching a good copy" in state_check(victim).reason, "it has a witness")
    assert await status_of(victim, "POST", "/v1/cluster/accept-damage") == 400

    may_repair.set()
    while not victim.repair.repairs:  # In a cluster of two, each write needs the damaged member's log.
        await status_of(intact, "PUT", "/v1/kv/k", b"v")
    await repaired(victim)
    await answers_become(members, RIGHT)
    assert (await intact.check(30_000)).consistent
    assert (victim.store.data_dir / "damaged-store/data.mdb").exists()
    assert victim.consensus.first_index == 1

    await victim.shutdown()
    await answers_become([await nodes.start(str(victim.node_id), node_id=victim.node_id, **SETTINGS)], RIGHT)


async def test_a_member_signs_nothing_from_the_moment_of_its_verdict(nodes, no_periodic_checks):
    _, victim = await start_cluster(nodes, 2)
    async with NodeClient(url_of(victim)) as client:
        await NodeZones(client).secure("example.com")
    flip_bit(victim)
    assert victim.store.scan()  # This blocks the event loop, so no task has reacted yet.
    with pytest.raises(NotReady, match="aspen cluster accept-damage"):
        await victim.proposer.propose(SettingPut("name", b"value"))
    body = json.dumps({"changes": [ADDITION]}).encode()
    assert await status_of(victim, "POST", "/v1/zones/example.com/records", body) == 503


async def sign_a_wrong_edit(victim: Node, zones: NodeZones) -> str:
    await zones.secure("example.com")
    flip_bit(victim)
    await zones.change("example.com", [ADDITION])
    return "example.com"


async def sign_a_wrong_variant(victim: Node, zones: NodeZones) -> str:
    await zones.change("example.com", [{"op": "delete", "name": "www", "type": "A"}])
    await zones.set_view("office", networks=["10.0.0.0/8"])
    await zones.change("example.com..office", [ADDITION | {"data": [RIGHT]}])
    flip_bit(victim)
    await zones.secure("example.com", {"denial": "nsec3"})
    return "example.com..office"


@pytest.mark.parametrize("sign_wrong_data", [sign_a_wrong_edit, sign_a_wrong_variant])
async def test_a_wrong_signature_does_not_outlive_the_repair(
    nodes, may_repair, no_periodic_checks, monkeypatch, sign_wrong_data
):
    one, two, victim = await start_cluster(nodes, 3)
    async with NodeClient(url_of(victim)) as client:
        zone = await sign_wrong_data(victim, NodeZones(client))
    assert await zone_problems(two, zone)
    ports = [node.quic_address[1] for node in (two, victim)]

    with monkeypatch.context() as patched:  # No node gets to verify anything before all of them stop.
        patched.setattr(SignatureVerification, "_verify_remaining", lambda _: asyncio.Event().wait())
        may_repair.set()
        await one.check(30_000)
        await repaired(victim)
        for node in (victim, two, one):
            await node.shutdown()
    two, victim = [
        await nodes.start(str(old.node_id), node_id=old.node_id, quic_port=port, **SETTINGS)
        for old, port in zip((two, victim), ports, strict=True)
    ]
    await signatures_verified(victim)
    assert [await zone_problems(node, zone) for node in (two, victim)] == [0, 0]


async def test_the_leader_replaces_wrong_signatures_without_waiting_for_a_repair(nodes, no_periodic_checks):
    one, _, victim = await start_cluster(nodes, 3)
    async with NodeClient(url_of(victim)) as client:
        await sign_a_wrong_edit(victim, NodeZones(client))
    assert await zone_problems(one)
    await one.check(30_000)
    await eventually(lambda: zone_problems(one), "the zone is valid", until=lambda count: count == 0)
    assert victim.repair.repairs == 0


async def test_members_with_the_same_damage_do_not_outvote_the_intact_one(nodes, may_repair):
    one, two, three = members = await start_cluster(nodes, 3)
    flip_bit(one)
    flip_bit(two)
    await states_become(members, "unhealthy", "unhealthy", "degraded")
    may_repair.set()
    await states_become(members, "healthy", "healthy", "healthy")
    await answers_become(members, RIGHT)
    assert three.repair.repairs == 0


async def test_a_second_repair_is_a_problem(nodes, may_repair):
    *_, three = await start_cluster(nodes, 3)
    may_repair.set()
    damage(three)
    await repaired(three)
    assert not list(three.repair.observe())
    flip_bit(three)
    await repaired(three, times=2)
    [problem] = three.repair.observe()
    assert problem.code.name == "repairs_repeated"
    assert str(three.store.data_dir) in problem.details


async def test_a_member_that_cannot_apply_is_repaired(nodes, may_repair):
    one, _, three = await start_cluster(nodes, 3)
    may_repair.set()
    # This bypasses the checksum, and leaves rows that the state machine can't decode.
    with three.store.environment.begin(write=True, db=three.store.tables["machine"]) as txn:
        txn.put(b"time_ms", b"?")
    await repaired(three)
    assert (await one.check(30_000)).consistent


async def test_a_single_node_that_cannot_apply_says_so(monkeypatch, nodes):
    monkeypatch.setattr("aspen.base.limits.SHUTDOWN_MS", 100)  # The write never ends.
    [node] = await start_cluster(nodes, 1)
    with node.store.environment.begin(write=True, db=node.store.tables["machine"]) as txn:
        txn.put(b"time_ms", b"?")
    writing = asyncio.create_task(status_of(node, "PUT", "/v1/kv/k", b"v"))
    await eventually(lambda: "blocks all writes" in str(state_check(node).reason), "health says so")
    writing.cancel()
    assert "accept-damage" not in state_check(node).reason
    assert await status_of(node, "POST", "/v1/cluster/accept-damage") == 400
    assert await answer_of(node) == "SERVFAIL"


@pytest.mark.parametrize("spoil", [flip_bit, damage])
async def test_the_quarantine_outlasts_the_good_copy_and_ends_without_a_quorum(nodes, spoil):
    one, two, victim = await start_cluster(nodes, 3)
    spoil(victim)
    await answers_become([victim], "SERVFAIL")
    for node in (victim, two, one):
        await node.shutdown()
    early_start = EarlyStart(victim.config, NO_SOCKETS)  # UDP workers start from this.
    staleness = Staleness(early_start.status_page.dns_staleness)
    await early_start.close()
    assert staleness is Staleness.NO_DATA

    victim = await nodes.start("3", node_id=3, **SETTINGS)
    assert await answer_of(victim) == "SERVFAIL"
    assert [code.name for code in state_check(victim).codes] == ["store_damaged"]
    assert await accept_damage(victim)
    await answers_become([victim], WRONG if spoil is flip_bit else RIGHT)
    assert await status_of(victim, "GET", "/readyz?for=dns") == 200


async def test_a_single_node_stops_until_its_data_is_accepted(nodes, no_periodic_checks):
    [node] = await start_cluster(nodes, 1)
    async with NodeClient(url_of(node)) as client:
        await NodeZones(client).secure("example.com")
    await find_flipped_bit(node)
    assert await answer_of(node) == "SERVFAIL"
    await node.shutdown()

    node = await nodes.start("1", node_id=1, **SETTINGS)
    assert "aspen cluster restore" in state_check(node).reason
    assert await answer_of(node) == "SERVFAIL"
    assert not (await node.check(30_000)).consistent
    async with NodeClient(url_of(node)) as client:
        with pytest.raises(ClientError, match="--allow-damaged"):
            await anext(client.backup())
        assert [chunk async for chunk in client.backup(allow_damaged=True)]
        assert await accept_damage(node)
        assert not await accept_damage(node)
        await settled(node)
        summaries = [entry.summary for entry in (await client.audit()).entries]
        assert summaries.count("damaged data of node 1 accepted") == 1
        assert [chunk async for chunk in client.backup()]
    assert await answer_of(node) == WRONG
    await signatures_verified(node)
    assert await zone_problems(node) == 0

    with node.store.environment.begin(write=True, db=node.store.tables["settings"]) as txn:
        txn.put(b"stray", b"bits")
    await node.check(30_000)
    assert await answer_of(node) == "SERVFAIL", "the acceptance doesn't cover later damage"


async def test_a_restore_replaces_the_wrong_signatures_of_its_backup(nodes, no_periodic_checks):
    [node] = await start_cluster(nodes, 1)
    async with NodeClient(url_of(node)) as client:
        await NodeZones(client).secure("example.com")
        await find_flipped_bit(node)
        backup = io.BytesIO(b"".join([chunk async for chunk in client.backup(allow_damaged=True)]))
    await node.shutdown()
    data_dir = node.store.data_dir.with_name("restored")
    restore(backup, data_dir, 1, data_dir / "identity.key", (), lambda _: None, above=0)

    node = await nodes.start("restored", node_id=1, **SETTINGS)
    await answers_become([node], WRONG)
    await signatures_verified(node)
    assert await zone_problems(node) == 0


async def test_the_dns_error_of_a_quarantined_node_names_the_way_out(nodes):
    [node] = await start_cluster(nodes, 1)
    await find_flipped_bit(node)
    await answers_become([node], "SERVFAIL")
    host, port = node.dns_address
    query = dns.message.make_query("www.example.com", "A", use_edns=0)
    [error] = (await dns.asyncquery.tcp(query, host, 30, port)).options
    assert "aspen cluster accept-damage" in error.text


async def test_a_quarantined_node_reads_no_data_for_any_route(nodes):
    [node] = await start_cluster(nodes, 1)
    await find_flipped_bit(node)
    values = {"zone": "example.com", "name": "www", "type": "A", "server": "localhost", "key": "y" * 52}
    async with aiohttp.ClientSession(url_of(node)) as session:
        paths = (await (await session.get("/openapi.json")).json())["paths"]
        served = set()
        for path in (path for path, methods in paths.items() if "get" in methods):
            async with session.get(path.format_map(defaultdict(lambda: "1", values))) as response:
                if response.ok:
                    served.add(path)
        for path in ("/readyz", "/v1/kv/k?consistency=stale", "/v1/zones/example.com", "/pkarr/" + "y" * 52):
            async with session.get(path) as response:
                assert response.status == 503
                assert "aspen cluster accept-damage" in await response.text()
    about_the_node = ("/v1/cluster/", "/v1/config", "/v1/metrics/", "/v1/peers", "/v1/prometheus/")
    assert {path for path in served if path.startswith("/v1/") and not path.startswith(about_the_node)} == {
        "/v1/idempotency",  # A constant.
        "/v1/problems",
        "/v1/zones/{zone}/import",  # The progress of this node's own work.
    }
    assert not [path for path in served if "/localhost" in path and "/zones" in path]


async def test_the_verdict_ends_watches(nodes, no_periodic_checks):
    [node] = await start_cluster(nodes, 1)
    assert await status_of(node, "PUT", "/v1/kv/k", b"v") == 200
    async with aiohttp.ClientSession(url_of(node)) as session:
        stream = await session.get("/v1/watch?consistency=stale")
        assert stream.status == 200
        await find_flipped_bit(node)
        assert "aspen cluster accept-damage" in await stream.text()
    with pytest.raises(KeyValueStoreError, match="aspen cluster accept-damage"):
        await anext(KvClient(node).watch(after=0))


async def test_a_quarantined_node_sends_no_transfer(nodes, no_periodic_checks):
    [node] = await start_cluster(nodes, 1)
    async with NodeClient(url_of(node)) as client:
        await NodeZones(client).configure("example.com", {"transfer_acl": ["127.0.0.1"]})
    host, port = node.dns_address
    request = dns.message.make_query("example.com", "AXFR")
    assert (await dns.asyncquery.tcp(request, host, 30, port)).answer
    await find_flipped_bit(node)
    assert (await dns.asyncquery.tcp(request, host, 30, port)).rcode() == dns.rcode.SERVFAIL


async def test_operators_are_still_authenticated_on_a_quarantined_node(nodes, monkeypatch):
    [node] = await start_cluster(nodes, 1)
    async with aiohttp.ClientSession(url_of(node)) as session:
        token = (await (await session.put("/v1/tokens/monitor", json={"read": ["cluster"]})).json())["token"]
        assert (await session.put("/v1/grants/user:alice", json={"admin": True})).ok
    await find_flipped_bit(node)
    await node.shutdown()
    sso = SsoConfig(proxies=["127.0.0.1"], proxy_accounts=[str(os.getuid())], user_header="User")
    node = await nodes.start("1", node_id=1, admin_token="a" * 32, sso=sso, **SETTINGS)
    assert await status_of(node, "GET", "/metrics", Authorization=f"Bearer {token}") == 200
    assert await status_of(node, "GET", "/metrics", Authorization=f"Bearer {token}x") == 503
    accept = partial(status_of, node, "POST", "/v1/cluster/accept-damage")
    assert await accept() == 401
    assert await accept(Authorization=f"Bearer {token}") == 403
    assert await accept(User="bob") == 503
    assert await accept(User="alice") == 200
    assert state_check(node).status == "healthy"


@pytest.mark.source
async def test_accepting_ends_a_bug_in_the_check_that_hits_all_members(
    nodes, may_repair, no_periodic_checks, monkeypatch
):
    members = await start_cluster(nodes, 3)
    may_repair.set()
    assert (await members[0].check(30_000)).consistent  # These scans must not count later.
    monkeypatch.setattr("aspen.state.store.scan.row_checksum", lambda *_: 1)
    members[0].store.integrity.request_scan()
    await answers_become(members, "SERVFAIL")

    for node in members:
        await accept_damage(node)
        await answers_become([node], RIGHT)
    await settled(*members)
    for node in members:  # The bug is still there, but further writes and checks don't bring it back.
        assert await status_of(node, "PUT", f"/v1/kv/{node.node_id}", b"v") == 200
        assert (await node.check(30_000)).consistent
    await states_become(members, "healthy", "healthy", "healthy")
    await answers_become(members, RIGHT)


async def test_a_copy_made_during_a_dispute_is_no_witness(nodes, may_repair, monkeypatch):
    monkeypatch.setattr("aspen.raft.shell.log_files.RAFT_COMPACT_ENTRIES", 2)
    one, two = await start_cluster(nodes, 2)
    may_repair.set()
    damage(one)
    await states_become([one, two], "degraded", "degraded")
    for node in (one, two):
        await eventually(node.compact, "the log is compacted", until=lambda first_index: first_index > 1)
    three = await add_member(nodes, one, 3)
    await eventually(lambda: len(three.hashes.own_by_index) > 2, "the copy has seen several checks")
    assert [node.repair.repairs for node in (one, two, three)] == [0, 0, 0]
    await states_become([one, two, three], "degraded", "degraded", "degraded")

    repair(one)
    await one.check(30_000)
    await states_become([one, two, three], "healthy", "healthy", "healthy")


async def test_check_repeats_for_a_member_that_missed_it(nodes, monkeypatch):
    monkeypatch.setattr("aspen.cluster.hash_check.HASH_CHECK_REPEAT_MS", 50)
    monkeypatch.setitem(SETTINGS, "hash_check_interval_secs", 0)
    one, two = await start_cluster(nodes, 2)
    with monkeypatch.context() as patched:
        patched.setattr(two.hashes.checks, "start_hashing", lambda index: None)
        missed = await one.check(0)
        await two.consensus.read_barrier()
    report = await one.check(30_000, missed.index)
    assert report.consistent
    assert report.index > missed.index


async def test_concurrent_checks_reach_every_member(nodes, monkeypatch):
    monkeypatch.setattr("aspen.cluster.hash_check.HASH_CHECK_REPEAT_MS", 50)
    members = await start_cluster(nodes, 3)
    reports = await asyncio.gather(*(node.check(30_000) for node in 2 * members))
    assert all(report.consistent for report in reports)
