"""Runs the commands of the public domain tutorial and the multi-region guide on an isolated network."""

import re

import pytest

from tests.support.cli.documented import blocks_for, fill_placeholders
from tests.support.lab.guide_settings import configure
from tests.support.lab.machines import Machine, add_ipv6, on_one_lan
from tests.support.lab.public_dns import NODE_COMMAND, RESOLVER_ADDRESS, Registry
from tests.support.programs import needs
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.nightly, pytest.mark.root]

CLUSTER_SECRET = "9d41c07be2a35f68d1b0e7c4a9f2536d"
NO_WORKERS = {"ASPEN_DNS_SERVER_WORKERS": "0"}
ANYCAST_ADDRESS = "203.0.113.53"


def response_flags(dig_output: str) -> list[set[str]]:
    """Return the header flags of each response that dig printed."""
    return [set(flags.split()) for flags in re.findall(r"^;; flags: ([a-z ]*);", dig_output, re.MULTILINE)]


def wait_for_replication(machine: Machine) -> None:
    wait_until(
        lambda: machine.succeeds("aspen cluster check --timeout 4"), "all nodes have the same state", 100, 0.2
    )


def set_up_without_systemd(server: Machine, command: str) -> None:
    """Run `aspen setup`, and then the node in place of the service."""
    server.run(f"mount -t tmpfs tmpfs /run && {command}")  # This hides the real machine's systemd.
    server.environment |= dict(
        line.split("=") for line in server.run("grep ^ASPEN /etc/aspen/aspen.env").split()
    )
    server.start(NODE_COMMAND, "node_started")


@needs("dig", "knotd", "knotc", "keymgr", "unbound")
def test_public_domain_is_delegated_and_validates(request, tmp_path):
    blocks = blocks_for(request)["tutorials/public-domain.md"]
    set_up, create_zone, query_servers, query_parent, resolve, sign, print_ds, validate = blocks

    with on_one_lan(tmp_path, 4, **NO_WORKERS) as machines:
        add_ipv6(machines)
        *servers, outside = machines
        first = servers[0]
        registry = Registry(outside.host)
        for machine in machines:
            machine.host.set_resolver(RESOLVER_ADDRESS)

        create, *joins = set_up.splitlines()
        set_up_without_systemd(first, create)
        ticket = first.run("aspen cluster ticket --setup").strip()
        for server, join in zip(servers[1:], joins, strict=True):
            set_up_without_systemd(server, fill_placeholders(join, ticket=ticket))
        wait_for_replication(first)

        first.run(create_zone)
        wait_for_replication(first)
        responses = outside.run(query_servers)
        assert responses.count("status: NOERROR") == 12
        assert response_flags(responses) == [{"qr", "aa"}] * 12
        dig, _check_parent = resolve.splitlines()
        assert outside.run(dig) == ""

        for number, server in enumerate(servers, start=1):
            name = f"ns{number}.example.com."
            registry.publish(f"example.com. 60 NS {name}", f"{name} 60 A {server.host.address}")
            registry.publish(f"{name} 60 AAAA 2001:db8::{number}")
        assert "ANSWER: 0, AUTHORITY: 3, ADDITIONAL: 7" in outside.run(query_parent)  # glue and EDNS
        wait_until(lambda: outside.run(dig) == "198.51.100.80\n", "the domain resolves", 30, 0.5)
        first.run(resolve)
        assert '"insecure"' in first.run("aspen zone dnssec example.com --json")

        first.run(sign)
        assert "ad" not in response_flags(first.run(validate))[0]

        # The resolver caches for one second, so the test needn't wait hours before publishing the DS.
        ds_line, dnskey_line = first.run(print_ds).splitlines()
        assert " DNSKEY " in dnskey_line
        registry.publish(f"example.com. 60 DS {ds_line.partition(' DS ')[2]}")
        wait_until(lambda: "ad" in response_flags(first.run(validate))[0], "the answer validates", 30, 0.5)


@needs("dig", "curl", "openssl")
def test_anycast_address_is_withdrawn_during_a_partition(request, tmp_path):
    learner_config, timeouts, stale_config, health_check, query = blocks_for(request)[
        "how-to/multi-region.md"
    ]
    stale_settings = stale_config.replace("60000", "2000")

    with on_one_lan(tmp_path, 2, **NO_WORKERS) as (voter, learner):

        def is_announced() -> bool:
            return ANYCAST_ADDRESS in learner.run("ip address show dev lo")

        configure(voter, timeouts, "init = true", without=("auto_cluster",))
        voter.start(NODE_COMMAND, until="", ASPEN_CLUSTER_SECRET=CLUSTER_SECRET)
        wait_for_replication(voter)
        voter.run("aspen zone create example.com --ns ns1 --record 'ns1 300 A 192.0.2.1'")
        voter.run(f"ip route add {ANYCAST_ADDRESS} via {learner.host.address}")

        script = learner.start(health_check, until="")
        configure(learner, learner_config, timeouts, stale_settings, without=("auto_cluster",))
        ticket = voter.run("aspen cluster ticket --signed").strip()
        learner.start(NODE_COMMAND, until="", ASPEN_TICKET=ticket)
        wait_until(is_announced, "the learner announces the address", 60, 0.2)
        response = voter.run(query)
        assert "status: NOERROR" in response
        assert '("singapore-1")' in response
        assert '"learner"' in voter.run("aspen cluster status --json")

        learner.run(f"ip route add blackhole {voter.host.address}")
        wait_until(lambda: not is_announced(), "the isolated learner withdraws the address", 30, 0.2)
        assert "status: SERVFAIL" in learner.run("dig @127.0.0.1 example.com SOA")
        voter.run("aspen record set www.example.com A 198.51.100.80")

        learner.run(f"ip route delete blackhole {voter.host.address}")
        wait_until(is_announced, "the learner announces the address again", 60, 0.2)
        lookup = f"dig @{ANYCAST_ADDRESS} www.example.com A +short"
        wait_until(lambda: voter.run(lookup) == "198.51.100.80\n", "the learner has caught up", 30, 0.2)

        script.stop()
        assert not is_announced()
