"""Tests that the real npm pkarr client can publish and read packets, and that DNS serves them."""

import json
import subprocess
from pathlib import Path

import pytest

from aspen.identity import Identity
from tests.support.e2e import npm
from tests.support.e2e.clients import texts

pytestmark = pytest.mark.slow

SCRIPT = Path(__file__).with_name("publish.mjs")


def client(relay: str, *arguments: str) -> dict:
    """Run the npm client once and return its JSON output."""
    command = ["node", SCRIPT, npm.installed(npm.PKARR), relay, *arguments]
    return json.loads(subprocess.check_output(command, timeout=60))


def test_the_npm_client_publishes_at_both_paths_and_reads_back(single_node):
    owner = Identity.generate()
    for prefix in ("", "/pkarr"):
        text = f"relay=https://npm.example.{prefix}"
        report = client(single_node.addr + prefix, owner.seed.hex(), text)
        assert (report["status"], report["identical"], report["records"]) == (204, True, [text])
        assert texts(single_node.dig(f"{owner.z32}.aspen.local.", "A"), "A") == ["192.0.2.7"]
        assert texts(single_node.dig(f"_iroh.{owner.z32}.aspen.local.")) == [f'"{text}"']
    assert client(single_node.addr, "--resolve", owner.endpoint_id.hex())["records"] == [text]
