"""A lab network whose machines use Aspen as their only name server.

Three nodes forward for 10.9.0.0/24 to two validating Unbound resolvers. These resolve from NSD, with a
signed root zone that delegates `corp.example` to the cluster. A fourth member doesn't forward, and shows what
the answers would be without the setting. nginx is both a web server and a proxy for DNS over HTTPS.
"""

import re
import subprocess
from pathlib import Path

from prometheus_client.parser import text_string_to_metric_families

from tests.support.dns.signed_world import run
from tests.support.e2e.clients import sign
from tests.support.e2e.forked import ASPEN
from tests.support.lab.lab import Host, HostNode, Lab
from tests.support.lab.relayed import NO_MDNS, bootstrap_cluster
from tests.support.peers.nginx import NginxPeer
from tests.support.peers.nsd import NsdPeer
from tests.support.peers.unbound import UnboundPeer
from tests.support.programs import require
from tests.support.waiting import wait_until

INNER_WEB = "10.9.0.80"
"""The address of the cluster's own names, and the source address of the proxy that the nodes don't trust."""
TRUSTED_PROXY = "10.9.0.81"
OUTER_WEB = "10.9.1.80"
"""The address of the public names."""
TRUSTED_PROXY_PORT = 8001
UNTRUSTED_PROXY_PORT = 8002
RESOLVERS = ("10.9.0.53", "10.9.0.54")
_ROOT_SERVER = "10.9.1.53"
_PROGRAMS = "nsd unbound nginx dnssec-keygen dnssec-signzone dig delv nslookup nsupdate curl dnsperf"

_CORP_ZONE = f"""
@ 60 SOA ns1 hostmaster 1 3600 600 1209600 60
@ 60 NS ns1
ns1 60 A 10.9.0.1
www 60 A {INNER_WEB}
out 60 CNAME www.public.example.
*.wild 60 CNAME www.public.example.
dangling 60 CNAME absent.public.example.
moved 60 DNAME public.example.
child 60 NS ns.public.example.
"""
_ROOT_HINTS = f". 60 NS ns.public.example.\nns.public.example. 60 A {_ROOT_SERVER}\n"
_ROOT_ZONE = f"""
. 60 SOA ns.public.example. hostmaster.public.example. 1 60 60 3600 60
{_ROOT_HINTS}
www.public.example. 60 A {OUTER_WEB}
*.many.public.example. 60 A {OUTER_WEB}
back.public.example. 60 CNAME www.corp.example.
corp.example. 60 NS ns1.corp.example.
ns1.corp.example. 60 A 10.9.0.1
"""
_CHILD_ZONE = f"""
@ 60 SOA ns.public.example. hostmaster 1 60 60 3600 60
@ 60 NS ns.public.example.
www 60 A {OUTER_WEB}
"""
_NSD_CONFIG = """
zone:
  name: .
  zonefile: root.zone.signed
zone:
  name: child.corp.example
  zonefile: child.zone
"""
_UNBOUND_CONFIG = """
  outgoing-interface: {address}
  access-control: 10.9.0.0/24 allow
  root-hints: {folder}/root.hints
"""
_NGINX_CONFIG = f"""
keepalive_requests 1000000;
proxy_http_version 1.1;
proxy_set_header Connection "";
proxy_set_header X-Forwarded-For $remote_addr;
upstream first {{ server 10.9.0.1:8443; keepalive 4; keepalive_requests 1000000; }}
upstream second {{ server 10.9.0.1:8443; keepalive 4; keepalive_requests 1000000; }}
server {{ listen 80; return 200 $server_addr; }}
server {{
  listen {TRUSTED_PROXY_PORT};
  location / {{ proxy_bind {TRUSTED_PROXY}; proxy_pass https://first; }}
}}
server {{
  listen {UNTRUSTED_PROXY_PORT};
  location / {{ proxy_bind {INNER_WEB}; proxy_pass https://second; }}
}}
"""


