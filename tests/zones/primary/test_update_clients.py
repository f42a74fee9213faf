"""Runs third-party DNS UPDATE clients as docs/how-to/dynamic-updates.md describes."""

import json
import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.e2e.clients import texts
from tests.support.e2e.cluster import NodeProcess
from tests.support.e2e.forked import run_aspen
from tests.support.e2e.ports import free_port
from tests.support.programs import needs, require
from tests.support.tls.pebble import Pebble, needs_pebble, running_pebble

pytestmark = pytest.mark.slow

ZONE = "clients.example"


@pytest.fixture
def primary_node(single):
    node = single.leader()
    keys = ("--update-key", "k", "--transfer-key", "k")
    aspen(node, "zone", "create", ZONE, "--ns", "ns1", "--record", "ns1 300 A 192.0.2.53", *keys)
    yield node
    aspen(node, "zone", "delete", ZONE)


def aspen(node: NodeProcess, *arguments: str) -> str:
    return run_aspen(*arguments, environment={**os.environ, "ASPEN_ADDR": node.addr}, check=True).stdout


def create_key(node: NodeProcess, only: str = "") -> str:
    """Create a key that may update and transfer the zone, and return its secret."""
    # Without `--only`, the key would keep the rules that an earlier test has given it.
    printed = aspen(node, "zone", "key", "add", "k", "--replace", "--knot", "--only", only)
    return printed.strip().rpartition(":")[2]


def run(*command: object, stdin: str = "", **settings: str) -> subprocess.CompletedProcess[str]:
    require(command[0])
    environment = {**os.environ, **settings}
    return subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=60, env=environment)


@pytest.mark.parametrize(("program", "form"), [("nsupdate", ()), ("knsupdate", ("--knot",))])
def test_printed_key_file_is_accepted(primary_node, tmp_path, program, form):
    for algorithm in ("hmac-sha256", "hmac-sha224", "hmac-sha1", "hmac-md5"):
        file = tmp_path / "key"
        name = f"{algorithm}.{ZONE}."
        file.write_text(
            aspen(primary_node, "zone", "key", "add", "k", "--replace", "--algorithm", algorithm, *form)
        )
        server = f"server 127.0.0.1 {primary_node.dns_port}"
        changes = f"{server}\nzone {ZONE}.\nupdate add {name} 60 A 192.0.2.1\nsend\n"
        result = run(program, "-k", file, stdin=changes)
        assert (result.returncode, result.stderr, texts(primary_node.dig(name, "A"), "A")) == (
            0,
            "",
            ["192.0.2.1"],
        )


@pytest.mark.parametrize(
    ("source", "is_signed", "is_allowed"),
    [("127.0.0.2", True, True), ("127.0.0.2", False, False), ("127.0.0.1", True, False)],
)
def test_nsupdate_and_dig_need_address_and_key(primary_node, source, is_signed, is_allowed):
    acls = ("--update-acl", "127.0.0.2#k", "--transfer-acl", "127.0.0.2#k")
    aspen(primary_node, "zone", "configure", ZONE, *acls, "--update-key", "", "--transfer-key", "")
    signing = ("-y", f"hmac-sha256:k:{create_key(primary_node)}") if is_signed else ()
    connection = f"server 127.0.0.1 {primary_node.dns_port}\nlocal {source}\nzone {ZONE}.\n"
    updated = run("nsupdate", *signing, stdin=f"{connection}update add www.{ZONE}. 60 A 192.0.2.1\nsend\n")
    transferred = run(
        "dig", *signing, "-b", source, "-p", str(primary_node.dns_port), "@127.0.0.1", ZONE, "AXFR"
    )
    assert updated.stderr == ("" if is_allowed else "update failed: REFUSED\n")
    assert ("192.0.2.53" in transferred.stdout) == is_allowed


# --- ACME clients -------------------------------------------------------------------------------


