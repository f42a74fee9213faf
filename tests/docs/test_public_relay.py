"""Follows the Kubernetes steps of docs/tutorials/iroh.md, with Pebble in place of Let's Encrypt.

tests/packaging/test_deb_relay.py follows those for machines.

iroh's Python package can only use the reference's redirect. The gate also builds an endpoint in Rust,
which publishes and resolves by itself.
"""

import json
import shlex
import shutil
import sys
from collections.abc import Iterator

import pytest

from aspen.base.z32 import encode_key
from aspen.identity import Identity
from tests.support import SUPPORT
from tests.support.cli.documented import ROOT, blocks, blocks_for
from tests.support.lab.machines import Machine, Running, on_one_lan
from tests.support.lab.public_dns import RESOLVER_ADDRESS, Registry, start_ca
from tests.support.packaging.containers import IMAGE, fake_engines, kubernetes_objects, pod_container
from tests.support.programs import needs
from tests.support.waiting import wait_until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.nightly,
    pytest.mark.root,
    needs("dig", "curl", "knotd", "knotc", "keymgr", "unbound", "pebble"),
]

PAGE = "tutorials/iroh.md"
URL = "https://dns.example.com"


def block_with(text: str) -> str:
    (code,) = (block.code for block in blocks(ROOT / "docs" / PAGE) if text in block.code)
    return code


def with_redirect(settings: str) -> str:
    """Add n0's domain to the origins."""
    return settings.replace("origins: [", "origins: [dns.iroh.link, ")


class Internet:
    """The relay's machine, two clients, and a machine with the parent zone, a resolver and the CA."""

    def __init__(self, machines: list[Machine]) -> None:
        self.server, self.client, self.other_client, services = machines
        self._registry = Registry(services.host)
        self.ca_settings = start_ca(services)
        for machine in machines:
            machine.host.set_resolver(RESOLVER_ADDRESS)
        trust = dict.fromkeys(("SSL_CERT_FILE", "CURL_CA_BUNDLE"), str(services.home / "root.pem"))
        self.client.environment = self.other_client.environment = trust

    def start_node(self, command: str, **variables: str) -> Running:
        node = self.server.start(command, "node_started", **variables)
        wait_until(
            lambda: self.server.succeeds("curl -f 127.0.0.1:8080/readyz"), "the node is ready", 60, 0.2
        )
        return node

    def delegate(self) -> None:
        name_server, glue, *_other_machines = block_with(" NS ").splitlines()
        self._registry.publish(name_server, glue)
        lookup = "dig dns.example.com +short"
        wait_until(lambda: self.client.run(lookup) == "192.0.2.1\n", "the domain resolves", 60, 0.2)

    def assert_serves_only_public_routes(self, token: str) -> None:
        wait_until(lambda: self.client.succeeds(f"curl -f {URL}/healthz"), "a trusted certificate", 120, 0.3)
        printed = self.client.run(block_with("check.key"))
        assert "signature verified" in printed
        assert printed.endswith('\n"user-data=it works"\n')
        for path in ("/v1/cluster/status", "/v1/zones", "/metrics"):
            assert "aren't served" in self.client.run(f"curl --oauth2-bearer {token} {URL}{path}")


@pytest.fixture
def internet(tmp_path) -> Iterator[Internet]:
    with on_one_lan(tmp_path, 4) as machines:
        yield Internet(machines)


def assert_python_endpoints_connect(internet: Internet) -> None:
    client = internet.client
    client.host.set_resolver(internet.server.host.address)
    program = shlex.join([sys.executable, str(SUPPORT / "e2e/iroh_endpoint.py")])
    Identity.generate().save(client.home / "endpoint.key")
    up = json.loads(client.start(f"{program} serve endpoint.key", until="}").log())
    client.run(f"aspen pkarr publish --relay {URL}/pkarr --key endpoint.key '_iroh TXT addr={up['bound']}'")
    assert "heard: by id alone" in client.run(f"{program} connect {up['id']}")


def assert_rust_endpoints_connect(internet: Internet) -> None:
    endpoint_id = internet.client.start("iroh-endpoint", until="is listening").log().split()[0]
    lookup = f"dig _iroh.{encode_key(bytes.fromhex(endpoint_id))}.dns.example.com TXT +short"
    address = f"addr={internet.client.host.address}:"
    wait_until(lambda: address in internet.other_client.run(lookup), "the endpoint has published", 60, 0.3)
    for way in ("https", "dns"):
        assert internet.other_client.run(f"iroh-endpoint {way} {endpoint_id}") == "found by ID alone\n"


with_each_endpoint = pytest.mark.parametrize(
    "assert_endpoints_connect",
    [
        pytest.param(assert_python_endpoints_connect, id="python"),
        pytest.param(
            assert_rust_endpoints_connect, id="rust", marks=[pytest.mark.nightly, needs("iroh-endpoint")]
        ),
    ],
)


def forward_ports(machine: Machine, service: dict, pod: dict) -> None:
    """Forward the ports of a Service to those of its pod, as a load balancer does."""
    targets = {port["name"]: port["containerPort"] for port in pod["containers"][0]["ports"]}
    rules = " ".join(
        f"{port['protocol'].lower()} dport {port['port']} dnat to 192.0.2.1:{targets[port['targetPort']]};"
        for port in service["spec"]["ports"]
    )
    chain = f"chain service {{ type nat hook prerouting priority dstnat; {rules} }};"
    machine.host.run("nft", f"table ip nat {{ {chain} }}")


@needs("helm", "nft")
@with_each_endpoint
def test_relay_on_kubernetes(request, tmp_path, internet, assert_endpoints_connect):
    """The server stands in for the only pod, with the variables and the command of its container."""
    values, install, create_zone, certificate_values, upgrade = blocks_for(request)[PAGE]
    server = internet.server
    state = tmp_path / "engines"
    entrypoint = shlex.join(json.loads(IMAGE["ENTRYPOINT"]))
    shutil.copytree(ROOT / "deploy/helm", server.home / "deploy/helm")

    def deploy(command: str) -> dict:
        server.run(fake_engines(state) + command)
        objects = kubernetes_objects(state)
        pod = objects["StatefulSet", "aspen"]["spec"]["template"]["spec"]
        server.environment = pod_container(pod, objects).variables
        return pod

    server.host.set_hosts({"aspen-peers": server.host.address})
    server.write("relay.yaml", f"{with_redirect(values)}replicas: 1\n")
    pod = deploy(install)
    forward_ports(server, kubernetes_objects(state)["Service", "aspen-public"], pod)
    node = internet.start_node(entrypoint)
    server.run(create_zone.removeprefix("kubectl exec aspen-0 -- "))
    internet.delegate()

    server.write("certificate.yaml", certificate_values)
    deploy(upgrade)
    node.stop()
    internet.start_node(entrypoint, **internet.ca_settings)
    token = server.environment["ASPEN_ADMIN_TOKEN"]
    internet.assert_serves_only_public_routes(token)
    assert "aspen_raft_role" in internet.other_client.run(
        f"curl --oauth2-bearer {token} 192.0.2.1:8081/metrics"
    )
    assert_endpoints_connect(internet)
