"""Packets move from the real iroh-dns-server by the command in docs/migrating.md, and are answered alike."""

import os
import re
import subprocess
from pathlib import Path

import pytest
from clients import HOST, dns_query, http_request, sign
from cluster import NodeProcess, running

from bench import peers

PAGE = Path(__file__).parents[2] / "docs" / "migrating.md"
ORIGIN = "dns.example"
NAMES = 50

pytestmark = pytest.mark.skipif(not peers.iroh_available(), reason="needs iroh-dns-server (cargo install)")


@pytest.fixture(scope="module")
def other(tmp_path_factory):
    with peers.iroh_dns_server(tmp_path_factory.mktemp("iroh"), ORIGIN) as server:
        yield server


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    settings = {"ASPEN_DNS_SERVER_ORIGINS": ORIGIN}
    with running(tmp_path_factory.mktemp("aspen"), 1, settings=settings) as cluster:
        yield cluster.nodes[0]


def documented_copy(other: peers.IrohDnsServer, node: NodeProcess) -> str:
    (command,) = re.findall(r"^curl .*/pkarr/\$KEY$", PAGE.read_text("utf-8"), re.MULTILINE)
    assert "https://old.example/" in command
    assert "http://127.0.0.1:8080/" in command
    command = command.replace("https://old.example/", f"{other.addr}/")
    return command.replace("http://127.0.0.1:8080/", f"http://{HOST}:{node.http_port}/")


def answer(port: int, name: str) -> set[str]:
    return {f"{rrset.name} {item}" for rrset in dns_query(port, name, "TXT").answer for item in rrset}


def test_packets_and_answers_are_the_same(other, node):
    packets = [sign(f"relay=https://relay{n}.example./", f"addr=192.0.2.{n}:7842") for n in range(NAMES)]
    copy = documented_copy(other, node)
    for packet in packets:
        put = http_request(other.http_port, "PUT", packet.path, packet.payload)
        assert put.status in {200, 204}
        subprocess.run(["sh", "-c", copy], env=os.environ | {"KEY": packet.z32}, check=True, timeout=10)
    for packet in packets:
        name = packet.name(ORIGIN)
        expected = answer(other.dns_port, name)
        assert expected == {f"{name} {text}" for text in packet.texts}
        assert answer(node.dns_port, name) == expected
