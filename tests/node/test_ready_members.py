"""Which members the relay's names list, at which addresses, and what a removal leaves behind."""

from ipaddress import ip_address

import pytest

from aspen.cluster.level import member_process
from aspen.config import HttpsConfig
from aspen.node import peer_addresses
from tests.support.e2e.cluster import Cluster, started
from tests.support.e2e.forked import run_aspen
from tests.support.real_node import config_of, real_node
from tests.support.waiting import wait_until

ORIGIN = "example.test"


@pytest.mark.parametrize(
    ("settings", "bound", "routed", "expected"),
    [
        ({"host": "10.0.0.1"}, "192.0.2.1 2001:db8::1", "", "192.0.2.1 2001:db8::1"),
        ({"host": "10.0.0.1"}, "0.0.0.0", "192.0.2.1 2001:db8::1", "192.0.2.1"),
        ({"host": "10.0.0.1"}, "::", "10.0.2.15 2001:db8::1", "10.0.0.1 2001:db8::1"),
        ({"host": "127.0.0.1"}, "0.0.0.0", "10.0.2.15", "10.0.2.15"),
        (
            {"host": "10.0.0.1", "advertise_addr": "203.0.113.1"},
            "10.0.0.1 fd00::1",
            "",
            "203.0.113.1 fd00::1",
        ),
        ({"host": "10.0.0.1", "advertise_addr": "203.0.113.1"}, "10.5.0.1", "", "10.5.0.1"),
        ({"host": "0.0.0.0", "advertise_addr": "203.0.113.1"}, "0.0.0.0", "10.0.2.15", "203.0.113.1"),
        ({"host": "0.0.0.0", "advertise_addr": "10.0.0.1"}, "10.0.2.15", "10.0.2.15", "10.0.2.15"),
    ],
)
def test_addresses_at_which_clients_reach_a_listener(
    tmp_path, monkeypatch, settings, bound, routed, expected
):
    """The machine has 10.0.0.1, and the `routed` addresses on its default routes."""

    def reachable_addresses(address):
        hosts = routed.split() if ip_address(address[0]).is_unspecified else [address[0]]
        return [(host, 0) for host in hosts]

    monkeypatch.setattr(peer_addresses, "reachable_addresses", reachable_addresses)
    monkeypatch.setattr(peer_addresses, "is_local_address", lambda host: host == "10.0.0.1")
    config = config_of(tmp_path, **settings)
    assert peer_addresses.client_hosts(config, bound.split()) == tuple(expected.split())


@pytest.mark.slow
def test_silent_leader_leaves_the_name_and_its_removal_names_what_is_left(tmp_path):
    cluster = Cluster(tmp_path, 3)
    for node in cluster:
        node.host = f"127.0.1.{node.node_id}"
        node.settings["ASPEN_NODE_NAME"] = f"ns{node.node_id}"
    for node in cluster:
        node.peers = [other.as_peer for other in cluster if other is not node]

    def wait_for_name(*members) -> None:
        def addresses(node, name=ORIGIN) -> set[str]:
            return {record.address for rrset in node.dig(name, "A").answer for record in rrset}

        expected = {member.host for member in members}
        wait_until(lambda: all(addresses(member) == expected for member in members), "the name follows")

    def problems() -> list[str]:
        return [each["code"] for each in own.request("GET", "/v1/problems").json["problems"]]

    with started(cluster):
        wait_for_name(*cluster)
        lost = cluster.leader()
        own, other = cluster.followers()
        records = [f"ns 60 A {lost.host}", f'@ 60 TXT "v=spf1 ip4:{lost.host} -all"']
        records += [f"www 60 A {lost.host}0", f"www 60 A {own.host}"]
        own.cli_json(
            "zone", "create", "shop.example", "--ns", "ns", *(f"--record={each}" for each in records)
        )
        own.cli_json("zone", "create", "other.example", "--ns", f"ns{lost.node_id}.example.net.")
        assert "voters_missing" not in problems()
        with lost.paused():
            wait_for_name(own, other)
        lost.kill()

        removal = run_aspen("cluster", "remove", str(lost.node_id), "--addr", own.addr)
        assert [
            line.removeprefix("aspen: warning: ") for line in removal.stderr.splitlines() if "warn" in line
        ] == [
            f"the TXT record of shop.example. in shop.example. still has {lost.host}",
            f"the A record of ns.shop.example. in shop.example. still has {lost.host}",
            f"if the parent of shop.example. has the glue ns.shop.example. {lost.host}, remove it there",
            f"if the parent of aspen.local. has the glue ns1.aspen.local. {lost.host}, remove it there",
            f"if the parent of {ORIGIN}. has the glue ns1.{ORIGIN}. {lost.host}, remove it there",
        ]
        wait_until(lambda: "voters_missing" in problems(), "two voters are a problem")


async def test_advertised_address_needs_no_port_if_the_listeners_choose_theirs(tmp_path):
    https = HttpsConfig(port=0, dot_port=0, doq_port=0)
    settings = {"advertise_addr": "127.0.0.1", "admin_token": "5f0c1d7e9a3b48c6"}
    async with real_node(tmp_path, dns={"https_config": https}, **settings) as node:
        assert member_process(node.settings, 1).web_hosts == ("127.0.0.1",)