class ForwardingLab:
    """Builds the network and starts all servers. Closing `lab` stops them."""

    def __init__(self, lab: Lab) -> None:
        require(*_PROGRAMS.split())
        self.folder = lab.base
        lan = lab.network("lan")

        def host(name: str, address: str, *more_addresses: str) -> Host:
            result = lab.host(name).plug(lan, f"{address}/16")
            for other in more_addresses:
                result.ip(f"addr add {other}/16 dev lan")
            return result

        self.inner = host("inner", "10.9.0.100")
        self.neighbour = host("neighbour", "10.9.0.101")
        self.outer = host("outer", "10.9.1.100")
        self.servers = host("servers", _ROOT_SERVER, *RESOLVERS, INNER_WEB, TRUSTED_PROXY, OUTER_WEB)
        members = [_member(host(f"node{number}", f"10.9.0.{number}"), number) for number in (1, 2, 3, 4)]
        *self.nodes, self.plain_node = members
        del self.plain_node.settings["ASPEN_DNS_SERVER_FORWARD_FOR"]
        self.inner.set_resolver(*(node.on.address for node in self.nodes))
        bootstrap_cluster(members)
        self._start_root(self._fill_cluster())
        self._resolvers: dict[str, UnboundPeer] = {}
        self.restore_resolvers()
        NginxPeer(self.folder / "nginx", _NGINX_CONFIG, host=self.servers).start()

    def aspen(self, *arguments: str) -> str:
        """Run a command on the first node's host, and return its output."""
        result = self.nodes[0].on.aspen(*arguments)
        assert result.returncode == 0, result
        return result.stdout

    def _fill_cluster(self) -> str:
        """Create a signed zone, a service and a packet. Return the zone's DS record."""
        node = self.nodes[0]
        zone_file = self.folder / "corp.zone"
        zone_file.write_text(_CORP_ZONE)
        self.aspen("zone", "import", "corp.example", str(zone_file))
        self.aspen("zone", "configure", "corp.example", "--update-acl", self.inner.address)
        self.aspen("zone", "secure", "corp.example")
        packet = sign("text", more=(f"@ A {INNER_WEB}", "out CNAME www.public.example."))
        assert node.request("PUT", packet.path, packet.payload).status == 204
        self.key_name = f"{packet.z32}.aspen.test"
        registration = f"service register web --id web-1 --address {INNER_WEB} --port 80 --ttl 3600"
        node.on.start(*ASPEN, *registration.split(), log=self.folder / "service.log")
        for member in (*self.nodes, self.plain_node):
            wait_until(
                lambda member=member: INNER_WEB in self.dig(member, "web.service.aspen.test"),
                f"{member} has the service",
                60,
            )
        return self.aspen("zone", "ds", "corp.example")

    def _write(self, name: str, text: str) -> str:
        (self.folder / name).write_text(text)
        return str(self.folder / name)

    def _start_root(self, corp_ds: str) -> None:
        (ds_data, *_) = re.findall(r"\bDS\s+(\d+ \d+ \d+ \w+)", corp_ds)
        self._write("root.zone", f"{_ROOT_ZONE}corp.example. 60 DS {ds_data}\n")
        self._write("child.zone", _CHILD_ZONE)
        self._write("root.hints", _ROOT_HINTS)
        key_name = run(self.folder, "dnssec-keygen", "-q", "-a", "ECDSAP256SHA256", "-f", "KSK", ".")
        run(self.folder, "dnssec-signzone", "-S", "-z", "-o", ".", "root.zone")
        self._root_key_file = self.folder / f"{key_name}.key"
        key = self._root_key_file.read_text().partition("DNSKEY 257 3 13 ")[2].strip()
        self.anchors = self._write("anchors", f'trust-anchors {{ "." static-key 257 3 13 "{key}"; }};\n')
        NsdPeer(self.folder, _NSD_CONFIG, host=self.servers).start()

    def start_resolver(self, address: str, *, forward_to: str | None = None) -> None:
        """Start Unbound, either as a validating resolver or as a plain forwarder."""
        text = _UNBOUND_CONFIG.format(address=address, folder=self.folder)
        if forward_to is None:
            text += f"  trust-anchor-file: {self._root_key_file}\n"
        else:
            text += f"forward-zone:\n  name: .\n  forward-addr: {forward_to}\n"
        resolver = UnboundPeer(self.folder / f"unbound-{address}", text, host=self.servers, address=address)
        self._resolvers[address] = resolver.start()

    def resolver_pid(self, address: str) -> int:
        return self._resolvers[address].process.pid

    def stop_resolver(self, address: str) -> None:
        self._resolvers.pop(address).kill()

    def restore_resolvers(self) -> None:
        """Restart both resolvers as validators, and wait until the nodes consider them healthy."""
        for address in RESOLVERS:
            if address in self._resolvers:
                self.stop_resolver(address)
            self.start_resolver(address)
        for node in self.nodes:
            wait_until(
                lambda node=node: metric(node, "aspen_dns_resolver_up") == len(RESOLVERS), "resolvers are up"
            )

    def dig(self, node: HostNode, *arguments: str, client: Host | None = None) -> str:
        command = ["dig", f"@{node.on.address}", "+time=10", "+tries=1", *arguments]
        return (client or self.inner).run(*command)

    def dnsperf_command(self, node: HostNode, *, per_s: int, seconds: int) -> list[str]:
        """Return a command that queries distinct public names at a fixed rate."""
        queries = "".join(f"n{number}.many.public.example A\n" for number in range(5_000))
        options = f"-s {node.on.address} -Q {per_s} -l {seconds} -q 5000 -t 10 -b 4096"
        return ["dnsperf", *options.split(), "-d", self._write("queries", queries)]


