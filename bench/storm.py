"""A reconnect storm: new TLS connections arrive at three nodes faster than they can be served.

The benchmark first measures how many PUTs per second the nodes accept over new TLS connections. Endpoints
then arrive at three times that rate, in an open loop. Each publishes once and keeps its connection open. One
storm targets the leader, and another is spread over all nodes. During each storm, the benchmark probes the
targeted nodes like a load balancer and a resolver would, using a new connection for each probe.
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
from pathlib import Path
from statistics import median
from typing import Final

import dns.exception

from bench.load import report
from bench.nodes import HOST, NodeProcess, Published, dns_query, http_request, sign, texts
from bench.traffic import (
    Certificate,
    Generator,
    Summary,
    add_aspen_option,
    current_term,
    describe,
    https_cluster,
    https_port,
)

TARGETS: Final = ("leader", "all")
CAPACITY_PUTS: Final = (500, 2_000)
"""PUTs in the warm-up run, and in the run that measures the capacity."""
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
        self.kinds: Mapping[str, Callable[[NodeProcess], bool]] = {
            "healthz_https": lambda node: self._https(node, HOST, "GET", "/healthz") == 200,
            "healthz_https_ordinary": lambda node: (
                self._https(node, ORDINARY_CHECKER, "GET", "/healthz") == 200
            ),
            "healthz_http": self._healthy,
            "dns_udp": lambda node: self._resolves(node, tcp=False),
            "dns_tcp": lambda node: self._resolves(node, tcp=True),
            "put": self._publishes,
        }

    def _https(
        self, node: NodeProcess, source: str, method: str, path: str, body: bytes | None = None
    ) -> int:
        client = http.client.HTTPSConnection(
            HOST, https_port(node), timeout=PROBE_TIMEOUT_S, context=self._tls, source_address=(source, 0)
        )
        with closing(client):
            client.request(method, path, body)
            return client.getresponse().status

    def _healthy(self, node: NodeProcess) -> bool:
        response = http_request(node.http_port, "GET", "/healthz", timeout_s=PROBE_TIMEOUT_S)
        return bool(response.status == 200)

    def _resolves(self, node: NodeProcess, *, tcp: bool) -> bool:
        response = dns_query(node.dns_port, self._published.name(), "TXT", tcp=tcp, timeout_s=PROBE_TIMEOUT_S)
        return bool(texts(response) == list(self._published.texts))

    def _publishes(self, node: NodeProcess) -> bool:
        packet = sign("probe")
        return self._https(node, ORDINARY_CLIENT, "PUT", packet.path, packet.payload) == 204

    def latency_s(self, kind: str, node: NodeProcess) -> float:
        """Returns infinity if the probe fails or takes longer than its timeout."""
        began_s = time.monotonic()
        try:
            correct = self.kinds[kind](node)
        except (OSError, EOFError, http.client.HTTPException, dns.exception.DNSException):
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


def probe_until_recovered(prober: Prober, nodes: Sequence[NodeProcess], storm_s: float) -> list[Round]:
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


def capacity_rps(generator: Generator, ports: Sequence[int]) -> float:
    for count in CAPACITY_PUTS:
        with generator.prepared(ports, count) as run:
            run.proceed()
            summary = run.summary()
        if summary.failed:
            raise RuntimeError(f"PUTs failed before the storm: {describe(summary.failures)}")
    return summary.rps


def report_puts(prefix: str, arrivals: int, during: Sequence[Summary], final: Sequence[Summary]) -> None:
    """Combines the generator processes' summaries. Latencies are those of the slowest process."""
    failures: Counter[str] = Counter()
    for summary in final:
        failures.update(summary.failures)
    print(f"# {prefix}: {arrivals:,} endpoints arrived; failed PUTs: {describe(failures)}")
    report(f"{prefix}_offered_rps", arrivals / max(summary.seconds for summary in during))
    report(f"{prefix}_goodput_rps", sum(summary.rps for summary in during))
    report(f"{prefix}_p50_ms", max(summary.p50_ms for summary in final))
    report(f"{prefix}_p99_ms", max(summary.p99_ms for summary in final))


def report_probes(prefix: str, rounds: Sequence[Round], storm_s: float) -> None:
    """Reports the probes that began during the storm, and the time to recover."""
    during = [each for each in rounds if each.at_s < storm_s]
    for kind in during[0].probes:
        latencies_s = [probe.result() for each in during for probe in each.probes[kind]]
        answered_ms = [1e3 * latency for latency in latencies_s if math.isfinite(latency)]
        report(f"{prefix}_{kind}_failed_percent", 100 * (1 - len(answered_ms) / len(latencies_s)))
        if answered_ms:
            report(f"{prefix}_{kind}_p50_ms", median(answered_ms))
            report(f"{prefix}_{kind}_max_ms", max(answered_ms))
    recovered_s = recovery_s(rounds, storm_s)
    if recovered_s is None:
        print(f"bench: {prefix}_recovery_s aspen=failed")
    else:
        report(f"{prefix}_recovery_s", recovered_s)


def storm(folder: Path, target: str, generator: Generator, options: argparse.Namespace) -> None:
    prefix = f"storm_{target}"
    certificate = Certificate.create(folder)
    with https_cluster(folder / target, 3, options.aspen, certificate) as cluster, ExitStack() as stack:
        nodes = [cluster.leader()] if target == "leader" else cluster.nodes
        ports = [https_port(node) for node in nodes]
        published = sign("probe")
        cluster.leader().put(published)
        cluster.wait_stored([published])
        prober = Prober(certificate, published)
        for node in nodes:  # A load balancer has been checking before the storm begins.
            prober.latency_s("healthz_https_ordinary", node)
        capacity = capacity_rps(generator, ports)
        report(f"{prefix}_capacity_rps", capacity)

        # Every endpoint may keep a connection open, so the file limit decides how many processes it takes.
        arrivals = options.overload * capacity * options.seconds
        _, file_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
        processes = math.ceil(arrivals / (file_limit - SPARE_FILES))
        share = int(arrivals / processes)
        flags = {"mode": "open-loop", "duration": f"{options.seconds}s", "timeout": f"{options.timeout}s"}
        runs = [stack.enter_context(generator.prepared(ports, share, **flags)) for _ in range(processes)]

        term = current_term(cluster)
        for run in runs:
            run.proceed()
        rounds = probe_until_recovered(prober, nodes, options.seconds)
        during = [run.summary() for run in runs]
        final = [run.summary() for run in runs]
        report_puts(prefix, share * processes, during, final)
        report_probes(prefix, rounds, options.seconds)
        stack.close()  # Close the storm's connections, which could otherwise block the status request.
        report(f"{prefix}_elections", current_term(cluster) - term)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.storm", description=__doc__)
    parser.add_argument("--seconds", type=float, default=10, help="length of each storm")
    parser.add_argument(
        "--overload", type=float, default=3, help="arrival rate as a multiple of the capacity"
    )
    parser.add_argument("--timeout", type=float, default=10, help="seconds until an endpoint gives up")
    parser.add_argument("--target", choices=TARGETS, help="run only one of the two storms")
    add_aspen_option(parser)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="aspen-bench-") as folder:
        generator = Generator(Path(folder))
        for target in [options.target] if options.target else TARGETS:
            storm(Path(folder), target, generator, options)
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
