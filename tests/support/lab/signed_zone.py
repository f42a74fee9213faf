"""A lab in which three nodes sign `example.com`, Knot is their secondary, and a client validates both.

Knot refuses a transfer whose signatures are wrong. The client runs two validating Unbound resolvers, one that
asks the nodes and one that asks Knot. `Observer` queries both throughout a test, and records every answer.
"""

import os
import re
import socket
import threading
import time
from collections.abc import Iterable
from contextlib import closing, suppress
from dataclasses import dataclass
from typing import Self

import dns.exception
import dns.flags
import dns.message
import dns.query
import dns.rcode
import dns.rdatatype

from tests.support.lab.lab import Host, HostNode, Lab
from tests.support.lab.machines import BIN
from tests.support.lab.old_servers import NO_ANSWER
from tests.support.lab.relayed import NO_MDNS, bootstrap_cluster
from tests.support.peers.knot import KnotPeer
from tests.support.peers.unbound import UnboundPeer
from tests.support.programs import require
from tests.support.waiting import wait_until

ZONE = "example.com"
NODES = ("192.0.2.1", "192.0.2.2", "192.0.2.3")
KNOT = "192.0.2.53"
CLIENT = "192.0.2.100"
VIA_NODES = "127.0.0.1"
VIA_KNOT = "127.0.0.2"
RESOLVERS = (VIA_NODES, VIA_KNOT)
"""The Unbound resolvers on the client's loopback interface."""
TOKEN = "the-admin-token-of-this-laboratory"
_QUERY_INTERVAL_S = 0.1
_QUERY_TIMEOUT_S = 2
_RESOLVER_RETRIES = 14
"""Unbound drops a query that has waited 1.9 s for dead name servers, and expects the client to repeat it."""

_KNOT_CONFIG = """
remote:
{remotes}
acl:
  - id: nodes
    address: [{addresses}]
    action: notify
zone:
  - domain: {zone}
    master: [{names}]
    acl: nodes
    dnssec-validation: on
"""
_UNBOUND_CONFIG = """
  trust-anchor: "{zone}. DS {ds}"
stub-zone:
  name: {zone}
"""


@dataclass(frozen=True)
class Reply:
    server: str
    rcode: str
    """The response code, or the error if there was no response."""
    addresses: frozenset[str] = frozenset()
    is_validated: bool = False

    @property
    def is_good(self) -> bool:
        """Whether the reply has validated addresses. A bogus answer arrives as SERVFAIL."""
        return self.rcode == "NOERROR" and self.is_validated and bool(self.addresses)


