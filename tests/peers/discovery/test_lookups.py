"""Peer discovery through DNS, bootstrap hosts and mDNS. A dead source doesn't block the others."""

import asyncio
import os
import re
import socket
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import dns.message
import dns.rrset
import pytest

from aspen.config import ClusterBootstrapConfig, IrohConfig
from aspen.config.sections import DnsUrl
from aspen.config.sources import load_config
from aspen.dns.wire.message import TXT
from aspen.errors import ConfigError, NetworkError
from aspen.identity import Identity
from aspen.pkarr.client import DnsSource
from tests.peers.discovery.address_sources import Beacon, Discovered, dns_server, polling, remembered
from tests.support.dns.name_servers import NameServer
from tests.support.real_node import set_limit, url_of
from tests.support.waiting import eventually

KEYS = [Identity.generate() for _ in range(2)]
ORIGIN = "cluster.test"
UNREACHABLE = NetworkError("dns_unreachable", "no answer")


def server_with(rrtype: str, *records: str):
    """Return a mock DNS server with these records at `_aspen._udp.cluster.test`."""

    def answer(_, query_type: int) -> bytes:
        message = dns.message.make_response(
            dns.message.make_query(name := f"_aspen._udp.{ORIGIN}.", query_type)
        )
        if query_type == dns.rdatatype.from_text(rrtype):
            message.answer += [dns.rrset.from_text(name, 30, "IN", rrtype, data) for data in records]
        return message.to_wire()

    return Mock(query=AsyncMock(side_effect=answer))


# --- Records ----------------------------------------------------------------------------------------


async def test_txt_records_list_nodes_and_invalid_ones_are_skipped():
    server = server_with(
        "TXT",
        f'"node=1" "id={KEYS[0].z32}" "addr=192.0.2.1:7300" "addr=[2001:db8::1]:7300" "shoe=44"',
        f'"node=2" "id={KEYS[1].z32}" "addr=not-an-address"',
        '"node=3" "id=nonsense" "addr=192.0.2.3:7300"',
        '"addr=192.0.2.4:7300"',
    )
    found = Discovered()
    assert await found.by_dns(server, ORIGIN)
    assert list(found) == [(KEYS[0].endpoint_id, (host, 7300)) for host in ("192.0.2.1", "2001:db8::1")]
    server = server_with("TXT", f'"id={KEYS[1].z32}"')  # A record without an address is ignored.
    assert not await found.by_dns(server, ORIGIN)
    assert server.query.await_count == 2


async def test_srv_targets_other_than_the_root_are_probed_for_keys():
    server = server_with("SRV", "0 0 7300 one.example.", "0 0 7301 two.example.", "0 0 0 .")
    found = Discovered()
    assert await found.by_dns(server, ORIGIN)
    assert found.probed == [[("one.example", 7300), ("two.example", 7301)]]
    server.query.side_effect = UNREACHABLE
    with pytest.raises(NetworkError):
        await found.by_dns(server, ORIGIN)


async def test_server_with_another_origin_gets_a_hint():
    server = Mock(query=AsyncMock(side_effect=NetworkError("dns_refused", "the server returned REFUSED")))
    with pytest.raises(NetworkError, match=f"REFUSED for {ORIGIN}: check that iroh.dns_discovery_origin"):
        await Discovered().by_dns(server, ORIGIN)


def test_member_addresses_are_cached_across_restarts(tmp_path):
    one, two = (key.endpoint_id for key in KEYS)
    first, second, third = (((f"192.0.2.{n}", 7300),) for n in (1, 2, 3))
    # A missing directory is not an error.
    assert remembered(tmp_path) == remembered(tmp_path / "absent", {one: first}) == {}
    assert remembered(tmp_path, {one: first, two: second}) == {one: first, two: second}
    # An empty update keeps the cached address.
    assert remembered(tmp_path, {one: third, two: ()}) == {one: third, two: second}
    assert remembered(tmp_path, {one: first}, {one: ()}) == {one: first}
    for corrupt in (b"{", b'{"key":[["192.0.2.1",7300]]}', b"[]", b"\xff"):
        (tmp_path / "addresses.json").write_bytes(corrupt)
        assert remembered(tmp_path) == {}


