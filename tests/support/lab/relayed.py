"""Builds and checks lab clusters, either on one LAN or behind NATs with a NAT relay."""

import base64
import socket
from contextlib import contextmanager, suppress

from tests.support.e2e.cluster import wait_settled
from tests.support.e2e.forked import ASPEN
from tests.support.e2e.load import repeated
from tests.support.lab.lab import Host, HostNode, Lab, Network
from tests.support.waiting import wait_until

NO_MDNS = {"ASPEN_IROH_ENABLE_MDNS": "false"}
QUIET = NO_MDNS | {"ASPEN_IROH_ENABLE_GOSSIP": "false"}
RELAYED = NO_MDNS | {"ASPEN_IROH_RELAY_URL": "http://203.0.113.10:3340"}
_ETH_P_ALL = 0x0003


def on_lan(lab: Lab, lan: Network, size: int, gateway: str | None = None, **settings: str) -> list[HostNode]:
    hosts = {i: lab.host(f"host{i}").plug(lan, f"10.9.0.{i}/24", gateway=gateway) for i in range(1, size + 1)}
    return [host.node(i, **settings) for i, host in hosts.items()]


def behind_nat(lab: Lab, number: int, internet: Network, *, random_ports: bool = True) -> Host:
    """Create a host behind its own NAT. All such hosts have the same private address."""
    inside = lab.network(f"in{number}")
    outer = f"203.0.113.{number}/24"
    lab.nat(f"nat{number}", inside, "10.0.0.1/24", internet, outer, random_ports=random_ports)
    return lab.host(f"host{number}").plug(inside, "10.0.0.2/24", gateway="10.0.0.1")


def bootstrap_cluster(nodes: list[HostNode], *, located: list[HostNode] | None = None) -> None:
    """Start the nodes as each other's peers, and bootstrap the cluster on the first one.

    If `located` is given, only the addresses of those nodes are configured. The rest are known by key alone.
    """
    peer_specs = {
        n: n.as_peer if located is None or n in located else n.as_peer.rpartition("@")[0] for n in nodes
    }
    for node in nodes:
        node.peers = [peer_specs[other] for other in nodes if other is not node]
        node.init = node is nodes[0]
        node.start()
    wait_cluster_healthy(nodes)


def wait_cluster_healthy(nodes: list[HostNode]) -> None:
    wait_settled(*nodes)
    put(nodes[-1], "greeting", nodes[0])


def put(node: HostNode, text: str, *others: HostNode) -> None:
    """Store `text` as both key and value through the node, and wait until the others have it."""

    def is_stored() -> bool:
        with suppress(OSError):
            return node.request("PUT", f"/v1/kv/{text}", text.encode(), timeout_s=5.0).status == 200
        return False

    wait_until(is_stored, f"{node} stores {text}", 60)
    wait_until(lambda: all(has_stored_text(other, text) for other in others), f"{others} hold {text}", 60)


def has_stored_text(node: HostNode, text: str) -> bool:
    answer = node.request("GET", f"/v1/kv/{text}?consistency=stale")
    return answer.status == 200 and base64.b64decode(answer.json["value"]) == text.encode()


def wait_for_path(one: HostNode, other: HostNode, path: str) -> None:
    def paths() -> set:
        return {a.known_peers().get(b.identity.z32, {}).get("path") for a, b in ((one, other), (other, one))}

    wait_until(lambda: paths() == {path}, f"the path between {one} and {other} is {path}", 90)


def start_relay(host: Host, cookie: str):
    cookie_file = host.folder / "cookie"
    log = host.folder / "relay.log"
    cookie_file.touch(0o600)
    cookie_file.write_text(cookie)
    options = ["--listen", "0.0.0.0:3340", "--cluster-secret-file", str(cookie_file)]
    relay = host.start(*ASPEN, "relay", *options, log=log)

    def listens() -> bool:
        assert relay.poll() is None, log.read_text()
        with host.open_socket() as probe:
            return probe.connect_ex((host.address, 3340)) == 0

    wait_until(listens, "the relay listens")
    return relay


@contextmanager
def captured(host: Host):
    """Capture every packet on the host's interfaces for the duration of the block."""

    def receive(_: int) -> bytes:
        with suppress(TimeoutError):
            return wire.recv(65_536)
        return b""

    with host.open_socket(socket.SOCK_RAW, socket.AF_PACKET, socket.htons(_ETH_P_ALL)) as wire:
        wire.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 16 * 1_048_576)
        wire.settimeout(0.1)
        with repeated(receive, pause_s=0) as packets:
            yield packets
