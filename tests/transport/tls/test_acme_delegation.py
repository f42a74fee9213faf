"""`acme_domains` on an isolated network, with a parent zone, a caching resolver and Pebble on port 443."""

import json
import re

import pytest

from tests.support.lab.machines import Machine, on_one_lan
from tests.support.lab.public_dns import NODE_COMMAND, RESOLVER_ADDRESS, Registry, start_ca
from tests.support.programs import needs
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.root,
    pytest.mark.nightly,
    needs("curl", "knotd", "knotc", "keymgr", "unbound", "pebble"),
]

NAME = "dns.example.com"
SECRETS = {
    "ASPEN_CLUSTER_SECRET": "e6093c7a1f8d4e2b6c84b3a9e7d1c0f5",
    "ASPEN_ADMIN_TOKEN": "5f0c1d7e9a3b48c6",
}
METRICS = 'curl -f --oauth2-bearer "$ASPEN_ADMIN_TOKEN" 127.0.0.1:8080/metrics'
CONFIG = """
host = "{address}"
dns_port = 53
http_workers = {workers}
[dns_server.https_config]
host = "{address}"
domains = ["{address}"]
"""


def start(machine: Machine, workers: int, **variables: str) -> None:
    machine.write("/etc/aspen/aspen.toml", CONFIG.format(address=machine.host.address, workers=workers))
    machine.start(f"{NODE_COMMAND} --disable-mdns", "node_started", **variables)
    wait_until(lambda: machine.succeeds("curl -f 127.0.0.1:8080/readyz"), "the node is ready", 60, 0.2)


def problems(machine: Machine) -> dict[str, str]:
    listed = json.loads(machine.run("aspen problems --json || true"))["problems"]
    return {problem["code"]: problem["summary"] for problem in listed}


def test_the_certificate_follows_the_delegation_and_reaches_a_later_member(tmp_path):
    with on_one_lan(tmp_path, 4, **SECRETS) as machines:
        first, second, client, services = machines
        registry = Registry(services.host, caching="cache-max-negative-ttl: 15")
        ca_variables = start_ca(services)
        for machine in machines:
            machine.host.set_resolver(RESOLVER_ADDRESS)

        def wait_for_certificate(machine: Machine, name: str) -> None:
            route = f"--resolve {name}:443:{machine.host.address}"
            command = f"curl -f --cacert {services.home}/root.pem {route} https://{name}/readyz"
            wait_until(lambda: client.succeeds(command), f"a certificate for {name}", 40, 0.3)

        start(first, workers=1, ASPEN_INIT="true", **ca_variables)
        first.run(f"aspen config set origins {NAME} && aspen config set acme_domains {NAME}")
        wait_until(lambda: "delegation_missing" in problems(first), "the delegation is missed", 30, 0.5)
        (summary,) = problems(first).values()
        records = re.findall("`(.*?)`", summary)
        assert records == [f"{NAME}. NS ns1.{NAME}.", f"ns1.{NAME}. A 192.0.2.1"]

        # The resolver, which the CA uses too, has cached that nothing exists at or below example.com.
        registry.publish(*(record.replace(" ", " 60 ", 1) for record in records))
        wait_for_certificate(first, NAME)
        assert "aspen_acme_orders_total 1.0" in first.run(METRICS)
        wait_until(lambda: not problems(first), "the problem has ended", 30, 0.5)
        client.run("curl -f --insecure https://192.0.2.1:8443/readyz")

        # The new member inherits the CA, and orders the next certificate.
        start(second, workers=0, ASPEN_TICKET=first.run("aspen cluster ticket").strip())
        wait_for_certificate(second, NAME)
        wait_until(lambda: first.succeeds("aspen cluster transfer-leader 2"), "the new member leads", 30, 0.5)
        first.run(f"aspen config set acme_domains {NAME},relay.{NAME}")
        for machine in (first, second):
            wait_for_certificate(machine, f"relay.{NAME}")
        assert "aspen_acme_orders_total 1.0" in second.run(METRICS)
        assert set(problems(first)) <= {"two_voters", "voters_missing"}
