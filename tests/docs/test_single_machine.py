"""Runs the manual's code blocks that need a single dedicated machine, with its own files and servers."""

import base64
import json
import re
import shlex
import sys
from pathlib import Path

import pytest

from tests.support import SUPPORT
from tests.support.cli.documented import ROOT, blocks, blocks_for
from tests.support.iroh.guide import Operator
from tests.support.iroh.old_store import CURRENT, FILE_NAME, FORMAT_2
from tests.support.lab.machines import Machine, Running, on_one_lan
from tests.support.programs import needs

CLUSTER_SECRET = "of this machine alone, which nobody guesses"
OTHER_SERVERS = shlex.join([sys.executable, str(Path(__file__).with_name("other_servers.py"))])


pytestmark = [pytest.mark.slow, pytest.mark.root, needs("openssl", "curl", "dig")]


def first_toml_block(page: str) -> str:
    """The first TOML block of a page."""
    return next(block.code for block in blocks(ROOT / "docs" / page) if block.language == "toml")


@pytest.fixture(scope="module")
def machine(tmp_path_factory):
    """Yield a machine on which no node is running."""
    with on_one_lan(tmp_path_factory.mktemp("alone"), 1, ETCDCTL_API="3") as (created,):
        created.host.set_hosts({"old.example": "192.0.2.1"})
        yield created


@pytest.fixture(scope="module")
def node_machine(machine):
    """Start a node, and make curl trust a certificate for the old pkarr relay."""
    machine.run(
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test -days 2 "
        "-addext subjectAltName=DNS:old.example -keyout privkey.pem -out fullchain.pem"
    )
    machine.run("cat privkey.pem fullchain.pem >both.pem")
    machine.environment["CURL_CA_BUNDLE"] = str(machine.home / "fullchain.pem")
    settings = 'init = true\nnode_id = 1\nprofile = "lan"\nhost = "192.0.2.1"\ndns_server.workers = 0\n'
    settings += 'data_dir = "/var/lib/aspen"\niroh.enable_mdns = false\n'
    machine.write("/etc/aspen/aspen.toml", settings)
    machine.start(
        "aspen node run --config /etc/aspen/aspen.toml", "node_started", ASPEN_COOKIE=CLUSTER_SECRET
    )
    return machine


def only_block(request: pytest.FixtureRequest) -> str:
    ((block,),) = blocks_for(request).values()
    return block


# --- without a node -------------------------------------------------------------------------------


def test_config_check(request, machine):
    """The checked file is the example on the same page."""
    machine.write("/etc/aspen/cluster-secret", CLUSTER_SECRET)
    (machine.home / "aspen.toml").write_text(first_toml_block("reference/configuration.md"))
    shown = machine.run(f"exec 2>&1\n{only_block(request)}")
    assert "The configuration is valid." in shown
    assert re.search(r"data_dir\t/var/lib/aspen\taspen.toml", shown)


def test_standalone_nat_relay(request, machine):
    by_variable = "aspen relay --listen 0.0.0.0:3340 --name relay.example.com"
    relay = machine.start(by_variable, "relay_started", ASPEN_CLUSTER_SECRET=CLUSTER_SECRET)
    assert '"status"' in machine.run("curl -sf http://192.0.2.1:3340/healthz")
    relay.stop()
    machine.write("/etc/aspen/cluster-secret", CLUSTER_SECRET)
    command, fetch_metrics = only_block(request).splitlines()
    relay = machine.start(command, "relay_started")
    assert "aspen_relay_" in machine.run(fetch_metrics)
    relay.stop()


def test_auto_cluster_waits_for_peers(machine):
    script = "aspen node run --data-dir /var/lib/aspen --auto-cluster 3"
    waiting = machine.start(script, "found 1 of 3 nodes", ASPEN_COOKIE=CLUSTER_SECRET)
    waiting.stop()
    machine.run("rm -rf /var/lib/aspen")


# --- with a node --------------------------------------------------------------------------------


def test_packets_migrate_from_another_pkarr_server(request, node_machine):
    node_machine.run("aspen pkarr publish --key their.key --out packet '@ 60 A 192.0.2.7'")
    key = node_machine.run("aspen pkarr show their.key").strip()
    (node_machine.home / "packet").rename(node_machine.home / key)
    node_machine.start(f"{OTHER_SERVERS} pkarr {key} both.pem", "serving")
    node_machine.run(f"aspen pkarr resolve {key}", code=3)
    node_machine.run(only_block(request), KEY=key)
    assert "192.0.2.7" in node_machine.run(f"aspen pkarr resolve {key}")
    assert node_machine.run(f"dig @192.0.2.1 -p 5300 +short {key}.aspen.local A") == "192.0.2.7\n"


