"""Measures a UDP worker's CPU time for a random service lookup, as the registry grows.

Each service has ten instances. Throughout, instances come and go: each one that leaves is replaced by another
with a new address. The worker has answered every name once before the measurement starts.
"""

from __future__ import annotations

import argparse
import random
import tempfile
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from ipaddress import IPv4Address
from itertools import count
from pathlib import Path
from typing import Final

import msgspec

from aspen.base.telemetry.logs import configure
from aspen.config import LogFormat, LogLevel
from aspen.operations.registry import ServiceInstance, service_key
from aspen.state.kv.commands import KvDelete, KvSet
from aspen.state.store.environment import Store
from bench.dns_load import SERVER_CORE, Load, dnsperf, medians
from bench.dns_servers import ORIGIN, apply, aspen_over, own_memory_mib, pin

INSTANCES_PER_SERVICE: Final = 10
QUERIES: Final = {
    "a": "s{service}.service.{origin} A",
    "srv": "s{service}.service.{origin} SRV",
    "instance": "i{instance}.id.s{service}.service.{origin} A",
}
SHUFFLED_QUERIES: Final = 500_000
WARM_UP_LIMIT_S: Final = 60


def key_of(number: int) -> bytes:
    service, instance = divmod(number, INSTANCES_PER_SERVICE)
    return service_key(f"s{service}", f"i{instance}")


def registration(number: int, serial: int) -> KvSet:
    instance = ServiceInstance((str(IPv4Address("10.0.0.0") + serial),), port=8080, tags=("blue",))
    return KvSet(((key_of(number), msgspec.json.encode(instance)),))


@contextmanager
def churning(store: Store, instances: int, per_s: int) -> Iterator[None]:
    """Remove `per_s` random instances a second, and register each again when the next one leaves."""
    done = threading.Event()

    def churn() -> None:
        rng = random.Random(29)
        started_s = time.monotonic()
        absent = 0
        for step in count():
            if done.wait(started_s + step / per_s - time.monotonic()):
                return
            returning, absent = absent, rng.randrange(instances)
            apply(store, [registration(returning, instances + step), KvDelete((key_of(absent),))])

    with ThreadPoolExecutor(1) as pool:
        churned = pool.submit(churn)
        try:
            yield
        finally:
            done.set()
        churned.result()


def write_queries(path: Path, lines: list[str]) -> Load:
    path.write_text("\n".join(lines) + "\n")
    return Load(path, rcodes=("NOERROR", "NXDOMAIN"), options=("-e",))


def measure(folder: Path, instances: int, options: argparse.Namespace) -> None:
    store = Store.open(folder)
    apply(store, [registration(number, number) for number in range(instances)])
    with aspen_over(store, folder) as server, churning(store, instances, options.churn):
        pin(server.pids[0], SERVER_CORE)
        for kind, template in QUERIES.items():
            pairs = (divmod(number, INSTANCES_PER_SERVICE) for number in range(instances))
            lines = sorted({template.format(service=s, instance=i, origin=ORIGIN) for s, i in pairs})
            each = write_queries(folder / "each", lines)
            dnsperf(server, replace(each, options=(*each.options, "-n", "1")), WARM_UP_LIMIT_S)
            load = write_queries(folder / "random", random.Random(31).choices(lines, k=SHUFFLED_QUERIES))
            runs = [dnsperf(server, load, options.seconds, qps=options.qps) for _ in range(options.rounds)]
            print(f"bench: services_{instances}_{kind}_cpu_us aspen={medians(runs).cpu_us:.1f}", flush=True)
        print(f"bench: services_{instances}_memory_mib aspen={own_memory_mib(server.pids):.1f}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.services", description=__doc__)
    parser.add_argument("--instances", type=int, nargs="+", default=[1_000, 10_000, 100_000])
    parser.add_argument("--churn", type=int, default=100, help="instances replaced per second")
    parser.add_argument("--qps", type=int, default=0, help="limit the query rate")
    parser.add_argument("--seconds", type=float, default=2)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    configure(LogFormat.AUTO, LogLevel.WARNING)
    for instances in options.instances:
        with tempfile.TemporaryDirectory(prefix="aspen-bench-") as folder:
            measure(Path(folder), instances, options)


if __name__ == "__main__":
    main()
