"""Two web servers, the names that follow them, and the three voters that check them.

Everything but the nodes runs in the runner's network namespace. The switch routes by the last octet of an
address, so the runner's addresses differ in their third.
"""

import secrets
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from tests.support.e2e.cluster import environment_without_aspen
from tests.support.e2e.forked import ASPEN
from tests.support.faults.testbed import RUNNER_WIRE, TOKEN, FaultyNode, Testbed
from tests.support.peers.nginx import NginxPeer
from tests.support.peers.unbound import UnboundPeer

CLIENT = f"10.77.0.{RUNNER_WIRE}"
SERVERS = (f"10.77.1.{RUNNER_WIRE}", f"10.77.2.{RUNNER_WIRE}")
RESOLVER = f"10.77.3.{RUNNER_WIRE}"
CLIENT_IN_VIEW = f"10.77.4.{RUNNER_WIRE}"

ORIGIN = "aspen.test"
EXTERNAL_TARGET = "site.provider.example."
EXTERNAL_TTL_S = 5
RESPONSES_PER_S = 20

SETTINGS = {
    "ASPEN_IROH_ENABLE_MDNS": "false",
    "ASPEN_DNS_SERVER_ORIGINS": ORIGIN,
    "ASPEN_DNS_SERVER_RESOLVERS": RESOLVER,
    "ASPEN_DNS_SERVER_ALIAS_OUTSIDE": "true",
    "ASPEN_DNS_SERVER_RRL_RATE": str(RESPONSES_PER_S),
    "ASPEN_DNS_SERVER_RRL_SLIP": "1",
}


class Name(NamedTuple):
    domain: str
    zone: str
    client: str = CLIENT
    """The address from which it is queried."""


SERVICE = Name(f"web.service.{ORIGIN}", ORIGIN)
UNSIGNED = Name("www.unsigned.test", "unsigned.test")
SIGNED = Name("www.signed.test", "signed.test")
VARIANT = Name("wiki.unsigned.test", "unsigned.test..inside", CLIENT_IN_VIEW)
CHAIN_IN_ZONE = Name("unsigned.test", "unsigned.test")
CHAIN_ACROSS_ZONES = Name("www.vanity.test", "vanity.test")
EXTERNAL = Name("cdn.unsigned.test", "unsigned.test")
NAMES = (SERVICE, UNSIGNED, SIGNED, VARIANT, CHAIN_IN_ZONE, CHAIN_ACROSS_ZONES, EXTERNAL)

_SET_UP = (
    "zone create signed.test --ns ns.example.",
    "zone create unsigned.test --ns ns.example.",
    "zone create vanity.test --ns ns.example.",
    "zone secure signed.test",
    f"view set inside --network {CLIENT_IN_VIEW}/32",
    f"service check web {' '.join(SERVERS)} --check http://www.signed.test/ --every 1s --timeout 1s",
    f"record set {EXTERNAL.domain} ALIAS {EXTERNAL_TARGET}",
    f"record set {UNSIGNED.domain} ALIAS {SERVICE.domain}.",
    f"record set {SIGNED.domain} ALIAS {SERVICE.domain}.",
    f"record set {VARIANT.domain}..inside ALIAS {SERVICE.domain}.",
    f"record set {CHAIN_IN_ZONE.domain} ALIAS {UNSIGNED.domain}.",
    f"record set {CHAIN_ACROSS_ZONES.domain} ALIAS {CHAIN_IN_ZONE.domain}.",
)


def run_command(node: FaultyNode, command: str) -> subprocess.CompletedProcess[str]:
    """Run an `aspen` command against a node."""
    environment = environment_without_aspen() | {"ASPEN_ADDR": node.addr, "ASPEN_ADMIN_TOKEN": TOKEN}
    arguments = [*ASPEN, *command.split()]
    return subprocess.run(arguments, env=environment, input="", capture_output=True, text=True, timeout=60)


def change_route(node: FaultyNode, change: str) -> None:
    subprocess.check_call([*node.network.enter(), "ip", "route", *change.split()])


class Resolver(UnboundPeer):
    """Answers for the external target, whose provider lists only the web servers that work."""

    addresses = SERVERS

    def settings(self) -> str:
        records = (f"{EXTERNAL_TARGET} {EXTERNAL_TTL_S} A {address}" for address in self.addresses)
        lines = ["access-control: 10.77.0.0/24 allow", 'local-zone: "." static']
        return "\n".join([*lines, *(f'local-data: "{record}"' for record in records)])

    def publish(self, addresses: tuple[str, ...]) -> None:
        self.addresses = addresses
        if self.alive:
            self.write_configuration()
            self.reload()


class Site:
    def __init__(self, bed: Testbed, base: Path, source: Path | None) -> None:
        self.bed = bed
        self.source = source
        """The checkout under test, or None for the installed code."""
        self.resolver = Resolver(base / "resolver", address=RESOLVER, port=53)
        self.secret_file = base / "cluster-secret"
        self._servers = {
            address: NginxPeer(base / address, f"server {{ listen {address}:80; return 200; }}")
            for address in SERVERS
        }

    @contextmanager
    def running(self, tree: Path | None) -> Iterator[None]:
        """Start everything, with the nodes running from `tree`, and create the names."""
        for address in (*SERVERS, RESOLVER, CLIENT_IN_VIEW):
            subprocess.check_call(["ip", "address", "add", address, "dev", "aspen"])
        self.secret_file.touch(0o600)
        self.secret_file.write_text(secrets.token_hex())
        for node in self.bed:
            change_route(node, "add 10.77.0.0/16 dev aspen")
            node.tree = tree
            node.cookie = None
            node.settings["ASPEN_CLUSTER_SECRET_FILE"] = str(self.secret_file)
        with ExitStack() as daemons:
            for daemon in (self.resolver, *self._servers.values()):
                daemons.enter_context(daemon.start())
            self.bed.start()
            self.administer(*_SET_UP)
            yield

    def administer(self, *commands: str) -> None:
        for command in commands:
            done = run_command(self.bed.leader(), command)
            assert done.returncode == 0, f"aspen {command}: {done.stderr}"

    @property
    def working(self) -> tuple[str, ...]:
        return tuple(address for address, server in self._servers.items() if server.alive)

    def kill_server(self, address: str) -> None:
        self._servers[address].kill()
        self.resolver.publish(self.working)

    def start_server(self, address: str) -> None:
        self._servers[address].start()
        self.resolver.publish(self.working)
