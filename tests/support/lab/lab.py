"""Simulates a network of machines with Linux network namespaces, and runs nodes on them.

A `Lab` creates *hosts* and connects them to *networks*. A host is a network namespace with its own addresses,
routes, `/etc/hosts` and `/etc/resolv.conf`, and can act as a router or a NAT. A network is a bridge, so
multicast works. Addresses, links and names can all change while nodes are running.

    lan = lab.network("lan")
    one = lab.host("one").plug(lan, "10.9.0.1/24")
    node = one.node(1, init=True)
    node.start()
    lab.settle()
    node.request("GET", "/readyz")  # uses a socket inside that host

Only this process's file descriptors keep the namespaces alive, and nodes die with this process, so even an
aborted test run leaves nothing behind. If the machine lacks a required privilege or tool, `LabUnavailable` is
raised.
"""

from __future__ import annotations

import http.client
import os
import socket
import subprocess
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.support import network_namespace
from tests.support.e2e.clients import Answer
from tests.support.e2e.cluster import NodeProcess, wait_settled
from tests.support.e2e.forked import ASPEN, enter_namespace, run_aspen
from tests.support.e2e.processes import end_with_parent, session_members
from tests.support.programs import found

_MOUNTED = ("hosts", "resolv.conf")
_ENTER_FILES = """
for name in hosts resolv.conf; do mount --bind "$1/$name" "/etc/$name" || exit 125; done
shift
exec "$@"
"""

QUIC_PORT = 7300
HTTP_PORT = 8080
DNS_PORT = 5300
"""The same on every host, since each has its own network namespace."""


class LabUnavailable(pytest.skip.Exception):
    """Skips the test because this machine lacks a privilege or a tool."""


def _in_a_thread[T](enter: Callable[[], None], action: Callable[[], T]) -> T:
    """Run `action` in a temporary thread, so that `enter` changes the namespace of that thread only."""

    def run() -> T:
        enter()
        return action()

    with ThreadPoolExecutor(1) as pool:
        return pool.submit(run).result()


def in_namespace[T](namespace: int, action: Callable[[], T]) -> T:
    return _in_a_thread(partial(network_namespace.join, namespace), action)


def _new_namespace() -> int:
    """Create a network namespace, which exists while the returned descriptor is open or a process uses it."""
    try:
        return _in_a_thread(network_namespace.create, network_namespace.open_current)
    except OSError as error:
        raise LabUnavailable(
            f"no network namespaces: {error} (root may, or `unshare -Urmn pytest …`)"
        ) from None


@dataclass(frozen=True)
class Network:
    """A virtual switch that connects hosts."""

    name: str


