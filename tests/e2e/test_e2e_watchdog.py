"""A node under a watchdog gives signs of life, whatever is asked of it within the limits."""

import json
import select
import socket
from concurrent.futures import ThreadPoolExecutor

import dns.query
import dns.rcode
import dns.update
from clients import HOST
from cluster import NodeProcess, running
from processes import wait_until

ZONE = "updates.example."
RECORDS = 3_900
"""As many A records as one name can have; with them a message is nearly full."""


def fill(node: NodeProcess, name: str) -> None:
    """Add all those records to a name, by one UPDATE (RFC 2136)."""
    message = dns.update.UpdateMessage(ZONE)
    for number in range(RECORDS):
        message.add(name, 300, "A", f"10.0.{number >> 8}.{number & 255}")

    def is_done() -> bool:
        return dns.query.tcp(message, HOST, port=node.dns_port, timeout=30).rcode() == dns.rcode.NOERROR

    # On a busy machine it may be SERVFAIL, for want of an answer in time: then it is asked again.
    wait_until(is_done, f"{name} is there", 60)


def test_full_updates_at_once_leave_a_node_its_signs_of_life(tmp_path):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        address = str(tmp_path / "notify")
        manager.bind(address)
        manager.settimeout(60)

        def wait_told(line: str) -> None:
            while line not in manager.recv(65_536).decode().splitlines():
                pass

        def forget_told() -> None:
            while select.select([manager], [], [], 0)[0]:
                manager.recv(65_536)

        settings = {"NOTIFY_SOCKET": address, "WATCHDOG_USEC": "3000000"}
        with running(tmp_path, 1, settings=settings) as cluster:
            (node,) = cluster
            wait_told("READY=1")
            new = {"name": ZONE, "nameservers": ["ns1"], "settings": {"update_acl": [f"{HOST}/32"]}}
            assert node.request("POST", "/v1/zones", json.dumps(new).encode()).status == 201
            names = [f"full{number}" for number in range(7)]
            with ThreadPoolExecutor(len(names)) as pool:
                list(pool.map(lambda name: fill(node, name), names))
            forget_told()
            wait_told("WATCHDOG=1")
            assert node.alive
            for name in names:
                assert len(node.dig(f"{name}.{ZONE}", "A", tcp=True).answer[0]) == RECORDS
