"""Secondaries follow a restore or a recovery, because the serials skip all that were lost."""

import time

import pytest

from aspen.cluster.lost_serials import ROLLBACK_SERIAL_MARGIN, ROLLBACK_SERIALS_PER_S
from aspen.state.zones.tables import is_newer
from tests.support.cli.runner import aspen
from tests.support.e2e.cluster import running
from tests.support.e2e.secondaries import HOST, Knot, ValidatingKnot, contents_at, serial_at
from tests.support.tiers import matrix
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

ZONE = "example.com."
DAY_S = 86_400


def create(node, zone: str, *options: str) -> None:
    node.cli_json("zone", "create", zone, "--ns", "ns.example.org.", "--transfer-acl", HOST, *options)


def add(node, *names: str) -> None:
    for name in names:
        node.cli_json("record", "set", f"{name}.{ZONE}", "A", "192.0.2.1")


def serial(node, zone: str = ZONE) -> int:
    return node.cli_json("zone", "show", zone)["serial"]


def restore(node, file, name: str) -> None:
    """Replace the node with a restored one that has the same ports."""
    assert node.stop() == 0
    node.data_dir = node.data_dir.with_name(name)
    node.init = False
    aspen("cluster", "restore", file, "--data-dir", node.data_dir, "--node-id", 1)
    node.start()
    node.wait_ready()


@pytest.mark.parametrize("kind", matrix(["unsigned", "signed", "signed variant"], in_ci=["signed"]))
def test_knot_follows_each_restore_of_a_backup(tmp_path, kind):
    file = tmp_path / "aspen.backup"
    server = Knot if kind == "unsigned" else ValidatingKnot
    with (
        running(tmp_path, 1, workers=0) as (node,),
        server(tmp_path, node.dns_port, key=False, zone=ZONE) as knot,
    ):

        def assert_follows(*names: str) -> None:
            wait_until(lambda: knot.serial() == serial(node), "Knot has the current serial")
            records = contents_at(knot.port, zone=ZONE)
            assert records == contents_at(node.dns_port, zone=ZONE)
            assert {text.partition(".")[0] for text in records if " in a " in text} == {"kept", *names}

        create(node, ZONE, "--notify", knot.address)
        if kind == "signed variant":
            node.cli_json("view", "set", "inside", "--network", HOST, "--secondary", HOST)
        node.cli_json("record", "set", f"kept.{ZONE}" + ".inside" * ("variant" in kind), "A", "192.0.2.1")
        if kind != "unsigned":
            node.cli_json("zone", "secure", ZONE)
        node.cli_json("cluster", "backup", str(file))
        add(node, "lost")
        knot.start()
        assert_follows("lost")

        restore(node, file, "first")
        add(node, "one", "two")  # In a signed zone, these come before the leader's first renewal.
        assert_follows("one", "two")

        restore(node, file, "second")
        assert_follows()


def test_only_the_clusters_own_serials_advance(tmp_path, monkeypatch):
    file = tmp_path / "aspen.backup"
    last = 2**32 - 5
    with running(tmp_path, 1, workers=0) as (node,), Knot(tmp_path, key=False) as primary:
        primary.publish(7, [])
        node.cli_json("zone", "secondary", primary.zone, "--primary", primary.address)
        node.cli_json("zone", "catalog", "catalog.test", "--transfer-acl", HOST)
        text = f"@ 300 SOA ns.example.org. hostmaster {last} 1h 1h 1w 300\n@ 300 NS ns.example.org.\n"
        assert node.request("POST", "/v1/zones/wraps.test/import", text.encode()).status == 200
        zones = "/api/v1/servers/localhost/zones"
        dated = {"name": "dated.test.", "kind": "Master", "nameservers": ["ns.example.org."], "serial": 5}
        assert node.request("POST", zones, dated).status == 201
        node.cli_json("cluster", "backup", str(file))
        restore(node, file, "restored")

        margin = ROLLBACK_SERIAL_MARGIN
        widest = margin + 32 * DAY_S * ROLLBACK_SERIALS_PER_S
        assert serial(node, primary.zone) == 7
        assert margin < serial(node, "catalog.test") < widest
        assert margin - 5 < serial_at(node.dns_port, "wraps.test") < widest
        today = int(time.strftime("%Y%m%d99", time.gmtime()))
        assert all(is_newer(serial(node, "dated.test"), lost) for lost in (5, today))

        assert node.stop() == 0
        node.data_dir = tmp_path / "much-later"
        with monkeypatch.context() as patch:
            later_ns = time.time_ns() + 1_000 * DAY_S * 10**9
            patch.setattr(time, "time_ns", lambda: later_ns)
            aspen("cluster", "restore", file, "--data-dir", node.data_dir, "--node-id", 1)
        node.start()
        node.wait_ready()
        assert is_newer(serial_at(node.dns_port, "wraps.test"), last)


def test_recovery_skips_the_serials_of_the_lost_members(tmp_path):
    with running(tmp_path, 3, workers=0) as cluster:
        leader, survivor = cluster.leader(), cluster.followers()[0]
        create(leader, ZONE)
        cluster.wait_caught_up()
        survivor.stop()
        add(leader, "lost")
        lost = serial(leader)
        for node in cluster.running_nodes:
            node.kill()
        aspen("cluster", "recover", "--data-dir", survivor.data_dir, "--accept-loss")
        survivor.start()
        served = wait_until(lambda: serial_at(survivor.dns_port, ZONE), "the zone is served")
        assert served > lost + ROLLBACK_SERIAL_MARGIN