def test_iroh_dns_server_is_replaced(request, tmp_path):
    """Another host publishes over HTTPS and queries DNS. Unlike in the guide, the certificate is
    self-signed.
    """
    translate, migrate, switch, check = blocks_for(request)["how-to/migrate-iroh.md"]
    config = (SUPPORT / "iroh/config.toml").read_text().replace("lets_encrypt", "self_signed")
    with on_one_lan(tmp_path, 2) as (one, client):
        one.write("config.toml", config)
        one.run(f"mkdir /var/lib/iroh-dns && xzcat {FORMAT_2} >/var/lib/iroh-dns/{FILE_NAME}")
        operator = Operator(one, old_server=one.start("echo up && exec sleep infinity", "up"))
        operator.follow(translate)
        assert "70 copied.\nRead back 70 of 70 packets." in operator.follow(migrate)
        assert one.run("ss -Hltun 'sport = :53 or sport = :443'") == ""
        assert "70 unchanged." in operator.follow(switch)
        one.run("aspen pkarr publish --key a.key --out packet '_iroh TXT relay=https://relay.example./'")
        key = one.run("aspen pkarr show a.key").strip()
        curl = "curl --insecure --fail https://192.0.2.1"
        dig = "dig @192.0.2.1 +short"
        client.run(f"{curl}/pkarr/{key} --request PUT --data-binary @{one.home}/packet")
        for name in (f"_iroh.{key}.dns.example", f"_iroh.{key}"):
            assert "relay=https" in client.run(f"{dig} {name} TXT")
        assert "203.0.113.10" in client.run(f"{dig} dns.example A")
        assert "192.0.2.7:7842" in client.run(check, KEY=CURRENT[7].z32)
        client.run(f"{curl}/healthz && {curl}/readyz?for=dns")


KEYS = {"app/": b"", "app/name": "größer".encode(), "app/octets": b"\0\xff\n", "app/leader": b"node 7"}
"""The keys stored in Consul. A session holds the last one."""


def real_consul(node: Machine) -> Running:
    (node.home / "consul.hcl").write_text("disable_update_check = true\n")
    consul = node.start("consul agent -dev -config-file consul.hcl", "cluster leadership acquired")
    for key, value in KEYS.items():
        (node.home / "value").write_bytes(value)
        node.run(f"consul kv put -flags=42 {key} @value")
    session = json.loads(node.run("curl -sf -X PUT http://127.0.0.1:8500/v1/session/create"))["ID"]
    node.run(f"curl -sf -X PUT 'http://127.0.0.1:8500/v1/kv/{key}?acquire={session}' --data-binary @value")
    node.run("consul kv export >consul.json")
    return consul


def fake_consul(node: Machine) -> Running:
    """Start a fake that uses Consul's format, in which an empty value is null and a held key has a
    session.
    """
    texts = {key: base64.b64encode(value).decode() for key, value in KEYS.items()}
    listed = [{"LockIndex": 0, "Key": key, "Flags": 0, "Value": text or None} for key, text in texts.items()]
    listed[-1] |= {"LockIndex": 1, "Session": "adf4238a-882b-9ddc-4a9d-5b6758e4159e"}
    (node.home / "keys.json").write_text(json.dumps(listed))
    exported = [{"key": key, "flags": 0, "value": text} for key, text in texts.items()]
    (node.home / "consul.json").write_text(json.dumps(exported, indent="\t"))
    return node.start(f"{OTHER_SERVERS} consul keys.json", "serving")


@pytest.mark.parametrize("start", [fake_consul, pytest.param(real_consul, marks=needs("consul"))])
def test_keys_migrate_from_consul(request, node_machine, start):
    from_server, from_file = blocks_for(request)["how-to/migrate-consul-etcd.md"]
    consul = start(node_machine)
    try:
        assert "imported 3 keys" in node_machine.run(from_server)
        node_machine.run("aspen kv get app/leader", code=3)
        assert "imported 4 keys" in node_machine.run(from_file)
        for key, value in KEYS.items():
            node_machine.run(f"aspen kv get {key} --output value")
            assert (node_machine.home / "value").read_bytes() == value
    finally:
        consul.kill()
        node_machine.run("aspen kv delete app/leader")


def test_write_with_a_revision_precondition(node_machine):
    """This is the guide's equivalent of Consul's `-cas -modify-index=N`."""
    node_machine.run("aspen kv put --if-revision 0 counted one")
    node_machine.run("aspen kv put --if-revision 0 counted two", code=6)
    revision = json.loads(node_machine.run("aspen kv get --json counted"))["mod_revision"]
    node_machine.run(f"aspen kv put --if-revision {revision} counted two")
    node_machine.run(f"aspen kv put --if-revision {revision} counted three", code=6)
    assert node_machine.run("aspen kv get counted") == "two\n"


@needs("etcd", "etcdctl")
def test_keys_migrate_from_etcd(request, node_machine):
    script = only_block(request)
    node_machine.start("etcd --data-dir /var/lib/etcd", "ready to serve client requests")
    assert "the input has no keys" in node_machine.run(f"exec 2>&1\n{script}", code=2)
    node_machine.run("etcdctl put /here/one 1 && etcdctl put there 'and more' && etcdctl put nothing ''")
    lease = node_machine.run("etcdctl lease grant 600").split()[1]
    node_machine.run(f"etcdctl put --lease={lease} /services/one 192.0.2.1")
    assert "imported 3 keys" in node_machine.run(script)
    assert node_machine.run("aspen kv get /here/one") == "1\n"
    assert node_machine.run("aspen kv get there") == "and more\n"
    assert node_machine.run("aspen kv get nothing").strip() == ""
    node_machine.run("aspen kv get /services/one", code=3)


def test_zone_migrates_from_another_name_server(request, node_machine):
    lines = ["$ORIGIN example.com.", "$TTL 300", "@ SOA ns1 hostmaster 7 3600 600 86400 60", "@ NS ns1"]
    lines += ["ns1 A 192.0.2.1", "www A 192.0.2.80"]
    (node_machine.home / "example.com.db").write_text("\n".join(lines) + "\n")
    node_machine.run(only_block(request))
    assert node_machine.run("dig @192.0.2.1 -p 5300 +short www.example.com A") == "192.0.2.80\n"
