"""Three nodes consume the catalog zones of Knot and BIND, and exchange the EXPIRE option with them."""

import dns.message
import dns.query
import pytest
from dns.edns import GenericOption

from tests.support.cli.documented import blocks_for, run
from tests.support.e2e.cluster import NodeProcess
from tests.support.e2e.secondaries import CATALOG, HOST, KEY_ARGUMENT, Bind, Knot, serial_at
from tests.support.e2e.zone_primary import KEY_NAME, ZONE
from tests.support.tiers import matrix
from tests.support.waiting import wait_until
from tests.zones.secondary.catalog_producers import BindProducer, KnotProducer

pytestmark = pytest.mark.slow

FIRST, SECOND, THIRD = (f"{name}.example." for name in ("first", "second", "third"))
EXPIRE_OPTION = 9


@pytest.fixture
def follower(cluster):
    """A follower that knows the primaries' TSIG key."""
    node = cluster.followers()[0]
    node.request("PUT", f"/v1/tsig-keys/{KEY_NAME}?replace=true", {"secret": KEY_ARGUMENT.rpartition(":")[2]})
    yield node
    for name in (CATALOG, FIRST, SECOND, THIRD, ZONE):
        node.request("DELETE", f"/v1/zones/{name}")


def wait_served(cluster, name: str, serial: int | None) -> None:
    wait_until(
        lambda: all(serial_at(each.dns_port, name) == serial for each in cluster.running_nodes),
        f"all nodes have {name} at serial {serial}",
    )


def held_removals(node: NodeProcess) -> int:
    return node.request("GET", f"/v1/zones/{CATALOG}").json["consumer"]["held"]


def expire_at(port: int) -> int:
    query = dns.message.make_query(ZONE, "SOA", options=[GenericOption(EXPIRE_OPTION, b"")])
    (option,) = dns.query.udp(query, HOST, 20, port).options
    return int.from_bytes(option.to_wire())


@pytest.mark.parametrize("producer_class", matrix([KnotProducer, BindProducer], in_ci=[KnotProducer]))
def test_members_follow_the_catalog(producer_class, cluster, follower, tmp_path):
    with producer_class(tmp_path, notified=[each.dns_port for each in cluster]) as producer:
        producer.produce([FIRST, SECOND])
        follower.cli_json("zone", "consume", CATALOG, "--primary", producer.address)
        for name in (FIRST, SECOND):
            wait_served(cluster, name, 1)
        follower.cli_json("cluster", "transfer-leader", str(cluster.followers()[-1].node_id))
        producer.produce([FIRST, THIRD])
        for name, serial in ((FIRST, 2), (SECOND, None), (THIRD, 2)):
            wait_served(cluster, name, serial)
    cluster.wait_same_state()


def test_catalog_commands(request, cluster, follower, tmp_path):
    consume, show, confirm, stop = blocks_for(request)["how-to/secondary-zones.md"]
    with BindProducer(tmp_path, notified=[follower.dns_port]) as producer:
        producer.produce([FIRST])
        run(consume.replace("192.0.2.9", f"{HOST}:{producer.port}"), tmp_path, follower.ports)
        wait_served(cluster, FIRST, 1)
        producer.produce([])
        wait_until(lambda: held_removals(follower) == 1, "the removal is held")
        assert "--confirm-removals" in run(show, tmp_path, follower.ports)
        run(confirm, tmp_path, follower.ports)
        wait_served(cluster, FIRST, None)
        assert "stopped consuming" in run(stop, tmp_path, follower.ports)


def test_expiry_is_passed_down_a_chain(cluster, follower, tmp_path):
    """The zone goes from BIND to Aspen, and from there to Knot."""
    with Bind(tmp_path) as primary, Knot(tmp_path, follower.dns_port, key=False) as secondary:
        primary.publish(1, [])
        primary.wait_serial(1)
        follower.cli_json("zone", "secondary", ZONE, "--primary", primary.address)
        follower.request("PATCH", f"/v1/zones/{ZONE}", {"settings": {"transfer_acl": [HOST]}})
        wait_served(cluster, ZONE, 1)
        first_s = expire_at(follower.dns_port)
        wait_until(lambda: expire_at(follower.dns_port) <= first_s - 2, "a worker's answer counts down")
        secondary.start()
        secondary.wait_serial(1)
        assert expire_at(secondary.port) < first_s
