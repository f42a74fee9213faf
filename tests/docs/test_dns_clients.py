"""Follows docs/how-to/forwarding.md and dynamic-updates.md, with the production guide's settings.

The clients are on other machines than the node.
"""

from collections.abc import Iterator
from contextlib import closing

import pytest

from tests.support.cli.documented import blocks_for
from tests.support.lab.guide_settings import configure
from tests.support.lab.machines import Machine
from tests.support.peers.unbound import UnboundPeer
from tests.support.programs import needs
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, needs("curl", "dig", "openssl")]

NODE = "192.0.2.1"
CLIENT = "10.0.0.7"
RESOLVER = "10.0.0.53"
OUTSIDER = "203.0.113.99"
OUTSIDE_ADDRESS = "198.51.100.80"
CONFIG = "/etc/aspen/aspen.toml"
SECRETS = {"ASPEN_CLUSTER_SECRET": "5d2c8e7a1b9f4036" * 4, "ASPEN_ADMIN_TOKEN": "8a7c6e5d4f3b2a10" * 4}
UNBOUND_SETTINGS = f"""
  access-control: {NODE} allow
  local-zone: . static
  local-data: "www.example.org. A {OUTSIDE_ADDRESS}"
"""


@pytest.fixture
def machines(lab) -> Iterator[tuple[Machine, Machine]]:
    """Yield the node's machine and a client."""
    lan = lab.network("lan")
    for address in (NODE, CLIENT):
        lab.host(address).plug(lan, f"{address}/24").ip("route add default dev lan")
    server_host, client_host = lab.hosts
    with closing(Machine(server_host, **SECRETS)) as server, closing(Machine(client_host)) as client:
        yield server, client


def start_node(server: Machine) -> None:
    """Start a cluster of one node that has the zone `example.com`."""
    configure(server, "init = true", without=("auto_cluster", "iroh"))
    server.start(f"aspen node run --config {CONFIG} --data-dir /var/lib/aspen", until="")
    is_ready = "curl --fail --noproxy '*' http://127.0.0.1:8080/readyz"
    wait_until(lambda: server.succeeds(is_ready), "the node is ready", 60, 0.1)
    server.run("aspen zone create example.com --ns ns1.example.net. --record 'git A 192.0.2.10'")


def test_other_names_are_forwarded(request, machines):
    turn_on, resolv_conf, look_up = blocks_for(request)["how-to/forwarding.md"]
    server, client = machines
    client.host.ip(f"address add {RESOLVER}/32 dev lan", f"address add {OUTSIDER}/32 dev lan")
    UnboundPeer(client.host.folder, UNBOUND_SETTINGS, host=client.host, address=RESOLVER).start()
    start_node(server)
    server.run(turn_on)

    client.write("/etc/resolv.conf", resolv_conf)
    response = client.run(look_up)
    assert OUTSIDE_ADDRESS in response
    assert " ra;" in response
    assert f"SERVER: {NODE}#53" in response
    assert client.run("dig +short git.example.com") == "192.0.2.10\n"
    assert "status: REFUSED" in client.run(f"dig -b {OUTSIDER} @{NODE} www.example.org")


@needs("nsupdate")
def test_dynamic_update_commands(request, machines):
    allow, update, check, *add_keys, create_token = blocks_for(request)["how-to/dynamic-updates.md"]
    server, client = machines
    start_node(server)
    server.run(allow)
    client.write("update.key", server.run("cat update.key"))
    client.run(update)
    address, history = server.run(check).split("\n", 1)
    assert address == "192.0.2.80"
    assert "key update.example." in history

    def may_add(key_file: str, record: str) -> bool:
        client.write(key_file, server.run(f"cat {key_file}"))
        client.write("update", f"server {NODE}\nzone example.com\nupdate add {record}\nsend\n")
        return client.succeeds(f"nsupdate -k {key_file} update")

    server.run("".join(add_keys))
    challenge = "_acme-challenge.example.com 60 TXT proof"
    laptop = f"laptop.hosts.example.com 60 A {CLIENT}"
    assert may_add("certbot.key", challenge)
    assert may_add("certbot.key", "_acme-challenge.www.example.com 60 TXT proof")
    assert not may_add("certbot.key", laptop)
    assert may_add("laptop.key", laptop)
    assert not may_add("laptop.key", challenge)

    token = server.run(create_token).strip()
    client.write("tls.crt", server.run("cat /etc/aspen/tls.crt"))
    url = f"https://{NODE}:8443/nic/update?hostname=home.example.com&myip={OUTSIDE_ADDRESS}"
    response = client.run(f"curl --noproxy '*' --cacert tls.crt --user router:{token} '{url}'")
    assert response.strip() == f"good {OUTSIDE_ADDRESS}"
    assert client.run(f"dig @{NODE} +short home.example.com").strip() == OUTSIDE_ADDRESS
