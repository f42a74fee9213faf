"""The sources that are asked where nodes are: DNS, bootstrap hosts; and that a dead one holds up nobody."""

import asyncio
import re
import socket
from pathlib import Path
from unittest.mock import ANY, AsyncMock, Mock

import dns.message
import dns.rrset
import pytest
from stations import until

from aspen.config import ClusterBootstrapConfig, DnsServerConfig, IrohConfig
from aspen.config.sections import DnsUrl
from aspen.config.sources import load_config
from aspen.discovery.lookups import FILE, Bootstrap, DnsDiscovery, Lookups, Remembered, read_nodes
from aspen.dns.client import DohDns, PlainDns
from aspen.dns.wire.message import TXT
from aspen.errors import ConfigError, NetworkError
from aspen.identity import Identity
from aspen.net.endpoint import ALPN_GOSSIP, ALPN_RAFT
from aspen.net.probe_key import probe_key
from aspen.pkarr.client import DnsSource

KEYS = [Identity.generate() for _ in range(2)]
ORIGIN = "cluster.test"
UNREACHABLE = NetworkError("dns_unreachable", "no answer")


def answer(*records: tuple[str, str]) -> bytes:
    """A message that answers with records of `_aspen._udp.cluster.test`."""
    message = dns.message.make_response(dns.message.make_query(f"_aspen._udp.{ORIGIN}.", "TXT"))
    for rrtype, data in records:
        message.answer.append(dns.rrset.from_text(f"_aspen._udp.{ORIGIN}.", 30, "IN", rrtype, data))
    return message.to_wire()


class Found(dict):
    """Who told of a node's address."""

    def learn(self, endpoint_id: bytes, address: tuple[str, int], source: str) -> bool:
        is_new = (endpoint_id, address) not in self
        self[endpoint_id, address] = source
        return is_new


# --- records ----------------------------------------------------------------------------------


def test_the_txt_records_of_the_service_tell_of_nodes_and_nonsense_is_passed_over():
    message = answer(
        ("TXT", f'"node=1" "id={KEYS[0].z32}" "addr=192.0.2.1:7300" "addr=[2001:db8::1]:7300" "shoe=44"'),
        ("TXT", f'"node=2" "id={KEYS[1].z32}" "addr=not-an-address"'),
        ("TXT", '"node=3" "id=nonsense" "addr=192.0.2.3:7300"'),
        ("TXT", '"addr=192.0.2.4:7300"'),
    )
    (node,) = read_nodes(message)
    assert node.endpoint_id == KEYS[0].endpoint_id
    assert node.addresses == (("192.0.2.1", 7300), ("2001:db8::1", 7300))


async def test_where_only_srv_records_are_the_hosts_are_asked_for_their_keys_and_the_root_is_none():
    records = answer(("SRV", "0 0 7300 one.example."), ("SRV", "0 0 7301 two.example."), ("SRV", "0 0 0 ."))
    server, probe = AsyncMock(host="ns.test"), AsyncMock(return_value=True)
    server.ask.side_effect = lambda name, rrtype: {16: answer(), 33: records}[rrtype]
    discovery = DnsDiscovery(server, [ORIGIN], list, Found().learn, probe)
    assert await discovery.look()
    probe.assert_awaited_once_with([("one.example", 7300), ("two.example", 7301)], ANY)
    server.ask.side_effect, probe.return_value = UNREACHABLE, False
    with pytest.raises(NetworkError):
        await discovery.look()


def test_addresses_of_members_outlive_a_restart_in_a_file_that_nothing_depends_on(tmp_path):
    one, two = (key.endpoint_id for key in KEYS)
    first, second, third = (((f"192.0.2.{n}", 7300),) for n in (1, 2, 3))
    assert Remembered(tmp_path).read() == {}
    Remembered(tmp_path).write([(one, first), (two, second)])
    again = Remembered(tmp_path)
    assert again.read() == {one: first, two: second}
    again.write([(one, third), (two, ())])  # what is not known now stays
    assert Remembered(tmp_path).read() == {one: third, two: second}
    again.write([(one, ())])
    assert Remembered(tmp_path).read() == {one: third}
    for nonsense in (b"{", b'{"key":[["192.0.2.1",7300]]}', b"[]", b"\xff"):
        (tmp_path / FILE).write_bytes(nonsense)
        assert Remembered(tmp_path).read() == {}
    Remembered(tmp_path / "absent").write([(one, first)])  # no folder: no error


