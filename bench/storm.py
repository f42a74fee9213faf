"""A reconnect storm: new TLS connections arrive faster than they can be served.

The benchmark first measures how many PUTs per second the relay accepts over new TLS connections. Endpoints
then arrive at a multiple of that rate, in an open loop. Like iroh, each one waits for its response without a
timeout, retries n seconds after its n-th failure, and keeps its connection open. After the last arrival, the
relay works off the backlog for a while, and then the remaining endpoints leave.

A storm targets a single node, the leader of three nodes, or all three. The single node is compared with
iroh-dns-server, and with `--utls` and `--baseline`. Meanwhile, the benchmark probes the targets like a load
balancer and a resolver would, using a new connection for each probe.

The generator shares the relay's cores, and a larger storm leaves fewer of them to the relay. The CPU time per
acknowledged PUT, before and during the storm, shows what the overload costs the relay itself.
"""

from __future__ import annotations

import argparse
import http.client
import math
import resource
import ssl
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import dataclass
from itertools import chain, product
from pathlib import Path
from statistics import median
from typing import Final

import dns.exception

from bench import peers
from bench.dns_servers import ORIGIN, cpu_s
from bench.load import Figures
from bench.nodes import HOST, Published, dns_query, http_request, sign, texts
from bench.relay import Relay, report
from bench.traffic import (
    ASPEN,
    IROH,
    LINE_STARTS,
    Certificate,
    Generator,
    Installation,
    Summary,
    add_comparison_options,
    compared_installations,
    current_term,
    describe,
    https_cluster,
)

TARGETS: Final = ("single", "leader", "all")
OVERLOADS: Final = (3, 10)
CAPACITY_PUTS: Final = (500, 3_000)
"""PUTs in the warm-up run, and in the run that measures the capacity."""
CAPACITY_CLIENTS: Final = 256
"""Enough to keep the relay busy while PUTs wait for their batch."""
NO_TIMEOUT: Final = "24h"
SPARE_FILES: Final = 100
"""File descriptors that a generator process doesn't use for connections."""

ORDINARY_CLIENT: Final = "127.0.0.2"
"""A node serves handshakes from 127.0.0.1 and trusted proxies first. This address has no priority."""
ORDINARY_CHECKER: Final = "127.0.0.3"
"""This address has priority only because it has recently sent a health check."""
PROBE_INTERVAL_S: Final = 0.2
PROBE_TIMEOUT_S: Final = 2.0
PROBE_THREADS: Final = 256
RECOVERED_LATENCY_S: Final = 0.5
RECOVERED_ROUNDS: Final = 10
"""The nodes have recovered when all probes of 10 consecutive rounds succeed within half a second."""
RECOVERY_LIMIT_S: Final = 60.0


class Prober:
    """Sends single requests to a node. Each probe returns True if the response is correct."""

    def __init__(self, certificate: Certificate, published: Published) -> None:
        self._tls = ssl.create_default_context(cafile=certificate.cert_file)
        self._tls.check_hostname = False
        self._published = published
        self.kinds: Mapping[str, Callable[[Relay], bool]] = {
            "healthz_https": lambda node: self._https(node, HOST, "GET", "/healthz") == 200,
            "healthz_https_ordinary": lambda node: (
                self._https(node, ORDINARY_CHECKER, "GET", "/healthz") == 200
            ),
            "healthz_http": self._healthy,
            "dns_udp": lambda node: self._resolves(node, tcp=False),
            "dns_tcp": lambda node: self._resolves(node, tcp=True),
            "put": self._publishes,
        }

    def _https(self, node: Relay, source: str, method: str, path: str, body: bytes | None = None) -> int:
        client = http.client.HTTPSConnection(
            HOST, node.https_port, timeout=PROBE_TIMEOUT_S, context=self._tls, source_address=(source, 0)
        )
        with closing(client):
            client.request(method, path, body)
            return client.getresponse().status

    def _healthy(self, node: Relay) -> bool:
        response = http_request(node.http_port, "GET", "/healthz", timeout_s=PROBE_TIMEOUT_S)
        return bool(response.status == 200)

    def _resolves(self, node: Relay, *, tcp: bool) -> bool:
        response = dns_query(
            node.dns_port, self._published.name(ORIGIN), "TXT", tcp=tcp, timeout_s=PROBE_TIMEOUT_S
        )
        return bool(texts(response) == list(self._published.texts))

    def _publishes(self, node: Relay) -> bool:
        packet = sign("probe")
        return self._https(node, ORDINARY_CLIENT, "PUT", packet.path, packet.payload) == 204

    def latency_s(self, kind: str, node: Relay) -> float:
        """Returns infinity if the probe fails or takes longer than its timeout."""
        began_s = time.monotonic()
        try:
            correct = self.kinds[kind](node)
        except OSError, EOFError, http.client.HTTPException, dns.exception.DNSException:
            return math.inf
        took_s = time.monotonic() - began_s
        return took_s if correct and took_s <= PROBE_TIMEOUT_S else math.inf


