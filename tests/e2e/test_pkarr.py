"""The relay of real nodes: what iroh's server promises, unpublishing, expiring, watching through kills."""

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
from tests.support.e2e.processes import wait_until


def published(owner: Identity, *records: str) -> Published:
    """Not by dnspython, which shuffles the records of a set."""
    message = build_message(owner.endpoint_id, records)
    return Published(owner, SignedPacket.sign(owner, message, now_us()).payload, ())


def gone(node: NodeProcess, packet: Published) -> bool:
    """From the relay and from DNS."""
    return node.request("GET", packet.path).status == 404 and node.dig(packet.name()).rcode() == NXDOMAIN


def test_every_shape_of_packet_resolves_under_every_origin(tmp_path):
    """What iroh-dns-server's own tests check."""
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
                assert (str(rrset.name), [*map(str, rrset)]) == (name + base, data)  # as they were signed
            assert node.dig(f"bar.baz.{base}", "AAAA").rcode() == NOERROR  # it exists, empty
            assert node.dig(f"nothing.{base}", "AAAA").rcode() == NXDOMAIN


def test_what_was_unpublished_or_deleted_is_gone_everywhere_and_does_not_return(cluster):
    (one, two, three), identity = cluster, Identity.generate()
    first = sign("first", identity=identity)
    assert (one.put(first).status, two.put(published(identity)).status) == (204, 204)
    for node in cluster:
        wait_until(lambda node=node: gone(node, first), f"{node} has it unpublished")
        answer = node.put(first)
        assert (answer.status, answer.json["error"]) == (409, "older")
    second = sign("second", identity=identity)
    assert three.put(second).status == 204
    cluster.wait_each(lambda node: node.resolves(second), "has the new one")
    assert two.request("DELETE", f"/v1/packets/{second.z32}").status == 204
    for node in cluster:
        wait_until(lambda node=node: gone(node, second), f"{node} has it deleted")
        assert node.put(second).status == 409
    assert one.put(sign("third", identity=identity)).status == 204
    cluster.wait_same_state()


class Watcher(threading.Thread):
    """Follows a stream of events: whenever it breaks, it goes on at the next node with the last id it saw."""

    def __init__(self, nodes: list[NodeProcess], path: str) -> None:
        super().__init__(daemon=True)
        self.nodes, self.path, self.stopping = nodes, path, False
        self.ids, self.events, self.statuses = [], [], []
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

    def heard(self, kind: str, key: str) -> list[int | None]:
        """Timestamps."""
        return [one.get("timestamp_us") for one in self.events if one["kind"] == kind and key in one["keys"]]

    def stop(self) -> None:
        self.stopping = True
        self.join(30)
        assert (set(self.statuses), self.ids) == ({200}, sorted(self.ids))
        told = [each["index"] for each in self.events]
        assert told == sorted(set(told))  # none twice, in order


@pytest.mark.long
def test_packets_expire_after_they_were_last_seen_and_tombstones_after_that(tmp_path):
    settings = {"ASPEN_PKARR_RETENTION_SECS": "3", "ASPEN_PKARR_TOMBSTONE_SECS": "4"}
    with running(tmp_path, 1, settings=settings) as (node,):
        watcher = Watcher([node], "/v1/packets/watch/all?from=0")
        kept, left, deleted = sign("kept"), sign("left"), sign("deleted")
        assert [node.put(packet).status for packet in (kept, left, deleted)] == [204] * 3
        assert node.request("DELETE", f"/v1/packets/{deleted.z32}").status == 204

        def removed(packet: Published) -> bool:
            assert node.put(kept).status == 204  # over and over, the very same
            return node.request("GET", f"/v1/packets/{packet.z32}").status == 404

        wait_until(lambda: removed(left) and watcher.heard("expired", left.z32), "it expires", 30)
        assert (node.resolves(kept), gone(node, left)) == (True, True)
        wait_until(lambda: removed(deleted), "the tombstone goes too", 30)
        assert watcher.heard("expired", kept.z32) == watcher.heard("expired", deleted.z32) == []
        assert (node.put(left).status, node.resolves(left)) == (204, True)  # as a relay that has forgotten it
        watcher.stop()


@pytest.mark.long
def test_a_watcher_misses_nothing_and_hears_nothing_twice_while_nodes_are_killed(cluster):
    mine, other = Identity.generate(), Identity.generate()
    start = cluster.wait_caught_up() + 1
    nodes = [cluster.leader(), *cluster.followers()]
    one = Watcher(nodes, f"/v1/packets/watch?key={mine.z32}&from={start}")
    every = Watcher(nodes[::-1], f"/v1/packets/watch/all?from={start}")
    wait_until(lambda: one.ids and every.ids, "both watch", 30)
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
            cluster.leader()  # the others go on without it
            cluster.restore()
    acknowledged = [timestamp_us for timestamp_us, status in statuses.items() if status == 204]
    assert len(acknowledged) > 20
    for watcher in (one, every):
        wait_until(lambda w=watcher: acknowledged[-1] in w.heard("stored", mine.z32), "it heard the last", 30)
        watcher.stop()
    heard = one.heard("stored", mine.z32)
    assert set(acknowledged) <= set(heard) <= statuses.keys()  # none lost, none made up
    assert (every.heard("stored", mine.z32), len(one.events)) == (heard, len(heard))
    assert len(one.statuses) > 1
    assert texts(cluster.node(1).dig(packet.name()))


def test_nodes_that_know_only_ids_find_each_other_by_a_relay_once_it_is_back(single, tmp_path):
    (relay,) = single
    iroh = {"ENABLE_PKARR": "true", "ENABLE_PKARR_DHT": "false", "PKARR_REPUBLISH_DELAY_SECS": "1"}
    iroh["PKARR_RELAY_URL"] = f"{relay.addr}/pkarr"
    strangers = Cluster(tmp_path, 2, workers=0, settings={f"ASPEN_IROH_{name}": iroh[name] for name in iroh})
    for node in strangers:
        node.peers = [peer.rpartition("@")[0] for peer in node.peers]
    relay.kill()
    try:
        strangers.node(1).start()
        wait_until(lambda: "pkarr_publish_failed" in strangers.node(1).log(), "the relay is missed", 30)
        single.restore()
        assert strangers.node(1).alive
        strangers.restore()
        for node in strangers:
            key = node.identity.z32
            wait_until(lambda key=key: relay.request("GET", f"/{key}").status == 200, "it is published", 30)
            packet = SignedPacket.parse(node.identity.endpoint_id, relay.request("GET", f"/{key}").body)
            assert EndpointInfo.of_packet(packet) == EndpointInfo(((node.host, node.quic_port),))
            assert texts(relay.dig(f"_iroh.{key}.aspen.local")) == [f'"addr={node.host}:{node.quic_port}"']
    finally:
        strangers.end()
