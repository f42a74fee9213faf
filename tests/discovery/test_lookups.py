"""Where nodes are, by DNS, bootstrap hosts and multicast; and that a dead source holds up nobody."""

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
from tests.support.discovery.address_sources import Beacon, Found, asking, dns_server, remembered
from tests.support.dns.name_servers import NameServer
from tests.support.net.peers import until
from tests.support.state.real_node import set_limit, url_of

KEYS = [Identity.generate() for _ in range(2)]
ORIGIN = "cluster.test"
UNREACHABLE = NetworkError("dns_unreachable", "no answer")


def server_with(rrtype: str, *records: str):
    """It has these records of `_aspen._udp.cluster.test`."""

    def answer(_, asked: int) -> bytes:
        message = dns.message.make_response(dns.message.make_query(name := f"_aspen._udp.{ORIGIN}.", asked))
        if asked == dns.rdatatype.from_text(rrtype):
            message.answer += [dns.rrset.from_text(name, 30, "IN", rrtype, data) for data in records]
        return message.to_wire()

    return Mock(ask=AsyncMock(side_effect=answer))


# --- records ----------------------------------------------------------------------------------


async def test_the_txt_records_of_the_service_tell_of_nodes_and_nonsense_is_passed_over():
    server = server_with(
        "TXT",
        f'"node=1" "id={KEYS[0].z32}" "addr=192.0.2.1:7300" "addr=[2001:db8::1]:7300" "shoe=44"',
        f'"node=2" "id={KEYS[1].z32}" "addr=not-an-address"',
        '"node=3" "id=nonsense" "addr=192.0.2.3:7300"',
        '"addr=192.0.2.4:7300"',
    )
    found = Found()
    assert await found.by_dns(server, ORIGIN)
    assert list(found) == [(KEYS[0].endpoint_id, (host, 7300)) for host in ("192.0.2.1", "2001:db8::1")]
    server = server_with("TXT", f'"id={KEYS[1].z32}"')  # no address, so no node
    assert not await found.by_dns(server, ORIGIN)
    assert server.ask.await_count == 2


async def test_where_only_srv_records_are_the_hosts_are_asked_for_their_keys_and_the_root_is_none():
    server = server_with("SRV", "0 0 7300 one.example.", "0 0 7301 two.example.", "0 0 0 .")
    found = Found()
    assert await found.by_dns(server, ORIGIN)
    assert found.probed == [[("one.example", 7300), ("two.example", 7301)]]
    server.ask.side_effect = UNREACHABLE
    with pytest.raises(NetworkError):
        await found.by_dns(server, ORIGIN)


def test_addresses_of_members_outlive_a_restart_in_a_file_that_nothing_depends_on(tmp_path):
    one, two = (key.endpoint_id for key in KEYS)
    first, second, third = (((f"192.0.2.{n}", 7300),) for n in (1, 2, 3))
    assert remembered(tmp_path) == remembered(tmp_path / "absent", {one: first}) == {}  # no folder: no error
    assert remembered(tmp_path, {one: first, two: second}) == {one: first, two: second}
    assert remembered(tmp_path, {one: third, two: ()}) == {one: third, two: second}  # what is unknown stays
    assert remembered(tmp_path, {one: first}, {one: ()}) == {one: first}
    for nonsense in (b"{", b'{"key":[["192.0.2.1",7300]]}', b"[]", b"\xff"):
        (tmp_path / "addresses.json").write_bytes(nonsense)
        assert remembered(tmp_path) == {}


# --- settings ---------------------------------------------------------------------------------


def test_the_settings_in_the_page_on_clusters_load_as_they_stand_and_all_have_an_effect(tmp_path):
    page = (Path(__file__).parents[2] / "docs" / "how-to/discovery.md").read_text("utf-8")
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
def test_the_urls_of_dns_servers(text, url):
    assert DnsUrl.parse(text) == url