class Host:
    """A simulated machine with its own network stack. Create one with `Lab.host`."""

    def __init__(self, lab: Lab, name: str, folder: Path) -> None:
        self.name = name
        self.namespace = _new_namespace()
        self.folder = folder
        self.addresses: dict[str, str] = {}
        """The host's address on each network, without the prefix length."""
        self.processes: list[subprocess.Popen[bytes]] = []
        self._lab = lab
        self._gateway: str | None = None
        folder.mkdir(parents=True)
        self.set_hosts({})
        self.set_resolver()
        self.ip("link set lo up")

    def __repr__(self) -> str:
        return self.name

    @property
    def path(self) -> str:
        """The path by which other processes can refer to the namespace."""
        return f"/proc/{os.getpid()}/fd/{self.namespace}"

    @property
    def address(self) -> str:
        """The host's address on the first network that it was connected to, or else its loopback address."""
        return next(iter(self.addresses.values()), "127.0.0.1")

    # --- cables, addresses, routes ----------------------------------------------------------------

    def plug(self, network: Network, address: str, *, gateway: str | None = None) -> Host:
        """Connect to a network with an address such as `10.9.0.1/24`. The interface is named after the
        network.
        """
        self._lab.wire(self, network)
        self.ip(f"addr add {address} dev {network.name} nodad", f"link set {network.name} up")
        self.addresses[network.name] = address.partition("/")[0]
        if gateway is not None:
            self.route(gateway)
        return self

    def readdress(self, network: Network, address: str, *, gateway: str | None = None) -> None:
        """Replace all of the host's addresses on this network with a new one."""
        self.ip(f"addr flush dev {network.name} scope global", f"addr add {address} dev {network.name} nodad")
        self.addresses[network.name] = address.partition("/")[0]
        if gateway or self._gateway:  # flushing the addresses also removed the routes
            self.route(gateway or self._gateway or "")

    def route(self, gateway: str) -> None:
        """Set the default route."""
        self._gateway = gateway
        self.ip(f"route replace default via {gateway}")

    def unplug(self, network: Network) -> None:
        self.ip(f"link set {network.name} down")

    def replug(self, network: Network) -> None:
        self.ip(f"link set {network.name} up")
        if self._gateway:
            self.route(self._gateway)

    def forward(self) -> Host:
        """Enable IP forwarding between the host's networks."""
        self.run("sh", "-c", "echo 1 > /proc/sys/net/ipv4/ip_forward")
        return self

    def masquerade(self, outside: Network, *, random_ports: bool = False) -> Host:
        """Act as a NAT that masquerades outbound traffic and admits only replies.

        With `random_ports`, each destination sees a different port (symmetric NAT), which defeats hole
        punching. Raise `LabUnavailable` if nftables is unavailable.
        """
        if not found("nft"):
            raise LabUnavailable("nft (nftables) is not installed")
        self.forward()
        rules = f"""
            table ip nat {{
              chain out {{
                type nat hook postrouting priority srcnat
                oifname "{outside.name}" masquerade {"fully-random" if random_ports else ""}
              }}
            }}
            table ip filter {{
              chain through {{
                type filter hook forward priority filter; policy drop
                ct state established,related accept
                iifname != "{outside.name}" accept
              }}
              chain in {{
                type filter hook input priority filter; policy accept
                iifname "{outside.name}" ct state new drop
              }}
            }}"""
        try:
            self.run("nft", "-f", "-", given=rules)
        except AssertionError as error:
            raise LabUnavailable(f"no NAT by nftables: {error}") from None
        return self

    # --- names ------------------------------------------------------------------------------------

    def set_hosts(self, names: dict[str, str]) -> None:
        """Write `/etc/hosts` from a mapping of names to addresses. Running programs see the change."""
        lines = ["127.0.0.1 localhost", *(f"{address} {name}" for name, address in names.items())]
        self._write("hosts", lines)

    def set_resolver(self, *servers: str) -> None:
        """Write `/etc/resolv.conf`. The default server is 127.0.0.1, where nothing listens."""
        lines = [f"nameserver {server}" for server in servers or ("127.0.0.1",)]
        self._write("resolv.conf", [*lines, "options timeout:1 attempts:1"])

    def _write(self, name: str, lines: list[str]) -> None:
        # Write in place, because a bind mount refers to the inode and not to the name.
        (self.folder / name).write_text("\n".join(lines) + "\n")

    # --- programs ---------------------------------------------------------------------------------

    @property
    def fork_entry(self) -> Callable[[], None]:
        """The function that a forked command calls first to enter this host."""
        mounts = {str(self.folder / name): f"/etc/{name}" for name in _MOUNTED}
        return partial(enter_namespace, self.path, mounts)

    @property
    def enter(self) -> list[str]:
        """The command prefix that runs a program on this host under the same PID."""
        files = ["unshare", "--mount", "--propagation", "private", "sh", "-c", _ENTER_FILES, "sh"]
        return ["nsenter", f"--net={self.path}", *files, str(self.folder)]

    def ip(self, *commands: str) -> None:
        """Run commands of ip(8)."""
        self._lab.ip(self.path, commands)

    def run(self, *command: str, given: str | None = None, timeout_s: float = 30.0) -> str:
        """Run a command and return its stdout. Raise `AssertionError` if it fails."""
        result = self.run_unchecked(*command, given=given, timeout_s=timeout_s)
        if result.returncode:
            raise AssertionError(
                f"{self}: {' '.join(command)}: {result.stderr.strip() or result.stdout.strip()}"
            )
        return result.stdout

    def run_unchecked(
        self, *command: str, given: str | None = None, timeout_s: float = 30.0
    ) -> subprocess.CompletedProcess[str]:
        options = {"input": given, "timeout": timeout_s, "env": _environment()}
        return subprocess.run([*self.enter, *command], capture_output=True, text=True, check=False, **options)

    def aspen(self, *arguments: str, timeout_s: float = 30.0) -> subprocess.CompletedProcess[str]:
        """Run an `aspen` command on this host."""
        return run_aspen(*arguments, environment=_environment(), timeout_s=timeout_s, enter=self.fork_entry)

    def start(self, *command: str, log: Path) -> subprocess.Popen[bytes]:
        """Start a program that runs until the lab is closed."""
        with open(log, "ab") as log_file:
            options = {
                "stdin": subprocess.DEVNULL,
                "stdout": log_file,
                "stderr": log_file,
                "env": _environment(),
            }
            options |= {"start_new_session": True, "preexec_fn": end_with_parent}
            process = subprocess.Popen([*self.enter, *command], **options)
        self.processes.append(process)
        return process

    def open_socket(
        self, kind: int = socket.SOCK_STREAM, family: int = socket.AF_INET, protocol: int = 0
    ) -> socket.socket:
        """Return a socket that belongs to this host's network namespace."""
        return in_namespace(self.namespace, lambda: socket.socket(family, kind, protocol))

    def http(self, port: int, method: str, path: str, body=None, headers=None, timeout_s=10.0) -> Answer:
        """Send an HTTP request to this host's loopback address."""
        connection = http.client.HTTPConnection("127.0.0.1", port)
        connection.sock = self.open_socket()
        try:
            connection.sock.settimeout(timeout_s)
            connection.sock.connect(("127.0.0.1", port))
            connection.request(method, path, body=body, headers=headers or {})
            response = connection.getresponse()
            return Answer(response.status, {k.lower(): v for k, v in response.getheaders()}, response.read())
        finally:
            connection.close()

    def node(self, node_id: int, *, init: bool = False, **settings: str) -> HostNode:
        """Create a node on this host without starting it. `settings` are environment variables."""
        node = HostNode(self, node_id, self._lab.base / f"node-{node_id}")
        node.init = init
        node.settings = dict(settings)
        self._lab.nodes.append(node)
        return node

    def close(self) -> None:
        for process in self.processes:
            for pid in {process.pid, *session_members(process.pid)} if process.poll() is None else ():
                with suppress(ProcessLookupError):
                    os.kill(pid, 9)
            process.wait()
        os.close(self.namespace)


