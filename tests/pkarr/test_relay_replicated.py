"""Tests the pkarr relay of real nodes: iroh compatibility, deletion, expiry and watches across failures."""

import json
import threading
import time
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException
from itertools import cycle

import dns.flags
import pytest
from dns.rcode import NOERROR, NXDOMAIN

from aspen.identity import Identity
from aspen.pkarr.core.packet import SignedPacket
from aspen.pkarr.core.records import EndpointInfo, build_message
from tests.support.e2e.clients import HOST, Published, now_us, sign, texts
from tests.support.e2e.cluster import Cluster, NodeProcess, running
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow


def published(owner: Identity, *records: str) -> Published:
    """Build and sign a packet without dnspython, which would shuffle the records of an RRset."""
    message = build_message(owner.endpoint_id, records)
    return Published(owner, SignedPacket.sign(owner, message, now_us()).payload, ())


def is_absent(node: NodeProcess, packet: Published) -> bool:
    """Return True if neither the pkarr relay nor DNS serves the packet."""
    return node.request("GET", packet.path).status == 404 and node.dig(packet.name()).rcode() == NXDOMAIN


def test_every_shape_of_packet_resolves_under_every_origin(tmp_path):
    """These are the cases in iroh-dns-server's own tests."""
    sets = [("", "TXT", '"hi0"'), ("_hello.", "TXT", '"hi1"'), ("_hello.world.", "TXT", '"hi2"')]
    sets += [("_multiple.", "TXT", '"hi4"', '"hi3"'), ("", "A", "127.0.0.1"), ("foo.bar.baz.", "AAAA", "::1")]
    records = [f"{name[:-1] or '@'} {rtype} {each}" for name, rtype, *data in sets for each in data]
    packet = published(Identity.generate(), *records)
    with running(tmp_path, 1, settings={"ASPEN_DNS_SERVER_ORIGINS": ".,dns.example"}) as (node,):
        assert node.put(packet).status == 204
        for base in (f"{packet.z32}.", f"{packet.z32}.dns.example."):
            for name, rtype, *data in sets:
                reply = node.dig(name + base, rtype)
                assert reply.flags & dns.flags.AA
                (rrset,) = reply.answer
                assert (str(rrset.name), [*map(str, rrset)]) == (name + base, data)  # in the signed order
            assert node.dig(f"bar.baz.{base}", "AAAA").rcode() == NOERROR  # an empty non-terminal
            assert node.dig(f"nothing.{base}", "AAAA").rcode() == NXDOMAIN


def test_unpublished_or_deleted_packet_cannot_be_replayed(cluster):
    (one, two, three) = cluster
    identity = Identity.generate()
    first = sign("first", identity=identity)
    assert (one.put(first).status, two.put(published(identity)).status) == (204, 204)
    for node in cluster:
        wait_until(lambda node=node: is_absent(node, first), f"{node} has it unpublished")
        answer = node.put(first)
        assert (answer.status, answer.json["error"]) == (409, "older")
    second = sign("second", identity=identity)
    assert three.put(second).status == 204
    cluster.wait_each(lambda node: node.resolves(second), "serves the new packet")
    assert two.request("DELETE", f"/v1/packets/{second.z32}").status == 204
    for node in cluster:
        wait_until(lambda node=node: is_absent(node, second), f"{node} has it deleted")
        assert node.put(second).status == 409
    assert one.put(sign("third", identity=identity)).status == 204
    cluster.wait_same_state()


class Watcher(threading.Thread):
    """Reads an event stream. If it breaks, resumes at the next node from the last event ID."""

    def __init__(self, nodes: list[NodeProcess], path: str) -> None:
        super().__init__(daemon=True)
        self.nodes = nodes
        self.path = path
        self.stopping = False
        self.ids = []
        self.events = []
        self.statuses = []
        self.start()

    def run(self) -> None:
        nodes = cycle(self.nodes)
        while not self.stopping:
            connection = HTTPConnection(HOST, next(nodes).http_port, timeout=2)
            last = {"Last-Event-ID": self.ids[-1]} if self.ids else {}
            with closing(connection), suppress(OSError, HTTPException):
                connection.request("GET", self.path, headers=last)
                with connection.getresponse() as response:
                    self._read(response)
            time.sleep(0.05)

    def _read(self, response) -> None:
        self.statuses.append(response.status)
        fields = {}
        while (line := response.readline()) and not self.stopping:
            name, _, fields[name] = line.decode().rstrip("\n").partition(": ")
            if not name and "data" in fields:
                self.ids.append(int(fields["id"]))
                if fields["event"] != "progress":
                    self.events.append(json.loads(fields["data"]) | {"kind": fields["event"]})
            fields = fields if name else {}

    def timestamps(self, kind: str, key: str) -> list[int | None]:
        """Return the timestamps of the received events of this kind for the key."""
        return [one.get("timestamp_us") for one in self.events if one["kind"] == kind and key in one["keys"]]

    def stop(self) -> None:
        self.stopping = True
        self.join(30)
        assert (set(self.statuses), self.ids) == ({200}, sorted(self.ids))
        indexes = [each["index"] for each in self.events]
        assert indexes == sorted(set(indexes))  # in order and without duplicates


