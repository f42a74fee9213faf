"""Compares a whole Aspen node with Knot, BIND or dnsdist, for the queries that resolvers send.

    python -m bench mix --only=mix,cname --baseline=VENV

Each row starts its own servers, so its result doesn't depend on the other rows. The servers run on one core,
and the clients on another. dnsperf is barely faster than Knot, so the CPU time per answered query says more
than the rate. It includes all of a server's processes.

The run ends with a table like that of docs/explanation/performance.md. As everywhere on that page, a ratio
above 1 favors Aspen.
"""

from __future__ import annotations

import argparse
import math
import random
import re
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from pathlib import Path
from statistics import median
from typing import Final

import dns.exception
import dns.message
import dns.query
import dns.rcode
import dns.rdatatype

from aspen.base.limits import DNS_TICK_MS
from bench.dns_load import LOAD_CORE, Figures, Load, dnsperf, medians
from bench.dns_servers import cpu_s, own_memory_mib
from bench.load import figure_text
from bench.mix_servers import AspenSide, Setup, Side, Site, on_core, require_success, run_command
from bench.mix_traffic import FLOOD, FLOODED_MIX, INTERNAL_MIX, MIX, Query, Shares, Traffic
from bench.nodes import HOST, NodeProcess, sign, wait_until
from bench.traffic import ASPEN, BASELINE, LINE_STARTS, Installation, add_aspen_option, add_baseline_option
from tests.support.programs import found

HOSTS: Final = 5_000
QUERIES: Final = 200_000
COMPARED_QUERIES: Final = 100
UPDATES_PER_S: Final = 25_000
"""More than any server manages. An update that dnsperf repeated would change nothing."""
POPULAR_REPEATS: Final = 20
FLOOD_FACTOR: Final = 10
"""The random names for each popular query."""
COUNTERS_DELAY_S: Final = 2 * DNS_TICK_MS / 1_000
"""Time for the UDP worker to publish its counters."""
CHANGES_PER_S: Final = 20
CHANGING_ZONE: Final = "changing.test"
TIMEOUT_S: Final = 120
TABLE_HEADING: Final = (
    "| Row | Traffic | Aspen (µs) | Peer (µs) | Ratio | Aspen per second | Peer per second |\n"
    "|---|---|---|---|---|---|---|"
)

Results = dict[str, Figures]
"""The medians of each side, by its name."""


@dataclass
class Trial:
    """The measurement of one row, while its servers are running."""

    row: Row
    options: argparse.Namespace
    folder: Path
    traffic: Traffic
    aspens: Sequence[AspenSide]
    peer: Side
    _answered: Counter[Side] = field(default_factory=Counter)

    @cached_property
    def queries(self) -> list[Query]:
        random_case = not self.row.setup.is_internal
        return self.traffic.queries(self.row.shares, self.options.queries, random_case=random_case)

    def load(self, file_name: str, requests: Iterable[object], *options: str) -> Load:
        """Write requests for dnsperf, which sends them from 10 clients with up to 100 in flight."""
        setup = self.row.setup
        usual = ("-c", "10", "-q", "100", "-m", setup.transport, "-a", setup.client)
        return Load(
            self._write(file_name, requests),
            rcodes=("NOERROR", "NXDOMAIN"),
            failure_rcodes=("SERVFAIL", "REFUSED"),
            options=(*usual, *self.row.dnsperf_options, *options),
        )

    def _write(self, file_name: str, lines: Iterable[object]) -> Path:
        path = self.folder / file_name
        path.write_text("".join(f"{line}\n" for line in lines))
        return path

    def wait_for_same_answers(self) -> None:
        """Wait until all servers have loaded their data. A wrong answer may be cheaper than the right one."""
        for query in self.queries[:COMPARED_QUERIES]:
            wait_until(partial(self._agree_on, query), f"all servers answer {query} alike", TIMEOUT_S)

    def _agree_on(self, query: Query) -> bool:
        request = dns.message.make_query(*query, want_dnssec=True)
        ask = partial(dns.query.udp, request, HOST, timeout=1, source=self.row.setup.client)
        try:
            theirs, *ours = [ask(port=side.udp_port) for side in (self.peer, *self.aspens)]
        except dns.exception.Timeout:
            return False
        is_served = theirs.rcode() in (dns.rcode.NOERROR, dns.rcode.NXDOMAIN)
        return is_served and all(_outline(response) == _outline(theirs) for response in ours)

    def round(self, side: Side, seconds: float) -> Figures:
        if self.row.setup.is_dynamic:
            updates = self.traffic.updates(round(seconds * UPDATES_PER_S))
            return dnsperf(side, self.load("updates", updates, "-u", "-q", "20"), seconds)
        # Continue where the last round ended. Its random names and spellings may still be in a cache.
        start = self._answered[side] % len(self.queries)
        load = self.load("queries", self.queries[start:] + self.queries[:start], "-D")
        figures = dnsperf(side, load, seconds)
        self._answered[side] += figures.answered
        return figures

    def warm_up(self, side: Side) -> None:
        self.round(side, self.options.seconds / 2)

    def report(
        self, side: Side, figure: str, ours: float, theirs: float | None = None, peer: str = ""
    ) -> None:
        print(
            LINE_STARTS[side.name] + figure_text(f"{self.row.prefix}_{figure}", ours, theirs, peer),
            flush=True,
        )


