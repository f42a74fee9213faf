"""Tests a node whose listeners have several addresses each."""

import asyncio
import json
import socket
from functools import partial

import pytest

from aspen.config import HttpsConfig
from aspen.errors import ConfigError
from aspen.transport.sockets import bind_udp_and_tcp, request_source
from tests.support.e2e.ports import free_port
from tests.support.lab.lab import in_namespace
from tests.support.lab.machines import add_ipv6, on_one_lan
from tests.support.programs import needs
from tests.support.real_node import real_node, set_limit
from tests.support.waiting import eventually

CONFIG = """
init = true
cluster_secret = "only-for-this-test"
host = ["127.0.0.1", "192.0.2.1", "192.0.2.101", "2001:db8::1"]
dns_port = 53
http_addr = ["127.0.0.1:80", "192.0.2.1:80", "192.0.2.101:80", "[2001:db8::1]:80"]
admin_addr = ["127.0.0.1:8080", "[::1]:8080"]
http_workers = {workers}
iroh.enable_mdns = false

[dns_server]
workers = {workers}
https_config = {{ port = 443, dot_port = 853, doq_port = 853 }}
"""
PUBLIC_HOSTS = ("192.0.2.1", "192.0.2.101", "[2001:db8::1]")


@pytest.fixture
def machines(tmp_path):
    """Yield a server, on which a stand-in for systemd-resolved has 127.0.0.53, and a client."""
    with on_one_lan(tmp_path, 2) as (server, client):
        add_ipv6([server, client])
        server.host.ip("address add 192.0.2.101/24 dev lan", "address add 192.0.2.102/24 dev lan")
        with server.host.open_socket(socket.SOCK_DGRAM) as udp, server.host.open_socket() as tcp:
            udp.bind(("127.0.0.53", 53))
            tcp.bind(("127.0.0.53", 53))
            tcp.listen()
            yield server, client


@pytest.mark.slow
@pytest.mark.root
@needs("dig", "kdig", "curl")
@pytest.mark.parametrize("workers", [0, 2])
def test_every_transport_answers_at_every_address(machines, workers):
    server, client = machines
    server.write("aspen.toml", CONFIG.format(workers=workers))
    command = "aspen node run --config aspen.toml --data-dir data"
    node = server.start(command, "put_workers_ready" if workers else "node_started")
    # A worker passes the queries for a consistent zone to the node, which must reply from the right socket.
    options = "--ns ns.example.net. --zone-consistency consistent --record '@ 60 A 192.0.2.80'"
    server.run(f"aspen zone create example.com {options}")
    curl = f"curl -s -o /dev/null -w '%{{http_code}}' --cacert {server.home}/data/tls/self-signed.pem"

    for host in PUBLIC_HOSTS:
        for dig in ("dig", "dig +tcp", "kdig +tls", "kdig +https", "kdig +quic"):
            query = f"{dig} @{host.strip('[]')} +short +timeout=30"
            assert client.run(f"{query} version.bind CH TXT").strip() == '"Aspen"'
            assert client.run(f"{query} example.com A").strip() == "192.0.2.80"
        for scheme in ("http", "https"):
            assert client.run(f"{curl} '{scheme}://{host}/healthz'") == "200"
            assert client.run(f"{curl} '{scheme}://{host}/v1/zones'") == "404"
    for unlisted in ("dig @192.0.2.102 +tries=1", f"{curl} 192.0.2.102", f"{curl} 192.0.2.1:8080"):
        assert not client.succeeds(unlisted)

    status = json.loads(server.run("curl --fail 'http://[::1]:8080/v1/cluster/status'"))
    assert status["dns"]["addresses"] == [f"{host}:53" for host in ("127.0.0.1", *PUBLIC_HOSTS)]
    assert (status["dns"]["host"], status["dns"]["port"]) == ("127.0.0.1", 53)
    assert status["members"][0]["addresses"] == ["192.0.2.1:7300"]
    assert ";; SERVER: 2001:db8::1#53" in server.run("aspen dig -6 example.com +stats")
    node.stop()
    assert "Traceback" not in node.log()


