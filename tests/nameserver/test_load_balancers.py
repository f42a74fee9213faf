"""The manual's configurations for HAProxy, dnsdist and Unbound tell a node who the client is."""

import csv
import http.client
import socket
import ssl
import tomllib
from contextlib import ExitStack, closing, contextmanager, suppress

import dns.edns
import dns.exception
import dns.message
import dns.query
import pytest

from aspen.config import HttpsConfig
from tests.support.cli.documented import ROOT, blocks, blocks_for
from tests.support.dns.split_zone import WWW, add_split_zone, view_of
from tests.support.lab.inside import inside
from tests.support.lab.lab import Lab
from tests.support.peers.daemon import Daemon
from tests.support.peers.unbound import UnboundPeer
from tests.support.real_node import node_in_thread
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.root]

PAGE = "how-to/proxies.md"
FRONT = "192.0.2.10"
VIEWS = {"172.16.0.7": "internal", "203.0.113.7": "public", "172.16.9.7": "internal", "172.17.0.7": "public"}
"""The view of each client. The balancer is in `internal` too, and the resolver in no view."""
TIMEOUT_S = 30
UNVERIFIED = ssl.create_default_context()
UNVERIFIED.check_hostname = False
UNVERIFIED.verify_mode = ssl.CERT_NONE


def documented_settings() -> dict:
    """Return the node's settings for the balancer and the resolver."""
    own_blocks = [block for block in blocks(ROOT / "docs" / PAGE) if "test_load_balancers.py" in block.what]
    return tomllib.loads("".join(block.code for block in own_blocks if block.language == "toml"))


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    """Yield the hosts of the balancer and the resolver, which also have the clients' addresses."""
    folder = tmp_path_factory.mktemp("lab")
    with closing(Lab(folder)) as lab, ExitStack() as stack:
        lan = lab.network("lan")
        nodes = lab.host("nodes").plug(lan, "10.0.0.1/24")
        nodes.ip("addr add 10.0.0.2/24 dev lan")
        hosts = {"balancer": lab.host("balancer").plug(lan, "10.0.0.10/24")}
        hosts["resolver"] = lab.host("resolver").plug(lan, "10.0.0.53/24")
        for host in hosts.values():
            host.ip(*(f"addr add {address} dev lo" for address in (FRONT, *VIEWS)))
        https = HttpsConfig(port=8443, dot_port=8853, doq_port=8853)
        settings = {"host": "0.0.0.0", "admin_addr": "127.0.0.1:8081", **documented_settings()}
        settings["dns"] = {"dns_port": 53, "https_config": https, **settings.pop("dns_server")}
        with inside(nodes):
            thread = stack.enter_context(node_in_thread(folder / "node", **settings))
        thread.run(add_split_zone(thread.node, ["10.0.0.0/28", "172.16.0.0/16"]))
        yield hosts


@contextmanager
def running(daemon: Daemon):
    """Run the program, and move the test to its host, which has the clients' addresses."""
    with daemon.start(), inside(daemon.host):
        yield


def recipe(request) -> str:
    """Return the configuration of the test's program, which follows any settings for the node."""
    return blocks_for(request)[PAGE][-1]


def views_by(send, **options) -> dict[str, str]:
    query = dns.message.make_query(WWW, "TXT")
    return {
        client: view_of(send(query, FRONT, timeout=TIMEOUT_S, source=client, **options)) for client in VIEWS
    }


def over_http(query, where, *, timeout, source, tls=False):
    options = {"timeout": timeout, "source_address": (source, 0)}
    if tls:
        connection = http.client.HTTPSConnection(where, context=UNVERIFIED, **options)
    else:
        connection = http.client.HTTPConnection(where, **options)
    with closing(connection):
        connection.request("POST", "/dns-query", query.to_wire(), {"Content-Type": "application/dns-message"})
        return dns.message.from_wire(connection.getresponse().read())


def is_answering() -> bool:
    with suppress(OSError, dns.exception.Timeout):
        return bool(dns.query.udp(dns.message.make_query("example.com", "SOA"), FRONT, timeout=0.1).answer)
    return False


def check_results(stats_socket) -> set[str]:
    """Return the results of HAProxy's latest health checks."""
    with suppress(OSError), socket.socket(socket.AF_UNIX) as sock:
        sock.connect(str(stats_socket))
        sock.sendall(b"show stat\n")
        with sock.makefile() as lines:
            return {row["check_status"] for row in csv.DictReader(lines) if row["svname"].startswith("node")}
    return set()


def test_haproxy(request, hosts, tmp_path):
    stats = tmp_path / "stats"
    (tmp_path / "haproxy.cfg").write_text(
        f"global\n stats socket {stats}\n maxconn 50\n max-spread-checks 10\n{recipe(request)}"
    )
    with running(Daemon(["haproxy", "-db", "-f", "haproxy.cfg"], tmp_path, host=hosts["balancer"])):
        wait_until(lambda: check_results(stats) == {"L7OK"}, "all health checks pass", poll_s=0.02)
        assert views_by(dns.query.tcp) == VIEWS
        assert views_by(dns.query.tls, ssl_context=UNVERIFIED) == VIEWS
        assert views_by(over_http) == VIEWS
        assert views_by(over_http, tls=True) == VIEWS


def test_dnsdist(request, hosts, tmp_path):
    """dnsdist answers only after its health check has passed."""
    (tmp_path / "dnsdist.conf").write_text(f'setSecurityPollSuffix("")\n{recipe(request)}')
    with running(Daemon(["dnsdist", "--supervised", "-C", "dnsdist.conf"], tmp_path, host=hosts["balancer"])):
        wait_until(is_answering, "dnsdist answers", poll_s=0.02)
        assert views_by(dns.query.udp) == VIEWS
        assert views_by(dns.query.tcp) == VIEWS


def test_unbound(request, hosts, tmp_path):
    """One client withholds its subnet. The second round is answered from Unbound's cache."""
    settings = f"  access-control: 0.0.0.0/0 allow\n{recipe(request)}"
    with running(UnboundPeer(tmp_path, settings, host=hosts["resolver"], address=FRONT)):
        wait_until(is_answering, "Unbound answers", poll_s=0.02)
        private = dns.message.make_query(WWW, "TXT", options=[dns.edns.ECSOption("0.0.0.0", 0)])
        assert view_of(dns.query.udp(private, FRONT, TIMEOUT_S, source="172.16.0.7")) == "public"
        assert views_by(dns.query.udp) == VIEWS
        assert views_by(dns.query.udp) == VIEWS
