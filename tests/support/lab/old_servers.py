"""A lab in which BIND and PowerDNS are moved into a three-node cluster while NSD and Unbound use them.

Every server has its own host and listens on port 53, so that implicit NOTIFY targets work as in production.
"""

import base64
import json
import subprocess
import tempfile
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

import dns.exception
import dns.flags
import dns.message
import dns.query
import dns.rcode
import dns.tsig

from tests.support.e2e.cluster import wait_settled
from tests.support.lab.lab import Lab, in_namespace
from tests.support.lab.machines import BIN
from tests.support.peers.bind import BindPeer
from tests.support.peers.knot import KnotPeer
from tests.support.peers.nsd import NsdPeer
from tests.support.peers.powerdns import PowerDnsPeer
from tests.support.peers.unbound import UnboundPeer
from tests.support.waiting import wait_until

NODES = ("192.0.2.1", "192.0.2.2", "192.0.2.3")
BIND = "192.0.2.4"
POWERDNS = "192.0.2.5"
NSD = "192.0.2.6"
CLIENT = "192.0.2.7"
"""The client host also has the addresses in `OTHER_CLIENTS`, and runs Unbound on its loopback interface."""
OTHER_CLIENTS = ("192.0.2.65", "192.0.2.66", "192.0.2.130")
TOKEN = "the-admin-token-of-this-laboratory"
API_KEY = "the-api-key-of-powerdns"
NO_ANSWER = (dns.exception.DNSException, OSError, EOFError)


def secret(key: str) -> str:
    return base64.b64encode(f"the secret of the key {key}".encode()).decode()


def key_clause(key: str) -> str:
    return f'key "{key}" {{ algorithm hmac-sha256; secret "{secret(key)}"; }};\n'


def version_address(version: int) -> str:
    """Return the address that a version of a zone has at `*.any`."""
    return f"203.0.113.{version}"


def zone_text(zone: str, serial: int = 2026120101, more: str = "", old_server: str = BIND) -> str:
    """Return a zone file whose name servers are the old server and NSD."""
    return (
        f"$ORIGIN {zone}.\n$TTL 1\n@ SOA ns1 hostmaster {serial} 3600 600 86400 1\n@ NS ns1\n@ NS ns2\n"
        f"ns1 A {old_server}\nns2 A {NSD}\nwww A 198.51.100.1 ; the web server\n"
        f"*.any A {version_address(1)}\n{more}"
    )


