"""Compares small requests over HTTP with etcd over gRPC, with iroh-dns-server and with BIND.

    python -m bench requests --only=put,get --baseline=VENV

docs/explanation/performance.md describes the method. Besides the rate and the latency, each row reports the
CPU time per request of the server, and where it is known, that of the load generator.

DNS over HTTPS is measured with h2load, because `dnsperf -m doh` (version 2.10) discards responses that share
a TLS record, and reports them as lost.
"""

from __future__ import annotations

import argparse
import base64
import json
import random
import re
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from functools import cached_property, partial
from itertools import groupby
from pathlib import Path
from statistics import median
from typing import Any, Final

import dns.message

from bench import grpc, peers, relay
from bench.dns_servers import ZONE, cpu_s, write_zone
from bench.load import Figures, Plan, Replayer, Script, figure_text, http_request
from bench.mix_servers import require_success, run_command
from bench.mix_traffic import MIX, Traffic
from bench.nodes import HOST, free_port, sign
from bench.traffic import (
    IROH,
    LINE_STARTS,
    Installation,
    InstalledNode,
    add_baseline_option,
    add_installation_options,
    compared_installations,
    https_cluster,
    https_port,
)
from tests.support.e2e.cluster import environment_without_aspen
from tests.support.peers.bind import BindPeer
from tests.support.programs import found

CLIENTS: Final = 64
KEYS: Final = [f"bench/{number:06}" for number in range(2_000)]
VALUE: Final = b"0123456789" * 10
PAGE: Final = 100
"""The keys in a scan, and in each request that fills a store."""
LEASE_S: Final = 600
WATCHERS: Final = 500
PACKETS: Final = 1_000
DOH_HOSTS: Final = 3_000
WARM_UP_S: Final = 0.3
ADMIN_TOKEN: Final = "only-for-this-benchmark-on-loopback"
SETTINGS: Final = {"ASPEN_IROH_ENABLE_MDNS": "false"}
PROGRAMS: Final = {"etcd": ["etcd", "etcdctl"], IROH: [IROH], "BIND": ["named", "h2load"]}

Round = Callable[[float], Figures]
"""Loads one server for about that many seconds."""


class Bench(relay.Bench):
    @cached_property
    def replayer(self) -> Replayer:
        return Replayer(self.folder)

    def node(
        self, stack: ExitStack, name: str, size: int, **settings: str
    ) -> tuple[InstalledNode, list[int]]:
        """Start a cluster with the default front end. Return its leader, and the processes of all nodes."""
        installation = Installation(self.installations[name].program, workers=None)
        folder = Path(tempfile.mkdtemp(dir=self.folder))
        cluster = stack.enter_context(
            https_cluster(folder, size, installation, self.certificate, SETTINGS | settings)
        )
        leader = cluster.leader()
        assert isinstance(leader, InstalledNode)
        return leader, [node.pid for node in cluster]

    def interleaved(self, sides: Mapping[str, Round]) -> dict[str, Figures]:
        """Warm up each server, let them take turns, and return the medians of each."""
        for one_round in sides.values():
            one_round(min(WARM_UP_S, self.seconds))
        runs: dict[str, list[Figures]] = {name: [] for name in sides}
        for _ in range(self.rounds):
            for name, one_round in sides.items():
                runs[name].append(one_round(self.seconds))
        return {name: relay.medians_of(runs[name]) for name in sides}


def _b64(data: bytes) -> str:
    return base64.b64encode(data).decode()


def _shuffled(keys: Sequence[str]) -> list[str]:
    return random.Random(1).sample(keys, len(keys))


# --- keys -------------------------------------------------------------------------------------


