"""Tests Raft replication over TCP, and the fallback to QUIC."""

import socket
from contextlib import ExitStack, closing
from functools import partial

import pytest

from tests.support.e2e.clients import HOST, sign
from tests.support.e2e.cluster import Cluster, NodeProcess, started
from tests.support.e2e.load import repeated
from tests.support.e2e.tcp_wire import TcpProxy, redirect_tcp_offers
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow


def reached_by_tcp(node: NodeProcess) -> set[int]:
    """Return the IDs of the members to which the node sends Raft messages over TCP."""
    peers = node.request("GET", "/v1/peers").json["peers"]
    return {peer["node_id"] for peer in peers if any(each["tcp"] for each in peer["connections"])}


def test_dropped_connections_lose_no_writes(tmp_path):
    cluster = Cluster(tmp_path, 3)

    def all_use_tcp() -> bool:
        return all(reached_by_tcp(node) == {1, 2, 3} - {node.node_id} for node in cluster)

    def write(number: int):
        packet = sign(f"number={number}")
        assert leader.put(packet).status == 204
        return packet

    def increment(_: int) -> str:
        answer = follower.request("POST", "/v1/kv/counter", b'{"delta": 1}')
        return "counted" if answer.status == 200 else answer.json["error"]

    with ExitStack() as stack:
        wires = [stack.enter_context(closing(TcpProxy(node.quic_port))) for node in cluster]
        for node, wire in zip(cluster, wires, strict=True):
            node.enter = partial(redirect_tcp_offers, wire.port)
        stack.enter_context(started(cluster))
        wait_until(all_use_tcp, "all reach each other by TCP")
        leader = cluster.leader()
        follower = cluster.followers()[0]
        term = leader.status()["term"]
        assert b"\naspen_tcp_connections 2.0\n" in leader.request("GET", "/metrics").body
        with repeated(increment, pause_s=0) as increments, repeated(write) as written:
            for _ in range(3):
                written.wait_for_more(5)
                wait_until(lambda: sum(wire.connections for wire in wires) == 6, "each node dials two")
                assert all([wire.cut() for wire in wires])
                written.wait_for_more(5)
                wait_until(all_use_tcp, "all reach each other by TCP again")
        assert leader.status()["term"] == term  # no election took place
        cluster.wait_stored(written)
        counter = leader.request("GET", "/v1/kv/counter", headers={"Accept": "application/octet-stream"})
        # No increment is applied twice, even if a connection breaks between delivery and acknowledgement.
        assert 0 <= int(counter.body) - increments.count("counted") <= increments.count("outcome_unknown")


def test_quic_is_used_when_tcp_is_unavailable(tmp_path):
    cluster = Cluster(tmp_path, 3)
    one, taken, off = cluster
    off.settings["ASPEN_RAFT_TCP"] = "false"
    with socket.create_server((HOST, taken.quic_port)), started(cluster):
        packets = [sign(f"number={number}") for number in range(3)]
        assert [node.put(packet).status for node, packet in zip(cluster, packets, strict=True)] == [204] * 3
        cluster.wait_stored(packets)
        wait_until(lambda: reached_by_tcp(taken) == {one.node_id}, f"{taken} reaches {one} by TCP")
        assert reached_by_tcp(one) == reached_by_tcp(off) == set()
        assert "raft_tcp_unavailable" in taken.log()


def test_tcp_port_is_taken_once_it_is_free(tmp_path):
    cluster = Cluster(tmp_path, 2)
    other, late = cluster
    with socket.create_server((HOST, late.quic_port)) as squatter, started(cluster):
        squatter.close()
        wait_until(lambda: reached_by_tcp(other) == {late.node_id}, f"{other} reaches {late} by TCP", 90)
