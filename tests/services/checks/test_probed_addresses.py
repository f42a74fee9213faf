"""Which addresses the voters connect to, as nginx's log shows it, and what they do without a route."""

import json
from contextlib import closing

import pytest

from tests.support.lab.lab import Host, HostNode, Lab
from tests.support.lab.relayed import NO_MDNS, bootstrap_cluster
from tests.support.peers.nginx import NginxPeer
from tests.support.programs import require
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.root]

SERVER = "192.0.2.80"


class ChecksLab:
    """Three voters, of which only the first has `check_local`. They and a fourth host each run nginx."""

    def __init__(self, lab: Lab) -> None:
        require("nginx")
        lan = lab.network("lan")
        self.server = lab.host("server").plug(lan, f"{SERVER}/24")
        self.nodes: list[HostNode] = []
        for number in (1, 2, 3):
            host = lab.host(f"node{number}").plug(lan, f"192.0.2.{number}/24")
            self.nodes.append(host.node(number, **NO_MDNS, ASPEN_CHECK_LOCAL=str(number == 1).lower()))
        for host in (self.server, *(node.on for node in self.nodes)):
            NginxPeer(host.folder, "server { listen 80; return 200; }", host=host).start()
        bootstrap_cluster(self.nodes)

    def check(self, service: str, *addresses: str, every_ms: int = 300) -> list[dict]:
        """Check the path `/<service>`, and return the addresses once the voters have reported on them."""
        config = {"check": f"http://www.example.com/{service}", "addresses": addresses, "every_ms": every_ms}
        config["timeout_ms"] = every_ms
        written = self.nodes[0].request("PUT", f"/v1/checks/{service}", json.dumps(config).encode())
        assert written.status == 200, written.body
        return self.nodes[0].request("GET", f"/v1/checks/{service}?wait_ms=9000").json["addresses"]


def requests_for(host: Host, service: str) -> int:
    return (host.folder / "access.log").read_text().count(f"GET /{service} ")


@pytest.fixture(scope="module")
def checks_lab(tmp_path_factory):
    with closing(Lab(tmp_path_factory.mktemp("checks"))) as lab:
        yield ChecksLab(lab)


def test_no_request_follows_uncheck(checks_lab):
    checks_lab.check("ending", SERVER)
    wait_until(lambda: requests_for(checks_lab.server, "ending") >= 9, "all voters probe the address")
    assert checks_lab.nodes[1].request("DELETE", "/v1/checks/ending").status == 200
    requests = requests_for(checks_lab.server, "ending")
    checks_lab.check("clock", SERVER)
    wait_until(lambda: requests_for(checks_lab.server, "clock") >= 30, "ten intervals have passed")
    assert requests_for(checks_lab.server, "ending") == requests


def test_loopback_gets_no_request_without_check_local(checks_lab):
    (address,) = checks_lab.check("local", "127.0.0.1")
    first, *others = checks_lab.nodes
    wait_until(lambda: requests_for(first.on, "local") >= 10, "the first voter has probed ten times")
    assert [requests_for(node.on, "local") for node in others] == [0, 0]
    assert (address["state"], address["in_dns"]) == ("pending", False)


def test_voters_abstain_without_a_route_for_the_family(checks_lab):
    ipv4, ipv6 = checks_lab.check("dual", SERVER, "2001:db8::80", every_ms=5_000)
    assert (ipv4["state"], ipv6["state"]) == ("passing", "pending")
    assert "no IPv6 route" in ipv6["last_failure"]
    assert "too few voters" in " ".join(checks_lab.nodes[0].request("GET", "/health").json["reasons"])


def test_a_missing_route_to_one_address_is_a_failure(checks_lab):
    _, unrouted = checks_lab.check("withdrawn", SERVER, "198.51.100.80", every_ms=5_000)
    assert (unrouted["state"], unrouted["last_failure"]) == ("failing", "network is unreachable")


def test_voters_abstain_if_their_own_kernel_denies_the_connection(checks_lab):
    for node in checks_lab.nodes:
        node.on.ip("route add prohibit 198.51.100.81")
    _, denied = checks_lab.check("denied", SERVER, "198.51.100.81", every_ms=5_000)
    assert denied["state"] == "pending"
    assert "can't open a connection" in denied["last_failure"]


def test_working_servers_stay_after_an_outage_of_the_voters(checks_lab):
    first = checks_lab.nodes[0]

    def status(consistency: str = "consistent") -> dict:
        return first.request("GET", f"/v1/checks/outage?consistency={consistency}").json

    def verdicts(consistency: str = "consistent") -> list[str]:
        addresses = status(consistency).get("addresses", ())
        return [vote["verdict"] for address in addresses for vote in address["votes"]]

    config = {"check": "http://www.example.com/outage", "addresses": [SERVER], "when_all_fail": "none"}
    config |= {"every_ms": 1_000, "timeout_ms": 1_000, "failures": 4}
    assert first.request("PUT", "/v1/checks/outage", json.dumps(config).encode()).status == 200
    wait_until(lambda: verdicts() == ["passing"] * 3 and status()["settled"], "the address passes")
    changes = status()["changes"]
    instance = "/v1/services/leased/one?ttl_ms=10000"
    lease = first.request("PUT", instance, b'{"addresses":["192.0.2.7"]}').json["lease"]

    rules = "add table inet cut; add chain inet cut input { type filter hook input priority 0; policy drop; }"
    for node in checks_lab.nodes:
        node.on.run("nft", f"{rules}; add rule inet cut input iif lo accept")
    try:
        wait_until(
            lambda: verdicts("stale") == ["failing", "unknown", "unknown"], "only its own vote shows", 60
        )
        assert "failover has stopped" in " ".join(first.request("GET", "/health").json["reasons"])
        metrics = first.request("GET", "/metrics").body
        assert b'aspen_check_passing_votes{id="192-0-2-80",service="outage"} 0.0' in metrics
        assert b"aspen_check_delayed 1.0" in metrics
    finally:
        for node in checks_lab.nodes:
            node.on.run("nft", "delete table inet cut")

    wait_until(lambda: first.request("POST", f"/v1/leases/{lease}").status == 200, "the lease is renewed", 60)
    enough = requests_for(checks_lab.server, "outage") + 6
    wait_until(lambda: requests_for(checks_lab.server, "outage") >= enough, "the voters probe again")
    wait_until(lambda: verdicts() == ["passing"] * 3, "the voters agree", 60)
    assert status("stale")["changes"] == changes
