"""Follows docs/how-to/failover.md with real servers, while a client validates every answer.

CI checks at short intervals. The gate repeats those tests with the default settings, and also
switches PostgreSQL over and checks 500 dead addresses. Pass `-s` to see the measurements.
"""

import json
import re
import shlex
import tempfile
import time
from contextlib import closing
from ipaddress import ip_network
from itertools import islice
from pathlib import Path

import pytest

from tests.support.cli.documented import blocks_for
from tests.support.lab.failover import DatabaseServer, WebServer, drop_packets, make_certificate, start_etcd
from tests.support.lab.forwarding import dnsperf_results
from tests.support.lab.lab import HostNode, Lab
from tests.support.lab.signed_zone import KNOT, NODES, RESOLVERS, Observer, SignedZoneLab
from tests.support.programs import require
from tests.support.raft_timings import QUICK_ELECTIONS
from tests.support.tiers import matrix
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.root]

WWW = "www.example.com"
SHORT_INTERVALS = "--every 2s --timeout 2s --failures 1 --successes 1 --dns-ttl 0"
"""The timeout is the default one. With a much shorter one, healthy servers fail on a busy machine."""


def votes(node: HostNode, service: str) -> dict[str, dict]:
    """Return the status of a service's checked addresses, by address."""
    status = node.request("GET", f"/v1/checks/{service}?consistency=stale").json
    return {entry["address"]: entry for entry in status["addresses"]}


def run_command(world: SignedZoneLab, block: str) -> str:
    """Run a block that is a single `aspen` command. Without a shell, it starts much faster."""
    _, *arguments = shlex.split(block.replace("\\\n", ""))
    return world.aspen(*arguments)


class Site:
    """The guide's web site, on two servers and a backup."""

    def __init__(self, lab: Lab, *, has_defaults: bool) -> None:
        self.has_defaults = has_defaults
        self.intervals = "" if has_defaults else SHORT_INTERVALS
        self.failures_needed = 3 if has_defaults else 1
        certificate = make_certificate(lab.base, WWW)
        timings = {} if has_defaults else QUICK_ELECTIONS
        self.world = SignedZoneLab(lab, SSL_CERT_FILE=str(certificate), **timings)
        self.first = WebServer(self.world, "198.51.100.11", WWW, certificate)
        self.second = WebServer(self.world, "198.51.100.12", WWW, certificate)
        self.backup = WebServer(self.world, "203.0.113.9", WWW, certificate)

    def restore(self) -> None:
        for server in (self.first, self.second, self.backup):
            server.restore()
        self.world.restart_nodes()

    def check(self, path: str) -> None:
        """Have the voters check this path, and wait until all servers pass for all of them."""
        addresses = f"{self.first.address} {self.second.address} --backup {self.backup.address}"
        options = f"--check https://{WWW}{path} --name {WWW} --yes {self.intervals}"
        self.world.aspen("service", "check", "website", *addresses.split(), *options.split())
        for server in (self.first, self.second, self.backup):
            self.wait_passes(server, 3)

    def status(self, server: WebServer) -> dict:
        return votes(self.world.leader(), "website")[server.address]

    def wait_passes(self, server: WebServer, voters: int) -> None:
        wait_until(
            lambda: self.status(server)["passes"] == voters, f"{voters} voters reach {server.address}", 60
        )

    def wait_served(self, *servers: WebServer, at: tuple[str, ...] = ()) -> float:
        return self.world.wait_addresses(WWW, [server.address for server in servers], at)


@pytest.fixture(scope="module", params=matrix(["short", "default"], in_ci=["short"]))
def shared_site(request, tmp_path_factory):
    with closing(Lab(tmp_path_factory.mktemp("failover"))) as lab:
        yield Site(lab, has_defaults=request.param == "default")


@pytest.fixture
def site(shared_site):
    shared_site.restore()
    return shared_site


