"""Runs the parts of the guides to views, private zones and DNSSEC that need other machines or programs."""

import shlex
import subprocess
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from tests.support.cli.documented import ROOT, blocks, blocks_for
from tests.support.cli.runner import aspen
from tests.support.e2e.cluster import wait_settled
from tests.support.lab.lab import Host, Lab
from tests.support.programs import needs, program
from tests.support.real_node import node_in_thread, url_of
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow


def connected_hosts(lab: Lab, **addresses: str) -> list[Host]:
    """Create hosts that reach each other directly, whatever their addresses are."""
    lan = lab.network("lan")
    hosts = [lab.host(name).plug(lan, f"{address}/24") for name, address in addresses.items()]
    for host in hosts:
        host.ip("route add default dev lan")
    return hosts


def follow_guide_between(host: Host, page: str, first_text: str, last_script: str) -> None:
    """Run the page's `aspen` commands from the first block with a text, and stop before another block."""
    scripts = [block.code for block in blocks(ROOT / "docs" / page) if block.language == "sh"]
    first = next(index for index, script in enumerate(scripts) if first_text in script)
    for line in "".join(scripts[first : scripts.index(last_script)]).splitlines():
        result = host.aspen(*shlex.split(line)[1:])
        assert result.returncode == 0, f"{line}\n{result.stderr}"


@needs("dig")
def test_answer_depends_on_the_clients_network(request, lab):
    server, inside, guest, outside = connected_hosts(
        lab, server="192.0.2.53", inside="10.0.0.7", guest="10.9.0.7", outside="203.0.113.7"
    )
    node = server.node(1, init=True)
    node.bind = server.address
    node.arguments = ["--dns-port", "53"]
    node.start()
    wait_settled(node)

    page = "how-to/split-horizon.md"
    query, private_query = blocks_for(request)[page]
    follow_guide_between(server, page, "zone create example.com", query)
    wait_until(lambda: inside.run(*query.split()) == "10.0.0.5\n", "the variant is served")
    assert outside.run(*query.split()) == "192.0.2.1\n"
    # The guides rely on `aspen dig` finding a DNS listener that isn't on loopback, as in production.
    assert server.aspen("dig", "www.example.com", "+short").stdout == "192.0.2.1\n"

    follow_guide_between(server, page, "zone create office.lan", private_query)
    wait_until(lambda: inside.run(*private_query.split()) == "10.20.0.9\n", "the private zone is served")
    for client in (guest, outside):
        assert "status: REFUSED" in client.run(*private_query.replace("+short", "").split())


def bind_tool(name: str, arguments: str) -> str:
    return subprocess.check_output([program(name), *arguments.split()], text=True).strip()


@pytest.mark.usefixtures("empty_folder_and_environment")
def test_moved_zone_keeps_its_ds_record(request, tmp_path, monkeypatch):
    records = "$TTL 300\n@ SOA ns1 hostmaster 1 7200 900 604800 300\n@ NS ns1\nns1 A 192.0.2.53\n"
    Path("unsigned").write_text(records)
    ksk = bind_tool("dnssec-keygen", "-a 13 -f KSK example.com")
    zsk = bind_tool("dnssec-keygen", "-a 13 example.com")
    bind_tool("dnssec-signzone", "-S -o example.com -f example.com.db unsigned")
    script = "".join(blocks_for(request)["how-to/dnssec.md"])
    script = script.replace("Kexample.com.+013+39340", ksk).replace("Kexample.com.+013+07312", zsk)

    with capture_logs(), node_in_thread(tmp_path / "node") as running:
        monkeypatch.setenv("ASPEN_ADDR", url_of(running.node))
        for line in script.splitlines():
            aspen(*shlex.split(line)[1:])
        assert bind_tool("dnssec-dsfromkey", f"-2 {ksk}") in aspen("zone", "ds", "example.com").stdout