# --- settings ---------------------------------------------------------------------------------


def test_the_settings_in_the_page_on_clusters_load_as_they_stand_and_all_have_an_effect(tmp_path):
    page = (Path(__file__).parents[2] / "docs" / "cluster.md").read_text("utf-8")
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
        ({"bootstrap_nodes": ["a"] * 65}, "iroh.bootstrap_nodes: at most 64 hosts, not 65"),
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
    dead, *others = (AsyncMock(**{"look.side_effect": effect}) for effect in effects)
    lookups = Lookups([dead, *others], lambda: True, found := Mock())
    lookups.start()
    await until(lambda: all(source.look.call_count > 1 for source in others))
    await lookups.stop()
    assert (dead.look.call_count, found.called) == (1, True)


async def test_while_nobody_is_missing_sources_are_left_alone(monkeypatch):
    monkeypatch.setattr("aspen.limits.LOOKUP_MIN_MS", 5)
    source, is_missing = AsyncMock(), Mock(return_value=False)
    lookups = Lookups([source], is_missing, Mock())
    lookups.start()
    await until(lambda: is_missing.call_count > 1)
    assert source.look.call_count == 1
    is_missing.return_value = True
    await until(lambda: source.look.call_count > 1)
    await lookups.stop()


async def test_no_name_that_resolves_is_an_error(no_such_host):
    with pytest.raises(NetworkError, match="no address for absent"):
        await Bootstrap([(no_such_host, 7300)], pytest.fail, set, b"", Found().learn).look()


async def test_a_node_tells_where_it_is_by_dns_and_its_key_to_whoever_asks(nodes, host_name):
    node = await nodes.found("node", dns_port=0, dns_server=DnsServerConfig())
    key, address = node.identity.endpoint_id, node.quic_address
    for client in (PlainDns([node.dns_address]), DohDns("http://{}:{}/dns-query".format(*node.http.address))):
        found = Found()
        discovery = DnsDiscovery(client, ["aspen.local"], list, found.learn, AsyncMock(return_value=False))
        async with asyncio.timeout(30):
            while not found:
                await discovery.look()
        assert found == {(key, address): "dns"}
        assert (await DnsSource("aspen.local", client).find_info(key)).addresses == (address,)  # by key alone
        await client.close()

    assert await probe_key(address, ALPN_RAFT) == key
    found, places = Found(), [(host_name, address[1])]
    bootstrap = Bootstrap(places, lambda at: probe_key(at, ALPN_GOSSIP), set, b"other", found.learn)
    assert [await bootstrap.look() for _ in range(2)] == [True, False]  # whether there is something new
    assert found == {(key, address): "bootstrap"}
    assert not node.view.status().refusals  # to ask for a key is no offence


async def test_nobody_answers_where_nobody_is(nowhere, monkeypatch):
    monkeypatch.setattr("aspen.net.probe_key.NET_DIAL_MS", 100)
    assert await probe_key(nowhere, ALPN_GOSSIP) is None


async def test_rfc8305_a_dns_server_is_asked_at_whichever_address_answers(two_addresses):
    class Server(asyncio.DatagramProtocol):
        def connection_made(self, transport: asyncio.DatagramTransport) -> None:  # type: ignore[override]
            self.transport = transport

        def datagram_received(self, data: bytes, address: tuple[str, int]) -> None:
            self.transport.sendto(dns.message.make_response(dns.message.from_wire(data)).to_wire(), address)

    loop = asyncio.get_running_loop()
    transport, _ = await loop.create_datagram_endpoint(Server, ("127.0.0.1", 0))
    port = transport.get_extra_info("sockname")[1]
    with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as silent:
        silent.bind(("::1", port))
        assert await PlainDns([(two_addresses, port)]).ask(b"\0", TXT)
    transport.close()
