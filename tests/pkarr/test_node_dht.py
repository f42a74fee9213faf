"""A node and the DHT: what it takes up from there, and which address it says that it can be reached at."""

import asyncio
import ipaddress
import sys
from pathlib import Path
from typing import Any

import pytest

sys.path.insert(0, str(Path(__file__).parent))

import small_dht

from aspen.config import ClusterBootstrapConfig, DnsServerConfig, IrohConfig
from aspen.errors import ConfigError
from aspen.identity import Identity
from aspen.limits import PKARR_CACHE_MIN_MS
from aspen.net.reachable import reachable_addresses
from aspen.node.pkarr import NodeDht, numeric
from aspen.pkarr.core.krpc import item_fields
from aspen.pkarr.core.packet import SignedPacket
from aspen.pkarr.core.records import build_message
from aspen.state.packets.table import PacketRecord

ALICE = Identity.from_seed(bytes(32))
SEEN_MS = 1_700_000_000_000


def packet(at_us: int) -> SignedPacket:
    return SignedPacket.sign(ALICE, build_message(ALICE.endpoint_id, ["@ A 192.0.2.1"]), at_us)


class World:
    """Clock, packets and relay of a node."""

    now_ms = SEEN_MS
    tombstone = False

    def __init__(self) -> None:
        self.taken = asyncio.Queue[SignedPacket]()

    def wall_ms(self) -> int:
        return self.now_ms

    def monotonic_ms(self) -> int:
        return self.now_ms

    def get(self, public_key: bytes) -> PacketRecord:
        return PacketRecord(public_key, 1, SEEN_MS, self.tombstone, b"", packet(1).payload)

    def admits(self, public_key: bytes) -> bool:
        return True

    async def take_found(self, found: SignedPacket) -> None:
        self.taken.put_nowait(found)


async def test_a_more_recent_packet_of_a_key_that_is_served_is_taken_up():
    """Though nothing else that is found there is stored."""
    world: Any = World()
    async with small_dht.running(small_dht.HOST) as (_, (node,)):
        node.item = item_fields(packet(2))
        bootstrap = ["{}:{}".format(*node.address)]
        dns = DnsServerConfig(enable_dht_fallback=True, dht_bootstrap_nodes=bootstrap)
        dht = NodeDht(ClusterBootstrapConfig(dns_server=dns), ALICE, world, world)
        dht.relay = world
        await dht.start(world)
        assert dht.dht is not None
        for served in (dht.elsewhere, dht.network):
            assert served is not None
            served.served(ALICE.endpoint_id)
            assert dht.dht.lookups == 0  # resolvers may still have it
        world.now_ms += PKARR_CACHE_MIN_MS
        assert dht.elsewhere is not None
        dht.elsewhere.served(ALICE.endpoint_id)
        assert await world.taken.get() == packet(2)
        assert dht.network is not None
        world.tombstone = True
        assert await dht.network.resolve(ALICE.endpoint_id, anew=True) == packet(2)
        assert world.taken.empty()
        await dht.close()


def test_a_bound_address_is_what_is_said():
    for bound in (("192.0.2.1", 7300), ("2001:db8::1", 7300), ("node.example", 7300)):
        assert reachable_addresses(bound) == (bound,)


def test_a_name_is_no_address_to_publish():
    assert numeric([("node.example", 7300), ("2001:db8::1", 7300)]) == [("2001:db8::1", 7300)]


@pytest.mark.parametrize("wildcard", ["0.0.0.0", "::"])
def test_for_a_wildcard_it_is_an_address_that_this_machine_sends_from(wildcard):
    for host, port in reachable_addresses((wildcard, 7300)):  # none, where there is no network
        assert port == 7300
        assert not ipaddress.ip_address(host).is_unspecified


@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        ({"iroh": IrohConfig(pkarr_relay_url="dns.iroh.link")}, "pkarr_relay_url"),
        ({"iroh": IrohConfig(pkarr_relay_urls=["https://a.example", "ftp://b.example"])}, "ftp://b.example"),
        ({"iroh": IrohConfig(enable_pkarr=True, pkarr_republish_delay_secs=0)}, "pkarr_republish_delay_secs"),
        ({"dns_server": DnsServerConfig(dht_bootstrap_nodes=["router"])}, "dht_bootstrap_nodes"),
    ],
)
def test_settings_that_can_not_work_are_named(settings, reason, tmp_path):
    config = ClusterBootstrapConfig(
        node_id=1,
        data_dir=tmp_path / "node",
        cookie="only-for-this-test",
        **settings,  # type: ignore[arg-type]
    )
    with pytest.raises(ConfigError, match=reason):
        config.validate()


def test_accepted_packets_go_to_the_dht_if_asked_for_or_if_the_node_itself_does():
    def publishes(asked: bool | None, **iroh: bool) -> bool:
        dns = DnsServerConfig(enable_dht_publish=asked)
        return ClusterBootstrapConfig(dns_server=dns, iroh=IrohConfig(**iroh)).publishes_to_dht

    assert not publishes(None)
    assert publishes(None, enable_pkarr=True)
    assert not publishes(None, enable_pkarr=True, enable_pkarr_dht=False)
    assert publishes(True)
    assert not publishes(False, enable_pkarr=True)
