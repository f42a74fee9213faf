"""Migrates packets from a real iroh-dns-server as in the manual, and compares the answers."""

import os
import re
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from bench import peers
from tests.support.e2e.clients import dns_query, http_request, sign
from tests.support.e2e.cluster import running
from tests.support.programs import needs
from tests.support.waiting import wait_until

PAGE = Path(__file__).parents[2] / "docs" / "how-to/migrate-iroh.md"
ORIGIN = "dns.example"


@pytest.mark.nightly
@needs("iroh-dns-server")
def test_packets_and_answers_are_the_same(tmp_path, tmp_path_factory):
    (copy,) = re.findall(r"^curl .*/pkarr/\$KEY$", PAGE.read_text("utf-8"), re.MULTILINE)
    server = peers.iroh_dns_server(tmp_path_factory.mktemp("iroh"), ORIGIN)
    with server as other, running(tmp_path, 1, settings={"ASPEN_DNS_SERVER_ORIGINS": ORIGIN}) as (node,):
        for documented, here in (("https://old.example/", other.addr), ("http://127.0.0.1:8080/", node.addr)):
            assert documented in copy
            copy = copy.replace(documented, f"{here}/")
        for number in range(50):
            packet = sign(f"relay=https://relay{number}.example./", f"addr=192.0.2.{number}:7842")
            assert http_request(other.http_port, "PUT", packet.path, packet.payload).status in {200, 204}
            subprocess.run(["sh", "-c", copy], env=os.environ | {"KEY": packet.z32}, check=True, timeout=30)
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
