"""Tests that one wrong clock does no lasting damage to a cluster, a single node or a backup."""

import time
from contextlib import suppress

import dns.dnssec
import dns.exception
import dns.message
import dns.name
import dns.query
import pytest

from tests.cluster.wall_clock import WallClock
from tests.support.cli.runner import aspen
from tests.support.e2e.browser import chromium, opened
from tests.support.e2e.clients import HOST, sign
from tests.support.e2e.cluster import Cluster, NodeProcess, started
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

MONTH_S = 30 * 86_400
ZONE = "clock.example"
PATH = f"/v1/zones/{ZONE}"
FILE = b"$TTL 300\n@ SOA ns1 host 1 7200 900 604800 300\n@ NS ns1\nns1 A 192.0.2.1\n"


def create_signed_zone(node):
    assert node.request("POST", PATH + "/import", FILE).status in (200, 201)
    wait_until(lambda: node.request("POST", PATH + "/dnssec", {}).status == 200, "the zone is signed")


def add_record(node, name):
    change = {"op": "set", "name": name, "type": "A", "data": ["192.0.2.5"]}
    return node.request("POST", PATH + "/records", {"changes": [change]}).status == 200


def validates(node, name):
    """Return True if the name's A record has a signature that is valid at the true time."""

    def ask(owner, rrtype):
        query = dns.message.make_query(owner, rrtype, want_dnssec=True)
        return dns.query.tcp(query, HOST, 5, node.dns_port).answer

    keys = ask(ZONE, "DNSKEY")
    answer = ask(f"{name}.{ZONE}", "A")
    with suppress(dns.exception.ValidationFailure):
        if keys and answer:
            dns.dnssec.validate(*answer, {dns.name.from_text(ZONE): keys[0]})
            return True
    return False


def clock_check(node):
    return next(check for check in node.request("GET", "/health").json["checks"] if check["name"] == "clock")


def published(node):
    packet = sign("published")
    assert node.put(packet).status == 204
    return packet


@pytest.fixture(scope="module")
def _clocked(tmp_path_factory):
    cluster = Cluster(tmp_path_factory.mktemp("clocks"), 3)
    clocks = {node: WallClock(node) for node in cluster}
    with started(cluster):
        create_signed_zone(cluster.leader())
        yield cluster, clocks


@pytest.fixture
def three(_clocked):
    """Yield three shared nodes. After each test, correct all clocks and wait until they are healthy."""
    cluster, clocks = _clocked
    yield cluster, clocks
    for clock in clocks.values():
        clock.set_error(0)
    cluster.wait_each(lambda node: clock_check(node)["status"] == "healthy", "reports a healthy clock")


@pytest.fixture
def alone(tmp_path):
    cluster = Cluster(tmp_path, 1, workers=0)
    (node,) = cluster
    clock = WallClock(node)
    with started(cluster):
        create_signed_zone(node)
        yield node, clock


def step(node, clock, error_s):
    """Step the clock of a single node, and make one write at the new time."""
    steps = node.log().count("clock_stepped")
    clock.set_error(error_s)
    wait_until(lambda: node.log().count("clock_stepped") > steps, "the node notices the step")
    assert node.request("PUT", "/v1/kv/any", b"1").status == 200


def restored_from(node, tmp_path):
    aspen("cluster", "backup", tmp_path / "backup", "--addr", node.addr)
    restored = NodeProcess(7, tmp_path / "restored", workers=0)
    place = "--data-dir", restored.data_dir, "--node-id", "7", "--address", f"{HOST}:{restored.quic_port}"
    aspen("cluster", "restore", tmp_path / "backup", *place)
    return restored


def restart(node):
    node.stop()
    node.start()
    node.wait_ready()


@pytest.mark.parametrize("error_s", [MONTH_S, -MONTH_S])
def test_leader_with_a_wrong_clock_transfers_leadership(three, error_s):
    cluster, clocks = three
    packet = published(cluster.leader())
    wrong = cluster.leader()
    clocks[wrong].set_error(error_s)
    wait_until(lambda: cluster.leader() is not wrong, "another node leads")
    assert clock_check(wrong)["status"] == "degraded"
    wait_until(lambda: clock_check(cluster.leader())["status"] == "healthy", "the new leader is healthy")
    assert wrong.resolves(packet)
    assert wrong.stored(published(wrong))
    assert add_record(wrong, "www")
    cluster.wait_each(lambda node: validates(node, "www"), "has a valid signature")


def test_member_starting_with_a_wrong_clock_uses_the_majority_time(three):
    cluster, clocks = three
    packet = published(cluster.leader())
    cluster.wait_stored([packet])
    wrong = cluster.followers()[0]
    clocks[wrong].set_error(MONTH_S)
    restart(wrong)
    assert wrong.resolves(packet)
    wait_until(lambda: "ahead of" in clock_check(wrong).get("reason", ""), "the node reports its wrong clock")
    wait_until(lambda: validates(wrong, "ns1"), "the node serves the signed zone")


def problem_codes(node):
    return [problem["code"] for problem in node.request("GET", "/v1/problems").json["problems"]]


