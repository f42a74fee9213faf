"""Runs third-party clients of the PowerDNS API as docs/how-to/powerdns-clients.md describes.

Each client talks to the leader of three nodes and, once the leader has been killed, to another node.
"""

import json
from pathlib import Path

import pytest

from tests.support.cli.documented import blocks_for, fill_placeholders, run
from tests.support.e2e.clients import texts
from tests.support.e2e.cluster import Cluster, NodeProcess
from tests.support.e2e.forked import run_aspen
from tests.support.http.powerdns_requests import FORMS, NAME, ROWS, TSIG_KEYS, ask, check
from tests.support.programs import needs
from tests.support.tls.pebble import needs_pebble, running_pebble

pytestmark = pytest.mark.slow
NS = "ns.example.test."


def shell(node: NodeProcess, folder: Path, script: str) -> str:
    return run(f"exec 2>&1\n{script}", folder, node.ports)


def with_token(node: NodeProcess, folder: Path, create_token: str, script: str) -> str:
    """Run `create_token`, and return the script prefixed with an assignment of the new token."""
    return shell(node, folder, f"{{\n{create_token}}} 2>/dev/null\necho TOKEN=$TOKEN") + script


def kill_leader(cluster: Cluster) -> NodeProcess:
    """Kill the leader and return the remaining follower."""
    cluster.leader().kill()
    return cluster.followers()[0]


def answer(cluster: Cluster, name: str, kind: str) -> list[str]:
    """Return the records that the running nodes serve, and check that they agree."""
    cluster.wait_caught_up()
    first, *others = (texts(node.dig(name, kind), kind) for node in cluster.running_nodes)
    assert all(other == first for other in others)
    return first


def zone_log(node: NodeProcess, zone: str) -> str:
    return run_aspen("zone", "log", zone, "--addr", node.addr, check=True).stdout


ACME_OPTIONS = {
    "lego": "--dns.resolvers 127.0.0.1:5300 --dns.disable-cp",
    "certbot": "-n --agree-tos --register-unsafely-without-email --dns-pdns-propagation-seconds 0"
    " --config-dir . --work-dir . --logs-dir .",
}
# Without these, lego sleeps, and certbot's plugin fetches the list of public suffixes.
ACME_SETTINGS = "PDNS_POLLING_INTERVAL=0 TLDEXTRACT_PUBLIC_SUFFIX_LIST_URLS= TLDEXTRACT_CACHE_PATH=."


@pytest.mark.nightly
@needs_pebble
@pytest.mark.parametrize("program", [pytest.param(each, marks=needs(each)) for each in ACME_OPTIONS])
def test_an_acme_client_gets_certificates(request, cluster, tmp_path, program):
    """The CA validates by DNS. A name and its wildcard put two challenges in one RRset."""
    ((create_token, *scripts, verify),) = blocks_for(request).values()
    (script,) = (each for each in scripts if f"\n{program} " in each)
    zone = "example.com"
    node = cluster.leader()
    node.request("DELETE", f"/v1/zones/{zone}")  # left over from the other client
    node.cli_json("zone", "create", zone, "--ns", NS)
    set_token = with_token(node, tmp_path, create_token.replace("certificates", program), "")
    script = set_token + script

    def get(node: NodeProcess, name: str) -> None:
        (folder := tmp_path / name).mkdir()
        with running_pebble(folder, 1, node.dns_port) as pebble:
            trust = f"LEGO_CA_CERTIFICATES={pebble.ca_file} REQUESTS_CA_BUNDLE={pebble.ca_file}"
            command = f"\n{trust} {ACME_SETTINGS} {program} --server {pebble.url} {ACME_OPTIONS[program]} "
            issue_script = script.replace(zone, name).replace(f"\n{program} ", command)
            shell(node, folder, issue_script)
            assert answer(cluster, f"_acme-challenge.{name}", "TXT") == []
            before = answer(cluster, zone, "SOA")
            shell(node, folder, issue_script.replace(" run\n", " renew\n"))
            assert answer(cluster, zone, "SOA") == before

    get(node, zone)
    get(node := kill_leader(cluster), f"www.{zone}")
    output = shell(node, tmp_path, set_token + verify)
    assert f'"name": "{zone}."' in output
    assert output.count(f"token {program}") >= 6


