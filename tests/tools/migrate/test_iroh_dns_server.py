"""Migrates packets from a real iroh-dns-server as in the manual, and compares the answers."""

import http.client
import os
import re
import socket
import ssl
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from ipaddress import ip_address
from itertools import count, pairwise
from pathlib import Path

import dns.exception
import dns.message
import dns.query
import dns.rcode
import pytest

from bench import peers
from tests.support.cli.documented import blocks
from tests.support.e2e.clients import dns_query, http_request, sign
from tests.support.e2e.cluster import running
from tests.support.iroh.guide import Operator
from tests.support.lab.lab import in_namespace
from tests.support.lab.machines import on_one_lan
from tests.support.programs import needs, program
from tests.support.tls.acme_cluster import make_bundle
from tests.support.tls.pebble import running_pebble
from tests.support.waiting import wait_until

PAGE = Path(__file__).parents[3] / "docs" / "how-to/migrate-iroh.md"
ORIGIN = "dns.example"


@pytest.mark.nightly
@needs("iroh-dns-server")
def test_packets_and_answers_are_the_same(tmp_path, tmp_path_factory):
    (copy,) = re.findall(r"^curl .*/pkarr/\$KEY$", PAGE.read_text("utf-8"), re.MULTILINE)
    server = peers.iroh_dns_server(tmp_path_factory.mktemp("iroh"), ORIGIN)
    with server as other, running(tmp_path, 1, settings={"ASPEN_DNS_SERVER_ORIGINS": ORIGIN}) as (node,):
        for documented, here in (
            ("https://old.example/", f"{other.addr}/pkarr"),
            ("http://127.0.0.1:8080/", node.addr),
        ):
            assert documented in copy
            copy = copy.replace(documented, f"{here}/")
        for number in range(50):
            packet = sign(f"relay=https://relay{number}.example./", f"addr=192.0.2.{number}:7842")
            assert http_request(other.http_port, "PUT", packet.path, packet.payload).status in {200, 204}
            subprocess.run(
                ["sh", "-c", copy], env=os.environ | {"KEY": packet.z32}, cwd=tmp_path, check=True, timeout=30
            )
            for port in (other.dns_port, node.dns_port):
                answer = dns_query(port, packet.name(ORIGIN), "TXT").answer
                found = {f"{rrset.name} {item}" for rrset in answer for item in rrset}
                assert found == {f"{packet.name(ORIGIN)} {text}" for text in packet.texts}


@pytest.mark.nightly
@needs("iroh-dns-server")
def test_running_server_is_migrated(tmp_path, tmp_path_factory):
    """There are enough packets for a B-tree of three levels, and more arrive during the migration."""
    folder = tmp_path_factory.mktemp("iroh")
    packets = [sign(f"user-data={number}") for number in range(3_000)]
    origins = {"ASPEN_DNS_SERVER_ORIGINS": f"{ORIGIN},."}
    with peers.iroh_dns_server(folder, ORIGIN) as other, running(tmp_path, 3, settings=origins) as cluster:

        def publish(packet):
            assert http_request(other.http_port, "PUT", packet.path, packet.payload).status == 204

        for packet in packets:
            publish(packet)
        node = cluster.followers()[0]
        command = ("migrate", "iroh-dns-server", f"{folder}/iroh.toml", "--data-dir", f"{folder}/iroh")
        wait_until(
            lambda: node.cli_json(*command, "--dry-run")["packets"]["total"] == 3_000, "the commit", 60
        )
        with ThreadPoolExecutor(1) as pool:
            migration = pool.submit(node.cli_json, *command)
            while not migration.done():
                publish(sign("user-data=late"))
        report = migration.result()["packets"]
        assert report["verified"] == report["total"] >= 3_000
        for packet in packets:
            assert node.stored(packet)
        for name, rrtype in ((packets[0].name(ORIGIN), "TXT"), (ORIGIN, "SOA")):
            assert node.dig(name, rrtype).answer == dns_query(other.dns_port, name, rrtype).answer


# --- the production configuration -----------------------------------------------------------------

RELAY_NAME = "irohdns.example.org"
RELAY_ADDRESS = "203.0.10.10"
CACHED_CERTIFICATE = "/var/lib/iroh-dns/cert_cache/cached_cert_nwNZKqkWMcuPYuTFMSK9Gb1mqK8Kh1nRYmIt8PqBxWE"


def production_config() -> str:
    """Return the example from the server's crate, with two corrections.

    The server needs a contact address to start, and serves `rr_a` only at an origin with a final dot.
    """
    cargo_home = Path(os.environ.get("CARGO_HOME", Path.home() / ".cargo"))
    files = sorted(cargo_home.glob("registry/src/*/iroh-dns-server-*/config.prod.toml"))
    if not files:
        pytest.skip("iroh-dns-server was not built with cargo, so its source is missing")
    config = files[-1].read_text().replace(f'origins = ["{RELAY_NAME}"', f'origins = ["{RELAY_NAME}."')
    return config.replace("[https]", '[https]\nletsencrypt_contact = "admin@example.org"')