# --- Settings ---------------------------------------------------------------------------------------


def test_documented_settings_load_and_take_effect(tmp_path):
    page = (Path(__file__).parents[3] / "docs" / "how-to/discovery.md").read_text("utf-8")
    blocks = re.findall(r"```toml\n(.*?)```", page, re.DOTALL)
    assert len(blocks) >= 4
    flags = {"node_id": 1, "cookie": "only-for-this-test-4711", "data_dir": str(tmp_path / "node")}
    for block in blocks:
        (tmp_path / "aspen.toml").write_text(block)
        loaded = load_config(config_file=tmp_path / "aspen.toml", environment={}, flags=flags)
        assert not [text for text in loaded.validate() if "no effect" in text], block


@pytest.mark.parametrize(
    ("text", "url"),
    [
        ("dns://ns.example:5300", DnsUrl("ns.example", 5300, None)),
        ("dns://192.0.2.1", DnsUrl("192.0.2.1", 53, None)),
        ("dns://[2001:db8::1]:53/", DnsUrl("2001:db8::1", 53, None)),
        ("https://dns.iroh.link", DnsUrl("dns.iroh.link", 0, "https://dns.iroh.link/dns-query")),
        ("https://a.example:8443/x", DnsUrl("a.example", 8443, "https://a.example:8443/x")),
    ],
)
def test_dns_url_parsing(text, url):
    assert DnsUrl.parse(text) == url


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"dns_discovery_url": "ns.test"}, "'ns.test' is not dns://host:port or https://host/dns-query"),
        ({"dns_discovery_url": "dns://a/b"}, "'dns://a/b' is not dns://host:port or https://host/dns-query"),
        ({"dns_discovery_url": "dns://a:99999"}, "is not dns://host:port or https://host/dns-query"),
        ({"dns_discovery_origin": "a..b"}, "iroh.dns_discovery_origin: 'a..b' is not a domain name"),
        ({"bootstrap_nodes": ["http://one.example"]}, "iroh.bootstrap_nodes: 'http://one.example' is not"),
        ({"bootstrap_nodes": ["one.example:0"]}, "iroh.bootstrap_nodes: 'one.example:0' is not a host"),
        ({"bootstrap_nodes": ["a"] * 65}, "iroh.bootstrap_nodes: at most 64 hosts are allowed, but got 65"),
    ],
)
def test_invalid_settings_are_rejected(settings, message, tmp_path):
    defaults = {"node_id": 1, "cookie": "only-for-this-test", "data_dir": tmp_path / "n"}
    with pytest.raises(ConfigError, match=re.escape(message)):
        ClusterBootstrapConfig(**defaults, iroh=IrohConfig(**settings)).validate()


def test_bootstrap_hosts_with_and_without_a_port():
    hosts = ["one.example", "two.example:7400", "192.0.2.1", "2001:db8::1", "[2001:db8::2]:7500"]
    config = ClusterBootstrapConfig(quic_port=7301, iroh=IrohConfig(bootstrap_nodes=hosts))
    named = [("one.example", 7301), ("two.example", 7400)]
    numeric = [("192.0.2.1", 7301), ("2001:db8::1", 7301), ("2001:db8::2", 7500)]
    assert config.bootstrap_addresses == (*named, *numeric)


# --- Lookups ----------------------------------------------------------------------------------------


async def test_dead_or_failing_source_does_not_block_others(monkeypatch):
    monkeypatch.setattr("aspen.peers.discovery.lookups.LOOKUP_MIN_MS", 5)
    effects = (asyncio.Event().wait, RuntimeError("a bug"), UNREACHABLE, lambda: True)
    dead, *others = (AsyncMock(side_effect=effect) for effect in effects)
    async with polling([dead, *others], lambda: True, found := Mock()):
        await eventually(lambda: all(source.call_count > 1 for source in others))
    assert (dead.call_count, found.called) == (1, True)


