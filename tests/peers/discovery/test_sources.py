"""A new node uses the same sources as a member, and offered addresses stay out of public records."""

from dataclasses import replace

import pytest

from aspen.base import limits
from aspen.config import IrohConfig
from aspen.config.joined import read_joined
from aspen.identity import Identity, format_address
from aspen.peers.discovery.core.gossip import Peer
from aspen.peers.discovery.core.join import Ticket, parse_ticket
from tests.support.e2e.ports import free_port
from tests.support.real_node import COOKIE, HOST
from tests.support.waiting import eventually

pytestmark = pytest.mark.thorough


def dns_discovery(member) -> dict:
    url = f"dns://{format_address(member.dns_address)}"
    return {"enable_dns_discovery": True, "dns_discovery_url": url, "dns_discovery_origin": "aspen.local"}


async def test_ticket_without_a_usable_address_is_completed_by_each_source(nodes, no_such_host):
    http_addr = f"{HOST}:{free_port()}"
    pkarr = {"enable_pkarr": True, "enable_pkarr_dht": False, "pkarr_relay_url": f"http://{http_addr}"}
    member = await nodes.bootstrap("member", dns={}, http_addr=http_addr, iroh=IrohConfig(**pkarr))
    key = member.identity
    address = format_address(member.quic_address)
    ticket = replace(
        parse_ticket(member.discovery.ticket()), nodes=(Peer(key.endpoint_id, ((no_such_host, 7300),)),)
    )
    signed = ticket.sign(key.endpoint_id, key.sign, int(member.now_s()), bytes(16)).encode()
    sources = {
        "bootstrap": {"bootstrap_nodes": [address]},
        "mdns": {"enable_mdns": True},
        "dns": dns_discovery(member),
        "pkarr": pkarr,
    }
    for name, settings in sources.items():
        iroh = IrohConfig(**{"enable_mdns": False} | settings)
        await (await nodes.start(name, ticket=signed, learner=True, iroh=iroh)).shutdown()
        assert f"1@{key.z32}@{address}" in read_joined(nodes.base / name).peers


async def test_auto_cluster_uses_dns_discovery(nodes):
    member = await nodes.bootstrap("member", dns={})
    iroh = IrohConfig(enable_mdns=False, **dns_discovery(member))
    assert (await nodes.start("new", cookie=COOKIE, auto_cluster=3, iroh=iroh)).node_id == 2


async def test_other_interfaces_are_offered_but_not_published(nodes, nowhere, monkeypatch):
    def interfaces(bound):
        return bound, ("127.0.0.9", bound[1]), nowhere  # All nodes share the last, like Docker's bridge.

    monkeypatch.setattr("aspen.node.peer_addresses.usable_addresses", interfaces)
    monkeypatch.setattr("aspen.node.peering.usable_addresses", interfaces)
    member = await nodes.bootstrap("member")
    ticket = member.discovery.ticket()
    assert parse_ticket(ticket).nodes[0].addresses == interfaces(member.quic_address)
    new = await nodes.start("new", cookie=COOKIE, learner=True, ticket=ticket)
    await eventually(lambda: member.discovery.gossip.known and new.discovery.gossip.known)
    for node, peer in ((member, new), (new, member)):
        key = peer.identity.endpoint_id
        assert tuple(node.address_book.addresses(key)) == interfaces(peer.quic_address)[:2]
        assert node.discovery.addresses_of(key) == peer.discovery.addresses_of(key) == (peer.quic_address,)
        node.discovery.gossip.known.clear()
        assert node.discovery.addresses_of(key) == (peer.quic_address,)


@pytest.mark.parametrize(("node_count", "kept"), [(3, 16), (16, 6)])
def test_ticket_keeps_as_many_addresses_as_fit(node_count, kept):
    addresses = tuple(
        (f"2001:db8:1111:2222:3333:4444:5555:{1000 + n}", 7300) for n in range(limits.ADDRESSES_PER_PEER)
    )
    ticket = Ticket(bytes(32), bytes(16), tuple(Peer(bytes([n]) * 32, addresses) for n in range(node_count)))
    issuer = Identity.generate()
    signed = ticket.trimmed().sign(issuer.endpoint_id, issuer.sign, 0, bytes(16))
    assert {node.addresses for node in parse_ticket(signed.encode()).ticket.nodes} == {addresses[:kept]}
