"""What the guides for public servers take for granted: the service, a parent zone and a resolver."""

import re

from tests.support.cli.documented import ROOT
from tests.support.lab.lab import Host
from tests.support.peers.knot import KnotPeer
from tests.support.peers.unbound import UnboundPeer
from tests.support.programs import program

NODE_COMMAND = re.search(
    r"^ExecStart=/usr/local/bin/(.*)", (ROOT / "deploy/systemd/aspen.service").read_text(), re.MULTILINE
)[1]
"""The command of the systemd unit. The tests in tests/packaging run it under a real systemd."""

REGISTRY_ADDRESS = "192.0.2.4"
RESOLVER_ADDRESS = "192.0.2.53"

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
  cache-max-ttl: 1
  cache-max-negative-ttl: 1
"""


class Registry:
    """The rest of the DNS: Knot serves the root and a signed `com`, and Unbound resolves and validates."""

    def __init__(self, host: Host) -> None:
        self._host = host
        host.ip(f"address add {RESOLVER_ADDRESS}/24 dev lan")
        self._write("root.zone", f"{APEX_RECORDS}com. 60 NS a.gtld-servers.net.\n{SERVER_RECORD}")
        self._write("com.zone", APEX_RECORDS)
        self._knot = KnotPeer(host.folder, KNOT_CONFIG, host=host, address=REGISTRY_ADDRESS).start()
        self._knot.wait_for_log("[com.] loaded")

        self._write("root.hints", f". 60 NS a.gtld-servers.net.\n{SERVER_RECORD}")
        self._write("com.ds", self._run_knot_tool("keymgr", "com ds"))
        UnboundPeer(host.folder, UNBOUND_CONFIG, host=host, address=RESOLVER_ADDRESS).start()

    def _write(self, name: str, text: str) -> None:
        (self._host.folder / name).write_text(text)

    def _run_knot_tool(self, name: str, arguments: str) -> str:
        return self._host.run(program(name), "-c", str(self._knot.config_path), *arguments.split())

    def publish(self, *records: str) -> None:
        """Add records to `com`, as a registrar would."""
        commands = ["zone-begin com", *(f"zone-set com {record}" for record in records), "zone-commit com"]
        for command in commands:
            self._run_knot_tool("knotc", f"--blocking {command}")