class AspenStore:
    """The leader of a cluster that has all `KEYS`, and the requests for it."""

    def __init__(self, name: str, node: InstalledNode, pids: Sequence[int]) -> None:
        self.name = name
        self.pids = pids
        self.port = node.http_port
        self.tls_port = https_port(node)
        self.environment = {"ASPEN_ADDR": node.addr, "ASPEN_TOKEN": ADMIN_TOKEN}
        self.get_command = [str(node.program), "kv", "get", KEYS[0]]
        self._node = node
        for first in range(0, len(KEYS), PAGE):
            pairs = [{"key": _b64(key.encode()), "value": _b64(VALUE)} for key in KEYS[first : first + PAGE]]
            self._post("/v1/kv", {"pairs": pairs})
        create = [str(node.program), "token", "create", "bench", "--write", "keys:bench/", "--json"]
        self._limited_token = json.loads(_output_of(create, self.environment))["token"]

    def _post(self, path: str, document: dict[str, Any]) -> Any:
        answer = self._node.request("POST", path, document, {"Authorization": f"Bearer {ADMIN_TOKEN}"})
        require_success(answer)
        return answer.json

    def _request(self, method: str, path: str, body: bytes = b"", tls: bool = False, **headers: str) -> bytes:
        token = self._limited_token if tls else ADMIN_TOKEN
        return http_request(method, path, body, Authorization=f"Bearer {token}", **headers)

    def puts(self, keys: Sequence[str], tls: bool) -> Script:
        return Script([self._request("PUT", f"/v1/kv/{key}", VALUE, tls) for key in keys])

    def gets(self, keys: Sequence[str], tls: bool) -> Script:
        get = partial(self._request, "GET", tls=tls, Accept="application/octet-stream")
        return Script([get(f"/v1/kv/{key}") for key in keys], VALUE)

    def scans(self, ranges: Sequence[tuple[str, str]]) -> Script:
        paths = [f"/v1/kv?consistency=stale&limit={PAGE}&start={start}&end={end}" for start, end in ranges]
        return Script([self._request("GET", path) for path in paths], _b64(VALUE).encode())

    def renewals(self, standing: bool) -> Script:
        leases = [self._post("/v1/leases", {"ttl_ms": LEASE_S * 1_000})["lease"] for _ in range(CLIENTS)]
        return Script([self._request("POST", f"/v1/leases/{lease}") for lease in leases])

    def watch(self, key: str) -> Script:
        return Script([self._request("GET", f"/v1/watch?key={key}")], _b64(VALUE).encode())


class EtcdStore:
    """The same for etcd, which checks no token."""

    name = "etcd"

    def __init__(self, leader: peers.EtcdMember) -> None:
        self.pids = leader.cluster_pids
        self.port = leader.client_port
        self.tls_port = leader.tls_port
        self.environment = {"ETCDCTL_ENDPOINTS": leader.client_url}
        self.get_command = ["etcdctl", "get", KEYS[0]]
        self._last_lease = 0
        for first in range(0, len(KEYS), PAGE):
            pairs = [grpc.message({1: key.encode(), 2: VALUE}) for key in KEYS[first : first + PAGE]]
            # Field 2 of a transaction is repeated for each operation, and field 2 of an operation is a put.
            grpc.call(
                self.port, "KV/Txn", b"".join(grpc.message({2: grpc.message({2: pair})}) for pair in pairs)
            )

    def puts(self, keys: Sequence[str], tls: bool) -> Script:
        return grpc.script("KV/Put", [grpc.message({1: key.encode(), 2: VALUE}) for key in keys])

    def gets(self, keys: Sequence[str], tls: bool) -> Script:
        return grpc.script("KV/Range", [grpc.message({1: key.encode()}) for key in keys], VALUE)

    def scans(self, ranges: Sequence[tuple[str, str]]) -> Script:
        # Field 3 is the limit, and field 7 asks for a stale read, which etcd calls serializable.
        requests = [
            grpc.message({1: start.encode(), 2: end.encode(), 3: PAGE, 7: 1}) for start, end in ranges
        ]
        return grpc.script("KV/Range", requests, VALUE)

    def renewals(self, standing: bool) -> Script:
        leases = range(self._last_lease + 1, self._last_lease + 1 + CLIENTS)
        self._last_lease = leases[-1]
        for lease in leases:
            grpc.call(self.port, "Lease/LeaseGrant", grpc.message({1: LEASE_S, 2: lease}))
        requests = [grpc.message({1: lease}) for lease in leases]
        return grpc.script("Lease/LeaseKeepAlive", requests, grpc.message({3: LEASE_S}), standing=standing)

    def watch(self, key: str) -> Script:
        create = grpc.message({1: grpc.message({1: key.encode()})})
        return grpc.script("Watch/Watch", [create], VALUE, standing=True)


Store = AspenStore | EtcdStore


@contextmanager
def stores(bench: Bench, size: int) -> Iterator[list[Store]]:
    with ExitStack() as stack:
        ours = [
            AspenStore(name, *bench.node(stack, name, size, ASPEN_ADMIN_TOKEN=ADMIN_TOKEN))
            for name in bench.installations
        ]
        yield [*ours, EtcdStore(stack.enter_context(peers.etcd(bench.folder, size, bench.certificate)))]


def puts(store: Store, *, tls: bool = False, clients: int = CLIENTS) -> Plan:
    return Plan(store.tls_port if tls else store.port, store.puts(_shuffled(KEYS), tls), clients, tls)


def gets(store: Store, *, tls: bool = False) -> Plan:
    return Plan(store.tls_port if tls else store.port, store.gets(_shuffled(KEYS), tls), CLIENTS, tls)


def scans(store: Store) -> Plan:
    return Plan(store.port, store.scans(list(zip(KEYS, KEYS[PAGE:], strict=False))), CLIENTS)


