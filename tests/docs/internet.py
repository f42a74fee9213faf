"""A miniature public DNS for the lab: a signed root zone, and a validating resolver such as an ISP runs."""

from tests.support.lab.lab import Host
from tests.support.peers.knot import KnotPeer
from tests.support.peers.unbound import UnboundPeer
from tests.support.programs import program

ROOT_ADDRESS = "192.0.2.4"
UPSTREAM_ADDRESS = "192.0.2.53"
OUTSIDE_NAME = "www.example.net"
# dnsmasq's rebinding protection rejects the documentation networks, so this is from the benchmarking network.
OUTSIDE_ADDRESS = "198.18.0.80"
ROOT_HINTS = f". 60 NS root.example.net.\nroot.example.net. 60 A {ROOT_ADDRESS}\n"

_ROOT_ZONE = f"""
. 60 SOA root.example.net. hostmaster.example.net. 1 60 60 3600 60
{ROOT_HINTS}
{OUTSIDE_NAME}. 60 A {OUTSIDE_ADDRESS}
example.com. 60 A {OUTSIDE_ADDRESS}
"""
_KNOT_CONFIG = """
zone:
  - domain: .
    file: root.zone
    dnssec-signing: on
"""
_UNBOUND_CONFIG = """
  access-control: 192.0.2.0/24 allow
  root-hints: root.hints
  trust-anchor-file: root.ds
"""


def start_internet(host: Host, interface: str) -> str:
    """Start the servers on a host that has `ROOT_ADDRESS`, and return the DS record of the root zone.

    The root zone has no delegations, so it proves that all other names don't exist.
    """
    host.ip(f"address add {UPSTREAM_ADDRESS}/24 dev {interface}")
    (host.folder / "root.zone").write_text(_ROOT_ZONE)
    knot = KnotPeer(host.folder, _KNOT_CONFIG, host=host).start()
    knot.wait_for_log("[.] loaded")
    sha256_record = host.run(program("keymgr"), "-c", str(knot.config_path), ".", "ds").splitlines()[0]
    root_ds = sha256_record.replace(" DS ", " IN DS ")
    (host.folder / "root.hints").write_text(ROOT_HINTS)
    (host.folder / "root.ds").write_text(f"{root_ds}\n")
    UnboundPeer(host.folder, _UNBOUND_CONFIG, host=host, address=UPSTREAM_ADDRESS).start()
    return root_ds