@pytest.fixture
def checked_site(site):
    """The site, with all three servers passing for all three voters."""
    site.check("/health")
    site.wait_served(site.first, site.second)
    return site


def test_web_site_fails_over(request, site):
    check, show, drain, undrain, uncheck = blocks_for(request)["how-to/failover.md"]
    world = site.world
    printed = run_command(world, f"{check} {site.intervals}")
    site.wait_served(site.first, site.second)
    delays_s = {}
    with Observer(world, WWW) as seen:
        site.first.stop()
        delays_s["one server stops"] = site.wait_served(site.second)
        shown = world.shell(show)

        world.leader().kill()
        site.second.stop()
        delays_s["the other stops, and the leader"] = site.wait_served(site.backup)

        world.restart_nodes()
        site.backup.stop()
        delays_s["the backup stops"] = site.wait_served(site.first, site.second)

        site.second.restore()
        world.leader().kill()
        delays_s["one server starts, and the leader stops"] = site.wait_served(site.second)

        site.restore()
        delays_s["all start"] = site.wait_served(site.first, site.second)

        run_command(world, drain)
        site.wait_served(site.first)
        run_command(world, undrain)
        site.wait_served(site.first, site.second)
        run_command(world, uncheck)
        site.wait_served(site.first, site.second)

    print(printed, shown, f"{len(seen.replies)} answers", sep="\n")
    for event, delay_s in delays_s.items():
        print(f"{event}: in all caches after {delay_s:.1f} s")
    assert seen.failures == []
    assert re.search(r"^198\.51\.100\.11\s+no\s", shown, re.MULTILINE)
    assert set(re.findall(r"incremental validation (\w+)", world.knot_log())) == {"successful"}
    if site.has_defaults:
        assert max(delays_s.values()) < int(re.search(r"caches within (\d+) s", printed)[1])


def test_one_bad_route_changes_nothing(checked_site):
    site = checked_site
    leader = site.world.leader()
    serial = site.world.serial(leader.on.address)
    drop_packets(site.first.host, leader.on.address)
    site.wait_passes(site.first, 2)
    # Once the leader has decided on a later failure, it has also counted the vote against the first server.
    site.backup.stop()
    wait_until(lambda: site.status(site.backup)["state"] == "failing", "the backup fails", 60)
    assert site.status(site.first)["in_dns"]
    assert site.world.serial(leader.on.address) == serial


def test_two_bad_routes_remove_the_address(checked_site):
    site = checked_site
    leader = site.world.leader()
    drop_packets(site.first.host, *(node.on.address for node in site.world.nodes if node is not leader))
    site.wait_served(site.second)


def test_answers_stay_without_a_quorum(checked_site):
    site = checked_site
    world = site.world
    survivor = world.leader()
    with Observer(world, WWW) as seen:
        for node in world.nodes:
            if node is not survivor:
                node.kill()
        site.first.answer_503()
        enough = site.first.requests_from(survivor.on) + 2 * site.failures_needed
        wait_until(lambda: site.first.requests_from(survivor.on) >= enough, "the survivor sees failures", 90)
        replies = [world.ask(server, WWW) for server in (survivor.on.address, KNOT, *RESOLVERS)]
        world.restart_nodes()
        site.wait_served(site.second)
    assert {reply.addresses for reply in replies} == {frozenset([site.first.address, site.second.address])}
    assert seen.failures == []


@pytest.mark.nightly
@pytest.mark.parametrize("fault", ["refuses", "drops"])
def test_dead_address_leaves_within_20_seconds(lab, fault):
    site = Site(lab, has_defaults=True)
    site.restore()  # starts the web servers
    # A new check starts on all voters at once. The worst moment to fail is just after they have repeated it.
    site.check(f"/{fault}")
    site.wait_served(site.first, site.second, at=NODES)
    before = {node.on: site.first.requests_from(node.on) for node in site.world.nodes}

    def have_all_checked() -> bool:
        return all(site.first.requests_from(host) > count for host, count in before.items())

    wait_until(have_all_checked, "all voters check again", 30, 0.01)
    if fault == "refuses":
        site.first.stop()
    else:
        drop_packets(site.first.host, *NODES)
    delay_s = site.wait_served(site.second, at=NODES)
    print(f"An address that {fault} connections left every node's answers after {delay_s:.1f} s.")
    assert delay_s < 20


