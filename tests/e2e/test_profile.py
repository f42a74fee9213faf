"""`aspen cluster profile`: of a node that is busy, of another member, and for nobody but members."""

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
from tests.support.e2e.processes import wait_until
from tests.support.net.peers import until, visitor
from tests.support.state.real_node import COOKIE, real_node


def profile(node: NodeProcess, options: str, code: int = 0) -> str:
    done = aspen("cluster", "profile", "--addr", node.addr, "--seconds", 0.5, *options.split(), code=code)
    return done.stderr if code else done.stdout


def while_busy(busy: NodeProcess, asked: NodeProcess, options: str) -> str:
    """The profile of an idle node may have no sample at all."""
    with ThreadPoolExecutor(4) as pool:
        taken = pool.submit(profile, asked, options)
        while not taken.done():
            list(pool.map(lambda _: busy.request("PUT", "/v1/kv/busy", b"x" * 10_000), range(12)))
    return taken.result()


def take(node: NodeProcess, **body: float) -> int:
    return node.request("POST", "/v1/cluster/profile", body, timeout_s=60).status


@pytest.mark.long
def test_a_busy_node_says_what_it_does(cluster, tmp_path):
    node = cluster.leader()
    told = json.loads(while_busy(node, node, f"--seconds 2 --json --flame {tmp_path}/node.svg"))
    assert told["samples"] > 0 < told["cpu"]["node"]
    assert told["parts"].get("lmdb", 0) + told["parts"].get("http", 0) > 0
    assert "worker 1" in told["cpu"]
    assert (tmp_path / "node.svg").read_text().startswith("<svg")
    options = f"--node {node.node_id} --seconds 1 --flame {tmp_path}/a.folded"
    assert "with callees" in while_busy(node, node, options)
    assert re.match(r".*:.* [1-9]\d*\n", (tmp_path / "a.folded").read_text())
    assert take(node, seconds=61) == 400


@pytest.mark.long
def test_any_member_is_looked_at_through_any_other(cluster):
    asked, other, _ = cluster.nodes

    def cpu_s() -> float:
        fields = Path(f"/proc/{other.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / 100

    before_s, told = cpu_s(), json.loads(while_busy(other, asked, "--node 2 --seconds 1 --json"))
    assert told["seconds"] >= 1
    assert "worker 1" in told["cpu"]
    assert told["cpu"]["node"] <= cpu_s() - before_s + 0.02  # the other's, not the own
    assert any("aspen.node" in stack or "asyncio" in stack for stack in told["stacks"])
    assert "node 99 is not a member" in profile(asked, "--node 99", code=3)
    with ThreadPoolExecutor() as pool:  # one at a time, whoever asks
        pool.submit(wait_until, lambda: take(other, seconds=60) == 200, "a long profile")
        wait_until(lambda: take(other, seconds=0.1) == 503, "it is busy", 30, 0.2)
        assert take(asked, seconds=0.1, node_id=2) == 503
        wait_until(lambda: b"aspen-profile/1" not in asked.request("GET", "/metrics").body, "it hangs up", 10)
        other.kill()
    assert "can't profile node 2: " in profile(asked, "--node 2", code=4)


async def test_who_is_no_member_or_no_longer_is_not_told(tmp_path):
    async with asyncio.timeout(120), real_node(tmp_path) as node:
        key, cluster_id = node.identity.endpoint_id, node.consensus.cluster_id
        async with visitor(key, node.quic_address, "aspen-profile/1", 2, cluster_id, cookie=COOKIE) as other:
            with pytest.raises(ConnectionError):  # although it knows the cookie
                await other.channel.open_stream(key)
            assert other.endpoint.refusals["not_admitted"] == 1

            await node.consensus.control.add_learner(2, other.id, (), 60_000)
            await until(lambda: other.channel.dial(key))
            stream = await other.channel.open_stream(key)
            await node.control.remove(2)
            with contextlib.suppress(ConnectionError):  # nor by the connection that it has
                await stream.send(msgspec.msgpack.encode([0.1]))
                assert await stream.receive() is None
