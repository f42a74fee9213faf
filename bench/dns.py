"""Compares the query rate and CPU time of Aspen's UDP worker with Knot and NSD.

    python -m bench.dns [--seconds 4] [--rounds 3] [hot million writes flood cookies workers zone …]

The scenarios are:

- `hot`: Queries 10,000 names of the form `_iroh.<key>.aspen.local TXT` in random order.
- `million`: Queries random names among 1,000,000 packets, with a warm page cache. It also reports the time
  from process start to the first answer, and the server's anonymous memory. It then evicts the store from the
  page cache, and measures the first seconds after a start with and without preloading (`dns_million_cold`).
- `writes`: Runs `hot` with and without 300 packet updates per second, each in a separate commit. Half of the
  updated names are being queried. It also reports the p99 latency at 20,000 queries per second.
- `flood`: Queries random nonexistent names, and measures the latency of another client during the flood.
- `cookies`: Sends queries from 1,000 clients that already have a server cookie. It then sends queries with
  only a client cookie, for which Knot returns a cookie but no data. Both servers use the same secret, so they
  accept the same cookies (RFC 9018).
- `workers`: Compares two workers on two cores with a single worker. Because dnsperf also needs a core, the
  speedup on a machine with enough cores is estimated from the CPU time per query.
- `signed`: Queries 2,000 names with the DO bit under a pkarr origin with online signing, and compares this
  with Knot's `onlinesign` module. It then queries 1,500 new names per second, which each need a signature.
- `zone`: Queries random names in a primary zone of 100,000 names.
- `signed_zone`: Queries existing and nonexistent names with the DO bit in a signed zone of 10,000 names. Knot
  serves the same signatures.
- `views`: Compares Aspen with and without views, for the queries of `hot`, `zone` and `signed_zone`. There
  are 10 views with 100 networks each, and the client's variant overrides every hundredth name.
- `nsec3`: Queries a million random nonexistent names in the zone of `signed_zone`, signed with NSEC3 and the
  parameters `1 0 0 -`. Knot serves the same chain. It then compares Aspen with and without views.

The server is pinned to core 0 and dnsperf to core 1. dnsperf is barely faster than the servers, so `cpu_us`
(the server's user and system CPU time per answered query) is more meaningful than the query rate.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import dns.message
import dns.query

from aspen.base.limits import DNSSEC_ONLINE_PER_S
from aspen.base.telemetry.logs import configure
from aspen.base.z32 import encode_key
from aspen.config import LogFormat, LogLevel
from aspen.operations.zone_data import PolicyChange
from aspen.state.packets.commands import PacketPut
from aspen.state.store.environment import Store
from bench import dns_load as load
from bench.dns_servers import (
    COOKIE_SECRET,
    HOST,
    PEERS,
    ZONE,
    Data,
    Server,
    apply,
    aspen,
    aspen_over,
    evict,
    fill,
    major_faults,
    make_keys,
    make_message,
    own_memory_mib,
    pin,
)
from bench.dns_views import OVERRIDE
from bench.nodes import status_page_of

HOT = 10_000
MILLION = 1_000_000
ZONE_NAMES = 100_000
WRITES_PER_S = 300
PACED_QPS = 20_000
SIGNED = 2_000
SIGNED_NAMES = 10_000
NEW_PER_S = 1_500


class Bench:
    """The working directory and run lengths of one scenario."""

    def __init__(self, folder: Path, seconds: int, rounds: int) -> None:
        self.folder = folder
        self.seconds = seconds
        self.rounds = rounds

    def make(self, name: str) -> Path:
        path = self.folder / name
        path.mkdir()
        return path

    def compare(
        self, name: str, data: Data, workload: load.Load, peer: str = "knot", **peer_options: Any
    ) -> None:
        """Measure Aspen and a peer with the same data, and print the results."""
        start_peer, program = PEERS[peer]
        if shutil.which(program) is None:
            print(f"# skipped: {program} is not installed")
            return
        with ExitStack() as stack:
            ours = stack.enter_context(aspen(self.make(f"{name}-aspen"), data))
            theirs = stack.enter_context(start_peer(self.make(f"{name}-{peer}"), data, **peer_options))
            both = (ours, theirs)
            pin_to_server_core(both)
            faults_before = [major_faults(server.pids) for server in both]
            figures = load.rounds_of(both, workload, self.seconds, self.rounds)
            load.report_both(name, figures["aspen"], figures[peer], peer)
            if len(data.keys) == MILLION:
                load.report(f"{name}_start_ms", ours.start_ms, theirs.start_ms, peer, 0)
                load.report(f"{name}_memory_mib", *map(own_memory_mib, (ours.pids, theirs.pids)), peer, 1)
                our_faults = major_faults(ours.pids) - faults_before[0]
                their_faults = major_faults(theirs.pids) - faults_before[1]
                load.report(f"{name}_major_faults", our_faults, their_faults, peer, 0)


def pin_to_server_core(servers: tuple[Server, ...]) -> None:
    for server in servers:
        for pid in server.pids:
            pin(pid, load.SERVER_CORE)


def hot(bench: Bench) -> None:
    data = Data(make_keys(HOT))
    workload = load.hot_queries(bench.folder / "queries", data.keys)
    for peer in PEERS:
        bench.compare("dns_hot" if peer == "knot" else f"dns_hot_{peer}", data, workload, peer)


def million(bench: Bench) -> None:
    data = Data(make_keys(MILLION))
    workload = load.random_queries(bench.folder / "queries", data.keys, MILLION)
    bench.compare("dns_million", data, workload)
    with aspen(bench.make("small"), Data(make_keys(HOT))) as small, ExitStack() as stack:
        store = Store.open(bench.folder / "dns_million-aspen")
        restarted = stack.enter_context(aspen_over(store, bench.folder / "dns_million-aspen"))
        load.report("dns_million_start_of_10000_ms", restarted.start_ms, small.start_ms, "10,000 packets", 0)
    ours = cold_start(bench, workload, preload=True)
    without_preload = cold_start(bench, workload, preload=False)
    peer = "without preloading"
    load.report("dns_million_cold_qps", ours.qps, without_preload.qps, peer, 0)
    load.report("dns_million_cold_major_faults", ours.major_faults, without_preload.major_faults, peer, 0)
    load.report("dns_million_cold_start_ms", ours.start_ms, without_preload.start_ms, peer, 0)


class ColdStart(NamedTuple):
    qps: float
    major_faults: int
    start_ms: float


def cold_start(bench: Bench, workload: load.Load, *, preload: bool) -> ColdStart:
    """Measure the first seconds after a start, when the store is not in the page cache."""
    folder = bench.folder / "dns_million-aspen"
    evict(folder)
    with aspen_over(Store.open(folder), folder, preload=preload) as server:
        pin_to_server_core((server,))
        figures = load.dnsperf(server, workload, bench.seconds)
        return ColdStart(figures.qps, major_faults(server.pids), server.start_ms)


def writes(bench: Bench) -> None:
    data = Data(make_keys(HOT))
    workload = load.hot_queries(bench.folder / "queries", data.keys)
    folder = bench.make("aspen")
    store = Store.open(folder)
    fill(store, data)
    runs: dict[str, list[load.Figures]] = {"idle": [], "busy": []}
    with aspen_over(store, folder) as server:
        pin_to_server_core((server,))
        load.dnsperf(server, workload, 1)
        for _ in range(bench.rounds):
            runs["idle"].append(load.dnsperf(server, workload, bench.seconds))
            with writing(folder, data):
                runs["busy"].append(load.dnsperf(server, workload, bench.seconds))
        with writing(folder, data):
            paced = load.dnsperf(server, workload, bench.seconds, qps=PACED_QPS, latencies=True)
    idle = load.medians(runs["idle"])
    busy = load.medians(runs["busy"])
    load.report_both("dns_writes", busy, idle, "without writes")
    load.report("dns_writes_p99_ms", paced.p99_ms, 2, "target", 2)
    load.report("dns_writes_lost", max(run.lost for run in (*runs["busy"], paced)), 0, "none", 4)


@contextmanager
def writing(folder: Path, data: Data) -> Iterator[None]:
    """Run a process that updates `WRITES_PER_S` packets per second, each in a separate commit."""
    context = multiprocessing.get_context("spawn")  # LMDB must not be forked
    process = context.Process(target=write, args=(folder, data.keys), daemon=True)
    process.start()
    time.sleep(1)
    try:
        yield
    finally:
        process.terminate()
        process.join()


def write(folder: Path, keys: list[bytes]) -> None:
    os.sched_setaffinity(0, {load.LOAD_CORE})
    store = Store.open(folder)
    page = status_page_of(os.getppid())
    unqueried_keys = make_keys(2 * len(keys))[len(keys) :]
    due = time.monotonic()
    for number in range(1_000_000):
        key = (keys if number % 2 else unqueried_keys)[number // 2 % len(keys)]
        payload = bytes(64) + time.time_ns().to_bytes(8, "big") + make_message(encode_key(key))
        page.note_changes(apply(store, [PacketPut(key, payload)]))
        due += 1 / WRITES_PER_S
        time.sleep(max(0.0, due - time.monotonic()))


def flood(bench: Bench) -> None:
    data = Data(make_keys(HOT))
    workload = load.hot_queries(bench.folder / "hot", data.keys)
    missing = load.missing_queries(bench.folder / "missing", MILLION)
    bench.compare("dns_flood", data, missing)
    with aspen(bench.make("aspen"), data) as server:
        pin_to_server_core((server,))
        command = [sys.executable, "-m", "bench.dns", "--seconds", str(bench.seconds + 2)]
        command += ["--flood", str(server.port), str(missing.queries)]
        flooder = subprocess.Popen(command, stdout=subprocess.DEVNULL)
        try:
            time.sleep(1)
            figures = load.dnsperf(server, workload, bench.seconds, qps=1_000, latencies=True)
        finally:
            flooder.wait()
    load.report("dns_flood_others_p99_ms", figures.p99_ms, 2, "target", 2)
    load.report("dns_flood_others_lost", figures.lost, 0, "none", 4)


def cookies(bench: Bench) -> None:
    data = Data(make_keys(HOT))
    for name, secret in (("dns_cookies", COOKIE_SECRET), ("dns_cookies_first", b"")):
        workload = load.cookie_queries(bench.folder / "queries", data.keys, 1_500_000, secret)
        bench.compare(name, data, workload, cookies=True)


def workers(bench: Bench) -> None:
    data = Data(make_keys(HOT))
    workload = load.hot_queries(bench.folder / "queries", data.keys)
    with aspen(bench.make("one"), data) as one, aspen(bench.make("two"), data, workers=2) as two:
        pin_to_server_core((one,))
        for core, pid in enumerate(two.pids):
            pin(pid, core)
        runs: dict[str, list[load.Figures]] = {"one": [], "two": []}
        for _ in range(bench.rounds):
            for name, server in (("one", one), ("two", two)):
                runs[name].append(load.dnsperf(server, workload, bench.seconds))
    single = load.medians(runs["one"])
    double = load.medians(runs["two"])
    load.report_both("dns_workers", double, single, "one worker")
    load.report("dns_workers_scale", 2 * single.cpu_us / double.cpu_us, 2, "workers", 2)


def zone(bench: Bench) -> None:
    data = Data(make_keys(10), ZONE_NAMES)
    bench.compare("dns_zone", data, load.zone_queries(bench.folder / "queries", ZONE_NAMES, MILLION))


def signed(bench: Bench) -> None:
    data = Data(make_keys(HOT), signed=True)
    workload = load.signed(load.hot_queries(bench.folder / "queries", data.keys[:SIGNED]))
    missing = load.signed(load.missing_queries(bench.folder / "missing", MILLION))
    with (
        aspen(bench.make("aspen"), data) as ours,
        PEERS["knot"][0](bench.make("knot"), data) as theirs,
    ):
        pin_to_server_core((ours, theirs))
        # Warm up the signature cache, which can't fill faster than the signing rate limit.
        load.dnsperf(ours, workload, 2 + SIGNED // DNSSEC_ONLINE_PER_S)
        figures = load.rounds_of((ours, theirs), workload, bench.seconds, bench.rounds)
        load.report_both("dns_signed", figures["aspen"], figures["knot"], "knot")
        new = [
            load.dnsperf(server, missing, bench.seconds, qps=NEW_PER_S).cpu_us for server in (ours, theirs)
        ]
        load.report("dns_signed_new_cpu_us", *new, "knot", 1)


def signed_zone(bench: Bench) -> None:
    data = Data(make_keys(10), SIGNED_NAMES, zone_file=bench.folder / "signed.zone")
    workload = load.zone_queries(bench.folder / "queries", SIGNED_NAMES, MILLION)
    missing = load.missing_in_zone(bench.folder / "missing", MILLION)
    with aspen(bench.make("aspen"), data) as ours, PEERS["knot"][0](bench.make("knot"), data) as theirs:
        pin_to_server_core((ours, theirs))
        for name, queries in (("dns_signed_zone", workload), ("dns_signed_zone_nxdomain", missing)):
            figures = load.rounds_of((ours, theirs), load.signed(queries), bench.seconds, bench.rounds)
            load.report_both(name, figures["aspen"], figures["knot"], "knot")


def views(bench: Bench) -> None:
    keys = make_keys(HOT)
    unsigned_workloads = {
        "dns_views_hot": load.hot_queries(bench.folder / "hot", keys),
        "dns_views_zone": load.zone_queries(bench.folder / "zone", ZONE_NAMES, MILLION),
    }
    compare_views(bench, "unsigned", Data(keys, ZONE_NAMES), unsigned_workloads)
    existing = load.zone_queries(bench.folder / "existing", SIGNED_NAMES, MILLION)
    missing = load.missing_in_zone(bench.folder / "missing", MILLION)
    signed_workloads = {
        "dns_views_signed_zone": load.signed(existing),
        "dns_views_signed_zone_nxdomain": load.signed(missing),
    }
    data = Data(make_keys(10), SIGNED_NAMES, zone_file=bench.folder / "signed.zone")
    compare_views(bench, "signed", data, signed_workloads)


def nsec3(bench: Bench) -> None:
    policy = PolicyChange(denial="nsec3")
    data = Data(make_keys(10), SIGNED_NAMES, zone_file=bench.folder / "signed.zone", policy=policy)
    missing = load.signed(load.missing_in_zone(bench.folder / "missing", MILLION))
    with aspen(bench.make("aspen"), data) as ours, PEERS["knot"][0](bench.make("knot"), data) as theirs:
        pin_to_server_core((ours, theirs))
        figures = load.rounds_of((ours, theirs), missing, bench.seconds, bench.rounds)
        if nsec3_proof(ours) != nsec3_proof(theirs):
            raise RuntimeError("the servers send different proofs")
        load.report_both("dns_nsec3_nxdomain", figures["aspen"], figures["knot"], "knot")
    compare_views(bench, "nsec3", data, {"dns_views_nsec3_nxdomain": missing})


def nsec3_proof(server: Server) -> set[str]:
    query = dns.message.make_query(f"missing.{ZONE}", "A", want_dnssec=True)
    response = dns.query.udp(query, HOST, timeout=5, port=server.port)
    proof = {str(rrset) for rrset in response.authority if rrset.rdtype.name == "NSEC3"}
    if not proof:
        raise RuntimeError(f"{server.name} sends no NSEC3 records")
    return proof


def compare_views(bench: Bench, label: str, data: Data, workloads: dict[str, load.Load]) -> None:
    """Measure the same data with and without views, and print the results."""
    peer = "without views"
    with (
        aspen(bench.make(f"{label}-views"), replace(data, has_views=True)) as split,
        aspen(bench.make(f"{label}-plain"), data) as plain,
    ):
        response = dns.query.udp(dns.message.make_query(f"h0.{ZONE}", "A"), HOST, timeout=5, port=split.port)
        if response.answer[0][0].to_wire() != OVERRIDE:
            raise RuntimeError("the client doesn't get the variant")
        both = (split, replace(plain, name=peer))
        pin_to_server_core(both)
        for name, workload in workloads.items():
            figures = load.rounds_of(both, workload, bench.seconds, bench.rounds)
            load.report_both(name, figures["aspen"], figures[peer], peer)


SCENARIOS: dict[str, Callable[[Bench], None]] = {
    scenario.__name__: scenario
    for scenario in (hot, million, writes, flood, cookies, workers, signed, zone, signed_zone, views, nsec3)
}


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("scenarios", nargs="*", metavar="scenario", help=", ".join(SCENARIOS))
    parser.add_argument("--seconds", type=int, default=4)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--flood", nargs=2, metavar=("PORT", "QUERIES"), help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    configure(LogFormat.AUTO, LogLevel.WARNING)
    if shutil.which("dnsperf") is None:
        print("# skipped: dnsperf is not installed")
        return 0
    if arguments.flood:
        port, queries = arguments.flood
        server = Server("flooded", int(port), ())
        load.dnsperf(server, load.Load(Path(queries), rcodes=("NXDOMAIN",)), arguments.seconds)
        return 0
    unknown = set(arguments.scenarios) - SCENARIOS.keys()
    if unknown:
        parser.error(f"no such scenario: {', '.join(sorted(unknown))}")
    for name in arguments.scenarios or SCENARIOS:
        with tempfile.TemporaryDirectory(prefix="aspen-bench-") as folder:
            SCENARIOS[name](Bench(Path(folder), arguments.seconds, arguments.rounds))
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