@pytest.mark.parametrize(
    ("settings", "says"),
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
def test_settings_that_can_not_work_are_named(settings, says, tmp_path):
    usual = {"node_id": 1, "cookie": "only-for-this-test", "data_dir": tmp_path / "n"}
    with pytest.raises(ConfigError, match=re.escape(says)):
        ClusterBootstrapConfig(**usual, iroh=IrohConfig(**settings)).validate()


def test_bootstrap_hosts_with_and_without_a_port():
    hosts = ["one.example", "two.example:7400", "192.0.2.1", "2001:db8::1", "[2001:db8::2]:7500"]
    config = ClusterBootstrapConfig(quic_port=7301, iroh=IrohConfig(bootstrap_nodes=hosts))
    named = [("one.example", 7301), ("two.example", 7400)]
    numeric = [("192.0.2.1", 7301), ("2001:db8::1", 7301), ("2001:db8::2", 7500)]
    assert config.bootstrap_places == (*named, *numeric)


# --- asking -----------------------------------------------------------------------------------


async def test_a_dead_source_and_a_broken_one_hold_up_nobody(monkeypatch):
    monkeypatch.setattr("aspen.limits.LOOKUP_MIN_MS", 5)
    effects = (asyncio.Event().wait, RuntimeError("a bug"), UNREACHABLE, lambda: True)
    dead, *others = (AsyncMock(side_effect=effect) for effect in effects)
    async with asking([dead, *others], lambda: True, found := Mock()):
        await until(lambda: all(source.call_count > 1 for source in others))
    assert (dead.call_count, found.called) == (1, True)


async def test_while_nobody_is_missing_sources_are_left_alone(turn_clock):
    source, is_missing = AsyncMock(), Mock(return_value=False)
    async with asking([source], is_missing):
        await until(lambda: turn_clock(0.5) or is_missing.call_count > 2)
        assert source.call_count == 1
        is_missing.return_value = True
        turn_clock(0.5)
        await until(lambda: source.call_count > 1)


async def test_no_name_that_resolves_is_an_error_and_nobody_answers_where_nobody_is(no_such_host, nowhere):
    with pytest.raises(NetworkError, match="no address for absent"):
        await Found().by_bootstrap((no_such_host, 7300))
    assert not await Found().by_bootstrap(nowhere, dial_ms=100)


async def test_a_node_tells_where_it_is_by_dns_and_its_key_to_whoever_asks(nodes, host_name):
    node = await nodes.found("node", dns={})
    key, address = node.identity.endpoint_id, node.quic_address
    for server in map(dns_server, (node.dns_address, f"{url_of(node)}/dns-query")):
        found = Found()
        async with asyncio.timeout(30):
            while not found:
                await found.by_dns(server, "aspen.local")
        assert found == {(key, address): "dns"}
        assert (await DnsSource("aspen.local", server).find_info(key)).addresses == (address,)  # by key alone
        await server.close()

    found = Found()
    assert [await found.by_bootstrap((host_name, address[1])) for _ in range(2)] == [True, False]  # new?
    assert found == {(key, address): "bootstrap"}
    assert not node.view.status().refusals  # to ask for a key is no offence


async def test_rfc8305_a_dns_server_is_asked_at_whichever_address_answers(two_addresses):
    with NameServer({}, "") as server, socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as silent:
        silent.bind(("::1", port := server.server_address[1]))
        assert await dns_server((two_addresses, port)).ask(b"\0", TXT)


async def test_by_multicast_nodes_find_those_who_use_a_cookie_that_they_know_and_no_others(stack):
    old, other = os.urandom(32), os.urandom(32)
    new = old[::-1]
    plain, stranger = Beacon(stack, 17_001, old), Beacon(stack, 17_002, other)
    behind, ahead = Beacon(stack, 17_003, old, new), Beacon(stack, 17_004, new, old)
    for node in (plain, ahead):
        await asyncio.gather(node.finds(behind), behind.finds(node))
    behind.address = ("127.0.0.1", 17_009)  # a node that moves is found again
    await plain.finds(behind)
    assert stranger.id not in {endpoint_id for endpoint_id, _, _ in plain.told}
    assert not stranger.told
    assert len(plain.tag) == 16
    assert ahead.tag != plain.tag not in old.hex()  # what is multicast says nothing of the topic


async def test_no_multicast_is_no_failure(monkeypatch, stack):
    none = Mock(side_effect=OSError("no such device"))
    monkeypatch.setattr("zeroconf.asyncio.AsyncZeroconf.__init__", none)
    Beacon(stack, 17_001, b"a" * 32)
    await until(lambda: none.called)


@pytest.mark.parametrize(
    "text", ["", "# nameserver 127.0.0.1\nnameserver\n", "nameserver 127.0.0.1\n" * 100_000], ids=len
)
async def test_a_resolv_conf_without_servers_or_too_long_is_an_error(tmp_path, monkeypatch, text):
    set_limit(monkeypatch, "RESOLV_CONF", file := tmp_path / "resolv.conf")
    file.write_text(text)
    with pytest.raises(NetworkError, match="no DNS server is configured"):
        await DnsSource(ORIGIN).find_info(KEYS[0].endpoint_id)