class Endpoints:
    """Endpoints that take turns to look up the relay, verify its certificate and publish a packet."""

    def __init__(self, trusted_pem: str) -> None:
        self._context = ssl.create_default_context(cadata=trusted_pem)
        self._stopping = threading.Event()
        self.published = []
        self.times_s = []
        self.issuer = ""
        self.faults = []
        """The failures that a restart doesn't excuse."""

    @contextmanager
    def publishing(self):
        with ThreadPoolExecutor(1) as pool:
            task = pool.submit(self._run)
            try:
                yield
            finally:
                self._stopping.set()
                task.result()

    def _run(self) -> None:
        for number in count():
            if self._stopping.wait(0.05):
                return
            try:
                self._publish(source=str(ip_address("127.1.0.1") + number))
            except ssl.SSLCertVerificationError as error:
                self.faults.append(str(error))
            except OSError, http.client.HTTPException, dns.exception.Timeout:
                continue  # This counts toward the gap.

    def _publish(self, source: str) -> None:
        reply = dns.query.udp(dns.message.make_query(RELAY_NAME, "A"), RELAY_ADDRESS, timeout=0.2)
        if reply.rcode() == dns.rcode.SERVFAIL:
            return  # The node is starting. Unlike an empty answer, this isn't cached as a fact.
        if [record.address for rrset in reply.answer for record in rrset] != [RELAY_ADDRESS]:
            self.faults.append(str(reply))
            return
        packet = sign(f"addr={source}:7842")
        with (
            socket.create_connection((RELAY_ADDRESS, 443), 10, (source, 0)) as plain,
            closing(http.client.HTTPConnection(RELAY_NAME)) as connection,
        ):
            connection.sock = self._context.wrap_socket(
                plain, server_hostname=RELAY_NAME, do_handshake_on_connect=False
            )
            connection.sock.do_handshake()
            issuer = str(connection.sock.getpeercert()["issuer"])
            connection.request("PUT", packet.path, packet.payload)
            status = connection.getresponse().status
        if status == 204:
            self.published.append(packet)
            self.times_s.append(time.monotonic())
            self.issuer = issuer
        elif status != 503:
            self.faults.append(f"status {status}")


def replace_production_server(machine, pebble):
    translate, move, switch = [block.code for block in blocks(PAGE)][:3]
    # The old server can use no CA but Let's Encrypt, so its cache is filled for it.
    old = make_bundle(RELAY_NAME)
    machine.run("mkdir -p /var/lib/iroh-dns/cert_cache")
    machine.write(CACHED_CERTIFICATE, (old.key_pem + old.chain_pem).decode())
    machine.write("config.toml", production_config())
    command = f"exec {program('iroh-dns-server')} --config config.toml"
    old_server = machine.start(command, "listening", IROH_DNS_DATA_DIR="/var/lib/iroh-dns", RUST_LOG="info")
    operator = Operator(
        machine,
        old_server,
        ASPEN_DNS_SERVER_HTTPS_CONFIG_ACME_DIRECTORY=pebble.url,
        ASPEN_DNS_SERVER_HTTPS_CONFIG_ACME_CA_FILE=str(pebble.ca_file),
    )
    endpoints = Endpoints(old.chain_pem.decode() + pebble.root_pem())
    with endpoints.publishing():
        wait_until(lambda: len(endpoints.published) >= 30 or endpoints.faults, "the first packets", 30)
        assert endpoints.faults == []
        operator.follow(translate)
        operator.follow(move)
        print(operator.follow(switch))
        wait_until(lambda: "Pebble" in endpoints.issuer, "an endpoint sees the new certificate", 120)

    gap_s = max(later - earlier for earlier, later in pairwise(endpoints.times_s))
    print(f"The longest gap between {len(endpoints.published)} acknowledged PUTs was {gap_s:.2f} s.")
    assert endpoints.faults == []
    assert operator.node.log().count("acme_order_started") == 1
    assert "acme_order_failed" not in operator.node.log()
    for packet in endpoints.published:
        assert http_request(8081, "GET", packet.path).body == packet.payload


@pytest.mark.nightly
@pytest.mark.root
@needs("iroh-dns-server", "pebble")
def test_production_server_is_replaced_while_endpoints_publish(tmp_path):
    """Everything runs in one namespace without a route out. Run pytest with `-s` to see the longest gap."""
    with on_one_lan(tmp_path, 1) as (machine,):
        machine.host.ip(f"addr add {RELAY_ADDRESS}/32 dev lo")

        def run():
            with running_pebble(tmp_path, dns_port=53, tls_port=443) as pebble:
                replace_production_server(machine, pebble)

        in_namespace(machine.host.namespace, run)
