"""A miniature public DNS for the lab: a signed root zone, and a validating resolver such as an ISP runs."""

from tests.support.lab.machines import Machine

ROOT_ADDRESS = "192.0.2.4"
UPSTREAM_ADDRESS = "192.0.2.53"
OUTSIDE_NAME = "www.example.net"
# dnsmasq's rebinding protection rejects the documentation networks, so this is from the benchmarking network.
OUTSIDE_ADDRESS = "198.18.0.80"
ROOT_HINTS = f". 60 NS root.example.net.\nroot.example.net. 60 A {ROOT_ADDRESS}\n"

_FOLDER = "/var/lib/internet"
_ROOT_ZONE = f"""
. 60 SOA root.example.net. hostmaster.example.net. 1 60 60 3600 60
{ROOT_HINTS}
{OUTSIDE_NAME}. 60 A {OUTSIDE_ADDRESS}
example.com. 60 A {OUTSIDE_ADDRESS}
"""
_KNOT_CONFIG = f"""
server:
  listen: {ROOT_ADDRESS}@53
  rundir: {_FOLDER}
database:
  storage: {_FOLDER}
log:
  - target: stderr
    any: info
zone:
  - domain: .
    file: {_FOLDER}/root.zone
    dnssec-signing: on
"""
_UNBOUND_CONFIG = f"""
server:
  interface: {UPSTREAM_ADDRESS}
  access-control: 192.0.2.0/24 allow
  username: ""
  chroot: ""
  pidfile: ""
  directory: {_FOLDER}
  use-syslog: no
  do-ip6: no
  root-hints: root.hints
  trust-anchor-file: root.ds
"""


def start_internet(machine: Machine, interface: str) -> str:
    """Start the servers on a machine that has `ROOT_ADDRESS`, and return the DS record of the root zone.

    The root zone has no delegations, so it proves that all other names don't exist.
    """
    machine.run(f"mkdir {_FOLDER} && ip address add {UPSTREAM_ADDRESS}/24 dev {interface}")
    machine.write(f"{_FOLDER}/knot.conf", _KNOT_CONFIG)
    machine.write(f"{_FOLDER}/root.zone", _ROOT_ZONE)
    machine.start(f"knotd -c {_FOLDER}/knot.conf", "[.] loaded")
    sha256_record = machine.run(f"keymgr -c {_FOLDER}/knot.conf . ds").splitlines()[0]
    root_ds = sha256_record.replace(" DS ", " IN DS ")
    machine.write(f"{_FOLDER}/unbound.conf", _UNBOUND_CONFIG)
    machine.write(f"{_FOLDER}/root.hints", ROOT_HINTS)
    machine.write(f"{_FOLDER}/root.ds", f"{root_ds}\n")
    machine.start(f"unbound -d -c {_FOLDER}/unbound.conf", "start of service")
    return root_ds