def _outline(response: dns.message.Message) -> object:
    """Return what all servers must agree on. Their TTLs and signatures differ."""
    rrsets = [*response.answer, *response.authority]
    is_signed = any(rrset.rdtype == dns.rdatatype.RRSIG for rrset in rrsets)
    return response.rcode(), is_signed, {(rrset.name, rrset.rdtype, len(rrset)) for rrset in response.answer}


# --- measurements -----------------------------------------------------------------------------


def compare_with_peer(trial: Trial) -> Results:
    runs: dict[Side, list[Figures]] = {side: [] for side in (*trial.aspens, trial.peer)}
    for side in runs:
        trial.warm_up(side)
    for _ in range(trial.options.rounds):
        for side in runs:
            runs[side].append(trial.round(side, trial.options.seconds))
    results = {side.name: medians(runs[side]) for side in runs}
    peer = trial.peer.name
    theirs = results[peer]
    for side in trial.aspens:
        ours = results[side.name]
        trial.report(side, "qps", ours.qps, theirs.qps, peer)
        trial.report(side, "cpu_us", ours.cpu_us, theirs.cpu_us, peer)
        trial.report(side, "failed_percent", 100 * ours.lost, 100 * theirs.lost, peer)
    return results


def measure_memory(trial: Trial, side: AspenSide) -> None:
    trial.report(side, "worker_memory_mib", own_memory_mib(list(side.node.workers_alive())))


def measure_eviction(trial: Trial, side: AspenSide) -> None:
    """Report how many popular queries are cache hits, with and without a flood of new random names.

    The node's counter doesn't say which queries were hits, and a random name can be one too. So the hits of
    an equal flood without popular queries are subtracted. Asking only after the flood wouldn't work, because
    entries also expire with age.
    """
    draw = partial(trial.traffic.queries, random_case=True)
    shares = {kind: share for kind, share in MIX.items() if kind not in FLOOD}
    flood_size = trial.options.queries
    distinct = math.ceil(flood_size / FLOOD_FACTOR / POPULAR_REPEATS)

    def popular() -> list[Query]:
        return draw(shares, distinct) * POPULAR_REPEATS

    def hits_of(queries: list[Query]) -> float:
        random.Random(trial.options.seed).shuffle(queries)
        before = _cache_hits(side.node)
        dnsperf(side, trial.load("once", queries, "-D", "-n", "1"), TIMEOUT_S)
        return _cache_hits(side.node) - before

    alone = hits_of(popular())
    flooded = max(0, hits_of(popular() + draw(FLOOD, flood_size)) - hits_of(draw(FLOOD, flood_size)))
    to_percent = 100 / (distinct * POPULAR_REPEATS)
    trial.report(side, "popular_hits_percent", flooded * to_percent, alone * to_percent, "without a flood")


def _cache_hits(node: NodeProcess) -> float:
    time.sleep(COUNTERS_DELAY_S)
    metrics = node.request("GET", "/metrics").body.decode()
    [hits] = re.findall(r"^aspen_dns_udp_ready_replies_total (\S+)$", metrics, re.MULTILINE)
    return float(hits)