def certbot(node: NodeProcess, pebble: Pebble, secret: str, folder: Path) -> tuple[list[str], dict[str, str]]:
    (settings := folder / "rfc2136.ini").write_text(
        f"dns_rfc2136_server = 127.0.0.1\ndns_rfc2136_port = {node.dns_port}\n"
        f"dns_rfc2136_name = k\ndns_rfc2136_secret = {secret}\ndns_rfc2136_algorithm = HMAC-SHA256\n"
    )
    settings.chmod(0o600)
    command = ["certbot", "certonly", "--non-interactive", "--agree-tos", "--register-unsafely-without-email"]
    command += [f"--{what}-dir={folder}" for what in ("config", "work", "logs")]
    command += ["--server", pebble.url, "--dns-rfc2136", "--dns-rfc2136-credentials", str(settings)]
    command += ["--dns-rfc2136-propagation-seconds", "0", "-d", f"*.{ZONE}"]
    return command, {"REQUESTS_CA_BUNDLE": str(pebble.ca_file)}


def lego(node: NodeProcess, pebble: Pebble, secret: str, folder: Path) -> tuple[list[str], dict[str, str]]:
    server = f"127.0.0.1:{node.dns_port}"
    command = ["lego", "--server", pebble.url, "--path", str(folder), "--email", f"a@{ZONE}", "--accept-tos"]
    command += ["--dns", "rfc2136", "--dns.disable-cp", "--dns.resolvers", server, "-d", f"*.{ZONE}", "run"]
    return command, {
        "LEGO_CA_CERTIFICATES": str(pebble.ca_file),
        "RFC2136_NAMESERVER": server,
        "RFC2136_TSIG_KEY": "k",
        "RFC2136_TSIG_SECRET": secret,
        "RFC2136_TSIG_ALGORITHM": "hmac-sha256.",
    }


@pytest.mark.nightly
@needs_pebble
@pytest.mark.parametrize("client", [certbot, lego])
def test_an_acme_client_gets_a_certificate(primary_node, tmp_path, client):
    """The CA queries the node for the challenge, which is then removed. The key may change only that name."""
    secret = create_key(primary_node, only=f"_acme-challenge.{ZONE} TXT")
    with running_pebble(tmp_path, 1, primary_node.dns_port) as pebble:
        command, settings = client(primary_node, pebble, secret, tmp_path)
        result = run(*command, **settings)
        assert result.returncode == 0, result.stdout + result.stderr
    assert "_acme-challenge" not in aspen(primary_node, "record", "list", ZONE)


# --- other Python and Debian programs -----------------------------------------------------------


@pytest.mark.nightly
@needs("octodns-sync")
def test_octodns_brings_a_zone_up_to_date(primary_node, tmp_path):
    server = {
        "host": "127.0.0.1",
        "port": primary_node.dns_port,
        "key_name": "k",
        "key_secret": create_key(primary_node),
    }
    source = {"class": "octodns.provider.yaml.YamlProvider", "directory": str(tmp_path)}
    settings = {
        "manager": {"max_workers": 1},
        "providers": {"files": source, "aspen": {"class": "octodns_bind.Rfc2136Provider", **server}},
        "zones": {f"{ZONE}.": {"sources": ["files"], "targets": ["aspen"]}},
    }
    (tmp_path / "settings.yaml").write_text(json.dumps(settings))
    records = {
        "": [
            {"ttl": 300, "type": "MX", "value": {"exchange": f"mail.{ZONE}.", "preference": 10}},
            {"ttl": 3600, "type": "NS", "values": [f"ns1.{ZONE}."]},
            {"ttl": 300, "type": "TXT", "value": "v=spf1 a -all"},
        ],
        "mail": {"ttl": 60, "type": "A", "value": "192.0.2.5"},
        "ns1": {"ttl": 300, "type": "A", "value": "192.0.2.53"},
    }
    (tmp_path / f"{ZONE}.yaml").write_text(json.dumps(records))
    command = ["octodns-sync", "--config-file", str(tmp_path / "settings.yaml"), "--doit", "--force"]
    for _ in range(2):
        result = run(*command)
        assert result.returncode == 0, result.stderr
    assert "No changes were planned" in result.stderr
    assert {
        f"{ZONE}. 300 IN MX 10 mail.{ZONE}.",
        f'{ZONE}. 300 IN TXT "v=spf1 a -all"',
        f"mail.{ZONE}. 60 IN A 192.0.2.5",
    } <= set(aspen(primary_node, "record", "list", ZONE).splitlines())