@pytest.mark.nightly
@needs("octodns-sync")
def test_octodns_creates_a_zone_and_keeps_it_up_to_date(request, cluster, tmp_path):
    ((create_token, settings, script),) = blocks_for(request).values()
    script = f"cat >octodns.yaml <<END\n{settings}END\n{script}"
    script = with_token(cluster.leader(), tmp_path, create_token, script)
    cluster.leader().cli_json("zone", "defaults", "--ns", NS)
    (tmp_path / "zones").mkdir()
    zone = "example.org"
    https = {"svcparams": {"alpn": ["h2", "h3"]}, "svcpriority": 1, "targetname": "."}
    records = {
        "": [
            {"type": "ALIAS", "value": f"mail.{zone}."},
            {"type": "CAA", "value": {"flags": 0, "tag": "issue", "value": "ca.example"}},
            {"type": "MX", "value": {"exchange": f"mail.{zone}.", "preference": 10}},
            {"type": "TXT", "values": ["v=DKIM1; p=" + "a" * 300, "v=spf1 -all"]},
        ],
        "mail": [
            {"type": "A", "value": "192.0.2.5"},
            {"type": "HTTPS", "value": https},
            {"type": "SSHFP", "value": {"algorithm": 4, "fingerprint": "ab" * 32, "fingerprint_type": 2}},
        ],
        "www": {"type": "A", "value": "192.0.2.1"},
    }

    def sync(node: NodeProcess) -> str:
        (tmp_path / "zones" / f"{zone}.yaml").write_text(json.dumps(records))
        return shell(node, tmp_path, script)

    sync(cluster.leader())
    assert answer(cluster, f"www.{zone}", "A") == ["192.0.2.1"]
    node = kill_leader(cluster)
    assert "No changes were planned" in sync(node)
    records["www"] = {"type": "CNAME", "value": "elsewhere.test."}
    sync(node)
    assert answer(cluster, f"www.{zone}", "A") == []
    assert answer(cluster, f"www.{zone}", "CNAME") == ["elsewhere.test."]
    assert zone_log(node, zone).count("token octodns") == 2


@pytest.mark.nightly
@needs("octodns-sync")
def test_octodns_converges_on_a_variant(request, single_node, tmp_path):
    ((settings,),) = blocks_for(request).values()
    variant = "example.org..internal"
    public = [
        "--record",
        "www 3600 A 192.0.2.1",
        "--record",
        "mail 3600 A 192.0.2.5",
        "--record",
        "old A 192.0.2.9",
    ]
    single_node.cli_json("zone", "create", "example.org", "--ns", NS, *public)
    single_node.cli_json("view", "set", "internal", "--network", "10.0.0.0/8")
    token = single_node.cli_json("token", "create", "internal", "--write", f"zone:{variant}")["token"]
    records = {"mail": {"type": "A", "value": "192.0.2.5"}, "www": {"type": "CNAME", "value": "web.test."}}
    (tmp_path / "internal").mkdir()
    (tmp_path / "internal" / "example.org.yaml").write_text(json.dumps(records))
    command = f"ASPEN_KEY={token} octodns-sync --config-file octodns.yaml --doit"
    sync = f"cat >octodns.yaml <<END\n{settings}END\n{command}"

    shell(single_node, tmp_path, sync)
    assert "No changes were planned" in shell(single_node, tmp_path, sync)
    differences = single_node.cli_json("zone", "diff", variant)["records"]
    assert [(each["name"], each["type"], each["state"]) for each in differences] == [
        ("old.example.org.", "A", "hidden"),
        ("www.example.org.", "A", "hidden"),
        ("www.example.org.", "CNAME", "added"),
    ]
    assert texts(single_node.dig("www.example.org", "A"), "A") == ["192.0.2.1"]


