"""Measures how long a store with a million packets takes to scan, and a damaged member to repair itself.

    python -m bench.repair [--packets 1000000]

The benchmark writes the packets directly into the stores of two stopped members. It starts them, flips a bit
in the follower's store, and has that member scan it.

- `scan_<n>_s`, `scan_<n>_cpu_s`: one scan with its usual pauses, in an otherwise idle process.
- `repair_<n>_s`: the time from the verdict until the good copy is installed, according to the member's log.
  It includes the other member's scans.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from contextlib import closing, suppress
from http.client import IncompleteRead
from pathlib import Path

from aspen.state.store.environment import Store
from bench.nodes import running, wait_until
from bench.snapshot import fill, logged_at
from tests.support.state.disk_damage import damage_at

VALUE = b"the value that gets damaged"
TIMEOUT_S = 900


def time_scan(data_dir: Path) -> tuple[float, float]:
    """Return the elapsed time and the CPU time."""
    with closing(Store.open(data_dir)) as store:
        began_s = time.monotonic()
        began_cpu_s = time.thread_time()
        assert store.scan() is None
        return time.monotonic() - began_s, time.thread_time() - began_cpu_s


def bench(folder: Path, count: int) -> None:
    size = f"{count // 1_000_000}m" if count % 1_000_000 == 0 else str(count)
    settings = {"ASPEN_HASH_CHECK_INTERVAL_SECS": "0"}
    with running(folder, 2, own_sessions=False, settings=settings) as cluster:
        assert cluster.leader().request("PUT", "/v1/kv/victim", VALUE).status < 300
        cluster.wait_caught_up()
        for node in cluster:
            node.stop()
        for node in cluster:
            fill(node.data_dir, count)
        scan_s, scan_cpu_s = time_scan(cluster.nodes[0].data_dir)
        print(f"bench: scan_{size}_s aspen={scan_s:.2f}")
        print(f"bench: scan_{size}_cpu_s aspen={scan_cpu_s:.2f}", flush=True)

        cluster.restore()
        (follower,) = cluster.followers()
        damage_at(follower.data_dir, VALUE)
        with suppress(ConnectionError, IncompleteRead):  # A backup scans the store, and then fails.
            follower.request("GET", "/v1/cluster/backup", timeout_s=TIMEOUT_S)
        end = wait_until(
            lambda: logged_at(follower, '"store_repaired"', 0), "the repair", TIMEOUT_S, poll_s=0.2
        )
        begin = logged_at(follower, '"store_damaged"', 0)
        assert begin is not None
        assert end is not None
        wait_until(lambda: follower.read("victim", "stale") == (200, VALUE), "the right value is back")
        print(f"bench: repair_{size}_s aspen={end - begin:.2f}", flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m bench.repair",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--packets", type=int, default=1_000_000)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="aspen-bench-") as folder:
        bench(Path(folder), options.packets)
    return 0


if __name__ == "__main__":
    sys.exit(main())
