"""The cost and the failover time of many ALIAS records that all follow one service.

For each size and cluster, this creates the zones, and measures the idle leader before and after it adds the
aliases. It then changes the service's address, and waits until every node answers with it at every alias.
The run fails if there is an election, or if a DNS query goes unanswered.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import socket
import tempfile
import time
from collections import deque
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final, NamedTuple

import aiohttp
import dns.message

from bench import load
from bench.learners import cpu_percent
from bench.nodes import Cluster, NodeProcess, running

TARGET: Final = "web.service.aspen.local."
INSTANCE_PATH: Final = "/v1/kv/aspen/services/web/one"
CLIENTS: Final = 32
SIGNING_CLIENTS: Final = 8
"""Signing a zone takes one of the cluster's few slots for imports."""
QUERY_BATCH: Final = 50
POLL_S: Final = 0.1
QUERY_TIMEOUT_S: Final = 5
FAILOVER_TIMEOUT_S: Final = 300
SETTLE_S: Final = 2


class Size(NamedTuple):
    aliases: int
    zones: int

    def names_by_zone(self) -> dict[str, list[str]]:
        """Return the names with an ALIAS. The first in each zone is the apex."""
        prefixes = ["", *(f"www{number}." for number in range(1, self.aliases // self.zones))]
        zones = (f"z{number}.test." for number in range(self.zones))
        return {zone: [prefix + zone for prefix in prefixes] for zone in zones}


def parse_sizes(text: str) -> list[Size]:
    sizes = [Size(*map(int, item.split("/"))) for item in text.split(",")]
    if any(min(size) < 1 or size.aliases % size.zones for size in sizes):
        raise argparse.ArgumentTypeError("every zone must get the same number of aliases, and at least one")
    return sizes


def parse_numbers(text: str) -> list[int]:
    return [int(item) for item in text.split(",")]


async def post_all(node: NodeProcess, requests: Iterable[tuple[str, Any]], clients: int = CLIENTS) -> None:
    remaining = iter(requests)

    async def work(session: aiohttp.ClientSession) -> None:
        for path, body in remaining:
            async with session.post(path, json=body) as response:
                text = await response.text()
                if not response.ok:
                    raise RuntimeError(f"POST {path}: {response.status} {text}")

    async with aiohttp.ClientSession(node.addr) as session:
        await asyncio.gather(*(work(session) for _ in range(clients)))


def alias_changes(names: Sequence[str]) -> dict[str, Any]:
    return {"changes": [{"op": "set", "name": name, "type": "ALIAS", "data": [TARGET]} for name in names]}


def move_service(node: NodeProcess, address: str) -> None:
    instance = json.dumps({"addresses": [address]}).encode()
    answer = node.request("PUT", INSTANCE_PATH, instance, {"Content-Type": "application/octet-stream"})
    if answer.status not in (200, 201):
        raise RuntimeError(f"the service wasn't changed: {answer.status} {answer.body!r}")


def make_queries(names: Iterable[str]) -> list[bytes]:
    """Return a query for each name. Its ID is its position in the list."""
    return [dns.message.make_query(name, "A", id=number).to_wire() for number, name in enumerate(names)]


def wait_for_address(cluster: Cluster, queries: Sequence[bytes], address: str) -> float:
    """Wait until all nodes have answered all queries with an address. Return the longest wait for a batch.

    The nodes share their cores with this function. So it parses no response, never repeats a query that has
    had the right answer, and slows down while most answers are still old.
    """
    rdata = socket.inet_aton(address)
    deadline_s = time.monotonic() + FAILOVER_TIMEOUT_S
    longest_s = 0.0
    with ExitStack() as stack:
        pending: dict[socket.socket, deque[bytes]] = {}
        for node in cluster:
            client = stack.enter_context(socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
            client.settimeout(QUERY_TIMEOUT_S)
            client.connect((node.host, node.dns_port))
            pending[client] = deque(queries)
        while any(pending.values()):
            if time.monotonic() > deadline_s:
                raise RuntimeError(f"{sum(map(len, pending.values()))} answers still lack {address}")
            asked_count = 0
            old_count = 0
            for client, queue in pending.items():
                batch = [queue.popleft() for _ in range(min(QUERY_BATCH, len(queue)))]
                start_s = time.monotonic()
                for query in batch:
                    client.send(query)
                responses = [client.recv(512) for _ in batch]
                longest_s = max(longest_s, time.monotonic() - start_s)
                old = [queries[int.from_bytes(each[:2])] for each in responses if not each.endswith(rdata)]
                queue.extend(old)
                asked_count += len(batch)
                old_count += len(old)
            time.sleep(POLL_S * (old_count / asked_count) ** 2)
    return longest_s


def measure_idle(leader: NodeProcess, name: str, seconds: float) -> None:
    time.sleep(SETTLE_S)
    load.report(f"{name}_cpu_percent", cpu_percent(leader, lambda: time.sleep(seconds)))
    load.report(f"{name}_mib", leader.memory_kib() // 1_024)


def measure_failover(cluster: Cluster, name: str, queries: Sequence[bytes], address: str) -> None:
    leader = cluster.leader()
    start_s = time.monotonic()
    move_service(leader, address)
    longest_s = wait_for_address(cluster, queries, address)
    load.report(f"{name}_failover_s", time.monotonic() - start_s)
    load.report(f"{name}_dns_ms", 1_000 * longest_s)


def measure(cluster: Cluster, size: Size, seconds: float, *, signs: bool) -> None:
    name = f"aliases_{size.aliases}_in_{size.zones}_{len(cluster.nodes)}node"
    zones = size.names_by_zone()
    queries = make_queries(owner for owners in zones.values() for owner in owners)
    leader = cluster.leader()
    term = leader.status_field("term")
    move_service(leader, "192.0.2.1")
    creations = (("/v1/zones", {"name": zone, "nameservers": ["ns1.example."]}) for zone in zones)
    asyncio.run(post_all(leader, creations))
    measure_idle(leader, f"{name}_without", seconds)

    edits = ((f"/v1/zones/{zone}/records", alias_changes(owners)) for zone, owners in zones.items())
    asyncio.run(post_all(leader, edits))
    wait_for_address(cluster, queries, "192.0.2.1")
    measure_idle(leader, f"{name}_with", seconds)
    measure_failover(cluster, f"{name}_unsigned", queries, "192.0.2.2")

    if signs:
        asyncio.run(post_all(leader, ((f"/v1/zones/{zone}/dnssec", {}) for zone in zones), SIGNING_CLIENTS))
        time.sleep(SETTLE_S)
        measure_failover(cluster, f"{name}_signed", queries, "192.0.2.3")
    if any(node.status_field("term") != term for node in cluster):
        raise RuntimeError("there was an election during the measurement")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.aliases", description=__doc__)
    parser.add_argument("--sizes", type=parse_sizes, default="500/500,20000/10000", metavar="ALIASES/ZONES,…")
    parser.add_argument("--nodes", type=parse_numbers, default="1,3", metavar="COUNT,…")
    parser.add_argument("--sign-up-to", type=int, default=500, metavar="ZONES", help="also sign these sizes")
    parser.add_argument("--seconds", type=float, default=10, help="the duration of each idle measurement")
    options = parser.parse_args()
    for size in options.sizes:
        for node_count in options.nodes:
            with (
                tempfile.TemporaryDirectory(prefix="aspen-bench-") as folder,
                running(Path(folder), node_count) as cluster,
            ):
                measure(cluster, size, options.seconds, signs=size.zones <= options.sign_up_to)
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
