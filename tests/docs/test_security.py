"""Follows the guides on tokens, secrets and encrypted DNS, starting from the production guide's files.

The nodes run the command of the systemd unit with the variables of `aspen.env`, but without systemd.
"""

import json
from collections.abc import Iterator

import pytest

from tests.support.cli.documented import block_with, blocks_for, fill_placeholders
from tests.support.lab.machines import Machine, Running, on_one_lan
from tests.support.lab.public_dns import NODE_COMMAND
from tests.support.programs import needs
from tests.support.tls.acme_cluster import make_bundle
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.root, needs("openssl", "curl")]

NO_WORKERS = {"ASPEN_DNS_SERVER_WORKERS": "0"}
LOAD_SECRETS = "set -a && source /etc/aspen/aspen.env && set +a\n"
TRUST_STORE = "/etc/ssl/certs/ca-certificates.crt"
TRUST = dict.fromkeys(("SSL_CERT_FILE", "CURL_CA_BUNDLE"), TRUST_STORE)
CREATE_ZONE = "aspen zone create example.com --ns ns1 --record 'ns1 A 192.0.2.1'"
NEW_TOKEN = "7be1c04d92a6f3581d0e6c47ab395f28"
NEW_SECRET = "e49a07d3c1b85f62a7d04e9c3b1f6852"


CREATE_SECRETS = block_with("production.md", "ASPEN_CLUSTER_SECRET=")
PRODUCTION_SETTINGS = block_with("production.md", "auto_cluster")


class Service:
    """Stands in for `aspen.service` on a machine."""

    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        self._process: Running | None = None

    def restart(self, **variables: str) -> None:
        """Start or restart the node. This doesn't wait, because a new node needs its peers to start."""
        if self._process is not None:
            self._process.stop()
        command = f"{LOAD_SECRETS}exec {NODE_COMMAND}"
        self._process = self.machine.start(command, until="", **NO_WORKERS, **variables)

    def edit_and_reload(self, script: str) -> None:
        reloads = self._process.log().count("configuration_reloaded")
        self.machine.run(script.replace("systemctl reload aspen", "kill -HUP $(cat /var/lib/aspen/node.pid)"))
        wait_until(lambda: self._process.log().count("configuration_reloaded") > reloads, "a reload")

    def wait_ready(self) -> None:
        probe = "curl --fail 127.0.0.1:8080/readyz"
        try:
            wait_until(lambda: self.machine.succeeds(probe), "the node is ready", 60, 0.1)
        finally:
            print(self._process.log())  # Shown only if the test fails.

    def run(self, script: str) -> str:
        """Run a script with the admin token, which root's commands would take from the installed unit."""
        return self.machine.run(LOAD_SECRETS + script)


@pytest.fixture(scope="module")
def production(tmp_path_factory) -> Iterator[tuple[list[Service], Machine]]:
    """Yield three nodes that serve `example.com`, and a client that trusts their certificate."""
    with on_one_lan(tmp_path_factory.mktemp("production"), 4, **TRUST) as (*machines, client):
        first = machines[0]
        first.run(f"{CREATE_SECRETS}cp aspen.env tls.key tls.crt {first.home}")
        for machine in machines:
            machine.run(f"cd {first.home} && cp aspen.env tls.key tls.crt /etc/aspen")
            settings = PRODUCTION_SETTINGS.replace('host = "192.0.2.1"', f'host = "{machine.host.address}"')
            machine.write("/etc/aspen/aspen.toml", settings)
        client.run(f"cp {first.home}/tls.crt {TRUST_STORE}")
        nodes = [Service(machine) for machine in machines]
        for node in nodes:
            node.restart()
        for node in nodes:
            node.wait_ready()
        nodes[0].run(CREATE_ZONE)
        yield nodes, client


def read_zone(client: Machine, token: str) -> str:
    """Request a zone from the first node, and return the HTTP status."""
    url = "https://192.0.2.1:8443/v1/zones/example.com"
    return client.run(f"curl --output reply --write-out '%{{http_code}}' --oauth2-bearer {token} {url}")


def test_limited_token_works_from_another_machine(request, production):
    (node, *_), client = production
    (check,) = blocks_for(request)["how-to/access-control.md"]
    token = node.run(block_with("access-control.md", "token create deploy")).strip()

    shown = client.run(fill_placeholders(check, deploy_token=token) + "! aspen zone list 2>&1")
    assert "SOA" in shown
    assert "the token deploy may not read zone:*" in shown

    node.run("aspen token revoke deploy")
    assert read_zone(client, token) == "401"


