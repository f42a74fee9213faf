"""What the guides for public servers take for granted: the service, a parent zone, a resolver and a CA."""

import json
import re
from collections.abc import Iterable

from tests.support.cli.documented import ROOT
from tests.support.lab.lab import Host
from tests.support.lab.machines import Machine
from tests.support.peers.knot import KnotPeer
from tests.support.peers.unbound import UnboundPeer
from tests.support.programs import program
from tests.support.tls.acme_cluster import make_bundle
from tests.support.waiting import wait_until

NODE_COMMAND = re.search(
    r"^ExecStart=/usr/local/bin/(.*)", (ROOT / "deploy/systemd/aspen.service").read_text(), re.MULTILINE
)[1]
"""The command of the systemd unit. The tests in tests/packaging run it under a real systemd."""

REGISTRY_ADDRESS = "192.0.2.4"
RESOLVER_ADDRESS = "192.0.2.53"
ACME_DIRECTORY = f"https://{REGISTRY_ADDRESS}:14000/dir"

KNOT_CONFIG = """
zone:
  - domain: .
    file: root.zone
  - domain: com
    file: com.zone
    dnssec-signing: on
"""
APEX_RECORDS = """
@ 60 SOA a.gtld-servers.net. hostmaster.gtld-servers.net. 1 60 60 3600 60
@ 60 NS a.gtld-servers.net.
"""
SERVER_RECORD = f"a.gtld-servers.net. 60 A {REGISTRY_ADDRESS}\n"
UNBOUND_CONFIG = """
  access-control: 192.0.2.0/24 allow
  root-hints: root.hints
  trust-anchor-file: com.ds
"""
HARDLY_CACHES = """
  cache-max-ttl: 1
  cache-max-negative-ttl: 1
"""


class Registry:
    """The rest of the DNS: Knot serves the root and a signed `com`, and Unbound resolves and validates."""

    def __init__(self, host: Host, caching: str = HARDLY_CACHES) -> None:
        self._host = host
        host.ip(f"address add {RESOLVER_ADDRESS}/24 dev lan")
        self._write("root.zone", f"{APEX_RECORDS}com. 60 NS a.gtld-servers.net.\n{SERVER_RECORD}")
        self._write("com.zone", APEX_RECORDS)
        self._knot = KnotPeer(host.folder, KNOT_CONFIG, host=host, address=REGISTRY_ADDRESS).start()
        self._knot.wait_for_log("[com.] loaded")

        self._write("root.hints", f". 60 NS a.gtld-servers.net.\n{SERVER_RECORD}")
        self._write("com.ds", self._run_knot_tool("keymgr", "com ds"))
        UnboundPeer(host.folder, UNBOUND_CONFIG + caching, host=host, address=RESOLVER_ADDRESS).start()

    def _write(self, name: str, text: str) -> None:
        (self._host.folder / name).write_text(text)

    def _run_knot_tool(self, name: str, arguments: str) -> str:
        return self._host.run(program(name), "-c", str(self._knot.config_path), *arguments.split())

    def publish(self, *records: str) -> None:
        """Add records to `com`, as a registrar would."""
        self._change("zone-set", records)

    def withdraw(self, *records: str) -> None:
        """Delete records that were published with these lines, which have a TTL."""
        self._change("zone-unset", [re.sub(r"\s+\d+(\s+IN)?\s+", " ", line, count=1) for line in records])

    def _change(self, operation: str, records: Iterable[str]) -> None:
        commands = ["zone-begin com", *(f"{operation} com {record}" for record in records), "zone-commit com"]
        for command in commands:
            self._run_knot_tool("knotc", f"--blocking {command}")


def start_ca(machine: Machine, **more_settings: object) -> dict[str, str]:
    """Start Pebble on the registry's machine, and return the variables that make a node use it.

    The root of its certificates is saved as `root.pem` in the machine's home.
    """
    bundle = make_bundle("localhost", REGISTRY_ADDRESS)
    (machine.home / "pebble.pem").write_bytes(bundle.chain_pem)
    (machine.home / "pebble.key").write_bytes(bundle.key_pem)
    settings = {
        "listenAddress": ":14000",
        "managementListenAddress": ":15000",
        "certificate": "pebble.pem",
        "privateKey": "pebble.key",
        "tlsPort": 443,
    }
    machine.write("pebble.json", json.dumps({"pebble": settings | more_settings}))
    command = f"pebble -config pebble.json -dnsserver {RESOLVER_ADDRESS}:53"
    machine.start(command, until="", PEBBLE_VA_NOSLEEP="1", PEBBLE_WFE_NONCEREJECT="0", PEBBLE_AUTHZREUSE="0")
    save_root = f"curl --fail --cacert pebble.pem https://{REGISTRY_ADDRESS}:15000/roots/0 >root.pem"
    wait_until(lambda: machine.succeeds(save_root), "Pebble answers", 60, 0.2)
    return {
        "ASPEN_DNS_SERVER_HTTPS_CONFIG_ACME_DIRECTORY": ACME_DIRECTORY,
        "ASPEN_DNS_SERVER_HTTPS_CONFIG_ACME_CA_FILE": str(machine.home / "pebble.pem"),
    }