class MigrationLab:
    def __init__(self, lab: Lab) -> None:
        lan = lab.network("lan")
        addresses = (*NODES, BIND, POWERDNS, NSD, CLIENT)
        self.hosts = {address: lab.host(address).plug(lan, f"{address}/24") for address in addresses}
        self.client = self.hosts[CLIENT]
        self.client.ip(*(f"addr add {address}/24 dev lan" for address in OTHER_CLIENTS))
        self.nodes = [
            self.hosts[address].node(number, init=number == 1, ASPEN_ADMIN_TOKEN=TOKEN)
            for number, address in enumerate(NODES, 1)
        ]
        for node in self.nodes:
            node.bind = node.on.address
            node.arguments = ["--dns-port", "53", "--http-addr", "0.0.0.0:8080"]
            node.peers = [other.as_peer for other in self.nodes if other is not node]
            node.start()
        wait_settled(*self.nodes)

    def aspen(self, on: str, *arguments: str, code: int = 0) -> subprocess.CompletedProcess[str]:
        result = self.hosts[on].aspen(
            *arguments, "--addr", f"http://{NODES[1]}:8080", "--token", TOKEN, timeout_s=180
        )
        assert result.returncode == code, f"{arguments}\n{result.stdout}\n{result.stderr}"
        return result

    def json(self, on: str, *arguments: str, code: int = 0) -> dict:
        result = self.aspen(on, *arguments, "--json", code=code)
        return json.loads(result.stdout or result.stderr)

    def shell(self, on: str, script: str) -> str:
        """Run a block of the manual in the host's directory, and return all that it prints."""
        host = self.hosts[on]
        variables = f"ASPEN_ADDR=http://{NODES[1]}:8080 ASPEN_ADMIN_TOKEN={TOKEN} PATH={BIN}:$PATH"
        setup = f"exec 2>&1; export {variables}; cd {host.folder}"
        return host.run("bash", "-euc", f"{setup}\n{script}", timeout_s=180)

    # --- DNS ----------------------------------------------------------------------------------

    def exchange(
        self, message: dns.message.Message, server: str, source: str = CLIENT, key: str | None = None
    ) -> dns.message.Message:
        """Send a message over TCP from the client host, and return the first reply."""
        if key is not None:
            message.use_tsig(dns.tsig.Key(key, secret(key)))
        return in_namespace(
            self.client.namespace, lambda: dns.query.tcp(message, server, timeout=10, source=source)
        )

    def records(self, server: str, name: str, rrtype: str) -> list[str]:
        """Return a server's answer, which is empty if the server doesn't respond."""
        with suppress(*NO_ANSWER):
            reply = self.exchange(dns.message.make_query(name, rrtype), server)
            return sorted(rdata.to_text() for rrset in reply.answer for rdata in rrset)
        return []

    def serial(self, server: str, zone: str) -> int | None:
        return next((int(soa.split()[2]) for soa in self.records(server, zone, "SOA")), None)

    def wait_served(self, server: str, zones: Iterable[str], rrtype: str = "SOA") -> None:
        for zone in zones:
            wait_until(lambda zone=zone: self.records(server, zone, rrtype), f"{server} has {zone}", 60, 0.05)

    def wait_version(self, server: str, zone: str, version: int) -> None:
        wanted = [version_address(version)]
        wait_until(
            lambda: self.records(server, f"x.any.{zone}", "A") == wanted,
            f"{server} has {zone} {version}",
            60,
            0.05,
        )

    def is_allowed(self, message: dns.message.Message, server: str, source: str, key: str | None) -> bool:
        try:
            return self.exchange(message, server, source, key).rcode() == dns.rcode.NOERROR
        except dns.tsig.PeerError, dns.exception.FormError:  # PowerDNS does not sign its refusals.
            return False

    # --- servers ------------------------------------------------------------------------------

    def bind(self, options: str, statements: str, files: dict[str, str]) -> BindPeer:
        """Start BIND with `named.conf` in its host's directory."""
        host = self.hosts[BIND]
        for name, text in (files | {"zones.conf": statements}).items():
            (host.folder / name).write_text(text)
        named = BindPeer(host.folder, f'include "{host.folder}/zones.conf";', host=host, address="any")
        named.options = options
        return named.start()

    def powerdns(self, settings: str, commands: Iterable[str]) -> PowerDnsPeer:
        """Start PowerDNS after these `pdnsutil` commands."""
        host = self.hosts[POWERDNS]
        (host.folder / "api-key").write_text(API_KEY + "\n")
        settings = f"cache-ttl=0\nquery-cache-ttl=0\napi=yes\napi-key={API_KEY}\n{settings}"
        return PowerDnsPeer(host.folder, settings, host=host, address="0.0.0.0").start(*commands)

    def knot(self, settings: str, files: dict[str, str]) -> KnotPeer:
        """Start Knot on the host of BIND, with its database in `knot`."""
        host = self.hosts[BIND]
        knot = KnotPeer(host.folder / "knot", settings, host=host)
        for name, text in files.items():
            (knot.folder / name).write_text(text)
        return knot.start()

    def nsd(
        self, primary: str, key: str, secondary_zones: Iterable[str], primary_zones: Iterable[str] = ()
    ) -> NsdPeer:
        """Start NSD as a secondary of both the old server and the cluster."""
        host = self.hosts[NSD]
        folder = Path(tempfile.mkdtemp(dir=host.folder))
        sources = "".join(
            f"  request-xfr: {address} {key}\n  allow-notify: {address} NOKEY\n"
            f"  allow-notify: {address} {key}\n"
            for address in (primary, *NODES)
        )
        text = f'key:\n  name: {key}\n  algorithm: hmac-sha256\n  secret: "{secret(key)}"\n'
        for zone in secondary_zones:
            text += f"zone:\n  name: {zone}\n  provide-xfr: 192.0.2.0/24 NOKEY\n{sources}"
        for zone in primary_zones:
            (folder / zone).write_text(zone_text(zone))
            text += f"zone:\n  name: {zone}\n  zonefile: {zone}\n  provide-xfr: 192.0.2.0/24 {key}\n"
        return NsdPeer(folder, text, host=host).start()

    def unbound(self, old_server: str, zones: Iterable[str], signed: Iterable[str]) -> UnboundPeer:
        """Start a validating Unbound, which trusts the old server's keys."""
        text = '  local-zone: "test." nodefault\n  access-control: 0.0.0.0/0 allow\n  aggressive-nsec: no\n'
        for zone in signed:
            for dnskey in self.records(old_server, zone, "DNSKEY"):
                if dnskey.startswith("257"):
                    text += f'  trust-anchor: "{zone}. DNSKEY {dnskey}"\n'
        for zone in zones:
            text += f'stub-zone:\n  name: "{zone}"\n'
            text += "".join(f"  stub-addr: {address}\n" for address in (old_server, *NODES))
        return UnboundPeer(self.client.folder, text, host=self.client, address="127.0.0.1").start()