async def test_addresses_share_the_connection_limit(tmp_path, monkeypatch):
    set_limit(monkeypatch, "DNS_TCP_CONNECTIONS", 1)
    async with real_node(tmp_path, host="127.0.0.1,127.0.0.2") as node:
        connections = [await asyncio.open_connection(*address) for address in node.dns.addresses]
        pool = node.dns.tcp.connections
        await eventually(lambda: pool.evicted + pool.refused == 1)
        for _reader, writer in connections:
            writer.close()


@pytest.mark.parametrize("protocol", ["DNS", "HTTP", "HTTPS", "DoT", "DoQ"])
async def test_address_in_use_is_named_and_the_others_are_released(tmp_path, monkeypatch, protocol):
    set_limit(monkeypatch, "DNS_BIND_MS", 0)
    port = free_port()
    ports = dict.fromkeys(["DNS", "HTTP", "HTTPS", "DoT", "DoQ"], 0) | {protocol: port}
    https = HttpsConfig(port=ports["HTTPS"], dot_port=ports["DoT"], doq_port=ports["DoQ"])
    settings = {
        "host": "127.0.0.1,127.0.0.2",
        "http_addr": f"127.0.0.1:{ports['HTTP']},127.0.0.2:{ports['HTTP']}",
        "dns": {"dns_port": ports["DNS"], "https_config": https},
    }
    (udp,), tcp = bind_udp_and_tcp("127.0.0.2", port, 1)
    tcp.listen()
    with (
        udp,
        tcp,
        pytest.raises(ConfigError, match=f"{protocol} can't .* 127.0.0.2:{port}: .*already in use"),
    ):
        async with real_node(tmp_path, **settings):
            pass
    for kind in (socket.SOCK_DGRAM, socket.SOCK_STREAM):
        with socket.socket(type=kind) as probe:
            probe.bind(("127.0.0.1", port))


async def test_name_that_repeats_an_address_is_explained(tmp_path):
    with pytest.raises(ConfigError, match=r"DNS can't bind both localhost:\d+ and .* is listed twice"):
        async with real_node(tmp_path, dns={"host": "localhost,127.0.0.1,::1", "dns_port": free_port()}):
            pass


@pytest.mark.parametrize(
    ("hosts", "server", "source"),
    [
        (["192.0.2.1", "2001:db8::1"], "::1", ("2001:db8::1", 0)),
        (["192.0.2.1"], "::1", None),
        (["127.0.0.1", "::1"], "192.0.2.2", ("127.0.0.1", 0)),
        (["192.0.2.1", "127.0.0.1"], "127.0.0.1", ("127.0.0.1", 0)),
        (["127.0.0.2", "192.0.2.1"], "127.0.0.1", ("192.0.2.1", 0)),
    ],
)
def test_notify_and_transfers_leave_from_a_suitable_address(hosts, server, source):
    assert request_source(hosts, (server, 53)) == source


@pytest.mark.root
def test_loopback_is_the_source_only_for_servers_on_this_machine(machines):
    server, _client = machines

    def source_for(hosts: list[str], target: str) -> str:
        with socket.socket(socket.AF_INET6 if ":" in target else socket.AF_INET, socket.SOCK_DGRAM) as sock:
            sock.bind(request_source(hosts, (target, 53)) or ("", 0))
            sock.connect((target, 53))
            return sock.getsockname()[0]

    for hosts, target, source in (
        (["127.0.0.1", "2001:db8::1"], "192.0.2.2", "192.0.2.1"),
        (["::1", "192.0.2.1"], "2001:db8::2", "2001:db8::1"),
        (["127.0.0.1", "192.0.2.101"], "192.0.2.2", "192.0.2.101"),
        (["127.0.0.2", "2001:db8::1"], "127.0.0.53", "127.0.0.2"),
        (["127.0.0.2", "2001:db8::1"], "192.0.2.102", "127.0.0.2"),
    ):
        assert in_namespace(server.host.namespace, partial(source_for, hosts, target)) == source
