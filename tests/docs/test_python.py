"""Runs the examples of docs/reference/python-api.md."""

import asyncio
import re
import subprocess
import sys

import pytest

from aspen.config import ClusterBootstrapConfig, IrohConfig
from aspen.node import bootstrap_node
from tests.support.cli.documented import blocks_for

pytestmark = [pytest.mark.thorough, pytest.mark.usefixtures("empty_folder_and_environment")]


async def test_examples_print_the_documented_output(request, tmp_path):
    """Each example has one `print` call, whose comment shows the expected output."""
    examples = blocks_for(request)["reference/python-api.md"]
    config = ClusterBootstrapConfig(
        node_id=1,
        data_dir=tmp_path / "server",
        cluster_secret="a secret for the documented examples",
        init=True,
        host="127.0.0.1",
        dns_port=0,
        quic_port=0,
        http_addr="127.0.0.1:0",
        iroh=IrohConfig(enable_mdns=False),
    )
    async with await bootstrap_node(config) as node:
        port = node.http.address[1]
        for example in examples:
            (expected,) = re.findall(r"print\(.*\)  # (.*)", example)
            command = [sys.executable, "-c", example.replace("127.0.0.1:8080", f"127.0.0.1:{port}")]
            result = await asyncio.to_thread(
                subprocess.run, command, cwd=tmp_path, capture_output=True, text=True, timeout=120
            )
            assert result.returncode == 0, result.stderr
            assert expected in result.stdout.splitlines(), example
