"""Follows docs/how-to/hidden-primary.md with three nodes and a real Knot, NSD or BIND secondary.

The guide's addresses are replaced with loopback ports. One secondary plays both `ns1` and `ns2`.
"""

import re
from pathlib import Path

import dns.message
import dns.query
import dns.rcode
import pytest

from tests.support.cli.documented import blocks_for, run
from tests.support.e2e.clients import dns_query, texts
from tests.support.e2e.cluster import Cluster, running
from tests.support.e2e.secondaries import HOST, Bind, Knot, Nsd, Server, serial_at
from tests.support.programs import needs
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, needs("dig")]

SECONDARY_ADDRESS = r"(?:198\.51\.100\.53|203\.0\.113\.53)"
OTHER_CLIENT = "127.0.0.2"


def on_loopback(text: str, cluster: Cluster, secondary_port: int) -> str:
    """Replace the guide's addresses in a command or a configuration with those of the test's servers."""
    for number, node in enumerate(cluster, 1):
        text = re.sub(rf"192\.0\.2\.{number}(@| port | -p )5300", rf"{HOST}\g<1>{node.dns_port}", text)
    text = re.sub(r"192\.0\.2\.[123]\b", HOST, text)
    text = re.sub(rf"--notify '{SECONDARY_ADDRESS}", f"--notify '{HOST}:{secondary_port}", text)
    text = re.sub(rf"@{SECONDARY_ADDRESS}", f"@{HOST} -p {secondary_port}", text)
    return re.sub(SECONDARY_ADDRESS, HOST, text)


def documented_secondary(program: type[Server], folder: Path) -> Server:
    """Create a server whose keys, primaries and zones come from its `from_guide` attribute."""

    class Documented(program):
        from_guide = ""

        def write_configuration(self) -> None:
            text = self.from_guide
            if program is Knot:
                # Without `storage`, Knot would write zone files to its system-wide directory.
                template = "  - id: from-aspen\n"
                assert template in text
                text = text.replace(template, f'{template}    storage: "{self.folder}"\n')
            if catalog_options := re.search(r"^options \{\n(.*?)^\};\n", text, re.M | re.DOTALL):
                # BIND allows only one `options` block.
                self.options += catalog_options[1]
                text = text.replace(catalog_options[0], "")
            self.config_path.write_text(self.common_settings() + text)

    return Documented(folder)


def wait_for_address(secondary: Server, name: str, address: str) -> None:
    def is_served() -> bool:
        return texts(dns_query(secondary.port, name, "A"), "A") == [address]

    wait_until(is_served, f"the secondary serves {name}", 60)


@pytest.mark.parametrize(
    ("program", "has_catalog"), [(Knot, False), (Nsd, False), (Bind, False), (Knot, True), (Bind, True)]
)
def test_secondary_serves_the_zones(request, tmp_path, program, has_catalog):
    blocks = blocks_for(request)["how-to/hidden-primary.md"]
    add_key, create_zone, set_soa, knot, nsd, bind, transfer, change, restrict = blocks[:9]
    create_catalog, knot_catalog, bind_catalog, create_member = blocks[9:]
    configuration = {Knot: knot, Nsd: nsd, Bind: bind}[program]
    if has_catalog:
        without_zone = re.split(r"^zone\b", configuration, flags=re.MULTILINE)[0]
        configuration = without_zone + {Knot: knot_catalog, Bind: bind_catalog}[program]

    with documented_secondary(program, tmp_path) as secondary, running(tmp_path / "nodes", 3) as cluster:

        def shell(script: str) -> str:
            return run(on_loopback(script, cluster, secondary.port), tmp_path, cluster.leader().ports)

        shell(add_key + create_zone + set_soa)
        if has_catalog:
            shell(create_catalog)
        secret = re.search(r'secret "(.+)"', (tmp_path / "transfer.key").read_text())[1]
        secondary.from_guide = on_loopback(configuration, cluster, secondary.port).replace("<secret>", secret)
        secondary.start()
        wait_until(lambda: serial_at(secondary.port, "example.com"), "the secondary has the zone", 60)
        (soa,) = texts(dns_query(secondary.port, "example.com", "SOA"), "SOA")
        assert soa == "ns1.example.com. hostmaster.example.com. 2 7200 900 1209600 300"

        assert "XFR size" in shell(transfer)
        shell(change)
        wait_for_address(secondary, "www.example.com", "192.0.2.80")

        shell(restrict)
        query = dns.message.make_query("example.com", "SOA")
        response = dns.query.tcp(query, HOST, timeout=5, port=cluster.leader().dns_port, source=OTHER_CLIENT)
        assert response.rcode() == dns.rcode.REFUSED

        if has_catalog:
            shell(create_member)
            wait_until(lambda: serial_at(secondary.port, "example.org"), "the catalog adds the zone", 60)

        cluster.leader().kill()
        shell("aspen record set www.example.com A 192.0.2.81")
        wait_for_address(secondary, "www.example.com", "192.0.2.81")