# lexicon finds the zone through the system resolver, and has no option to use another one.
USE_NODE_AS_RESOLVER = """
import dns.resolver
resolver = dns.resolver.default_resolver = dns.resolver.Resolver(configure=False)
resolver.port = {port}
resolver.nameservers = ["127.0.0.1"]
"""


@pytest.mark.nightly
@needs("lexicon")
def test_lexicon_manages_a_long_txt_record(request, cluster, tmp_path):
    ((create_token, script),) = blocks_for(request).values()
    zone = "example.edu"
    name = f"mail._domainkey.{zone}"
    key = "k" * 400
    node = cluster.leader()
    node.cli_json("zone", "create", zone, "--ns", NS)
    script = with_token(node, tmp_path, create_token, fill_placeholders(script, key=key))

    def lexicon(node: NodeProcess, action: str) -> str:
        (tmp_path / "sitecustomize.py").write_text(USE_NODE_AS_RESOLVER.format(port=node.dns_port))
        command = script.replace(" create ", f" {action} ")
        return shell(node, tmp_path, f"export PYTHONPATH={tmp_path}\n{command}")

    lexicon(node, "create")
    before = answer(cluster, zone, "SOA")
    assert answer(cluster, name, "TXT")
    node = kill_leader(cluster)
    assert key in lexicon(node, "list")
    lexicon(node, "create")
    assert answer(cluster, zone, "SOA") == before
    lexicon(node, "delete")
    assert answer(cluster, name, "TXT") == []


@pytest.mark.nightly
@needs("external-dns")
def test_external_dns_adds_and_removes_its_records(request, cluster, tmp_path):
    ((create_token, script),) = blocks_for(request).values()
    zone = "example.net"
    node = cluster.leader()
    node.cli_json("zone", "create", zone, "--ns", NS, "--record", "own 60 A 192.0.2.1")
    script = with_token(node, tmp_path, create_token, script)

    def sync(node: NodeProcess, below: str, policy: str = "sync") -> set[str]:
        """Run external-dns and return the names for which it has created A records."""
        source = f"fake --fqdn-template={below}.{zone} --once --metrics-address=127.0.0.1:0"
        shell(node, tmp_path, fill_placeholders(script, source=source).replace("=sync", f"={policy}"))
        listed = run_aspen("record", "list", zone, "--addr", node.addr, check=True).stdout.splitlines()
        return {line.split()[0] for line in listed if " IN A " in line} - {f"own.{zone}."}

    (first,) = sync(node, "one")
    before = answer(cluster, first, "A"), answer(cluster, zone, "SOA")
    assert before[0]
    node = kill_leader(cluster)
    # The fake source gives its records a set identifier, which the API cannot store. So external-dns sees
    # them as new on each run, and `sync` would then delete them as stale. PowerDNS behaves the same.
    sync(node, "one", "upsert-only")
    assert (answer(cluster, first, "A"), answer(cluster, zone, "SOA")) == before
    (second,) = sync(node, "two")
    assert not answer(cluster, first, "A")
    assert all(answer(cluster, name, "A") for name in (second, f"own.{zone}"))
    assert zone_log(node, zone).count("token kubernetes") == 3


def test_requests_of_other_clients(cluster):
    """Consecutive requests go to different nodes, each of which must see the previous change."""
    token = cluster.leader().cli_json("token", "create", "others", "--write", "zone:*")["token"]
    for turn, row in enumerate(ROWS):
        if row.has == {"rrsets": [{**each, "comments": []} for each in FORMS]}:
            kill_leader(cluster)
            assert answer(cluster, f"forms.{NAME}", "MX") == ["10 mail.example.com."]
        node = cluster.running_nodes[turn % len(cluster.running_nodes)]
        key = "" if TSIG_KEYS in row.request else token  # Only an administrator may access TSIG keys.
        check(row, ask(node.addr, key, row))
    assert len(cluster.running_nodes) == 2
    assert answer(cluster, f"forms.{NAME}", "MX") == []
    assert "token others" in zone_log(cluster.leader(), NAME)
