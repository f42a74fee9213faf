"""Members replicate over TCP beside QUIC, and go on by QUIC wherever that fails."""

from __future__ import annotations

import socket
import threading
import time
from functools import partial

from clients import HOST, Published, sign
from cluster import Cluster, NodeProcess, running, started
from processes import wait_until
from tcp_wire import TcpWire, offers_lead_to

ELECTION_S = 3.0
"""The longest election timeout of the profile `default`."""


def reached_by_tcp(node: NodeProcess) -> set[int]:
    """The members to which a node sends Raft messages over TCP."""
    peers = node.request("GET", "/v1/peers").json["peers"]
    return {peer["node_id"] for peer in peers if any(each["tcp"] for each in peer["connections"])}


def others(cluster: Cluster, node: NodeProcess) -> set[int]:
    return {each.node_id for each in cluster if each is not node}


def wait_for_tcp(cluster: Cluster) -> None:
    for node in cluster:
        wait_until(
            lambda node=node: reached_by_tcp(node) == others(cluster, node),  # type: ignore[misc]
            f"{node} reaches all others by TCP",
        )


class Writes(threading.Thread):
    """A lone client that writes all the time."""

    def __init__(self, node: NodeProcess) -> None:
        super().__init__(daemon=True)
        self.acknowledged: list[Published] = []
        self.refused = 0
        self.longest_s = 0.0
        """Between two acknowledged writes."""
        self._node = node
        self._ended = threading.Event()

    def __enter__(self) -> Writes:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._ended.set()
        self.join()

    def run(self) -> None:
        last_s = time.monotonic()
        while not self._ended.wait(0.01):
            packet = sign(f"number={len(self.acknowledged)}")
            if self._node.put(packet).status != 204:
                self.refused += 1
                continue
            self.acknowledged.append(packet)
            now_s = time.monotonic()
            self.longest_s, last_s = max(self.longest_s, now_s - last_s), now_s

    def wait_for_more(self, count: int) -> None:
        target = len(self.acknowledged) + count
        wait_until(lambda: len(self.acknowledged) >= target, f"{count} more writes")


class Increments(threading.Thread):
    """A client that counts at a follower, which forwards each increment."""

    def __init__(self, node: NodeProcess) -> None:
        super().__init__(daemon=True)
        self.counted = 0
        self.unknown = 0
        self._node = node
        self._ended = threading.Event()

    def run(self) -> None:
        while not self._ended.is_set():
            answer = self._node.request("POST", "/v1/kv/counter", b'{"delta": 1}')
            if answer.status == 200:
                self.counted += 1
            elif answer.json["error"] == "outcome_unknown":
                self.unknown += 1

    def end(self) -> None:
        self._ended.set()
        self.join()


def test_cuts_in_the_middle_of_writes_lose_nothing_and_stop_nobody(tmp_path):
    cluster = Cluster(tmp_path, 3, profile="default")
    wires = [TcpWire(node.quic_port) for node in cluster]
    for node, wire in zip(cluster, wires, strict=True):
        node.enter = partial(offers_lead_to, wire.port)
        wire.start()
    try:
        with started(cluster):
            wait_for_tcp(cluster)
            leader, term = cluster.leader(), (cluster.nodes[0].status() or {})["term"]
            increments = Increments(cluster.followers()[0])
            increments.start()
            with Writes(leader) as writes:
                for _ in range(4):
                    writes.wait_for_more(5)
                    assert sum(wire.cut() for wire in wires) == 6  # each node dials two
                    writes.wait_for_more(5)
                    wait_for_tcp(cluster)
            increments.end()
            print(f"{increments.counted} increments, {increments.unknown} of unknown outcome")
            print(f"{len(writes.acknowledged)} writes, longest pause {writes.longest_s:.2f} s")
            assert writes.refused == 0
            assert writes.longest_s < ELECTION_S
            assert (leader.status() or {})["term"] == term  # nobody missed the leader
            cluster.wait_stored(writes.acknowledged)
            counter = leader.request("GET", "/v1/kv/counter", headers={"Accept": "application/octet-stream"})
            # None is made twice, though a connection may break when one has arrived and isn't acknowledged.
            assert increments.counted <= int(counter.body) <= increments.counted + increments.unknown
    finally:
        for wire in wires:
            wire.end()


def test_a_taken_port_and_a_member_without_tcp_are_reached_by_quic(tmp_path):
    cluster = Cluster(tmp_path, 3)
    one, taken, off = cluster
    off.settings["ASPEN_RAFT_TCP"] = "false"
    with socket.create_server((HOST, taken.quic_port)), started(cluster):
        packets = [sign(f"number={number}") for number in range(9)]
        for number, packet in enumerate(packets):
            assert cluster.nodes[number % 3].put(packet).status == 204
        cluster.wait_stored(packets)
        wait_until(lambda: reached_by_tcp(taken) == {one.node_id}, f"{taken} reaches {one} by TCP")
        assert reached_by_tcp(one) == reached_by_tcp(off) == set()
        assert "members replicate to this node by QUIC" in taken.log()


def test_operators_see_which_way_members_are_reached(tmp_path):
    with running(tmp_path, 2) as cluster:
        wait_for_tcp(cluster)
        metrics = cluster.nodes[0].request("GET", "/metrics").body.decode()
        assert "\naspen_tcp_connections 1.0\n" in metrics