class HostNode(NodeProcess):
    """A node on a lab host. By default, only its node ID and the cluster secret are configured."""

    def __init__(self, host: Host, node_id: int, data_dir: Path) -> None:
        super().__init__(node_id, data_dir, workers=0, host=host.address)
        self.on = host
        self.bind: str | None = None
        """The value of `--host`. Without it, QUIC binds all addresses and DNS binds 127.0.0.1."""
        self.dns_port = DNS_PORT
        self.http_port = HTTP_PORT
        self.quic_port = QUIC_PORT
        self.arguments: list[str] = []
        """Additional command-line flags."""
        self.enter = host.fork_entry
        self.has_explicit_id = True
        """If True, `--node-id` is passed."""
        self.headers: dict[str, str] = {}
        """The headers of every request, such as a token."""

    @property
    def as_peer(self) -> str:
        return f"{self.node_id}@{self.identity.z32}@{self.on.address}:{self.quic_port}"

    @property
    def addr(self) -> str:
        """The URL for CLI commands that run on the same host."""
        return f"http://127.0.0.1:{self.http_port}"

    def command(self) -> list[str]:
        # Another source tree can't be forked, so its command has to enter the host by itself.
        node = [*(self.on.enter if self.tree else []), *ASPEN, "node", "run"]
        node += ["--node-id", str(self.node_id)] if self.has_explicit_id else []
        node += ["--data-dir", str(self.data_dir), "--log-format", "json", *self.arguments]
        node += ["--host", self.bind] if self.bind else []
        return [*node, *(["--init"] if self.init else [])]

    def environment(self) -> dict[str, str]:
        given = {"ASPEN_COOKIE": self.cookie, "ASPEN_PEERS": ",".join(self.peers)}
        return _environment() | {name: text for name, text in given.items() if text} | self.settings

    def request(self, method: str, path: str, body=None, headers=None, timeout_s=10.0) -> Answer:
        """Send an HTTP request from the node's own host."""
        return self.on.http(self.http_port, method, path, body, self.headers | (headers or {}), timeout_s)

    def known_peers(self) -> dict[str, dict[str, Any]]:
        """Return the node's peers, by endpoint ID."""
        return {peer["endpoint_id"]: peer for peer in self.request("GET", "/v1/peers").json["peers"]}

    def sources(self, other: NodeProcess) -> set[str]:
        """Return the discovery sources from which this node learned the other node's addresses."""
        known = self.known_peers().get(other.identity.z32, {"addresses": []})
        return {source for address in known["addresses"] for source in address["sources"]}

    def connected_at(self, other: HostNode) -> set[str]:
        """Return this node's addresses as seen in the other node's connections."""
        known = other.known_peers().get(self.identity.z32, {"connections": []})
        return {connection["address"] for connection in known["connections"]}

    def hears(self, *others: NodeProcess) -> bool:
        """Return True if this node has received gossip announcements from all the others."""
        peers = self.known_peers()
        return all(peers.get(o.identity.z32, {}).get("announced_ms_ago", -1) >= 0 for o in others)


