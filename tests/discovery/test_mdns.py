"""Multicast DNS on loopback: nodes of one cluster find each other, those of another are not seen."""

import asyncio
import os
from unittest.mock import Mock

from stations import until

from aspen.discovery.mdns import Mdns, cluster_tag


class Node:
    def __init__(self, port: int, *topics: bytes) -> None:
        self.id, self.address, self.told = os.urandom(31) + b"\0", ("127.0.0.1", port), set()
        book = Mock(add=lambda *entry: self.told.add(entry))
        self.mdns = Mdns(self.id, lambda: topics, book, lambda: self.address)
        self.mdns.start()

    async def finds(self, other) -> None:
        await until(lambda: (other.id, other.address, "mdns") in self.told)


async def test_nodes_find_those_who_use_a_cookie_that_they_know_and_no_others(monkeypatch):
    monkeypatch.setattr("aspen.discovery.mdns.MDNS_REFRESH_MS", 200)
    old, new, other = (os.urandom(32) for _ in range(3))
    plain, stranger = Node(17_001, old), Node(17_002, other)
    behind, ahead = Node(17_003, old, new), Node(17_004, new, old)
    try:
        for node in (plain, ahead):
            await asyncio.gather(node.finds(behind), behind.finds(node))
        behind.address = ("127.0.0.1", 17_009)  # a node that moves is found again
        await plain.finds(behind)
        assert stranger.id not in {endpoint_id for endpoint_id, _, _ in plain.told}
        assert not stranger.told
    finally:
        await asyncio.gather(*(node.mdns.stop() for node in (plain, behind, ahead, stranger)))


async def test_no_network_is_no_failure(monkeypatch):
    none = Mock(side_effect=OSError("no such device"))
    monkeypatch.setattr("aspen.discovery.mdns.AsyncZeroconf", none)
    node = Node(17_001, b"a" * 32)
    await until(lambda: none.called)
    await node.mdns.stop()


def test_the_tag_says_nothing_of_the_topic():
    topic = bytes(range(32))
    assert len(cluster_tag(topic)) == 16
    assert cluster_tag(topic) not in topic.hex()
    assert cluster_tag(topic) != cluster_tag(topic[::-1])
