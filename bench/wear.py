"""Measures how much a node writes to its disk. It needs root, and takes about 25 minutes.

    python -m bench.wear [--seconds 1200]

A single node and three members each get an ext4 file system on a loop device, and a zone of 1,000 records.
The figures are the device's own counters, so they include the file system's journal. The default duration
covers four state hash checks. Meanwhile, each node gets the requests of a watchdog and of monitoring.

- `wear_idle_<role>_mib_day`: what an idle node writes, extrapolated to a day.
- `wear_change_<role>_kib`: what changing a record writes, at one change per second.

The figure for `member` is the highest of the three. The exit code is 1 if an idle node exceeds its budget.
"""

from __future__ import annotations

import argparse
import os
import secrets
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import dns.message
import dns.query

from bench.nodes import HOST, Cluster, NodeProcess, running

MEMBERS = {"single": 1, "member": 3}
BUDGET_MIB_A_DAY = {"single": 20, "member": 60}
ZONE = "/v1/zones/wear.example"
CHANGES = 60
WRITEBACK_S = 30
"""Linux's default age for writing back dirty pages. The benchmark syncs that often, whatever the setting."""


@contextmanager
def own_file_system(folder: Path) -> Iterator[None]:
    image = folder.with_suffix(".image")
    folder.mkdir(parents=True)
    # By default, the kernel would initialize the file system in the background, during the measurement.
    options = "-q", "-b", "4096", "-E", "lazy_itable_init=0,lazy_journal_init=0"
    subprocess.run(["mkfs.ext4", *options, image, "2G"], check=True, capture_output=True)
    subprocess.run(["mount", "-o", "loop", image, folder], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "--lazy", folder], check=True)


def written_kib(node: NodeProcess) -> float:
    device = node.data_dir.stat().st_dev
    fields = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text().split()
    return int(fields[6]) / 2


def measure(clusters: dict[str, Cluster], work: Callable[[], None]) -> dict[str, float]:
    """Return the most KiB that a node of each cluster wrote during `work`."""
    before = {node: written_kib(node) for cluster in clusters.values() for node in cluster}
    work()
    return {role: max(written_kib(node) - before[node] for node in clusters[role]) for role in clusters}


def monitor(clusters: dict[str, Cluster], seconds: float) -> None:
    end_s = time.monotonic() + seconds
    while time.monotonic() < end_s:
        for cluster in clusters.values():
            for node in cluster:
                dns.query.udp(dns.message.make_query(".", "SOA"), HOST, 30, node.dns_port)
                node.request("GET", "/health")
                node.request("GET", "/metrics")
                subprocess.run(["sync", "--file-system", node.data_dir], check=True)
        time.sleep(max(0, min(WRITEBACK_S, end_s - time.monotonic())))


def change_records(clusters: dict[str, Cluster]) -> None:
    for number in range(CHANGES):
        change = {"op": "set", "name": f"h{number * 16}", "type": "A", "data": ["192.0.2.2"]}
        for cluster in clusters.values():
            assert cluster.node(1).request("POST", f"{ZONE}/records", {"changes": [change]}).status == 200
        time.sleep(1)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=int, default=1_200)
    seconds = parser.parse_args().seconds
    zone_file = b"$TTL 300\n@ SOA ns.example. admin 1 3600 600 604800 300\n@ NS ns.example.\n"
    zone_file += b"".join(b"h%d A 192.0.2.1\n" % number for number in range(1_000))
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        clusters = {}
        for role, size in MEMBERS.items():
            for node_id in range(1, size + 1):
                stack.enter_context(own_file_system(Path(folder, role, f"node-{node_id}")))
            clusters[role] = stack.enter_context(
                running(Path(folder, role), size, cookie=secrets.token_hex())
            )
            assert clusters[role].node(1).request("POST", f"{ZONE}/import", zone_file).status in (200, 201)
        monitor(clusters, 2 * WRITEBACK_S)
        idle = measure(clusters, lambda: monitor(clusters, seconds))
        busy = measure(clusters, lambda: change_records(clusters))
    days = seconds / 86_400
    mib_a_day = {role: idle[role] / 1_024 / days for role in MEMBERS}
    for role in MEMBERS:
        print(f"bench: wear_idle_{role}_mib_day aspen={mib_a_day[role]:.1f}")
        print(f"bench: wear_change_{role}_kib aspen={busy[role] / CHANGES:.0f}")
    return int(any(mib_a_day[role] > budget for role, budget in BUDGET_MIB_A_DAY.items()))


if __name__ == "__main__":
    sys.exit(main())
