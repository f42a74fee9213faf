"""Runs the manual's commands for TSIG keys and secondary zones."""

import pytest

from tests.support.cli.documented import blocks_for, run
from tests.support.e2e.clients import texts
from tests.support.e2e.secondaries import BIND_KEY, HOST, Knot
from tests.support.e2e.zone_primary import ZONE
from tests.support.programs import needs

pytestmark = pytest.mark.slow


def test_tsig_key_commands(request, single, tmp_path):
    add_and_list, add_and_remove = blocks_for(request)["reference/zones.md"]
    node = single.leader()
    try:
        listing = run(add_and_list, tmp_path, node.ports)
        run(add_and_remove, tmp_path, node.ports)
    finally:
        node.cli_json("zone", "key", "remove", "transfer.example")
    assert "transfer.example." in listing
    assert "secret" not in listing
    assert "secret" in (tmp_path / "transfer.key").read_text()


@needs("dig")
def test_secondary_zone_commands(request, single, tmp_path):
    node = single.leader()
    (tmp_path / "transfer.key").write_text(BIND_KEY)
    with Knot(tmp_path, notified=[node.dns_port]) as primary:
        primary.publish(1, ["www A 192.0.2.80"])
        primary.wait_serial(1)
        for block in blocks_for(request)["how-to/secondary-zones.md"]:
            script = block.replace("example.com", ZONE).replace("192.0.2.9", f"{HOST}:{primary.port}")
            run(script.replace("@192.0.2.1", f"@{HOST} -p {node.dns_port}"), tmp_path, node.ports)
            assert texts(node.dig(f"www.{ZONE}", "A"), "A") == ["192.0.2.80"]
