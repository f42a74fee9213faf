"""The time to import, transfer, export and sign a large zone, beside Knot.

Three names have five records: three A, and two of AAAA, MX and TXT. Each time is that of the command that an
operator would run, including its start, and the median of the rounds. Aspen's time ends when the zone is
durable and served by every node. Knot keeps it in memory only. Both transfer the zone in from another Knot.

With `--waits`, a client reads and writes a key at the leader during each operation, and the results are its
waits. The benchmark fails if there is an election.
"""

from __future__ import annotations

import argparse
import asyncio
import shutil
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from statistics import median
from typing import Final

from bench import load
from bench.aliases import parse_numbers
from bench.dns_servers import ORIGIN, ZONE, Server, cpu_s, free_port, own_memory_mib, run, write_zone
from bench.nodes import HOST, Cluster, dns_query, running
from bench.signing import knot_config, measure
from bench.size import RECOVERY_S, Probe, probing
from bench.size_figures import PROBE_KINDS, waited
from bench.size_operations import address

OPERATIONS: Final = ("import", "transfer_in", "transfer_out", "export", "sign")
SECONDARY_ZONE: Final = "secondary.test"
TIMEOUT_S: Final = 1_800

Figures = dict[str, float]


def zone_lines(records: int) -> Iterator[str]:
    for number in range(records * 3 // 5):
        yield f"host{number} 300 IN A {address(number)}\n"
        if number % 3 == 0:
            yield f"host{number} 300 IN AAAA 2001:db8::{number >> 16:x}:{number & 0xFFFF:x}\n"
        elif number % 6 == 1:
            yield f"host{number} 300 IN MX 10 host{number - 1}\n"
        elif number % 6 == 2:
            yield f'host{number} 300 IN TXT "v=spf1 ip4:{address(number)} -all"\n'


def call(*command: object, output: Path | None = None) -> None:
    """Run a command. It has no timeout, because `subprocess` would then poll in steps of 50 ms."""
    with open(output or "/dev/null", "wb") as stdout:
        subprocess.run([str(word) for word in command], check=True, stdout=stdout)


def transfer_out(port: int, zone: str, output: Path) -> None:
    call("kdig", f"@{HOST}", "-p", port, "+noidn", "+noall", "+answer", zone, "AXFR", output=output)


def check_complete(output: Path, records: int) -> None:
    lines = output.read_bytes().count(b"\n")
    if lines < records:
        raise RuntimeError(f"{output.name} has {lines} lines for {records} records")


@contextmanager
def knot(folder: Path, zones: str) -> Iterator[tuple[Server, Callable[..., None]]]:
    """Run Knot with the given configuration of its zones. Yield it, and a function that runs `knotc`."""
    folder.mkdir()
    write_zone(folder / f"{ORIGIN}.zone", ORIGIN, iter(()))  # `run` waits for this zone.
    port = free_port()
    config = folder / "knot.conf"
    config.write_text(f"""
server:
    rundir: "{folder}"
    listen: {HOST}@{port}
database:
    storage: "{folder}"
log:
  - target: stderr
    any: critical
acl:
  - id: local
    address: {HOST}
    action: transfer
template:
  - id: default
    storage: "{folder}"
    acl: local
    journal-content: none
    zonefile-sync: -1
zone:
  - domain: {ORIGIN}
{zones}""")
    with run("knot", ["knotd", "-c", str(config)], port) as server:
        yield server, partial(call, "knotc", "--blocking", "--force", "-c", config)


def load_into_knot(server: Server, knotc: Callable[..., None]) -> None:
    knotc("zone-reload", ZONE)  # This returns before the zone is loaded.
    wait_until_served(server, ZONE)


def wait_until_served(server: Server, zone: str) -> None:
    deadline_s = time.monotonic() + TIMEOUT_S
    while not dns_query(server.port, f"host0.{zone}", "A").answer:
        if time.monotonic() > deadline_s:
            raise RuntimeError("Knot hasn't loaded the zone")
        time.sleep(0.002)


class Round:
    """Runs the operations once on each server, which starts without the zones."""

    def __init__(self, folder: Path, records: int, primary: Server, operations: list[str]) -> None:
        self._folder = folder
        self._records = records
        self._primary = primary
        self._operations = operations
        self._zone_file = folder / "large.zone"
        self._output = folder / "output.zone"
        write_zone(self._zone_file, ZONE, zone_lines(records))

    def on_knot(self) -> Figures:
        folder = self._folder / "knot"
        zones = f"""
remote:
  - id: primary
    address: {HOST}@{self._primary.port}
zone:
  - domain: {ZONE}
  - domain: {SECONDARY_ZONE}
    master: primary
"""
        figures = {}
        with knot(folder, zones) as (server, knotc):
            wait_until_served(server, SECONDARY_ZONE)  # Knot starts a transfer by itself.
            zone_file = Path(shutil.copy(self._zone_file, folder / f"{ZONE}.zone"))
            signer_config = folder / "signer.conf"
            signer_config.write_text(knot_config(zone_file, "nsec"))
            steps = {
                "import": partial(load_into_knot, server, knotc),
                "transfer_in": partial(knotc, "zone-retransfer", SECONDARY_ZONE),
                "transfer_out": partial(transfer_out, server.port, ZONE, self._output),
                "export": partial(knotc, "zone-flush", ZONE, "+outdir", self._folder),
                "sign": partial(call, "kzonesign", "--rollover", "-c", signer_config, ZONE),
            }
            for name in self._operations:
                figures[f"{name}_s"] = measure(server.pids[0], steps[name]).seconds
        return figures

    def on_aspen(self, nodes: int, *, with_probe: bool) -> Figures:
        with ExitStack() as stack:
            cluster = stack.enter_context(running(self._folder, nodes))
            leader = cluster.leader()
            term = leader.status_field("term")
            probe = stack.enter_context(probing(leader, self._folder)) if with_probe else None

            def aspen(*words: object) -> None:
                call(Path(sys.executable).with_name("aspen"), "zone", *words, "--addr", leader.addr)

            primary = f"{HOST}:{self._primary.port}"
            steps = {
                "import": partial(aspen, "import", ZONE, self._zone_file),
                "transfer_in": partial(aspen, "secondary", SECONDARY_ZONE, "--primary", primary),
                "transfer_out": partial(transfer_out, leader.dns_port, ZONE, self._output),
                "export": partial(aspen, "export", ZONE, self._output),
                "sign": partial(aspen, "secure", ZONE, "--denial", "nsec"),
            }
            figures = {}
            for name in self._operations:
                for unit, value in measure_aspen(cluster, steps[name], probe).items():
                    figures[f"{name}_{unit}"] = value
                if name == "import":
                    aspen("configure", ZONE, "--transfer-acl", HOST)
                elif name in ("transfer_out", "export"):
                    check_complete(self._output, self._records)
                    self._output.unlink()
            if leader.status_field("term") != term:
                raise RuntimeError("there was an election")
        return figures


def measure_aspen(cluster: Cluster, operation: Callable[[], None], probe: Probe | None) -> Figures:
    def run_everywhere() -> None:
        operation()
        if len(cluster.running_nodes) > 1:
            cluster.wait_caught_up(TIMEOUT_S)

    pid = cluster.leader().pid
    wait_for_probe(probe)
    memory_before_mib = own_memory_mib([pid])
    cpu_before_s = cpu_s([pid])
    start_s = time.monotonic()
    cost = measure(pid, run_everywhere)
    figures = {"s": cost.seconds}
    if probe is None:
        return figures | {
            "cpu_s": cpu_s([pid]) - cpu_before_s,
            "mib": max(cost.peak_mib - memory_before_mib, 0),
        }
    wait_for_probe(probe)
    for kind in PROBE_KINDS:
        wait = waited(probe.samples, kind, start_s, start_s + cost.seconds)
        figures[f"{kind}_median_ms"] = wait.median_ms
        figures[f"{kind}_longest_ms"] = wait.longest_ms
    return figures


def wait_for_probe(probe: Probe | None) -> None:
    if probe is not None and not asyncio.run(probe.answered_since(time.monotonic(), RECOVERY_S)):
        raise RuntimeError("the node doesn't answer")


def compare(folder: Path, records: int, options: argparse.Namespace) -> None:
    source = folder / "secondary.zone"
    write_zone(source, SECONDARY_ZONE, zone_lines(records))
    operations = [name for name in OPERATIONS if name == "import" or name in options.only.split(",")]
    ours = defaultdict(list)
    theirs = defaultdict(list)
    zones = f"zone:\n  - domain: {SECONDARY_ZONE}\n    file: {source}\n"
    with knot(folder / "primary", zones) as (primary, _):
        wait_until_served(primary, SECONDARY_ZONE)
        for _ in range(options.rounds):
            with tempfile.TemporaryDirectory(dir=folder) as round_folder:
                this_round = Round(Path(round_folder), records, primary, operations)
                for name, value in this_round.on_aspen(options.nodes, with_probe=options.waits).items():
                    ours[name].append(value)
                if not options.waits:
                    for name, value in this_round.on_knot().items():
                        theirs[name].append(value)
    for name, values in ours.items():
        peer = median(theirs[name]) if name in theirs else None
        load.report(f"large_zone_{records}_{name}", median(values), peer, "knot")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.large_zones", description=__doc__)
    parser.add_argument("--records", type=parse_numbers, default="100000", metavar="COUNT,…")
    parser.add_argument("--only", default=",".join(OPERATIONS), help="the operations to run after the import")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--nodes", type=int, default=1)
    parser.add_argument("--waits", action="store_true")
    options = parser.parse_args()
    if unknown := set(options.only.split(",")).difference(OPERATIONS):
        parser.error(f"unknown operations: {', '.join(sorted(unknown))}")
    if missing := [program for program in ("knotd", "kdig", "kzonesign") if not shutil.which(program)]:
        print(f"# skipped: {missing[0]} is not installed")
        return 0
    for records in options.records:
        with tempfile.TemporaryDirectory(prefix="aspen-bench-") as folder:
            compare(Path(folder), records, options)
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