def _member(host: Host, node_id: int) -> HostNode:
    node = host.node(
        node_id,
        **NO_MDNS,
        ASPEN_DNS_SERVER_WORKERS="1",
        ASPEN_DNS_SERVER_FORWARD_FOR="10.9.0.0/24",
        ASPEN_DNS_SERVER_RESOLVERS=",".join(RESOLVERS),
        ASPEN_DNS_SERVER_HTTPS_CONFIG_HOST=host.address,
        ASPEN_TRUSTED_PROXIES=TRUSTED_PROXY,
    )
    node.bind = host.address
    node.arguments = ["--dns-port", "53"]
    return node


def metric(node: HostNode, name: str, **labels: str) -> float:
    """Return the sum of a metric's samples that have these labels."""
    families = text_string_to_metric_families(node.request("GET", "/metrics").body.decode())
    samples = [sample for family in families for sample in family.samples if sample.name == name]
    return sum(sample.value for sample in samples if labels.items() <= sample.labels.items())


def dnsperf_results(output: str) -> dict[str, int]:
    """Return the number of queries by response code, and under `lost` those without a response."""
    codes = re.search(r"Response codes:(.*)", output)[1]
    results = {code: int(count) for code, count in re.findall(r"([A-Z]+) (\d+)", codes)}
    lost = int(re.search(r"Queries lost:\s+(\d+)", output)[1])
    return results | ({"lost": lost} if lost else {})


def with_planted_fault(folder: Path, module: str, correct: str, faulty: str) -> Path:
    """Copy the source into `folder`, replace some text in one module, and return the folder."""
    source = Path(__file__).parents[3] / "aspen"
    subprocess.run(["cp", "-a", source, folder], check=True)  # With their times, compiled files stay valid.
    file = folder / "aspen" / module
    text = file.read_text()
    assert text.count(correct) == 1, f"{module} has changed, so the fault must be planted differently"
    file.write_text(text.replace(correct, faulty))
    return folder