@pytest.mark.nightly
@needs("ansible")
def test_ansible_sets_a_record_once(primary_node, tmp_path):
    arguments = {"server": "127.0.0.1", "port": primary_node.dns_port, "zone": ZONE, "record": "www"}
    arguments |= {"key_name": "k", "key_secret": create_key(primary_node), "key_algorithm": "hmac-sha256"}
    arguments["value"] = ["192.0.2.1", "192.0.2.2"]
    command = ["ansible", "localhost", "-m", "community.general.nsupdate", "-a", json.dumps(arguments)]
    for changed in ("CHANGED", "SUCCESS"):
        result = run(*command, ANSIBLE_PYTHON_INTERPRETER=sys.executable, ANSIBLE_REMOTE_TMP=str(tmp_path))
        assert f"localhost | {changed}" in result.stdout, result.stdout + result.stderr
    assert texts(primary_node.dig(f"www.{ZONE}.", "A"), "A") == arguments["value"]


@pytest.mark.nightly
@needs("kea-dhcp-ddns")
def test_kea_registers_a_lease(primary_node, tmp_path):
    host = f"host.{ZONE}."
    port = free_port()
    key = {"name": "k", "algorithm": "HMAC-SHA256", "secret": create_key(primary_node)}
    server = {"ip-address": "127.0.0.1", "port": primary_node.dns_port}
    domain = {"name": f"{ZONE}.", "key-name": "k", "dns-servers": [server]}
    log = {"name": "kea-dhcp-ddns", "severity": "DEBUG", "output_options": [{"output": "stdout"}]}
    settings = {"ip-address": "127.0.0.1", "port": port, "tsig-keys": [key], "loggers": [log]}
    settings |= {"forward-ddns": {"ddns-domains": [domain]}, "reverse-ddns": {"ddns-domains": []}}
    (file := tmp_path / "kea.json").write_text(json.dumps({"DhcpDdns": settings}))
    lease = {"change-type": 0, "forward-change": True, "reverse-change": False}
    lease |= {"fqdn": host, "ip-address": "192.0.2.77", "dhcid": "000001" + "ab" * 32}
    lease |= {"lease-expires-on": "20301010101010", "lease-length": 1200, "use-conflict-resolution": True}
    request = json.dumps(lease).encode()
    variables = os.environ | {"KEA_PIDFILE_DIR": str(tmp_path), "KEA_LOCKFILE_DIR": str(tmp_path)}
    kea = subprocess.Popen(["kea-dhcp-ddns", "-c", file], stdout=subprocess.PIPE, text=True, env=variables)
    with kea, socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as dhcp_server:
        try:
            for line in kea.stdout:
                if "DHCP_DDNS_QUEUE_MGR_STARTED" in line:
                    dhcp_server.sendto(len(request).to_bytes(2, "big") + request, ("127.0.0.1", port))
                if "DHCP_DDNS_ADD_SUCCEEDED" in line or "DHCP_DDNS_ADD_FAILED" in line:
                    break
        finally:
            kea.terminate()
    assert "DHCP_DDNS_ADD_SUCCEEDED" in line
    assert [rdata.to_text() for rdata in primary_node.dig(host, "A").answer[0]] == ["192.0.2.77"]


# --- programs in Go -----------------------------------------------------------------------------

MIEKG = Path(__file__).parents[3] / "build" / "miekg"


@pytest.mark.nightly
@pytest.mark.skipif(not MIEKG.exists(), reason="go build -C tests/zones/primary/miekg -o $PWD/build/miekg")
def test_miekg_dns_client_can_transfer_and_update(primary_node):
    """external-dns and cert-manager use miekg/dns, for zone transfers and signed updates."""
    program = (MIEKG, f"127.0.0.1:{primary_node.dns_port}", f"{ZONE}.", "k.", create_key(primary_node))
    challenge = f'_acme-challenge.{ZONE}. 60 IN TXT "token"'
    one, two = (f"web.{ZONE}. 0 IN A 192.0.2.{number}" for number in (1, 2))
    for change, remaining in (
        (("insert", challenge), {challenge}),
        (("replace", one, two), {challenge, one, two}),
        (("remove", challenge, two), {one}),
    ):
        assert run(*program, *change).stdout == "NOERROR\n"
        listed = {" ".join(line.split()) for line in run(*program, "list").stdout.splitlines()}
        assert listed & {challenge, one, two} == remaining
