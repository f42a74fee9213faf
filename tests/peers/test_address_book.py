"""The address book ranks a peer's addresses by the trust in their source, and its size is limited."""

import time

import aiohttp
import pytest

from aspen.api import AddLearnerRequest, ClusterNode, RaftControlClient
from aspen.base.limits import ADDRESSES_PER_PEER
from aspen.identity import Identity
from aspen.peers.discovery.core import gossip
from tests.support.discovery.whole_nodes import tracked_peers
from tests.support.net.peers import visitor
from tests.support.real_node import COOKIE, set_limit, url_of
from tests.support.waiting import eventually

pytestmark = pytest.mark.thorough

PEER, *OTHERS = (Identity.from_seed(bytes([number]) * 32) for number in range(6))


class Book:
    """A node and a test peer that gossips announcements to it. Addresses are ports on 127.0.0.1."""

    def __init__(self, node, gossiper) -> None:
        self.node = node
        self.gossiper = gossiper

    async def peers(self) -> dict[str, dict]:
        async with aiohttp.request("GET", f"{url_of(self.node)}/v1/peers") as response:
            return {peer["endpoint_id"]: peer for peer in (await response.json())["peers"]}

    async def ports(self, peer: Identity = PEER) -> list[str]:
        """Return each of the peer's ports, followed by the sources that reported it."""
        addresses = (await self.peers()).get(peer.z32, {"addresses": []})["addresses"]
        assert all(entry["source"] == entry["sources"][0] for entry in addresses)
        return [" ".join((entry["address"].partition(":")[2], *entry["sources"])) for entry in addresses]

    async def receive_announcement(self, *ports: int, peer: Identity = PEER) -> None:
        addresses = tuple(("127.0.0.1", port) for port in ports)
        topic = self.node.discovery.topics()[0]
        announcement = gossip.Announcement(
            topic, peer.endpoint_id, 0, addresses, None, time.time_ns() // 1_000, 0, bytes(32)
        )
        sealed = gossip.sign_announcement(announcement, peer.sign)
        messages = gossip.NeighbourReply(True), gossip.Gossip(gossip.message_id(sealed), sealed)
        core = self.node.discovery.gossip
        assert self.gossiper.channel.send(
            self.node.identity.endpoint_id, [*map(gossip.encode_message, messages)]
        )
        await eventually(lambda: announcement in (node.announcement for node in core.known.values()))

    async def add_member(self, port: int, peer: Identity = PEER) -> None:
        learner = ClusterNode(2, f"127.0.0.1:{port}", peer.z32)
        await RaftControlClient(self.node).add_learner(AddLearnerRequest(learner))


@pytest.fixture
def start(nodes, stack):
    async def start(*configured: tuple[Identity, int]) -> Book:
        peers = [f"{9 + n}@{peer.z32}@127.0.0.1:{port}" for n, (peer, port) in enumerate(configured)]
        await (await nodes.bootstrap("node")).shutdown()  # Otherwise it would bootstrap with the peers.
        node = await nodes.bootstrap("node", peers=peers)
        gossiper = visitor(node.identity.endpoint_id, node.quic_address, "aspen-gossip/1", cookie=COOKIE)
        return Book(node, await stack.enter_async_context(gossiper))

    return start


async def test_addresses_are_ranked_by_source_and_replaced_by_updates(start):
    book = await start((PEER, 1))
    await book.receive_announcement(2, 3)
    assert await book.ports() == ["1 manual", "3 gossip", "2 gossip"]
    await book.receive_announcement(1, 4)
    assert await book.ports() == ["1 manual gossip", "4 gossip"]
    await book.receive_announcement()
    assert await book.ports() == ["1 manual"]


async def test_removed_members_and_peers_without_addresses_are_forgotten(start):
    book = await start()
    await book.receive_announcement(1, 2)
    await book.add_member(1)
    assert await book.ports() == ["1 membership gossip", "2 gossip"]
    await book.receive_announcement(3, peer=OTHERS[0])
    await book.receive_announcement(peer=OTHERS[0])
    await RaftControlClient(book.node).remove(2)
    assert tracked_peers(book.node)[0] <= {book.gossiper.id, book.node.identity.endpoint_id}


async def test_gossip_flood_does_not_evict_configured_peers(start, monkeypatch):
    set_limit(monkeypatch, "ADDRESS_BOOK_PEERS", 5)  # This includes the node itself and the test peer.
    book = await start((PEER, 99))
    await book.receive_announcement(*range(1, ADDRESSES_PER_PEER + 1))
    assert await book.ports() == [
        "99 manual",
        *(f"{port} gossip" for port in range(ADDRESSES_PER_PEER, 1, -1)),
    ]
    for other in OTHERS:
        await book.receive_announcement(7, peer=other)
    assert [await book.ports(other) for other in OTHERS] == [[]] * 3 + [["7 gossip"]] * 2
    assert (await book.ports())[0] == "99 manual"


async def test_gossiped_peer_is_dropped_when_the_book_is_full_of_members(start, monkeypatch):
    set_limit(monkeypatch, "ADDRESS_BOOK_PEERS", 2)
    book = await start(*((other, 1) for other in OTHERS[:3]))
    await book.receive_announcement(2)
    assert await book.ports() == []
    # The test peer takes the other slot.
    assert [await book.ports(other) for other in OTHERS[:3]] == [[], [], ["1 manual"]]
