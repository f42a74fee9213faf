"""A node and pkarr: its settings, what it takes up from the DHT, and which address it publishes."""

import asyncio
import ipaddress

import pytest
import small_dht
from signed_packets import ALICE, KEY, NOW_US, PAYLOAD, packet

from aspen.config import ClusterBootstrapConfig, DnsServerConfig, IrohConfig
from aspen.config.sections import PkarrConfig
from aspen.config.sources import load_config
from aspen.errors import ConfigError
from aspen.limits import PKARR_CACHE_MIN_MS
from aspen.net.reachable import reachable_addresses
from aspen.node.pkarr import NodeDht, _publish_rules, numeric, packet_life
from aspen.pkarr.core.krpc import item_fields
from aspen.ratelimit import Rate
from aspen.state.packets.table import PacketLife, PacketRecord


class World:
    """Clock, packets and relay of a node."""

    def __init__(self) -> None:
        self.now_ms, self.tombstone, self.taken = NOW_US // 1_000, False, asyncio.Queue()
        self.wall_ms = self.monotonic_ms = lambda: self.now_ms
        self.admits, self.take_found = lambda key: True, self.taken.put

    def get(self, public_key: bytes) -> PacketRecord:
        return PacketRecord(public_key, NOW_US, NOW_US // 1_000, self.tombstone, b"", PAYLOAD)


async def test_a_more_recent_packet_of_a_key_that_is_served_is_taken_up():
    """Though nothing else that is found there is stored."""
    world, newer = World(), packet(later_us=1)
    async with small_dht.running(small_dht.HOST) as (_, (node,)):
        node.item = item_fields(newer)
        bootstrap = ["{}:{}".format(*node.address)]
        dns = DnsServerConfig(enable_dht_fallback=True, dht_bootstrap_nodes=bootstrap)
        dht = NodeDht(ClusterBootstrapConfig(dns_server=dns), ALICE, world, world)
        dht.relay = world
        await dht.start(world)
        for served in (dht.elsewhere, dht.network):
            served.served(KEY)
            assert dht.dht.lookups == 0  # resolvers may still have it
        world.now_ms += PKARR_CACHE_MIN_MS
        dht.elsewhere.served(KEY)
        assert await asyncio.wait_for(world.taken.get(), 30) == newer
        world.tombstone = True
        assert (await dht.network.resolve(KEY, anew=True), world.taken.empty()) == (newer, True)
        await dht.close()


def test_a_bound_address_is_said_and_for_a_wildcard_one_that_this_machine_sends_from():
    bound = [("node.example", 7300), ("192.0.2.1", 7300), ("2001:db8::1", 7300)]
    assert [reachable_addresses(each) for each in bound] == [(each,) for each in bound]
    assert numeric(bound) == bound[1:]  # a name is no address to publish
    for wildcard in ("0.0.0.0", "::"):
        for host, port in reachable_addresses((wildcard, 7300)):  # none, where there is no network
            assert (ipaddress.ip_address(host).is_unspecified, port) == (False, 7300)


def test_settings_come_from_toml_and_environment_and_reach_the_relay(tmp_path):
    file = tmp_path / "aspen.toml"
    section = f'retention_secs = 60\nstrict_ttl = true\nputs_per_address = 3\ndenied_keys = ["{ALICE.z32}"]'
    file.write_text(f'trusted_proxies = ["10.0.0.0/8"]\n[pkarr]\n{section}')
    environment = {"ASPEN_PKARR_PUTS_PER_ADDRESS_BURST": "7", "ASPEN_PKARR_GETS_PER_ADDRESS": "0.5"}
    config = load_config(config_file=file, environment=environment, flags={}).config
    assert packet_life(config.pkarr) == PacketLife(60_000, True)
    rules = _publish_rules(config)
    assert (rules.put_per_address, rules.get_per_address) == (Rate(3.0, 7), Rate(0.5, 500))
    assert (rules.denied, [*map(str, rules.trusted_proxies)]) == ({KEY}, ["10.0.0.0/8"])


def test_settings_that_can_not_work_are_named(tmp_path):
    config = ClusterBootstrapConfig(node_id=1, cookie="a-cookie-of-this-test", data_dir=tmp_path / "n")
    config.validate()
    for name, value, named in (
        ("pkarr", PkarrConfig(denied_keys=["nobody"]), "pkarr.denied_keys: 'nobody'"),
        ("pkarr", PkarrConfig(allowed_keys=[ALICE.z32.upper()]), "pkarr.allowed_keys"),
        ("pkarr", PkarrConfig(retention_secs=0), "pkarr.retention_secs"),
        ("pkarr", PkarrConfig(puts_per_key=-1), "pkarr.puts_per_key"),
        ("trusted_proxies", ["10.0.0.1/8"], "trusted_proxies"),
        ("iroh", IrohConfig(pkarr_relay_url="dns.iroh.link"), "pkarr_relay_url"),
        ("iroh", IrohConfig(pkarr_relay_urls=["https://a.example", "ftp://b.example"]), "ftp://b.example"),
        ("iroh", IrohConfig(enable_pkarr=True, pkarr_republish_delay_secs=0), "pkarr_republish_delay_secs"),
        ("dns_server", DnsServerConfig(dht_bootstrap_nodes=["router"]), "dht_bootstrap_nodes"),
    ):
        with pytest.raises(ConfigError, match=named):
            config.replace(**{name: value}).validate()


def test_accepted_packets_go_to_the_dht_if_asked_for_or_if_the_node_itself_does():
    def publishes(asked: bool | None, **iroh: bool) -> bool:
        dns = DnsServerConfig(enable_dht_publish=asked)
        return ClusterBootstrapConfig(dns_server=dns, iroh=IrohConfig(**iroh)).publishes_to_dht

    assert not publishes(None)
    assert publishes(None, enable_pkarr=True)
    assert not publishes(None, enable_pkarr=True, enable_pkarr_dht=False)
    assert publishes(True)
    assert not publishes(False, enable_pkarr=True)