@pytest.mark.parametrize(
    ("size", "apart_s"),
    [(3, 20), pytest.param(3, 0, marks=pytest.mark.nightly), pytest.param(1, 0, marks=pytest.mark.nightly)],
)
def test_a_start_in_the_past_destroys_nothing(tmp_path, size, apart_s):
    cluster = Cluster(tmp_path, size, workers=0)
    clocks = {node: WallClock(node) for node in cluster}

    def assert_intact(new_name):
        wait_until(lambda: add_record(cluster.leader(), new_name), "the zone can be changed")
        cluster.wait_each(lambda node: validates(node, new_name), "has signed the change")
        for node in cluster:
            assert validates(node, "ns1")
            assert node.resolves(packet)
            assert node.request("GET", f"/v1/leases/{lease}?consistency=stale").status == 200
            assert "stored_time_rewound" not in node.log()

    with started(cluster):
        create_signed_zone(cluster.leader())
        packet = published(cluster.leader())
        lease = cluster.leader().request("POST", "/v1/leases", {"ttl_ms": 600_000}).json["lease"]
        for node in cluster:
            node.stop()
            clocks[node].set_error(-MONTH_S + node.node_id * apart_s)
        cluster.restore()
        cluster.wait_each(lambda node: "clock_unconfirmed" in problem_codes(node), "reports the problem")
        assert_intact("during")
        for clock in clocks.values():
            clock.set_error(0)
        cluster.wait_each(lambda node: clock_check(node)["status"] == "healthy", "reports a healthy clock")
        assert_intact("after")


@pytest.mark.parametrize(
    "by", ["command", *(pytest.param(by, marks=pytest.mark.nightly) for by in ("dashboard", "kernel"))]
)
def test_a_clock_that_was_corrected_during_a_restart_needs_confirmation(alone, by):
    node, clock = alone
    step(node, clock, MONTH_S)
    wait_until(lambda: add_record(node, "during"), "a change under the wrong clock")
    node.stop()
    clock.set_error(0)
    node.start()
    node.wait_ready()
    assert "aspen cluster confirm-clock" in clock_check(node)["hint"]
    if by == "command":
        assert node.cli_json("cluster", "confirm-clock")["changed"]
    elif by == "dashboard":
        with chromium() as browser, opened(browser, f"{node.addr}/ui/") as page:
            page.get_by_role("button", name="Confirm clock…").click()
            page.get_by_role("dialog").get_by_role("button", name="Confirm clock").click()
            page.get_by_role("dialog").wait_for(state="detached")
    else:
        clock.synchronize()
    wait_until(lambda: validates(node, "during"), "postdated signatures are replaced")
    wait_until(lambda: clock_check(node)["status"] == "healthy", "the clock is healthy")
    assert not node.cli_json("cluster", "confirm-clock")["changed"]
    actions = [entry["action"] for entry in node.request("GET", "/v1/audit").json["entries"]]
    assert actions.count("clock_confirmed") == (by in ("command", "dashboard"))


def test_a_forward_jump_of_a_single_node_deletes_nothing(alone):
    node, clock = alone
    packet = published(node)
    wait_until(
        lambda: add_record(node, "www") and node.request("GET", PATH + "/history").json["changes"],
        "the history has an entry",
    )
    step(node, clock, 4 * MONTH_S)
    restart(node)
    step(node, clock, 12 * MONTH_S)
    wait_until(lambda: "signatures_renewed" in node.log(), "the periodic leader tasks have run")
    assert node.resolves(packet)
    assert node.stored(packet)
    assert node.request("GET", PATH + "/history").json["changes"]


@pytest.mark.parametrize("error_s", [MONTH_S, -MONTH_S, 2 * 3_600])
def test_a_single_node_recovers_when_its_clock_is_corrected(alone, error_s):
    node, clock = alone
    packet = published(node)
    step(node, clock, error_s)
    wait_until(lambda: add_record(node, "during"), "a change under the wrong clock")
    step(node, clock, 0)
    wait_until(lambda: add_record(node, "after"), "the zone can be changed")
    for name in ("ns1", "during", "after"):
        wait_until(lambda name=name: validates(node, name), f"{name} validates")
    assert node.resolves(packet)


def test_a_backup_with_a_future_time_is_repaired(alone, tmp_path):
    node, clock = alone
    step(node, clock, MONTH_S)
    packet = published(node)
    assert add_record(node, "during")
    restored = restored_from(node, tmp_path)
    WallClock(restored).synchronize()
    with restored:
        restored.wait_ready()
        wait_until(lambda: add_record(restored, "after"), "the zone can be changed")
        wait_until(lambda: validates(restored, "during"), "postdated signatures are replaced")
        stored = restored.request("GET", f"/v1/packets/{packet.z32}").json
        assert stored["last_seen_ms"] <= time.time() * 1_000


def test_a_backup_keeps_packets_from_before_a_jump(alone, tmp_path):
    node, clock = alone
    packet = published(node)
    step(node, clock, -MONTH_S)
    wait_until(lambda: "stored_time_rewound" in node.log(), "the node follows its clock")
    step(node, clock, 0)
    wait_until(lambda: b"clock-jumps" in node.tables()["settings"], "the jump is stored")
    with restored_from(node, tmp_path) as restored:
        restored.wait_ready()
        assert restored.resolves(packet)
