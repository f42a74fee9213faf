"""Tests every transport over IPv4 and IPv6, and certificate issuance by ACME."""

import json
import ssl
import subprocess
import urllib.request

import dns.message
import dns.query
import pytest
from cryptography import x509

from tests.support.e2e.clients import sign, texts
from tests.support.e2e.cluster import Cluster, NodeProcess, https_settings, started
from tests.support.e2e.forked import with_limits
from tests.support.e2e.ports import free_port
from tests.support.programs import needs
from tests.support.tls.pebble import needs_pebble, running_pebble
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

FAMILIES = ["127.0.0.1", "::1"]


@pytest.fixture(scope="module")
def encrypted(tmp_path_factory):
    cluster = Cluster(tmp_path_factory.mktemp("encrypted"), 1)
    ports = https_settings(cluster.nodes[0])
    with started(cluster):
        yield cluster.nodes[0], ports


@pytest.mark.parametrize("address", FAMILIES)
def test_every_transport_answers(encrypted, address):
    node, ports = encrypted
    packet = sign("relay=https://relay.example./")
    context = ssl.create_default_context(cafile=node.data_dir / "tls" / "self-signed.pem")
    host = f"[{address}]" if ":" in address else address
    url = f"https://{host}:{ports['port']}"

    put = urllib.request.Request(url + packet.path, data=packet.payload, method="PUT")
    with urllib.request.urlopen(put, context=context, timeout=30) as response:
        assert response.status == 204  # pkarr over HTTPS
    with urllib.request.urlopen(url + packet.path, context=context, timeout=30) as response:
        assert response.read() == packet.payload

    query = dns.message.make_query(packet.name(), "TXT")
    expected = list(packet.texts)
    where = {"where": address, "timeout": 30.0}
    assert texts(dns.query.udp(query, port=node.dns_port, **where)) == expected
    assert texts(dns.query.tcp(query, port=node.dns_port, **where)) == expected
    where |= {"ssl_context": context, "server_hostname": "localhost"}
    assert texts(dns.query.tls(query, port=int(ports["dot_port"]), **where)) == expected
    asked = f"{url}/resolve?name={packet.name()}&type=TXT"
    with urllib.request.urlopen(asked, context=context, timeout=30) as response:
        assert [answer["data"] for answer in json.load(response)["Answer"]] == expected


@needs("kdig")
@pytest.mark.parametrize("address", FAMILIES)
def test_transfers_and_consistent_reads_on_every_transport(encrypted, address):
    """See RFC 9103 for transfers over TLS, and RFC 9250 §5.3.3 for transfers over QUIC."""
    node, ports = encrypted
    name = f"example{len(address)}.com"
    packet = sign("relay=https://relay.example./")
    zone = {
        "name": name,
        "nameservers": ["ns1"],
        "settings": {"consistency": "consistent", "transfer_acl": ["127.0.0.0/8", "::1/128"]},
        "records": [{"name": "ns1", "type": "A", "ttl": 300, "data": ["192.0.2.53"]}],
    }
    assert node.request("POST", "/v1/zones", zone).status == 201
    assert node.put(packet).status == 204
    transports = {"+tls": "dot_port", "+quic": "doq_port", "+https": "port"}
    trust = (f"+tls-ca={node.data_dir / 'tls' / 'self-signed.pem'}", "+tls-hostname=localhost")

    def kdig(transport: str, *question: str) -> list[str]:
        command = [
            "kdig",
            f"@{address}",
            "-p",
            ports[transports[transport]],
            *trust,
            transport,
            "+short",
            *question,
        ]
        return subprocess.run(command, capture_output=True, text=True, timeout=30).stdout.splitlines()

    for transport in transports:
        assert kdig(transport, packet.name(), "TXT") == list(packet.texts), transport
        assert kdig(transport, f"ns1.{name}", "A") == ["192.0.2.53"], transport
        assert ("192.0.2.53" in str(kdig(transport, name, "AXFR"))) == (transport != "+https"), transport