@dataclass(frozen=True)
class Round:
    """One probe of each kind to each node under load."""

    at_s: float
    """The time since the storm began."""
    probes: Mapping[str, Sequence[Future[float]]]

    def is_healthy(self) -> bool:
        """Whether every probe has succeeded, and quickly."""
        probes = [probe for of_kind in self.probes.values() for probe in of_kind]
        return all(probe.done() and probe.result() <= RECOVERED_LATENCY_S for probe in probes)


def recovery_s(rounds: Sequence[Round], storm_s: float) -> float | None:
    """Returns the time from the storm's end to the first streak of healthy rounds, if there is one yet."""
    streak: list[Round] = []
    for each in rounds:
        if each.at_s < storm_s or not each.is_healthy():
            streak.clear()
            continue
        streak.append(each)
        if len(streak) == RECOVERED_ROUNDS:
            return streak[0].at_s - storm_s
    return None


def probe_until_recovered(prober: Prober, nodes: Sequence[Relay], storm_s: float) -> list[Round]:
    """Starts rounds at a fixed rate, so that a slow answer doesn't delay the next probe."""
    rounds: list[Round] = []
    began_s = time.monotonic()
    with ThreadPoolExecutor(PROBE_THREADS) as pool:
        while recovery_s(rounds, storm_s) is None:
            at_s = len(rounds) * PROBE_INTERVAL_S
            if at_s > storm_s + RECOVERY_LIMIT_S:
                break
            time.sleep(max(0.0, began_s + at_s - time.monotonic()))
            probes = {
                kind: [pool.submit(prober.latency_s, kind, node) for node in nodes] for kind in prober.kinds
            }
            rounds.append(Round(at_s, probes))
    return rounds


def put_figures(arrivals: int, during: Sequence[Summary], final: Sequence[Summary]) -> Figures:
    """Combines the generator processes' summaries. Latencies are those of the slowest process."""
    served = sum(summary.acknowledged for summary in final)
    seconds = max(summary.seconds for summary in final)
    return {
        "offered_rps": arrivals / max(summary.seconds for summary in during),
        "goodput_rps": sum(summary.rps for summary in during),
        "overall_rps": served / seconds,
        "served_percent": 100 * served / arrivals,
        "length_s": seconds,
        "retries": sum(summary.failed for summary in final),
        "p50_ms": max(summary.p50_ms for summary in final),
        "p99_ms": max(summary.p99_ms for summary in final),
    }


def probe_figures(rounds: Sequence[Round], storm_s: float) -> Figures:
    """Summarizes the probes that began during the storm."""
    figures = {}
    during = [each for each in rounds if each.at_s < storm_s]
    for kind in during[0].probes:
        latencies_s = [probe.result() for each in during for probe in each.probes[kind]]
        answered_ms = [1e3 * latency for latency in latencies_s if math.isfinite(latency)]
        figures[f"{kind}_failed_percent"] = 100 * (1 - len(answered_ms) / len(latencies_s))
        if answered_ms:
            figures[f"{kind}_p50_ms"] = median(answered_ms)
            figures[f"{kind}_max_ms"] = max(answered_ms)
    return figures