async def test_sources_are_polled_only_while_a_member_is_missing(turn_clock):
    source = AsyncMock()
    is_missing = Mock(return_value=False)
    async with polling([source], is_missing):
        await eventually(lambda: turn_clock(0.5) or is_missing.call_count > 2)
        assert source.call_count == 1
        is_missing.return_value = True
        turn_clock(0.5)
        await eventually(lambda: source.call_count > 1)


async def test_unresolvable_or_unresponsive_bootstrap_host(no_such_host, nowhere):
    with pytest.raises(NetworkError, match="no address for absent"):
        await Discovered().by_bootstrap((no_such_host, 7300))
    assert not await Discovered().by_bootstrap(nowhere, dial_ms=100)


async def test_node_is_discoverable_by_dns_and_key_probe(nodes, host_name):
    node = await nodes.bootstrap("node", dns={})
    key = node.identity.endpoint_id
    address = node.quic_address
    for server in map(dns_server, (node.dns_address, f"{url_of(node)}/dns-query")):
        found = Discovered()
        async with asyncio.timeout(30):
            while not found:
                await found.by_dns(server, "aspen.local")
        assert found == {(key, address): "dns"}
        # Look the node up by its key alone.
        assert (await DnsSource("aspen.local", server).find_info(key)).addresses == (address,)
        await server.close()

    found = Discovered()
    # Only the first probe finds a new address.
    assert [await found.by_bootstrap((host_name, address[1])) for _ in range(2)] == [True, False]
    assert found == {(key, address): "bootstrap"}
    assert not node.status_source.status().refusals  # A key probe doesn't count as a rejected handshake.


async def test_rfc8305_dns_server_is_queried_at_the_address_that_responds(two_addresses):
    with NameServer({}, "") as server, socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as silent:
        silent.bind(("::1", port := server.server_address[1]))
        assert await dns_server((two_addresses, port)).query(b"\0", TXT)


async def test_mdns_finds_only_nodes_that_share_a_secret(stack):
    old = os.urandom(32)
    other = os.urandom(32)
    new = old[::-1]
    plain = Beacon(stack, 17_001, old)
    stranger = Beacon(stack, 17_002, other)
    behind = Beacon(stack, 17_003, old, new)
    ahead = Beacon(stack, 17_004, new, old)
    for node in (plain, ahead):
        await asyncio.gather(node.wait_to_discover(behind), behind.wait_to_discover(node))
    behind.address = ("127.0.0.1", 17_009)  # The node's new address is discovered too.
    await plain.wait_to_discover(behind)
    assert stranger.id not in {endpoint_id for endpoint_id, _, _ in plain.discovered}
    assert not stranger.discovered
    assert len(plain.tag) == 16
    assert ahead.tag != plain.tag not in old.hex()  # The multicast tag doesn't reveal the topic.


async def test_missing_multicast_support_is_not_fatal(monkeypatch, stack):
    failing_init = Mock(side_effect=OSError("no such device"))
    monkeypatch.setattr("zeroconf.asyncio.AsyncZeroconf.__init__", failing_init)
    Beacon(stack, 17_001, b"a" * 32)
    await eventually(lambda: failing_init.called)


@pytest.mark.parametrize(
    "text", ["", "# nameserver 127.0.0.1\nnameserver\n", "nameserver 127.0.0.1\n" * 100_000], ids=len
)
async def test_a_resolv_conf_without_servers_or_too_long_is_an_error(tmp_path, monkeypatch, text):
    set_limit(monkeypatch, "RESOLV_CONF", file := tmp_path / "resolv.conf")
    file.write_text(text)
    with pytest.raises(NetworkError, match="no DNS server is configured"):
        await DnsSource(ORIGIN).find_info(KEYS[0].endpoint_id)