@pytest.mark.nightly
@needs("dig")
def test_secrets_are_rotated(request, production):
    nodes, client = production
    replace_token, add_secret, swap_secrets, remove_secret, check = blocks_for(request)[
        "how-to/rotate-secrets.md"
    ]

    def on_each_node(script: str) -> None:
        for node in nodes:
            node.edit_and_reload(script)

    def soa() -> str:
        return client.run("dig @192.0.2.1 +short example.com SOA")

    first = nodes[0]
    old_token = first.run("printenv ASPEN_ADMIN_TOKEN").strip()
    limited_token = first.run("aspen token create reader --read zone:example.com").strip()
    tokens = (old_token, NEW_TOKEN, limited_token)
    first.run("aspen record set --zone example.com aspen.example.com. NS ns1.example.com.")
    first.run("aspen zone secure example.com")

    on_each_node(fill_placeholders(replace_token, new_token=NEW_TOKEN))
    assert [read_zone(client, token) for token in tokens] == ["401", "200", "200"]

    on_each_node(fill_placeholders(add_secret, new_secret=NEW_SECRET))

    # The leader stores the re-encrypted keys through a change of the zone, which raises its serial.
    old_soa = soa()
    on_each_node(swap_secrets)
    wait_until(lambda: soa() != old_soa, "the zone's keys are re-encrypted", 60, 0.2)

    on_each_node(remove_secret)
    first.restart()  # It can rejoin only if the others really use the new secret.
    first.wait_ready()
    assert [read_zone(client, token) for token in tokens] == ["401", "200", "200"]
    secrets = first.run("sort /etc/aspen/aspen.env").split()
    assert secrets == [f"ASPEN_ADMIN_TOKEN={NEW_TOKEN}", f"ASPEN_CLUSTER_SECRET={NEW_SECRET}"]
    check_members, try_old_token = fill_placeholders(check, old_token=old_token).splitlines()
    assert first.run(check_members).count("in sync") == 3
    assert "not valid on this node" in first.run(f"! {try_old_token} 2>&1")
    first.run("aspen record set www.example.com A 192.0.2.80")
    assert "RRSIG" in client.run("dig @192.0.2.1 +dnssec +noall +answer www.example.com")


def start_ca(machine: Machine) -> dict[str, str]:
    """Start Pebble, make its machine trust no other CA, and return the variables that make a node use it."""
    address = machine.host.address
    bundle = make_bundle("localhost", address)
    (machine.home / "pebble.pem").write_bytes(bundle.chain_pem)
    (machine.home / "pebble.key").write_bytes(bundle.key_pem)
    settings = {
        "listenAddress": ":14000",
        "managementListenAddress": ":15000",
        "certificate": "pebble.pem",
        "privateKey": "pebble.key",
    }
    machine.write("pebble.json", json.dumps({"pebble": settings}))
    command = "pebble -config pebble.json -dnsserver 192.0.2.1:53"
    machine.start(command, until="", PEBBLE_VA_NOSLEEP="1", PEBBLE_WFE_NONCEREJECT="0")
    trust = f"curl --fail --cacert pebble.pem https://{address}:15000/roots/0 >{TRUST_STORE}"
    wait_until(lambda: machine.succeeds(trust), "Pebble answers", 60, 0.2)
    return {
        "ASPEN_DNS_SERVER_HTTPS_CONFIG_ACME_DIRECTORY": f"https://{address}:14000/dir",
        "ASPEN_DNS_SERVER_HTTPS_CONFIG_ACME_CA_FILE": str(machine.home / "pebble.pem"),
    }


@pytest.mark.nightly
@needs("kdig", "pebble")
def test_encrypted_dns_reaches_another_machine(request, tmp_path):
    """A single node serves a certificate from files, and then one from Pebble in place of Let's Encrypt."""
    from_files, from_acme, check = blocks_for(request)["how-to/encrypted-dns.md"]
    base = PRODUCTION_SETTINGS.partition("[dns_server.https_config]")[0]
    base = base.replace("auto_cluster = 3", "init = true")

    def assert_all_transports_answer() -> None:
        shown = client.run(check)
        assert shown.count("status: NOERROR") == 3
        assert '"Status":0' in shown
        assert shown.count("ns1.example.com.") == 4
        for transport in ("TLS", "QUIC", "HTTP"):
            assert f"{transport} session" in shown

    with on_one_lan(tmp_path, 2, **TRUST) as (server, client):
        node = Service(server)
        server.run(CREATE_SECRETS)
        server.host.set_resolver(server.host.address)
        client.host.set_hosts({"dns.example.com": server.host.address})

        bundle = make_bundle("dns.example.com")
        server.write("/etc/aspen/fullchain.pem", bundle.chain_pem.decode())
        server.write("/etc/aspen/privkey.pem", bundle.key_pem.decode())
        client.write(TRUST_STORE, bundle.chain_pem.decode())
        server.write("/etc/aspen/aspen.toml", base + from_files)
        node.restart()
        node.wait_ready()
        node.run(CREATE_ZONE)
        assert_all_transports_answer()

        server.write("/etc/aspen/aspen.toml", base + from_acme)
        node.restart(**start_ca(client))
        probe = "curl --fail https://dns.example.com:8443/readyz"
        wait_until(lambda: client.succeeds(probe), "the node has a trusted certificate", 120, 0.3)
        assert_all_transports_answer()
