"""Compares one Aspen node with iroh-dns-server as a pkarr relay, for both PUTs and DNS queries.

Both servers use the same certificate, and receive the same requests from the generator in `bench.traffic`.
iroh-dns-server acknowledges a PUT before the packet is on disk, while Aspen waits for the fsync. Both run
with their defaults, but without rate limits or the BitTorrent DHT. For the DNS measurements, all of a
server's threads are pinned to one core.
"""

from __future__ import annotations

import argparse
import shutil
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain
from pathlib import Path
from statistics import median
from typing import Final

from bench import dns_load, load, peers, proxies
from bench.dns_servers import ORIGIN, Server, cpu_s, own_memory_mib, pin, process_cpu_s, process_tree
from bench.load import Figures
from bench.nodes import NodeProcess, Published, http_request, sign
from bench.traffic import (
    ASPEN,
    BASELINE,
    IROH,
    LINE_STARTS,
    UTLS,
    Certificate,
    Generator,
    Installation,
    add_comparison_options,
    compared_installations,
    describe,
    https_cluster,
    https_port,
)
from bench.workers import extrapolated_rps, front_end_workers

CLIENTS: Final = 64
RENEWAL_CLIENTS: Final = 1_024
"""Aspen lets renewals wait up to half a second to share a disk write, so 64 clients would leave it idle."""
WARM_UP_PUTS: Final = 500
MIN_PUTS_PER_CLIENT: Final = 8
"""The last renewals of a run wait for that half second too, which would distort the rate of a shorter run."""
SETTLE_S: Final = 0.2
"""Time for a server to close connections and write packets after its last response, which also costs CPU."""
IDLE_CONNECTIONS: Final = 5_000
DNS_NAMES: Final = 2_000
EXTRAPOLATED_CORES: Final = (4, 8, 16)


@dataclass(frozen=True)
class Workload:
    """A pattern of PUT requests. Its results are named `<prefix>_<figure>`."""

    prefix: str
    tls: bool
    connection: str = "close"
    """What a client does with its connection after a PUT: `close` or `reuse`."""
    renew: bool = False
    """Whether the endpoints have published the same records before, and offer their TLS session tickets."""
    clients: int = CLIENTS
    figures: Sequence[str] = ("rps", "cpu_us", "p50_ms", "p99_ms")


WORKLOADS: Final = {
    "tls": Workload("relay_tls", tls=True),
    "renewal": Workload(
        "relay_renewal",
        tls=True,
        renew=True,
        clients=RENEWAL_CLIENTS,
        figures=["rps", "cpu_us", "resumed_percent"],
    ),
    "plain": Workload("relay_plain", tls=False),
    "kept": Workload("relay_put", tls=False, connection="reuse"),
    "lone": Workload("relay_put_lone", tls=False, connection="reuse", clients=1, figures=["p50_ms"]),
    "lone-tls": Workload("relay_tls_lone", tls=True, clients=1, figures=["p50_ms"]),
}
PARTS: Final = (*WORKLOADS, "proxies", "idle", "dns")


@dataclass(frozen=True)
class Relay:
    """A running server."""

    name: str
    pid: int
    http_port: int
    https_port: int
    dns_port: int
    proxy_pid: int | None = None
    """The process ID of the proxy that listens on `https_port`, if there is one."""

    @classmethod
    def of_node(cls, name: str, node: NodeProcess) -> Relay:
        return cls(name, node.pid, node.http_port, https_port(node), node.dns_port)

    @classmethod
    def of_iroh(cls, iroh: peers.IrohDnsServer) -> Relay:
        assert iroh.https_port is not None
        return cls(IROH, iroh.pid, iroh.http_port, iroh.https_port, iroh.dns_port)

    def cpu_s(self) -> tuple[float, float, float]:
        """Returns the CPU time that the server's own process, its children and its proxy have used so far."""
        _, *children = process_tree(self.pid)
        proxy = [self.proxy_pid] if self.proxy_pid else []
        return process_cpu_s(self.pid), sum(map(process_cpu_s, children)), cpu_s(proxy)


