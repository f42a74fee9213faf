"""Runs the commands of the getting-started tutorial, with only the ports replaced."""

import pytest

from tests.support.cli.documented import allocate_port_ranges, blocks_for, run, running_cluster
from tests.support.programs import needs

pytestmark = pytest.mark.usefixtures("empty_folder_and_environment")


@pytest.mark.slow
@needs("dig", "curl")
def test_getting_started_tutorial(request, tmp_path):
    look, *steps = blocks_for(request)["tutorials/getting-started.md"]
    with running_cluster(tmp_path, ports := allocate_port_ranges()):
        shown = [run(block, tmp_path, ports) for block in (f"exec 2>&1\n{look}", *steps)]
    status, zone, publish, kv, kill = shown
    assert "2 peers" in status
    assert zone.count("192.0.2.2") == 2  # once from dig and once from curl
    assert "IN SOA ns1.example.com." in zone
    assert publish.count('"relay=https://relay.example./"') == 2  # once from resolve and once from dig
    assert "hello" in kv
    assert "goodbye" in kv
    assert kill.count("addresses") == 2  # the member table, before and after the kill