def renewals(store: Store, *, standing: bool = False) -> Plan:
    return Plan(store.port, store.renewals(standing), CLIENTS)


def watched_puts(store: Store) -> Plan:
    key = "bench/watched"
    return Plan(store.port, store.puts([key], tls=False), 1, watchers=WATCHERS, watch=store.watch(key))


def on_keys(plan: Callable[..., Plan], **options: object) -> Measure:
    def measure(bench: Bench, servers: Sequence[Store]) -> dict[str, Figures]:
        return bench.interleaved(
            {store.name: partial(bench.replayer.run, plan(store, **options), store.pids) for store in servers}
        )

    return measure


def commands(bench: Bench, servers: Sequence[Store]) -> dict[str, Figures]:
    return bench.interleaved({store.name: partial(_repeat_command, store) for store in servers})


def _repeat_command(store: Store, seconds: float) -> Figures:
    times_s: list[float] = []
    while sum(times_s) < seconds:
        began_s = time.perf_counter()
        output = _output_of(store.get_command, store.environment)
        times_s.append(time.perf_counter() - began_s)
        if VALUE not in output:
            raise RuntimeError(f"{store.get_command} printed {output!r}")
    return {"p50_ms": median(times_s) * 1_000}


def _output_of(command: Sequence[str], environment: dict[str, str]) -> bytes:
    return subprocess.check_output(command, env=environment_without_aspen() | environment)


# --- packets ----------------------------------------------------------------------------------


def packet_gets(bench: Bench, relays: Sequence[relay.Relay]) -> dict[str, Figures]:
    text = "relay=https://relay.example./"
    packets = [sign(text) for _ in range(PACKETS)]
    for each in relays:
        relay.publish(each, packets)
    script = Script([http_request("GET", packet.path) for packet in packets], text.encode())
    return bench.interleaved(
        {
            each.name: partial(bench.replayer.run, Plan(each.http_port, script, CLIENTS), [each.pid])
            for each in relays
        }
    )


def packet_puts(workload: str, bench: Bench, relays: Sequence[relay.Relay]) -> dict[str, Figures]:
    medians = bench.medians(relays, relay.WORKLOADS[workload])
    figures = relay.WORKLOADS[workload].figures
    return {each.name: {figure: medians[each][figure] for figure in figures} for each in relays}


# --- DNS over HTTPS ---------------------------------------------------------------------------


class _Bind(BindPeer):
    command = "named -g -c {}"  # With a thread for each core.


@contextmanager
def name_servers(bench: Bench) -> Iterator[dict[str, Round]]:
    traffic = Traffic(DOH_HOSTS, 1)
    zone_file = bench.folder / "zone"
    write_zone(zone_file, ZONE, traffic.records())
    queries = traffic.queries(MIX, DOH_HOSTS, random_case=True)
    messages = [dns.message.make_query(*query, id=0).to_wire() for query in queries]

    def rounds(port: int, pids: Sequence[int]) -> Round:
        encoded = (base64.urlsafe_b64encode(message).rstrip(b"=").decode() for message in messages)
        urls = bench.folder / f"urls-{port}"
        urls.write_text("".join(f"https://{HOST}:{port}/dns-query?dns={each}\n" for each in encoded))
        return partial(_h2load, urls, pids)

    with ExitStack() as stack:
        sides = {}
        for name in bench.installations:
            node, pids = bench.node(stack, name, 1)
            run_command(node, "zone", "import", ZONE, str(zone_file))
            sides[name] = rounds(https_port(node), pids)
        port = free_port()
        settings = f"""
tls own {{ cert-file "{bench.certificate.cert_file}"; key-file "{bench.certificate.key_file}"; }};
zone "{ZONE}" {{ type primary; file "{zone_file}"; notify no; }};
"""
        bind = _Bind(bench.folder / "BIND", settings)
        bind.options = f"minimal-responses yes; listen-on port {port} tls own http default {{ {HOST}; }};"
        stack.enter_context(bind.start())
        yield sides | {"BIND": rounds(port, [bind.process.pid])}


def _h2load(urls: Path, pids: Sequence[int], seconds: float) -> Figures:
    """Send GET requests over HTTP/2, with 10 in flight on each of 10 connections."""
    command = ["h2load", "-c", "10", "-m", "10", "-D", f"{seconds * 1_000:.0f}ms", "-i", str(urls)]
    before_s = cpu_s(pids)
    output = subprocess.check_output([*command, "-H", "accept: application/dns-message"], text=True)
    spent_s = cpu_s(pids) - before_s
    match = re.search(r" 0 failed, 0 errored.*status codes: ([1-9]\d*) 2xx, 0 3xx", output, re.DOTALL)
    if match is None:
        raise RuntimeError(f"requests of h2load failed: {output[-2_000:]}")
    answered = int(match[1])
    return {"rps": answered / seconds, "cpu_us": spent_s / answered * 1e6}