def test_packets_and_tombstones_expire(tmp_path):
    settings = {"ASPEN_PKARR_RETENTION_SECS": "3", "ASPEN_PKARR_TOMBSTONE_SECS": "4"}
    with running(tmp_path, 1, settings=settings) as (node,):
        watcher = Watcher([node], "/v1/packets/watch/all?from=0")
        renewed = sign("kept")
        abandoned = sign("left")
        deleted = sign("deleted")
        assert [node.put(packet).status for packet in (renewed, abandoned, deleted)] == [204] * 3
        assert node.request("DELETE", f"/v1/packets/{deleted.z32}").status == 204

        def removed(packet: Published) -> bool:
            assert node.put(renewed).status == 204  # keep republishing the same packet
            return node.request("GET", f"/v1/packets/{packet.z32}").status == 404

        wait_until(
            lambda: removed(abandoned) and watcher.timestamps("expired", abandoned.z32),
            "the packet expires",
            30,
        )
        assert (node.resolves(renewed), is_absent(node, abandoned)) == (True, True)
        wait_until(lambda: removed(deleted), "the tombstone expires", 30)
        assert watcher.timestamps("expired", renewed.z32) == watcher.timestamps("expired", deleted.z32) == []
        # An expired packet is accepted again.
        assert (node.put(abandoned).status, node.resolves(abandoned)) == (204, True)
        watcher.stop()


def test_watch_is_exactly_once_across_node_kills(cluster):
    mine = Identity.generate()
    other = Identity.generate()
    start = cluster.wait_caught_up() + 1
    nodes = [cluster.leader(), *cluster.followers()]
    one = Watcher(nodes, f"/v1/packets/watch?key={mine.z32}&from={start}")
    every = Watcher(nodes[::-1], f"/v1/packets/watch/all?from={start}")
    wait_until(lambda: one.ids and every.ids, "both watchers are connected", 30)
    statuses: dict[int, int | None] = {}
    for number in range(45):
        packet = sign(str(number), identity=mine)
        timestamp_us = int.from_bytes(packet.payload[64:72], "big")
        statuses[timestamp_us] = None
        with suppress(OSError, HTTPException):  # the outcome is unknown
            statuses[timestamp_us] = nodes[number % 3].put(packet).status
            nodes[0].put(sign("noise", identity=other))
        if number in (5, 20):
            nodes[number == 20].kill()
            cluster.leader()  # wait until the survivors have a leader
            cluster.restore()
    acknowledged = [timestamp_us for timestamp_us, status in statuses.items() if status == 204]
    assert len(acknowledged) > 20
    for watcher in (one, every):
        wait_until(
            lambda w=watcher: acknowledged[-1] in w.timestamps("stored", mine.z32),
            "the watcher received the last write",
            30,
        )
        watcher.stop()
    timestamps = one.timestamps("stored", mine.z32)
    assert set(acknowledged) <= set(timestamps) <= statuses.keys()  # no event is lost or invented
    assert (every.timestamps("stored", mine.z32), len(one.events)) == (timestamps, len(timestamps))
    assert len(one.statuses) > 1
    assert texts(cluster.node(1).dig(packet.name()))


@pytest.mark.nightly
def test_peers_are_discovered_once_the_pkarr_relay_is_back(single, tmp_path):
    (relay,) = single
    iroh = {"ENABLE_PKARR": "true", "ENABLE_PKARR_DHT": "false", "PKARR_REPUBLISH_DELAY_SECS": "1"}
    iroh["PKARR_RELAY_URL"] = f"{relay.addr}/pkarr"
    strangers = Cluster(tmp_path, 2, workers=0, settings={f"ASPEN_IROH_{name}": iroh[name] for name in iroh})
    for node in strangers:
        node.peers = [peer.rpartition("@")[0] for peer in node.peers]
    relay.kill()
    try:
        strangers.node(1).start()
        wait_until(
            lambda: "pkarr_publish_failed" in strangers.node(1).log(),
            "publishing to the pkarr relay fails",
            30,
        )
        single.restore()
        assert strangers.node(1).alive
        strangers.restore()
        for node in strangers:
            key = node.identity.z32
            wait_until(
                lambda key=key: relay.request("GET", f"/{key}").status == 200, "the packet is published", 30
            )
            packet = SignedPacket.parse(node.identity.endpoint_id, relay.request("GET", f"/{key}").body)
            assert EndpointInfo.of_packet(packet) == EndpointInfo(((node.host, node.quic_port),))
            assert texts(relay.dig(f"_iroh.{key}.aspen.local")) == [f'"addr={node.host}:{node.quic_port}"']
    finally:
        strangers.end()
