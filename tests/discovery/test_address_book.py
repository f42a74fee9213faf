"""Where a node thinks that its peers are: the best guess first, and no more of it than fits."""

import time

import aiohttp
import pytest

from aspen.api import AddLearnerRequest, ClusterNode, RaftControlClient
from aspen.discovery.core import gossip
from aspen.identity import Identity
from aspen.limits import ADDRESSES_PER_PEER
from tests.support.discovery.whole_nodes import remembers
from tests.support.net.peers import until, visitor
from tests.support.state.real_node import COOKIE, set_limit, url_of

PEER, *OTHERS = (Identity.from_seed(bytes([number]) * 32) for number in range(6))


class Book:
    """A node, and a visitor who passes announcements on to it. Addresses are ports of 127.0.0.1."""

    def __init__(self, node, friend) -> None:
        self.node, self.friend = node, friend

    async def peers(self) -> dict[str, dict]:
        async with aiohttp.request("GET", f"{url_of(self.node)}/v1/peers") as answer:
            return {peer["endpoint_id"]: peer for peer in (await answer.json())["peers"]}

    async def known(self, of: Identity = PEER) -> list[str]:
        """Each port with its sources."""
        addresses = (await self.peers()).get(of.z32, {"addresses": []})["addresses"]
        assert all(each["source"] == each["sources"][0] for each in addresses)
        return [" ".join((each["address"].partition(":")[2], *each["sources"])) for each in addresses]

    async def hears(self, *ports: int, of: Identity = PEER) -> None:
        addresses, topic = tuple(("127.0.0.1", port) for port in ports), self.node.discovery.topics()[0]
        said = gossip.Announcement(
            topic, of.endpoint_id, 0, addresses, None, time.time_ns() // 1_000, 0, bytes(32)
        )
        sealed = gossip.seal(said, of.sign)
        messages = gossip.NeighbourReply(True), gossip.Gossip(gossip.message_id(sealed), sealed)
        heard = self.node.discovery.gossip.known
        assert self.friend.channel.send(
            self.node.identity.endpoint_id, [*map(gossip.encode_message, messages)]
        )
        await until(lambda: of.endpoint_id in heard and heard[of.endpoint_id].announcement == said)

    async def adds_member(self, port: int, of: Identity = PEER) -> None:
        learner = ClusterNode(2, f"127.0.0.1:{port}", of.z32)
        await RaftControlClient(self.node).add_learner(AddLearnerRequest(learner))


@pytest.fixture
def start(nodes, stack):
    async def start(*configured: tuple[Identity, int]) -> Book:
        peers = [f"{9 + n}@{peer.z32}@127.0.0.1:{port}" for n, (peer, port) in enumerate(configured)]
        await (await nodes.found("node")).shutdown()  # otherwise it would found a cluster with them
        node = await nodes.found("node", peers=peers)
        friend = visitor(node.identity.endpoint_id, node.quic_address, "aspen-gossip/1", cookie=COOKIE)
        return Book(node, await stack.enter_async_context(friend))

    return start


async def test_trusted_sources_come_first_and_a_source_says_only_what_it_said_last(start):
    book = await start((PEER, 1))
    await book.hears(2, 3)
    assert await book.known() == ["1 manual", "3 gossip", "2 gossip"]
    await book.hears(1, 4)
    assert await book.known() == ["1 manual gossip", "4 gossip"]
    await book.hears()
    assert await book.known() == ["1 manual"]


async def test_a_member_s_addresses_go_with_it_and_those_of_a_node_that_announces_none(start):
    book = await start()
    await book.hears(1, 2)
    await book.adds_member(1)
    assert await book.known() == ["1 membership gossip", "2 gossip"]
    await book.hears(3, of=OTHERS[0])
    await book.hears(of=OTHERS[0])
    await RaftControlClient(book.node).remove(2)
    assert remembers(book.node)[0] <= {book.friend.id, book.node.identity.endpoint_id}


async def test_addresses_and_peers_are_bounded_and_a_flood_of_rumours_pushes_out_no_member(
    start, monkeypatch
):
    set_limit(monkeypatch, "ADDRESS_BOOK_PEERS", 5)  # with the node itself and the visitor
    book = await start((PEER, 99))
    await book.hears(*range(1, ADDRESSES_PER_PEER + 1))
    assert await book.known() == [
        "99 manual",
        *(f"{port} gossip" for port in range(ADDRESSES_PER_PEER, 1, -1)),
    ]
    for other in OTHERS:
        await book.hears(7, of=other)
    assert [await book.known(other) for other in OTHERS] == [[]] * 3 + [["7 gossip"]] * 2
    assert (await book.known())[0] == "99 manual"


async def test_a_rumour_finds_no_room_among_members_only(start, monkeypatch):
    set_limit(monkeypatch, "ADDRESS_BOOK_PEERS", 2)
    book = await start(*((other, 1) for other in OTHERS[:3]))
    await book.hears(2)
    assert await book.known() == []
    assert [await book.known(other) for other in OTHERS[:3]] == [[], [], ["1 manual"]]  # and the visitor
