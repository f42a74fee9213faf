"""Tests a node embedded in a Python program, and runs the examples."""

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import pytest

from aspen.api import ClusterNode, InitRequest, KvClient, RaftControlClient, WriteCommand
from aspen.config import ClusterBootstrapConfig
from aspen.errors import AspenError
from aspen.node import bootstrap_node
from tests.support.e2e.clients import HOST, dns_query, http_request, sign, texts
from tests.support.e2e.cluster import COOKIE, environment_without_aspen
from tests.support.e2e.ports import free_port
from tests.support.e2e.processes import children, dns_workers
from tests.support.tiers import matrix

pytestmark = pytest.mark.slow

EXAMPLES = sorted((Path(__file__).parents[3] / "examples").glob("*.py"))


def config_for(data_dir: Path) -> ClusterBootstrapConfig:
    ports = {"dns_port": free_port(), "http_addr": f"{HOST}:{free_port()}", "quic_port": free_port()}
    return ClusterBootstrapConfig(node_id=1, data_dir=data_dir, cookie=COOKIE, profile="lan", **ports)


async def test_embedded_node_serves_http_and_dns(tmp_path):
    config = config_for(tmp_path / "node")
    before = children(os.getpid())
    async with await bootstrap_node(config) as node:
        await RaftControlClient(node).init(InitRequest([ClusterNode(1, f"{HOST}:{config.quic_port}")]))
        await KvClient(node).write(WriteCommand.Set("greeting", "hello"))
        with pytest.raises(AspenError, match=str(os.getpid())):  # the data directory is locked
            await bootstrap_node(config_for(tmp_path / "node"))
        # The node serves HTTP and DNS, including UDP, from this process.
        packet = sign("embedded=yes")
        http_port = config.http_listen[1]
        stored = await asyncio.to_thread(http_request, http_port, "PUT", packet.path, packet.payload)
        assert stored.status == 204
        for tcp in (False, True):
            answer = await asyncio.to_thread(dns_query, config.dns_port, packet.name(), "TXT", tcp=tcp)
            assert texts(answer) == list(packet.texts)
        assert not dns_workers(os.getpid())
        assert children(os.getpid()) == before

    async with await bootstrap_node(config) as node:  # the ports and the directory were released
        await RaftControlClient(node).current_state()
        assert (await KvClient(node).read("greeting")).value == b"hello"


def run_example(example):
    command = [sys.executable, str(example)]
    done = subprocess.run(
        command, env=environment_without_aspen(), capture_output=True, text=True, timeout=120
    )
    assert (done.returncode, "Traceback" in done.stderr) == (0, False), done.stderr
    assert done.stdout.strip()
    assert "initial_sync_complete" not in done.stdout, "the log is kept out of the results"


@pytest.mark.parametrize("example", matrix(EXAMPLES, in_ci=EXAMPLES[:1]), ids=lambda path: path.stem)
def test_example(example):
    run_example(example)