@pytest.fixture
def database_folder():
    """A directory that the user `postgres` can enter, unlike those of pytest."""
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        Path(folder).chmod(0o755)
        yield Path(folder)


@pytest.mark.nightly
def test_name_follows_the_postgresql_primary(request, database_folder, lab):
    check, write = blocks_for(request)["how-to/failover.md"]
    world = SignedZoneLab(lab)
    start_etcd(world)
    primary = DatabaseServer(world, "198.51.100.21", database_folder)
    primary.wait_role("primary")
    replica = DatabaseServer(world, "198.51.100.22", database_folder)
    replica.wait_role("replica")
    print(world.shell(check))

    def writes() -> bool:
        return world.client.run_unchecked("sh", "-c", write).returncode == 0

    wait_until(writes, "psql writes", 60, 0.2)
    for _ in range(5):
        start_s = time.monotonic()
        primary.switch_over(replica)
        primary, replica = replica, primary
        wait_until(writes, "psql writes", 60, 0.2)
        print(
            f"psql wrote to {primary.address} {time.monotonic() - start_s:.1f} s after the switchover began."
        )
        world.wait_addresses("db.example.com", [primary.address])
        replica.wait_role("replica")
    count = world.client.run(
        "psql", "host=db.example.com user=postgres", "-Atc", "SELECT count(*) FROM visits"
    )
    assert int(count) == 6


def measure_dns(world: SignedZoneLab, node: HostNode) -> tuple[float, float]:
    """Return a node's maximum queries per second, and its mean latency in ms at 10,000 per second."""

    def dnsperf(options: str, figure: str) -> float:
        arguments = f"-s {node.on.address} -l 2 -q 50 {options}".split()
        output = world.client.run("dnsperf", *arguments, "-d", str(world.client.folder / "queries"))
        assert dnsperf_results(output).keys() == {"NOERROR"}
        return float(re.search(rf"{figure}:\s+([\d.]+)", output)[1])

    return dnsperf("", "Queries per second"), 1_000 * dnsperf("-Q 10000", r"Average Latency \(s\)")


@pytest.mark.nightly
def test_500_dead_addresses_cause_no_election(lab):
    require("dnsperf", "nft")
    world = SignedZoneLab(lab, ASPEN_DNS_SERVER_WORKERS="1")
    network = ip_network("198.18.0.0/23")
    void = world.host("void", "192.0.2.200")
    drop_packets(void, *NODES)
    for node in world.nodes:
        node.on.ip(f"route add {network} via {void.address}")
    (world.client.folder / "queries").write_text("ns1.example.com A\n")
    leader = world.leader()
    term = leader.status()["term"]
    addresses = [str(address) for address in islice(network.hosts(), 500)]
    without_checks = []
    with_checks = []

    for _ in range(3):
        without_checks.append(measure_dns(world, leader))
        output = world.aspen("service", "check", "dead", *addresses, "--check", "tcp:80", "--json")
        with_checks.append(measure_dns(world, leader))
        assert len(json.loads(output)["addresses"]) == 500
        assert {entry["state"] for entry in votes(leader, "dead").values()} == {"failing"}
        world.aspen("service", "uncheck", "dead")

    for title, rounds in (("Without checks", without_checks), ("With checks", with_checks)):
        print(
            f"{title}:",
            "; ".join(f"{rate:,.0f} per second, {latency_ms:.3f} ms" for rate, latency_ms in rounds),
        )
    assert [node.status()["term"] for node in world.nodes] == [term] * 3