class Lab:
    """The hosts and networks of one test. Creating a lab raises `LabUnavailable` if namespaces are
    unavailable.
    """

    def __init__(self, base: Path) -> None:
        for tool in ("ip", "nsenter", "unshare", "mount"):
            if not found(tool):
                raise LabUnavailable(f"{tool} is not installed")
        self.base = base
        self.hosts: list[Host] = []
        self.nodes: list[HostNode] = []
        self._ports = 0
        self._room = _new_namespace()  # holds the bridges
        self._path = f"/proc/{os.getpid()}/fd/{self._room}"
        try:
            self.host("probe").run("true")  # check that mount namespaces are allowed too
        except AssertionError as error:
            self.close()
            raise LabUnavailable(f"no mount namespaces: {error}") from None
        self.hosts.pop().close()

    def network(self, name: str) -> Network:
        """Create a network. The name is used for interfaces, so it is limited to 15 characters."""
        try:
            self.ip(self._path, [f"link add {name} type bridge mcast_snooping 0", f"link set {name} up"])
        except AssertionError as error:
            raise LabUnavailable(f"no bridges: {error}") from None
        return Network(name)

    def settle(self) -> None:
        """Wait until the lab's running nodes, which must form one cluster, have settled."""
        wait_settled(*(node for node in self.nodes if node.alive))

    def host(self, name: str) -> Host:
        self.hosts.append(Host(self, name, self.base / "hosts" / name))
        return self.hosts[-1]

    def nat(
        self, name: str, inside: Network, inner: str, outside: Network, outer: str, **options: bool
    ) -> Host:
        """Create a host that masquerades the inside network behind its outer address."""
        return self.host(name).plug(inside, inner).plug(outside, outer).masquerade(outside, **options)

    def wire(self, host: Host, network: Network) -> None:
        """Connect a host to a network with a veth pair."""
        self._ports += 1
        port = f"port{self._ports}"
        pair = f"link add {port} type veth peer name {network.name} netns {host.path}"
        try:
            self.ip(self._path, [pair, f"link set {port} master {network.name} up"])
        except AssertionError as error:
            raise LabUnavailable(f"no wires (veth): {error}") from None

    def ip(self, namespace: str, commands: list[str] | tuple[str, ...]) -> None:
        batch = ["nsenter", f"--net={namespace}", "ip", "-batch", "-"]
        lines = "\n".join(commands) + "\n"
        result = subprocess.run(batch, input=lines, capture_output=True, text=True, check=False)
        if result.returncode:
            raise AssertionError(f"ip {'; '.join(commands)}: {result.stderr.strip()}")

    def close(self) -> None:
        for node in self.nodes:
            if node.alive and node.process is not None:
                node.process.terminate()
        for node in self.nodes:
            if node.process is not None:
                with suppress(subprocess.TimeoutExpired):
                    node.process.wait(5)
            node.kill_all_processes()
        for host in self.hosts:
            host.close()
        self.hosts.clear()
        os.close(self._room)


def _environment() -> dict[str, str]:
    return {name: text for name, text in os.environ.items() if not name.startswith("ASPEN_")}