class SignedZoneLab:
    """Builds the network and starts all servers. Closing `lab` stops them.

    `settings` are environment variables for the nodes.
    """

    def __init__(self, lab: Lab, **settings: str) -> None:
        require("knotd", "unbound")
        self.lab = lab
        self._lan = lab.network("lan")
        self.client = self.host("client", CLIENT)
        self.client.set_resolver(VIA_NODES)
        self.knot = self.host("knot", KNOT)
        self.nodes = [self._node(number, address, settings) for number, address in enumerate(NODES, 1)]
        bootstrap_cluster(self.nodes)
        self.aspen("zone", "create", ZONE, "--ns", "ns1", "--record", f"ns1 3600 A {KNOT}")
        self.aspen("zone", "configure", ZONE, "--transfer-acl", KNOT, "--notify", KNOT)
        self.aspen("zone", "secure", ZONE)
        ds = re.findall(r"\bDS\s+(\d+ \d+ \d+ \w+)", self.aspen("zone", "ds", ZONE))[0]
        self._start_knot()
        self._start_unbound(VIA_NODES, NODES, ds)
        self._start_unbound(VIA_KNOT, [KNOT], ds)

    def host(self, name: str, address: str) -> Host:
        """Add a host. Every host reaches every other directly, whatever their IPv4 addresses are."""
        host = self.lab.host(name).plug(self._lan, f"{address}/24")
        host.ip("route add default dev lan")
        return host

    def _node(self, number: int, address: str, settings: dict[str, str]) -> HostNode:
        defaults = NO_MDNS | {"ASPEN_ADMIN_TOKEN": TOKEN, "ASPEN_DNS_SERVER_WORKERS": "0"}
        node = self.host(f"node{number}", address).node(number, **defaults | settings)
        node.bind = address
        node.headers = {"Authorization": f"Bearer {TOKEN}"}
        node.arguments = ["--dns-port", "53", "--http-addr", "0.0.0.0:8080"]
        return node

    def _start_knot(self) -> None:
        names = [f"node{node.node_id}" for node in self.nodes]
        remotes = [f"  - id: node{node.node_id}\n    address: {node.on.address}" for node in self.nodes]
        settings = _KNOT_CONFIG.format(
            remotes="\n".join(remotes), addresses=", ".join(NODES), names=", ".join(names), zone=ZONE
        )
        self._knot = KnotPeer(self.knot.folder, settings, host=self.knot).start()
        wait_until(lambda: self.serial(KNOT), "Knot has the zone", 60)

    def _start_unbound(self, address: str, servers: Iterable[str], ds: str) -> None:
        text = _UNBOUND_CONFIG.format(zone=ZONE, ds=ds)
        text += "".join(f"  stub-addr: {server}\n" for server in servers)
        UnboundPeer(self.client.folder / address, text, host=self.client, address=address).start()

    # --- the cluster --------------------------------------------------------------------------

    @property
    def running_nodes(self) -> list[HostNode]:
        return [node for node in self.nodes if node.alive]

    def leader(self) -> HostNode:
        """Wait until the running nodes have settled with one of them as the leader, and return it."""

        def agreed() -> HostNode | None:
            self.lab.settle()
            leader_id = self.running_nodes[0].status_field("leader_id")
            return next((node for node in self.running_nodes if node.node_id == leader_id), None)

        return wait_until(agreed, "a running node is the leader", 60)

    def restart_nodes(self) -> None:
        """Start the nodes that aren't running, and wait until the cluster has settled."""
        for node in self.nodes:
            if not node.alive:
                node.init = False
                node.start()
        self.lab.settle()

    @property
    def _url(self) -> str:
        return f"http://{self.running_nodes[0].on.address}:8080"

    def aspen(self, *arguments: str, code: int = 0) -> str:
        """Run a command on the client as an administrator, and return its output."""
        result = self.client.aspen(*arguments, "--addr", self._url, "--token", TOKEN, timeout_s=120)
        assert result.returncode == code, f"{arguments}\n{result.stdout}\n{result.stderr}"
        return result.stdout

    def shell(self, script: str) -> str:
        """Run a block of the manual on the client, and return its output."""
        variables = [
            f"ASPEN_ADDR={self._url}",
            f"ASPEN_ADMIN_TOKEN={TOKEN}",
            f"PATH={BIN}:{os.environ['PATH']}",
        ]
        return self.client.run("env", *variables, "bash", "-euo", "pipefail", "-c", script, timeout_s=120)

    # --- DNS ----------------------------------------------------------------------------------

    def _exchange(self, server: str, name: str, rrtype: str) -> dns.message.Message:
        query = dns.message.make_query(name, rrtype, want_dnssec=True)
        with closing(self.client.open_socket(socket.SOCK_DGRAM)) as udp:
            udp.setblocking(False)
            for _ in range(_RESOLVER_RETRIES if server in RESOLVERS else 0):
                with suppress(dns.exception.Timeout):
                    return dns.query.udp(query, server, timeout=_QUERY_TIMEOUT_S, sock=udp)
            return dns.query.udp(query, server, timeout=_QUERY_TIMEOUT_S, sock=udp)

    def ask(self, server: str, name: str, rrtype: str = "A") -> Reply:
        """Ask a node, Knot or one of `RESOLVERS` for a name's addresses."""
        try:
            response = self._exchange(server, name, rrtype)
        except NO_ANSWER as error:
            return Reply(server, repr(error))
        rrsets = [rrset for rrset in response.answer if rrset.rdtype == dns.rdatatype.from_text(rrtype)]
        return Reply(
            server,
            dns.rcode.to_text(response.rcode()),
            addresses=frozenset(rdata.to_text() for rrset in rrsets for rdata in rrset),
            is_validated=bool(response.flags & dns.flags.AD),
        )

    def serial(self, server: str) -> int | None:
        with suppress(*NO_ANSWER, IndexError):
            return self._exchange(server, ZONE, "SOA").answer[0][0].serial
        return None

    def wait_addresses(
        self, name: str, addresses: Iterable[str], servers: Iterable[str] = (), timeout_s: float = 90
    ) -> float:
        """Wait until servers answer with exactly these addresses, and return how many seconds that took.

        The default is all running nodes, Knot and both resolvers.
        """
        start_s = time.monotonic()
        expected = frozenset(addresses)
        for server in servers or (*(node.on.address for node in self.running_nodes), KNOT, *RESOLVERS):

            def has_addresses(server: str = server) -> bool:
                reply = self.ask(server, name)
                return reply.rcode == "NOERROR" and reply.addresses == expected

            wait_until(has_addresses, f"{server} answers {sorted(expected)} for {name}", timeout_s, 0.1)
        return time.monotonic() - start_s

    def knot_log(self) -> str:
        return self._knot.log()


class Observer:
    """A context manager that asks each resolver for a name's addresses ten times a second."""

    def __init__(self, world: SignedZoneLab, name: str) -> None:
        self._world = world
        self._name = name
        self._stopping = threading.Event()
        self._threads = [threading.Thread(target=self._run, args=[resolver]) for resolver in RESOLVERS]
        self.replies: list[Reply] = []

    def __enter__(self) -> Self:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopping.set()
        for thread in self._threads:
            thread.join()

    @property
    def failures(self) -> list[Reply]:
        """The replies that were missing, bogus, not validated, empty or NXDOMAIN."""
        return [reply for reply in self.replies if not reply.is_good]

    def _run(self, resolver: str) -> None:
        while not self._stopping.wait(_QUERY_INTERVAL_S):
            self.replies.append(self._world.ask(resolver, self._name))
