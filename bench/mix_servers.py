"""Starts the servers for one row of `bench.mix`: whole Aspen nodes, and a peer with the same data."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Final, Literal

from bench.dns_load import SERVER_CORE
from bench.dns_servers import ORIGIN, TTL, ZONE, Server, write_zone
from bench.mix_traffic import SERVICE, Traffic
from bench.nodes import HOST, free_port
from bench.traffic import HTTPS, Certificate, Installation, InstalledNode, https_cluster
from tests.support.e2e.clients import Answer
from tests.support.e2e.cluster import environment_without_aspen
from tests.support.peers.bind import BindPeer
from tests.support.peers.daemon import Daemon, Peer
from tests.support.peers.knot import KnotPeer

INTERNAL_CLIENT: Final = "127.0.8.1"
INSTANCES: Final = {f"w{number}": f"192.0.2.{number}" for number in range(1, 6)}
PUBLISHERS: Final = 16
PEER_PROGRAMS: Final = {"Knot": ["knotd"], "BIND": ["named"], "dnsdist": ["dnsdist", "knotd"]}


@dataclass(frozen=True)
class Setup:
    """What the servers of a row serve, and to whom."""

    data: Literal["zone", "packets", "service", "forwarded"] = "zone"
    """With `forwarded`, the zone is on an upstream server."""
    transport: Literal["udp", "tcp", "dot"] = "udp"
    is_signed: bool = False
    is_dynamic: bool = False
    has_query_acl: bool = False
    is_internal: bool = False
    """Whether Aspen forwards for the client. Unlike a resolver, such a client asks in lower case."""

    @property
    def apex(self) -> str:
        return ORIGIN if self.data in ("packets", "service") else ZONE

    @property
    def client(self) -> str:
        return INTERNAL_CLIENT if self.is_internal else HOST

    @property
    def peer(self) -> str:
        if self.data == "forwarded":
            return "dnsdist"
        return "BIND" if self.transport == "dot" else "Knot"

    @property
    def programs(self) -> list[str]:
        return ["dnsperf", *PEER_PROGRAMS[self.peer]]


@dataclass(frozen=True, kw_only=True)
class Side(Server):
    """A server under test. Its `port` is that of the row's transport."""

    udp_port: int


@dataclass(frozen=True, kw_only=True)
class AspenSide(Side):
    node: InstalledNode


class _QuietKnot(KnotPeer):
    """Knot would otherwise log every update."""

    def common_settings(self) -> str:
        return super().common_settings().replace("any: info", "server: info\n    any: warning")


class _Dnsdist(Peer):
    command = "dnsdist --supervised --disable-syslog -C {}"
    config_name = "dnsdist.conf"
    ready_text = "Listening on"

    def common_settings(self) -> str:
        return f'setSecurityPollSuffix("")\nsetLocal("{self.ip_address}:{self.port}")\n'


@contextmanager
def on_core(core: int) -> Iterator[None]:
    """Pin this thread during the block. The threads and processes that it starts stay on that core."""
    cores = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {core})
    try:
        yield
    finally:
        os.sched_setaffinity(0, cores)


def run_command(node: InstalledNode, *words: str) -> None:
    command = [node.program, *words, "--addr", node.addr]
    result = subprocess.run(command, env=environment_without_aspen(), capture_output=True, text=True)
    if result.returncode:
        raise RuntimeError(f"`aspen {' '.join(words)}` failed: {result.stderr}")


def require_success(answer: Answer) -> None:
    if answer.status >= 300:
        raise RuntimeError(f"a write failed with {answer.status}: {answer.body[:200]!r}")


