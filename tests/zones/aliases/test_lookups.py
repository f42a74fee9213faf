"""An external ALIAS never publishes answers that are meant only for the resolver's own clients."""

import asyncio

import pytest

from tests.support.real_node import set_limit
from tests.zones.aliases.alias_lookups import TargetResolver

pytestmark = pytest.mark.both_loops

IPV4 = "192.0.2.33"
REAL = "2001:db9::c000:221"
"""A real address, whose operator has put the IPv4 address into it."""
SYNTHESIZED = {  # The examples of RFC 6052 §2.4, each with the matching address of ipv4only.arpa.
    "2001:db8:c000:221::": "2001:db8:c000:aa::",
    "2001:db8:1c0:2:21::": "2001:db8:1c0:0:aa::",
    "2001:db8:122:c000:2:2100::": "2001:db8:122:c000:0:aa00::",
    "2001:db8:122:3c0:0:221::": "2001:db8:122:3c0:0:ab::",
    "2001:db8:122:344:c0:2:2100:0": "2001:db8:122:344:c0:0:aa00:0",
    "2001:db8:122:344::192.0.2.33": "2001:db8:122:344::192.0.0.170",
}


@pytest.fixture(autouse=True)
def lasting_cache(monkeypatch):
    set_limit(monkeypatch, "ALIAS_DNS64_CACHE_MS", 600_000)


@pytest.mark.parametrize("addresses", ["0.0.0.0 ::", "0.0.0.0", f":: {IPV4}", "::ffff:0.0.0.0"])
async def test_an_unspecified_address_fails_both_types(addresses):
    by_type, error = await TargetResolver(addresses).look_up()
    assert by_type == []
    assert f"unspecified address {addresses.split()[0]}, so it may be blocking" in error


@pytest.mark.parametrize("address", ["64:ff9b::c000:221", "64:ff9b:1:abc::c000:221"])
async def test_well_known_prefixes_need_no_discovery(address):
    resolver = TargetResolver(f"{IPV4} {address}")
    assert await resolver.look_up() == ([IPV4, ""], "")
    assert resolver.discoveries == 0


@pytest.mark.parametrize("address", SYNTHESIZED)
async def test_a_network_specific_prefix_is_discovered_once(address):
    resolver = TargetResolver(f"{IPV4} {address} {REAL}", SYNTHESIZED[address])
    assert await asyncio.gather(resolver.look_up(), resolver.look_up()) == [([IPV4, REAL], "")] * 2
    assert resolver.discoveries == 1


async def test_a_real_address_may_embed_the_ipv4_address():
    assert await TargetResolver(f"{IPV4} {REAL}").look_up() == ([IPV4, REAL], "")


async def test_a_failed_discovery_matters_only_for_addresses_that_look_synthesized():
    assert await TargetResolver(f"192.0.2.1 {REAL}", None).look_up() == (["192.0.2.1", REAL], "")
    by_type, error = await TargetResolver(f"{IPV4} {REAL}", None).look_up()
    assert by_type == [IPV4]
    assert error.endswith("looking up ipv4only.arpa failed: the server returned SERVFAIL")


async def test_prefixes_outlast_a_failed_refresh(monkeypatch):
    set_limit(monkeypatch, "ALIAS_DNS64_CACHE_MS", 0)
    resolver = TargetResolver(f"{IPV4} 2001:db8::192.0.2.99", "2001:db8::192.0.0.170")
    await resolver.look_up()
    resolver.fails_discovery = True
    assert await resolver.look_up() == ([IPV4, ""], "")
    assert resolver.discoveries == 2