class Bench:
    """Starts the servers, and measures them in interleaved rounds."""

    def __init__(
        self, folder: Path, installations: Mapping[str, Installation], *, seconds: float, rounds: int
    ) -> None:
        self.folder = folder
        self.installations = installations
        self.seconds = seconds
        self.rounds = rounds
        self.generator = Generator(folder)
        self.certificate = Certificate.create(folder)

    @contextmanager
    def relays(self, settings: Mapping[str, str] | None = None) -> Iterator[list[Relay]]:
        """Runs each Aspen installation, and iroh-dns-server if it is installed, with empty stores."""
        folder = Path(tempfile.mkdtemp(dir=self.folder))
        relays = []
        with ExitStack() as stack:
            for name, installation in self.installations.items():
                cluster = https_cluster(folder / name, 1, installation, self.certificate, settings)
                [node] = stack.enter_context(cluster)
                relays.append(Relay.of_node(name, node))
            if peers.iroh_available():
                iroh = stack.enter_context(peers.iroh_dns_server(folder, ORIGIN, self.certificate))
                relays.append(Relay.of_iroh(iroh))
            yield relays

    def run(self, relay: Relay, workload: Workload, count: int) -> Figures:
        """Sends `count` PUTs. Raises `RuntimeError` if any of them fails."""
        port = relay.https_port if workload.tls else relay.http_port
        with self.generator.prepared(
            [port],
            count,
            tls=workload.tls,
            connection=workload.connection,
            renew=workload.renew,
            clients=workload.clients,
        ) as run:
            before_s = relay.cpu_s()
            run.proceed()
            summary = run.summary()
            time.sleep(SETTLE_S)
            after_s = relay.cpu_s()
        if summary.failed:
            raise RuntimeError(
                f"{workload.prefix}: PUTs to {relay.name} failed: {describe(summary.failures)}"
            )
        node_us, workers_us, proxy_us = (
            (after - before) / count * 1e6 for before, after in zip(before_s, after_s, strict=True)
        )
        return {
            "rps": summary.rps,
            "cpu_us": node_us + workers_us + proxy_us,
            "aspen_cpu_us": node_us + workers_us,
            "node_cpu_us": node_us,
            "workers_cpu_us": workers_us,
            "proxy_cpu_us": proxy_us,
            "p50_ms": summary.p50_ms,
            "p99_ms": summary.p99_ms,
            "resumed_percent": 100 * summary.resumed / count,
        }

    def medians(self, relays: Sequence[Relay], workload: Workload) -> dict[Relay, Figures]:
        """Returns each relay's medians. A warm-up run determines how many PUTs fill a round."""
        warm_up = replace(workload, renew=False)
        counts = {}
        for relay in relays:
            rps = self.run(relay, warm_up, WARM_UP_PUTS)["rps"]
            counts[relay] = max(WARM_UP_PUTS, MIN_PUTS_PER_CLIENT * workload.clients, int(rps * self.seconds))
        results: dict[Relay, list[Figures]] = {relay: [] for relay in relays}
        for _ in range(self.rounds):
            for relay in relays:
                results[relay].append(self.run(relay, workload, counts[relay]))
        return {relay: medians_of(runs) for relay, runs in results.items()}

    def puts(self, relays: Sequence[Relay], workload: Workload) -> None:
        medians = self.medians([relay for relay in relays if workload.tls or relay.name != UTLS], workload)
        for figure in workload.figures:
            report(f"{workload.prefix}_{figure}", {relay.name: medians[relay][figure] for relay in medians})
        if "cpu_us" in workload.figures:
            report_scaling(workload, {relay.name: medians[relay] for relay in medians if relay.name != IROH})

    def behind_proxies(self) -> None:
        """Measures Aspen behind each proxy, in the same rounds as iroh-dns-server without one."""
        with self.relays(proxies.NODE_SETTINGS) as relays, ExitStack() as stack:
            nodes = [relay for relay in relays if relay.name in (ASPEN, BASELINE)]
            peer = [relay for relay in relays if relay.name == IROH]
            proxied = {}
            for proxy in proxies.COMMANDS:
                if shutil.which(proxy) is None:
                    print(
                        f"# no figures for {proxy}: it is not on the PATH (Debian: apt-get install {proxy})"
                    )
                else:
                    proxied[proxy] = [stack.enter_context(self.behind(proxy, node)) for node in nodes]
            if not proxied:
                return
            medians = self.medians([*chain.from_iterable(proxied.values()), *peer], WORKLOADS["tls"])
        for proxy, sides in proxied.items():
            for figure in WORKLOADS["tls"].figures:
                report(f"relay_{proxy}_{figure}", {side.name: medians[side][figure] for side in sides + peer})
            for figure in ("aspen_cpu_us", "proxy_cpu_us"):
                report(f"relay_{proxy}_{figure}", {side.name: medians[side][figure] for side in sides})

    @contextmanager
    def behind(self, proxy: str, relay: Relay) -> Iterator[Relay]:
        folder = Path(tempfile.mkdtemp(dir=self.folder))
        with proxies.running(proxy, folder, relay.http_port, self.certificate) as (pid, port):
            yield replace(relay, proxy_pid=pid, https_port=port)

    def idle_connection_kib(self, relay: Relay) -> float:
        """Returns the memory used by an idle TLS connection after its PUT, excluding kernel memory."""
        # Send as many PUTs beforehand, so that growth of the write path's caches and buffers isn't counted.
        self.run(relay, WORKLOADS["kept"], IDLE_CONNECTIONS)
        with self.generator.prepared([relay.https_port], IDLE_CONNECTIONS, connection="hold") as run:
            before_mib = own_memory_mib([relay.pid])
            run.proceed()
            summary = run.summary()
            time.sleep(SETTLE_S)
            grown_mib = own_memory_mib([relay.pid]) - before_mib
        [held] = summary.connections
        if held < IDLE_CONNECTIONS:
            print(f"# {relay.name} held only {held:,} connections; failures: {describe(summary.failures)}")
        return grown_mib * 1_024 / held

    def idle(self) -> None:
        """Measures memory per worker and per idle connection. Older processes would reuse freed memory."""
        with self.relays() as relays:
            workers = {relay.name: front_end_workers(relay.pid) for relay in relays}
            memory_mib = {name: own_memory_mib(pids) / len(pids) for name, pids in workers.items() if pids}
            report("relay_worker_memory_mib", memory_mib)
            report("relay_idle_kib", {relay.name: self.idle_connection_kib(relay) for relay in relays})

    def dns(self, relays: Sequence[Relay]) -> None:
        if shutil.which("dnsperf") is None:
            print("# no DNS figures: dnsperf is not installed (Debian: apt-get install dnsperf)")
            return
        packets = [sign("relay=https://relay.example./") for _ in range(DNS_NAMES)]
        for relay in relays:
            publish(relay, packets)
            pin(relay.pid, dns_load.SERVER_CORE)
        queries = dns_load.hot_queries(
            self.folder / "queries", [each.identity.endpoint_id for each in packets]
        )
        servers = [Server(relay.name, relay.dns_port, (relay.pid,)) for relay in relays]
        figures = dns_load.rounds_of(servers, queries, max(1, round(self.seconds)), self.rounds)
        report("relay_dns_qps", {name: each.qps for name, each in figures.items()})
        report("relay_dns_cpu_us", {name: each.cpu_us for name, each in figures.items()})