class Site(ExitStack):
    """Starts servers on `SERVER_CORE`, and stops them at the end of its `with` block."""

    def __init__(self, folder: Path, setup: Setup, traffic: Traffic) -> None:
        super().__init__()
        self._folder = folder
        self._setup = setup
        self._traffic = traffic
        self._certificate = Certificate.create(folder)
        self._zone_file = folder / "zone"
        write_zone(self._zone_file, setup.apex, self._records())

    def _records(self) -> Iterator[str]:
        """Yield the lines of the zone file. The peer gets a static copy of Aspen's packets or service."""
        if self._setup.data == "packets":
            for packet in self._traffic.packets:
                yield from (f"{packet.name()} {TTL} TXT {text}\n" for text in packet.texts)
        elif self._setup.data == "service":
            for instance, address in INSTANCES.items():
                target = f"{instance}.id.{SERVICE}.service"
                yield f"{SERVICE}.service {TTL} A {address}\n"
                yield f"{SERVICE}.service {TTL} SRV 1 1 80 {target}\n"
                yield f"{target} {TTL} A {address}\n"
        else:
            yield from self._traffic.records()

    @cached_property
    def _upstream(self) -> str:
        """The address of the server to which queries are forwarded. It runs on the caller's core."""
        knot = self.enter_context(self._knot("upstream").start())
        return f"{HOST}:{knot.port}"

    # --- Aspen --------------------------------------------------------------------------------

    def start_aspen(self, name: str, installation: Installation) -> AspenSide:
        settings = {"ASPEN_IROH_ENABLE_MDNS": "false", "ASPEN_DNS_SERVER_ORIGINS": ORIGIN}
        if self._setup.is_internal:
            settings["ASPEN_DNS_SERVER_FORWARD_FOR"] = f"{INTERNAL_CLIENT}/32"
            settings["ASPEN_DNS_SERVER_RESOLVERS"] = self._upstream
        cluster = https_cluster(self._folder / name, 1, installation, self._certificate, settings)
        with on_core(SERVER_CORE):
            [node] = self.enter_context(cluster)
        match self._setup.data:
            case "zone":
                self._import_zone(node)
            case "packets":
                self._publish_packets(node)
            case "service":
                self._register_service(node, self._folder / name)
        port = int(node.settings[f"{HTTPS}DOT_PORT"]) if self._setup.transport == "dot" else node.dns_port
        return AspenSide(name, port, (node.pid,), udp_port=node.dns_port, node=node)

    def _import_zone(self, node: InstalledNode) -> None:
        run_command(node, "zone", "import", ZONE, str(self._zone_file))
        if self._setup.is_dynamic:
            run_command(node, "zone", "configure", ZONE, "--update-acl", HOST)
        if self._setup.has_query_acl:
            run_command(node, "zone", "configure", ZONE, "--query-acl", HOST)
        if self._setup.is_signed:
            run_command(node, "zone", "secure", ZONE)

    def _publish_packets(self, node: InstalledNode) -> None:
        with ThreadPoolExecutor(PUBLISHERS) as pool:
            for answer in pool.map(node.put, self._traffic.packets):
                require_success(answer)

    def _register_service(self, node: InstalledNode, folder: Path) -> None:
        register = [str(node.program), "service", "register", SERVICE, "--port", "80", "--addr", node.addr]
        for instance, address in INSTANCES.items():
            command = [*register, "--id", instance, "--address", address]
            self.enter_context(Daemon(command, folder / instance).start())

    # --- peers --------------------------------------------------------------------------------

    def start_peer(self) -> Side:
        name = self._setup.peer
        tls_port = None
        if name == "BIND":
            tls_port = free_port()
            peer = self._bind(tls_port)
        elif name == "dnsdist":
            peer = _Dnsdist(self._folder / name, f'newServer("{self._upstream}"):setUp()')
        else:
            peer = self._knot(name)
        with on_core(SERVER_CORE):
            self.enter_context(peer.start())
        return Side(name, tls_port or peer.port, (peer.process.pid,), udp_port=peer.port)

    def _knot(self, name: str) -> Peer:
        settings = f"""
mod-queryacl:
  - id: client
    address: {HOST}
acl:
  - id: updates
    address: {HOST}
    action: update
zone:
  - domain: {self._setup.apex}
    file: "{self._zone_file}"
    zonefile-sync: -1
"""
        if self._setup.is_dynamic:
            settings += "    acl: updates\n"
        if self._setup.has_query_acl:
            settings += "    module: mod-queryacl/client\n"
        if self._setup.is_signed:
            settings += "    dnssec-signing: on\n"
        return _QuietKnot(self._folder / name, settings)

    def _bind(self, tls_port: int) -> Peer:
        settings = f"""
tls own {{ cert-file "{self._certificate.cert_file}"; key-file "{self._certificate.key_file}"; }};
zone "{ZONE}" {{ type primary; file "{self._zone_file}"; notify no; }};
"""
        bind = BindPeer(self._folder / "BIND", settings)
        bind.options = f"minimal-responses yes; listen-on port {tls_port} tls own {{ {HOST}; }};"
        return bind
