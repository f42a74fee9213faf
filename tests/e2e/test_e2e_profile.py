"""`aspen cluster profile`: of a node that is busy, of another member, and for nobody but members."""

import asyncio
import contextlib
import json
import re
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import msgspec
import pytest
from clients import HOST
from cluster import COOKIE, NodeProcess
from processes import wait_until
from typer.testing import CliRunner

from aspen.cli.main import app
from aspen.config import ClusterBootstrapConfig, DnsServerConfig, IrohConfig
from aspen.identity import ClusterSecrets, Identity
from aspen.net.address_book import AddressBook
from aspen.net.channel import Service
from aspen.net.endpoint import ALPN_PROFILE, Endpoint
from aspen.net.handshake import INCARNATION_BYTES, Hello
from aspen.node import Node, bootstrap_node
from aspen.node.node import PROTOCOL_VERSION


def profile(node: NodeProcess, options: str, code: int = 0) -> str:
    done = CliRunner().invoke(app, f"cluster profile --addr {node.addr} --seconds 0.5 {options}")
    assert done.exit_code == code, done.output
    return done.stderr if code else done.stdout


def take(node: NodeProcess, **body: float) -> int:
    return node.request("POST", "/v1/cluster/profile", json.dumps(body).encode(), timeout_s=60).status


@pytest.mark.long
def test_a_busy_node_says_what_it_does(cluster, tmp_path):
    node = cluster.leader()
    with ThreadPoolExecutor(4) as pool:
        taken = pool.submit(profile, node, f"--seconds 2 --json --flame {tmp_path}/node.svg")
        while not taken.done():
            list(pool.map(lambda _: node.request("PUT", "/v1/kv/busy", b"x" * 10_000), range(12)))
    told = json.loads(taken.result())
    assert told["samples"] > 0 < told["cpu"]["node"]
    assert told["parts"].get("lmdb", 0) + told["parts"].get("http", 0) > 0
    assert "worker 1" in told["cpu"]
    assert (tmp_path / "node.svg").read_text().startswith("<svg")
    assert "with callees" in profile(node, f"--node {node.node_id} --seconds 1 --flame {tmp_path}/a.folded")
    assert re.match(r".*:.* [1-9]\d*\n", (tmp_path / "a.folded").read_text())
    assert take(node, seconds=61) == 400


@pytest.mark.long
def test_any_member_is_looked_at_through_any_other(cluster):
    asked, other, _ = cluster.nodes

    def cpu_s() -> float:
        fields = Path(f"/proc/{other.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / 100

    before_s, told = cpu_s(), json.loads(profile(asked, "--node 2 --json"))
    assert told["seconds"] >= 0.5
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
    assert "no profile of node 2: " in profile(asked, "--node 2", code=4)


async def test_who_is_no_member_or_no_longer_is_not_told(tmp_path):
    @contextlib.asynccontextmanager
    async def member(node_id: int, **more: object) -> AsyncIterator[Node]:
        more |= {"host": HOST, "http_addr": f"{HOST}:0", "quic_port": 0, "data_dir": tmp_path / str(node_id)}
        more |= {"dns_server": DnsServerConfig(enable=False), "iroh": IrohConfig(enable_mdns=False)}
        config = ClusterBootstrapConfig(node_id=node_id, cookie=COOKIE, profile="lan", **more)
        async with await bootstrap_node(config) as node:
            await asyncio.to_thread(wait_until, lambda: node.consensus.roster.members, "it is a member")
            yield node

    async with asyncio.timeout(120), member(1, init=True) as node:
        hello = Hello(PROTOCOL_VERSION, node.consensus.cluster_id, 3, bytes(INCARNATION_BYTES))
        stranger = Endpoint(
            identity=Identity.generate(),
            cookies=ClusterSecrets.of([COOKIE]),
            services=[Service(alpn=ALPN_PROFILE, hello=lambda: hello, admit=lambda _: None)],
            address_book=AddressBook(),
        )
        stranger.address_book.add(node.identity.endpoint_id, node.quic_address, "test")
        await stranger.start(HOST, 0)
        with pytest.raises(ConnectionError):  # although it knows the cookie
            await stranger.channel(ALPN_PROFILE).open_stream(node.identity.endpoint_id)
        await stranger.close()
        assert stranger.refusals["not_admitted"] == 1

        async with member(2, ticket=node.discovery.ticket(), learner=True) as former:
            stream = await former._endpoint.channel(ALPN_PROFILE).open_stream(node.identity.endpoint_id)
            await node.control.remove(2)
            with contextlib.suppress(ConnectionError):  # nor by the connection that it has
                await stream.send(msgspec.msgpack.encode([0.1]))
                assert await stream.receive() is None