def medians_of(runs: Sequence[Figures]) -> Figures:
    return {figure: median(run[figure] for run in runs) for figure in runs[0]}


def publish(relay: Relay, packets: Sequence[Published]) -> None:
    with ThreadPoolExecutor(CLIENTS) as pool:
        list(pool.map(partial(_put, relay), packets))


def _put(relay: Relay, packet: Published) -> None:
    answer = http_request(relay.http_port, "PUT", packet.path, packet.payload)
    if answer.status != 204:
        raise RuntimeError(f"{relay.name} answered a PUT with {answer.status}: {answer.body[:200]!r}")


def report(name: str, values: Mapping[str, float]) -> None:
    """Prints Aspen's result. The baseline's result is printed as a comment, which `--json` ignores."""
    for side, label in LINE_STARTS.items():
        if side in values:
            print(label + load.figure_text(name, values[side], values.get(IROH), IROH), flush=True)


def report_scaling(workload: Workload, sides: Mapping[str, Figures]) -> None:
    """Prints how the node and its workers share the CPU time, and what that means for larger machines."""
    for figure in ("node_cpu_us", "workers_cpu_us"):
        report(f"{workload.prefix}_{figure}", {side: figures[figure] for side, figures in sides.items()})
    if workload.tls:
        for cores in EXTRAPOLATED_CORES:
            rates = {
                side: extrapolated_rps(cores, figures["node_cpu_us"], figures["workers_cpu_us"])
                for side, figures in sides.items()
            }
            report(f"{workload.prefix}_extrapolated_{cores}_cores_rps", rates)


def _parts(text: str) -> list[str]:
    parts = text.split(",")
    if unknown := set(parts) - set(PARTS):
        raise argparse.ArgumentTypeError(f"unknown: {', '.join(sorted(unknown))}")
    return parts


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.relay", description=__doc__)
    parser.add_argument("--seconds", type=float, default=1.5, help="approximate length of each run")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--only", type=_parts, default=PARTS, help=f"a subset of {','.join(PARTS)}")
    add_comparison_options(parser)
    options = parser.parse_args()
    installations = compared_installations(options)
    if not peers.iroh_available():
        print(f"# no comparison: {IROH} is not on the PATH (cargo install {IROH} --locked)")
    with tempfile.TemporaryDirectory(prefix="aspen-bench-") as folder:
        bench = Bench(Path(folder), installations, seconds=options.seconds, rounds=options.rounds)
        with bench.relays() as relays:
            for name, workload in WORKLOADS.items():
                if name in options.only:
                    bench.puts(relays, workload)
            if "dns" in options.only:
                bench.dns([relay for relay in relays if relay.name != UTLS])
        if "proxies" in options.only:
            bench.behind_proxies()
        if "idle" in options.only:
            bench.idle()
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