def configure_acme(node: NodeProcess, pebble, domains: str = "localhost", **more: str) -> dict[str, str]:
    ca_settings = {"acme_directory": pebble.url, "acme_ca_file": str(pebble.ca_file)}
    node.enter = with_limits(TLS_REFRESH_MS=200, ACME_POLL_MS=100)
    return https_settings(node, cert_mode="lets_encrypt", domains=domains, **ca_settings, **more)


def served_certificate(port: str) -> x509.Certificate:
    return x509.load_pem_x509_certificate(ssl.get_server_certificate(("127.0.0.1", int(port))).encode())


def is_issued(port: str) -> bool:
    return "Pebble" in served_certificate(port).issuer.rfc4514_string()


@needs_pebble
def test_a_cluster_gets_one_certificate_by_acme(tmp_path):
    """The leader orders the certificate, any node can answer the challenge, and all nodes serve it."""
    cluster = Cluster(tmp_path, 3)
    asked = cluster.nodes[2]
    with running_pebble(tmp_path, asked.http_port) as pebble:
        sections = [configure_acme(node, pebble) for node in cluster]
        ports = [section[kind] for section in sections for kind in ("port", "dot_port")]
        with started(cluster):
            wait_until(lambda: all(map(is_issued, ports)), "all nodes serve the certificate", 60)
            (issued,) = set(map(served_certificate, ports))
            cluster.wait_same_state()
            assert "PRIVATE KEY" not in repr(asked.tables())
            asked.stop()
            cluster.restore()
            assert served_certificate(ports[-1]) == issued


@pytest.mark.nightly
@needs_pebble
def test_members_with_different_names_share_a_certificate(tmp_path):
    cluster = Cluster(tmp_path, 2)
    with running_pebble(tmp_path, cluster.nodes[0].http_port) as pebble:
        port = configure_acme(cluster.nodes[0], pebble, "localhost")["port"]
        configure_acme(cluster.nodes[1], pebble, "127.0.0.1")

        def names() -> set[str]:
            found = (
                served_certificate(port).extensions.get_extension_for_class(x509.SubjectAlternativeName).value
            )
            return {str(name.value) for name in found}

        with started(cluster):
            wait_until(lambda: names() == {"localhost", "127.0.0.1"}, "the certificate covers both names", 60)


@pytest.mark.nightly
@needs_pebble
def test_port_443_is_enough_for_acme(tmp_path):
    """With TLS-ALPN-01 (RFC 8737), the CA connects to the HTTPS listener."""
    cluster = Cluster(tmp_path, 1)
    port = free_port()
    with running_pebble(tmp_path, tls_port=port) as pebble:
        configure_acme(cluster.nodes[0], pebble, port=str(port), acme_challenge="tls-alpn-01")
        with started(cluster):
            wait_until(lambda: is_issued(port), "the node serves the certificate", 60)


@pytest.mark.nightly
@needs_pebble
def test_dns_01_issues_a_wildcard_certificate(tmp_path):
    """The CA queries the cluster for the challenge records (RFC 8555 §8.4), which are then removed."""
    cluster = Cluster(tmp_path, 1)
    (node,) = cluster
    with started(cluster), running_pebble(tmp_path, dns_port=node.dns_port) as pebble:
        new = b'{"name": "wild.test", "nameservers": ["ns.example."]}'
        assert node.request("POST", "/v1/zones", new).status == 201
        assert node.stop() == 0
        port = configure_acme(node, pebble, "wild.test,*.wild.test", acme_challenge="dns-01")["port"]
        cluster.restore()
        wait_until(lambda: is_issued(port), "the node serves the certificate", 60)
        names = served_certificate(port).extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        assert set(names.get_values_for_type(x509.DNSName)) == {"wild.test", "*.wild.test"}
        records = "/v1/zones/wild.test/records"
        wait_until(
            lambda: b"_acme-challenge" not in node.request("GET", records).body,
            "the challenge records are removed",
        )
