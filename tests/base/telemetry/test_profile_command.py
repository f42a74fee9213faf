"""Tests `aspen cluster profile` on the local node and on other members, and its access control."""

import asyncio
import contextlib
import json
import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgspec
import pytest

from tests.support.cli.runner import aspen
from tests.support.e2e.cluster import NodeProcess
from tests.support.net.peers import visitor
from tests.support.real_node import COOKIE, real_node
from tests.support.waiting import eventually, wait_until

pytestmark = pytest.mark.slow


def profile(node: NodeProcess, options: str, code: int = 0) -> str:
    options += "" if "--seconds" in options else " --seconds 0.5"
    result = aspen("cluster", "profile", "--addr", node.addr, *options.split(), code=code)
    return result.stderr if code else result.stdout


def while_busy(busy: NodeProcess, entry_node: NodeProcess, options: str) -> str:
    """Take a profile under load, because the profile of an idle node may have no samples."""
    with ThreadPoolExecutor(4) as pool:
        future = pool.submit(profile, entry_node, options)
        while not future.done():
            list(pool.map(lambda _: busy.request("PUT", "/v1/kv/busy", b"x" * 10_000), range(12)))
    return future.result()


def take(node: NodeProcess, **body: float) -> int:
    return node.request("POST", "/v1/cluster/profile", body, timeout_s=60).status


def test_busy_node_is_profiled(cluster, tmp_path):
    node = cluster.leader()
    report = json.loads(while_busy(node, node, f"--seconds 2 --json --flame {tmp_path}/node.svg"))
    assert report["samples"] > 0 < report["cpu"]["node"]
    assert report["parts"].get("lmdb", 0) + report["parts"].get("http", 0) > 0
    assert "worker 1" in report["cpu"]
    assert (tmp_path / "node.svg").read_text().startswith("<svg")
    options = f"--node {node.node_id} --seconds 1 --flame {tmp_path}/a.folded"
    assert "with callees" in while_busy(node, node, options)
    assert re.match(r".*:.* [1-9]\d*\n", (tmp_path / "a.folded").read_text())
    assert take(node, seconds=61) == 400


def test_member_is_profiled_through_another_member(cluster):
    entry_node, other, _ = cluster.nodes

    def cpu_s() -> float:
        fields = Path(f"/proc/{other.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / 100

    before_s = cpu_s()
    report = json.loads(while_busy(other, entry_node, "--node 2 --seconds 1 --json"))
    assert report["seconds"] >= 1
    assert "worker 1" in report["cpu"]
    assert report["cpu"]["node"] <= cpu_s() - before_s + 0.02  # the CPU time is the profiled node's
    assert any("aspen.node" in stack or "asyncio" in stack for stack in report["stacks"])
    assert "node 99 is not a member" in profile(entry_node, "--node 99", code=3)
    with ThreadPoolExecutor() as pool:  # a node allows one profile at a time
        pool.submit(wait_until, lambda: take(other, seconds=60) == 200, "a long profile")
        wait_until(lambda: take(other, seconds=0.1) == 503, "the profiler is busy", 30, 0.2)
        assert take(entry_node, seconds=0.1, node_id=2) == 503
        wait_until(
            lambda: b"aspen-profile/1" not in entry_node.request("GET", "/metrics").body,
            "the profiling connection is closed",
            10,
        )
        other.kill()
    assert "can't profile node 2: " in profile(entry_node, "--node 2", code=4)


async def test_non_members_cannot_request_a_profile(tmp_path):
    async with asyncio.timeout(120), real_node(tmp_path) as node:
        key = node.identity.endpoint_id
        cluster_id = node.consensus.cluster_id
        async with visitor(key, node.quic_address, "aspen-profile/1", 2, cluster_id, cookie=COOKIE) as other:
            with pytest.raises(ConnectionError):  # the cluster secret alone is not enough
                await other.channel.open_stream(key)
            assert other.endpoint.refusals["not_admitted"] == 1

            await node.consensus.control.add_learner(2, other.id, (), 60_000)
            await eventually(lambda: other.channel.dial(key), "the node admits the learner")
            stream = await other.channel.open_stream(key)
            await node.control.remove(2)
            with contextlib.suppress(ConnectionError):  # removal also applies to an open connection
                await stream.send(msgspec.msgpack.encode([0.1]))
                assert await stream.receive() is None