# --- rows -------------------------------------------------------------------------------------

Measure = Callable[[Bench, Any], dict[str, Figures]]
"""Takes what a `Site` has started, and returns the medians of each server by its name."""


@dataclass(frozen=True)
class Site:
    """The servers that consecutive rows share."""

    peer: str
    start: Callable[[Bench], AbstractContextManager[Any]]


@dataclass(frozen=True)
class Row:
    name: str
    description: str
    site: Site
    measure: Measure
    figure: str = "rps"
    """The result that the performance page compares."""

    @property
    def prefix(self) -> str:
        """The start of the names of the row's results."""
        return f"requests_{self.name.replace('-', '_')}"


_ONE: Final = Site("etcd", partial(stores, size=1))
_THREE: Final = Site("etcd", partial(stores, size=3))
_RELAYS: Final = Site(IROH, lambda bench: bench.relays(SETTINGS))
_NAME_SERVERS: Final = Site("BIND", name_servers)

ROWS: Final = (
    Row("put", "Puts per second", _ONE, on_keys(puts)),
    Row("put-https", "The same over TLS", _ONE, on_keys(puts, tls=True)),
    Row("put-lone", "A lone client's put (ms)", _ONE, on_keys(puts, clients=1), "p50_ms"),
    Row("get", "Linearizable gets per second", _ONE, on_keys(gets)),
    Row("get-https", "The same over TLS", _ONE, on_keys(gets, tls=True)),
    Row("scan", f"Stale scans of {PAGE} keys per second", _ONE, on_keys(scans)),
    Row("lease", "Lease renewals per second", _ONE, on_keys(renewals)),
    Row("lease-stream", "The same, with streams to etcd", _ONE, on_keys(renewals, standing=True)),
    Row("watch", f"A put reaches {WATCHERS} watchers (ms)", _ONE, on_keys(watched_puts), "p50_ms"),
    Row("command", "`aspen kv get`, beside `etcdctl get` (ms)", _ONE, commands, "p50_ms"),
    Row("put-3", "Puts per second on three nodes", _THREE, on_keys(puts)),
    Row("put-3-lone", "A lone client's put on three nodes (ms)", _THREE, on_keys(puts, clients=1), "p50_ms"),
    Row("get-3", "Linearizable gets per second on three nodes", _THREE, on_keys(gets)),
    Row("pkarr-get", "pkarr GETs per second", _RELAYS, packet_gets),
    Row("pkarr-put", "pkarr PUTs per second", _RELAYS, partial(packet_puts, "kept")),
    Row("pkarr-put-tls", "The same, a new TLS connection each", _RELAYS, partial(packet_puts, "tls")),
    Row("doh", "DNS queries per second over HTTP/2", _NAME_SERVERS, Bench.interleaved),
)


def report(row: Row, results: Mapping[str, Figures]) -> None:
    peer = row.site.peer
    for side, label in LINE_STARTS.items():
        for figure, ours in results.get(side, {}).items():
            print(
                label + figure_text(f"{row.prefix}_{figure}", ours, results[peer][figure], peer), flush=True
            )


def _rows(text: str) -> list[Row]:
    names = set(text.split(","))
    if unknown := names - {row.name for row in ROWS}:
        raise argparse.ArgumentTypeError(f"unknown: {', '.join(sorted(unknown))}")
    return [row for row in ROWS if row.name in names]


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(
        prog="python -m bench.requests",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    names = ", ".join(row.name for row in ROWS)
    parser.add_argument("--only", type=_rows, default=ROWS, metavar="ROW,...", help=f"a subset of {names}")
    parser.add_argument("--seconds", type=float, default=0.8, help="length of each round")
    parser.add_argument("--rounds", type=int, default=5)
    add_installation_options(parser)
    add_baseline_option(parser)
    parser.set_defaults(utls=False)
    options = parser.parse_args(arguments)
    with tempfile.TemporaryDirectory(prefix="aspen-bench-") as folder:
        installations = compared_installations(options)
        bench = Bench(Path(folder), installations, seconds=options.seconds, rounds=options.rounds)
        for site, rows in groupby(options.only, key=lambda row: row.site):
            if missing := [program for program in PROGRAMS[site.peer] if not found(program)]:
                print(
                    f"# no figures for {', '.join(row.name for row in rows)}: install {' and '.join(missing)}"
                )
                continue
            with site.start(bench) as servers:
                for row in rows:
                    report(row, row.measure(bench, servers))
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