def measure_changes(trial: Trial, side: AspenSide) -> None:
    """Alternate between rounds with and without changes.

    The node's CPU time includes the writes themselves. The UDP worker's shows what they cost the queries.
    """
    run_command(side.node, "zone", "create", CHANGING_ZONE, "--ns", "ns1", "--record", f"ns1 300 A {HOST}")
    workers = list(side.node.workers_alive())

    def one_round() -> dict[str, float]:
        before_s = cpu_s(workers)
        figures = trial.round(side, trial.options.seconds)
        worker_us = (cpu_s(workers) - before_s) / figures.answered * 1e6
        return {"qps": figures.qps, "cpu_us": figures.cpu_us, "worker_cpu_us": worker_us}

    quiet = []
    busy = []
    changes = Changes(side.node)
    for _ in range(trial.options.rounds):
        trial.warm_up(side)  # The last changes may have emptied the cache.
        quiet.append(one_round())
        with changes.running():
            busy.append(one_round())
    for figure in quiet[0]:
        with_changes, without = (median(run[figure] for run in runs) for runs in (busy, quiet))
        trial.report(side, figure, with_changes, without, "without changes")
    trial.report(side, "slowest_writer_rps", min(changes.rates))


class Changes:
    """Changes another zone, a key and a pkarr packet, each `CHANGES_PER_S` times a second."""

    def __init__(self, node: NodeProcess) -> None:
        self.rates: list[float] = []
        """The changes per second that each writer achieved in each round."""
        self._node = node
        self._identity = sign("first").identity

    @contextmanager
    def running(self) -> Iterator[None]:
        done = threading.Event()
        writes = (self._change_zone, self._change_key, self._change_packet)
        with ThreadPoolExecutor(len(writes)) as pool:
            writers = [pool.submit(self._repeat, write, done) for write in writes]
            try:
                yield
            finally:
                done.set()
        self.rates += [writer.result() for writer in writers]

    def _repeat(self, write: Callable[[str], None], done: threading.Event) -> float:
        started_s = time.monotonic()
        count = 0
        while not done.wait(started_s + count / CHANGES_PER_S - time.monotonic()):
            write(str(time.time_ns()))
            count += 1
        return count / (time.monotonic() - started_s)

    def _change_zone(self, value: str) -> None:
        change = {"op": "set", "name": "www", "type": "TXT", "ttl": 300, "data": [f'"{value}"']}
        require_success(
            self._node.request("POST", f"/v1/zones/{CHANGING_ZONE}/records", {"changes": [change]})
        )

    def _change_key(self, value: str) -> None:
        require_success(self._node.request("PUT", "/v1/kv/changing", value.encode()))

    def _change_packet(self, value: str) -> None:
        require_success(self._node.put(sign(value, identity=self._identity)))


# --- rows -------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Row:
    name: str
    description: str
    shares: Shares
    setup: Setup = field(default_factory=Setup)
    hosts: int = HOSTS
    dnsperf_options: Sequence[str] = ()
    is_compared: bool = True
    """Whether the peer is measured too. If not, it only confirms Aspen's answers."""
    measure_aspen: Callable[[Trial, AspenSide], None] | None = None
    """A further measurement, which follows the comparison."""

    @property
    def prefix(self) -> str:
        """The start of the names of the row's results."""
        name = self.name.replace("-", "_")
        return name if name.startswith("mix") else f"mix_{name}"


_SUBNET_OPTION: Final = ("-E", "8:00011800c63364")  # 198.51.100.0/24
_COOKIE_OPTION: Final = ("-E", f"10:{bytes(range(8)).hex()}")
_SERVICE: Final = Setup("service", is_internal=True)
_DYNAMIC: Final = Setup(is_dynamic=True)