@dataclass(frozen=True)
class Storm:
    """A storm of one size. Each time, it hits newly started servers."""

    folder: Path
    generator: Generator
    certificate: Certificate
    overload: int
    arrivals_s: float
    drain_s: float

    def against_aspen(self, name: str, installation: Installation, target: str) -> Figures:
        folder = Path(tempfile.mkdtemp(dir=self.folder))
        with https_cluster(folder, 1 if target == "single" else 3, installation, self.certificate) as cluster:
            nodes = cluster.nodes if target == "all" else [cluster.leader()]
            term = current_term(cluster)
            figures = self._measure([Relay.of_node(name, node) for node in nodes])
            return figures | {"elections": current_term(cluster) - term}

    def against_iroh(self) -> Figures:
        with peers.iroh_dns_server(Path(tempfile.mkdtemp(dir=self.folder)), ORIGIN, self.certificate) as iroh:
            return self._measure([Relay.of_iroh(iroh)])

    def _measure(self, relays: Sequence[Relay]) -> Figures:
        published = sign("probe")
        prober = Prober(self.certificate, published)
        for relay in relays:
            http_request(relay.http_port, "PUT", published.path, published.payload)
            prober.latency_s("healthz_https_ordinary", relay)  # A load balancer has been checking before.
        figures = self._capacity(relays)
        capacity = figures["capacity_rps"]
        figures |= self._overload(relays, prober, self.overload * capacity * self.arrivals_s)
        figures["goodput_percent"] = 100 * figures["goodput_rps"] / capacity
        figures["overall_percent"] = 100 * figures["overall_rps"] / capacity
        return figures

    def _capacity(self, relays: Sequence[Relay]) -> Figures:
        ports = [relay.https_port for relay in relays]
        pids = [relay.pid for relay in relays]
        for count in CAPACITY_PUTS:
            with self.generator.prepared(ports, count, clients=CAPACITY_CLIENTS) as run:
                before_s = cpu_s(pids)
                run.proceed()
                summary = run.summary()
            if summary.failed:
                raise RuntimeError(f"PUTs failed before the storm: {describe(summary.failures)}")
        return {"capacity_rps": summary.rps, "capacity_cpu_us": 1e6 * (cpu_s(pids) - before_s) / count}

    def _overload(self, relays: Sequence[Relay], prober: Prober, arrivals: float) -> Figures:
        # Every endpoint may keep a connection open, so the file limit decides how many processes it takes.
        _, file_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
        processes = math.ceil(arrivals / (file_limit - SPARE_FILES))
        share = int(arrivals / processes)
        ports = [relay.https_port for relay in relays]
        pids = [relay.pid for relay in relays]
        flags = {
            "mode": "open-loop",
            "duration": f"{self.arrivals_s}s",
            "drain": f"{self.drain_s}s",
            "timeout": NO_TIMEOUT,
        }
        with ThreadPoolExecutor(1) as pool, ExitStack() as stack:
            runs = [
                stack.enter_context(self.generator.prepared(ports, share, **flags)) for _ in range(processes)
            ]
            generators = [run.process.pid for run in runs]
            relays_before_s, generators_before_s = cpu_s(pids), cpu_s(generators)
            for run in runs:
                run.proceed()
            probing = pool.submit(probe_until_recovered, prober, relays, self.arrivals_s + self.drain_s)
            during = [run.summary() for run in runs]
            relays_s = cpu_s(pids) - relays_before_s
            generators_s = cpu_s(generators) - generators_before_s
            final = [run.summary() for run in runs]

        failures = sum((Counter(summary.failures) for summary in final), Counter[str]())
        print(f"# {relays[0].name}: {share * processes:,} endpoints; failed attempts: {describe(failures)}")
        figures = put_figures(share * processes, during, final)
        figures["cpu_us"] = 1e6 * relays_s / max(1, sum(summary.acknowledged for summary in during))
        figures["generator_cpu_percent"] = 100 * generators_s / max(summary.seconds for summary in during)
        storm_s = min(figures["length_s"], self.arrivals_s + self.drain_s)
        if (recovered_s := recovery_s(probing.result(), storm_s)) is not None:
            figures["recovery_s"] = recovered_s
        return figures | probe_figures(probing.result(), storm_s)


def compare(storm: Storm, target: str, installations: Mapping[str, Installation]) -> None:
    names = list(installations) if target == "single" else [ASPEN]
    sides = {name: storm.against_aspen(name, installations[name], target) for name in names}
    if target == "single" and peers.iroh_available():
        sides[IROH] = storm.against_iroh()
    prefix = f"storm_{target}_{storm.overload}x"
    for figure in dict.fromkeys(chain.from_iterable(sides.values())):
        report(f"{prefix}_{figure}", {name: side[figure] for name, side in sides.items() if figure in side})
    for name, side in sides.items():
        if "recovery_s" not in side:
            print(f"{LINE_STARTS.get(name, f'# {name}: ')}{prefix}_recovery_s aspen=failed")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.storm", description=__doc__)
    parser.add_argument("--seconds", type=float, default=5, help="how long endpoints keep arriving")
    parser.add_argument("--drain", type=float, default=5, help="seconds for the backlog after that")
    parser.add_argument(
        "--overload", type=int, action="append", help="arrival rate as a multiple of the capacity (3 and 10)"
    )
    parser.add_argument("--target", choices=TARGETS, action="append", help="repeatable (default: each one)")
    add_comparison_options(parser)
    options = parser.parse_args()
    installations = compared_installations(options)
    with tempfile.TemporaryDirectory(prefix="aspen-bench-") as name:
        folder = Path(name)
        generator = Generator(folder)
        certificate = Certificate.create(folder)
        for target, overload in product(options.target or TARGETS, options.overload or OVERLOADS):
            storm = Storm(folder, generator, certificate, overload, options.seconds, options.drain)
            compare(storm, target, installations)
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
