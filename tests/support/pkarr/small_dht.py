"""A DHT of minimal fake nodes on loopback."""

import asyncio
import math
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Any
from unittest.mock import AsyncMock

from aspen.config.sections import DHT_PUBLISH_PER_S
from aspen.identity import Identity
from aspen.node.pkarr import ip_addresses_only
from aspen.peers.discovery.sources import dht_host as dht_host
from aspen.peers.local_addresses import reachable_addresses
from aspen.pkarr.core.krpc import decode, encode, get_query
from aspen.pkarr.dht import DhtClient
from aspen.pkarr.dht_publisher import DhtPublisher
from aspen.pkarr.dht_republish import _SAVED_ROUND, DhtRepublish, Round
from aspen.pkarr.dht_socket import DhtSocket
from aspen.state.settings import LmdbSettings

HOST = "127.0.0.1"


class Node(asyncio.DatagramProtocol):
    """Returns the other nodes as contacts, accepts every item, and reports the client's address as
    9.8.7.6."""

    def __init__(self, number: int) -> None:
        self.id = bytes((number,)) * 20
        self.others: list[Node] = []
        self.puts: list[int] = []  # the sequence numbers of stored items
        self.keys: list[bytes] = []  # the public keys of stored items
        self.refuses = False
        self.is_unreachable = False
        self.ignores_lookups_after = math.inf  # a number of stored items
        self.put_error: int | None = None  # if set, the error code returned for every `put`
        self.item: dict[bytes, Any] = {}  # the item returned for every `get`
        self.other_messages: list[bytes] = []

    def connection_made(self, transport: Any) -> None:
        self.transport = transport
        self.address = host, port = transport.get_extra_info("sockname")
        self.contact = self.id + socket.inet_aton(host) + port.to_bytes(2, "big")

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        if self.is_unreachable:
            return
        query: Any = decode(data)
        if query[b"y"] != b"q":
            self.other_messages.append(data)
            return
        if query[b"q"] != b"put" and len(self.keys) >= self.ignores_lookups_after:
            return
        self.asked_by = addr
        if query[b"q"] == b"put" and self.put_error is not None:
            self.transport.sendto(encode({b"t": query[b"t"], b"y": b"e", b"e": [self.put_error, b""]}), addr)
            return
        if query[b"q"] == b"put":
            self.puts.append(query[b"a"][b"seq"])
            self.keys.append(query[b"a"][b"k"])
        nodes = b"".join(other.contact for other in self.others)
        fields = {b"id": self.id, b"token": b"token", b"nodes": nodes, **self.item}
        answer = {b"t": query[b"t"], b"y": b"r", b"r": fields, b"ip": bytes((9, 8, 7, 6, 0, 1))}
        error = {b"t": query[b"t"], b"y": b"e", b"e": [202, b"Server Error"]}
        self.transport.sendto(encode(error if self.refuses else answer), addr)


def signed_item(owner: Identity, value: Any, sequence: int) -> dict[bytes, Any]:
    """Build a validly signed item with an arbitrary value."""
    signature = owner.sign(b"3:seqi%de1:v%b" % (sequence, encode(value)))
    return {b"k": owner.endpoint_id, b"seq": sequence, b"sig": signature, b"v": value}


@asynccontextmanager
async def running(*hosts: str) -> AsyncIterator[tuple[DhtClient, list[Node]]]:
    """Yield a client that has joined, and one node per host. The nodes know each other."""
    loop = asyncio.get_running_loop()
    nodes: list[Node] = []
    for number, host in enumerate(hosts):
        _, node = await loop.create_datagram_endpoint(lambda n=number: Node(n), local_addr=(host, 0))
        nodes.append(node)
    for at, node in enumerate(nodes):  # a response has room for twenty contacts
        node.others = (nodes[at + 1 :] + nodes[:at])[:20]
    client = DhtClient([nodes[0].address], host=HOST)
    await client.start()
    await client.connection.join()
    yield client, nodes
    await client.close()
    for node in nodes:
        node.transport.close()


async def query_node(dht_socket: DhtSocket, node: Node) -> Any:
    """Send a `get` query to a single node, and return its reply."""
    return await dht_socket.send(node.address, partial(get_query, dht_socket.own_id, bytes(20)))


@asynccontextmanager
async def publishing(client: DhtClient) -> AsyncIterator[DhtPublisher]:
    """Yield a started publisher with the default rate."""
    publisher = started_publisher(client, DHT_PUBLISH_PER_S)
    try:
        yield publisher
    finally:
        await publisher.close()


def started_publisher(client: DhtClient, per_s: int) -> DhtPublisher:
    publisher = DhtPublisher(client, per_s, AsyncMock())
    publisher.start()
    return publisher


class RoundsOf:
    """The republishing rounds of a `State`."""

    def __init__(self, state) -> None:
        self._state = state
        self._settings = LmdbSettings(state.store)

    def new_task(self, publisher: DhtPublisher) -> DhtRepublish:
        return DhtRepublish(publisher, self._state.packets, self._settings, self._state)

    async def save_old(self, began_ms: int, after: bytes | None) -> None:
        """Store a round as the releases up to 0.4.0 do."""
        await self._state.propose(_SAVED_ROUND.put(Round(began_ms, after)))


def advertised_and_published(host: str) -> tuple[list[str], list[str]]:
    """Return the hosts that a node bound to `host` advertises to members, and those that it publishes."""
    advertised = reachable_addresses((host, 7300))
    assert {port for _, port in advertised} == {7300}
    return [host for host, _ in advertised], [host for host, _ in ip_addresses_only(advertised)]