ROWS: Final = (
    Row("mix", "The mix", MIX),
    Row("address", "An address that exists", {"address": 1}),
    Row("nodata", "A name without an HTTPS record", {"nodata": 1}),
    Row("cname", "A CNAME and its target", {"cname": 1}),
    Row("mx", "An MX record", {"mx": 1}),
    Row("ptr", "A PTR record", {"ptr": 1}),
    Row("referral", "A referral", {"referral": 1}),
    Row("nxdomain", "Random missing names", {"nxdomain": 1}),
    Row("deep", "The same, two labels deep", {"deep": 1}),
    Row("wildcard", "Random names below a wildcard", {"wildcard": 1}),
    Row("pkarr", "pkarr names", {"pkarr": 1}, Setup("packets")),
    Row("mix-subnet", "The mix with a client subnet", MIX, dnsperf_options=_SUBNET_OPTION),
    Row("mix-cookie", "The mix with a client cookie", MIX, dnsperf_options=_COOKIE_OPTION),
    Row("mix-signed", "The mix in a signed zone", MIX, Setup(is_signed=True)),
    Row("mix-acl", "The mix in a zone with a query ACL", MIX, Setup(has_query_acl=True)),
    Row("mix-large", "The mix with 200,000 hosts", MIX, hosts=200_000, measure_aspen=measure_memory),
    Row("mix-flood", "The mix and as many random names", FLOODED_MIX),
    Row("mix-eviction", "Cache hits during a flood", MIX, is_compared=False, measure_aspen=measure_eviction),
    Row(
        "mix-changes",
        "The mix while other data changes",
        MIX,
        is_compared=False,
        measure_aspen=measure_changes,
    ),
    Row("tcp", "The mix over TCP", MIX, Setup(transport="tcp")),
    Row("dot", "The mix over TLS", MIX, Setup(transport="dot")),
    Row("internal-mix", "The mix from internal clients", INTERNAL_MIX, Setup(is_internal=True)),
    Row("internal-service", "The addresses of a service", {"service": 1}, _SERVICE),
    Row("internal-srv", "The SRV records of a service", {"srv": 1}, _SERVICE),
    Row(
        "internal-forward",
        "Forwarding, with 5,000 queries offered per second",
        {"address": 1},
        Setup("forwarded", is_internal=True),
        dnsperf_options=("-Q", "5000"),
    ),
    Row("update", "Dynamic updates", MIX, _DYNAMIC, hosts=200),
    Row("update-signed", "The same in a signed zone", MIX, replace(_DYNAMIC, is_signed=True), hosts=200),
)


def measure(row: Row, installations: Mapping[str, Installation], options: argparse.Namespace) -> Results:
    traffic = Traffic(options.hosts or row.hosts, options.seed)
    with (
        tempfile.TemporaryDirectory(prefix="aspen-bench-") as folder,
        on_core(LOAD_CORE),
        Site(Path(folder), row.setup, traffic) as site,
    ):
        peer = site.start_peer()
        aspens = [site.start_aspen(name, installation) for name, installation in installations.items()]
        trial = Trial(row, options, Path(folder), traffic, aspens, peer)
        trial.wait_for_same_answers()
        results = compare_with_peer(trial) if row.is_compared else {}
        if row.measure_aspen is not None:
            for side in aspens:
                row.measure_aspen(trial, side)
        return results


def table_line(row: Row, ours: Figures, theirs: Figures) -> str:
    ratio = f"{theirs.cpu_us / ours.cpu_us:.2f}" if ours.cpu_us else ""
    times = [f"{ours.cpu_us:,.1f}", f"{row.setup.peer} {theirs.cpu_us:,.1f}"]
    cells = [f"`{row.name}`", row.description, *times, ratio, _rate_text(ours), _rate_text(theirs)]
    return f"| {' | '.join(cells)} |"


def _rate_text(figures: Figures) -> str:
    failures = f" ({100 * figures.lost:.3g} % fail)" if figures.lost else ""
    return f"{figures.qps:,.0f}{failures}"


def _rows(text: str) -> list[Row]:
    names = set(text.split(","))
    if unknown := names - {row.name for row in ROWS}:
        raise argparse.ArgumentTypeError(f"unknown: {', '.join(sorted(unknown))}")
    return [row for row in ROWS if row.name in names]


def parse_options(arguments: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m bench.mix", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    names = ", ".join(row.name for row in ROWS)
    parser.add_argument("--only", type=_rows, default=ROWS, metavar="ROW,...", help=f"a subset of {names}")
    parser.add_argument("--seconds", type=float, default=2, help="length of each round")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--hosts", type=int, help="hosts in the zone, instead of each row's own number")
    parser.add_argument("--queries", type=int, default=QUERIES, help="queries to send before repeating them")
    parser.add_argument("--seed", type=int, default=1, help="generate other names")
    add_aspen_option(parser)
    add_baseline_option(parser)
    return parser.parse_args(arguments)


def main(arguments: Sequence[str] | None = None) -> int:
    options = parse_options(arguments)
    programs = {ASPEN: options.aspen, BASELINE: options.baseline}
    installations = {name: Installation(path, workers=None) for name, path in programs.items() if path}
    tables: dict[str, list[str]] = {}
    for row in options.only:
        if missing := [program for program in row.setup.programs if not found(program)]:
            print(f"# no figures for {row.name}: it needs {' and '.join(missing)}")
        elif results := measure(row, installations, options):
            for name in installations:
                tables.setdefault(name, []).append(table_line(row, results[name], results[row.setup.peer]))
    for name, lines in tables.items():
        print(f"# {name}: {programs[name]}", TABLE_HEADING, *lines, sep="\n")
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
