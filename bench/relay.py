"""Signed packets beside iroh-dns-server: PUT/s and latency on one node, DNS answers and the CPU time for
each.

Both take the same packets over HTTP from wrk, then answer DNS queries for them from dnsperf. iroh-dns-server
answers a PUT before the packet is on disk; Aspen after the sync. Both run with their defaults, but without
rate limits and without the BitTorrent DHT. For the DNS figures, all of a server's threads are pinned to one
core.
"""

from __future__ import annotations

import argparse
import asyncio
import shutil
import sys
import tempfile
from pathlib import Path

from bench import dns_load, load, peers
from bench.dns_servers import ORIGIN, Server, pin
from bench.endpoints import put
from bench.nodes import NodeProcess, Published, running, sign
from bench.put import CONNECTIONS, packets

NAMES = 2_000
TEXT = "relay=https://relay.example./"


async def publish(server: NodeProcess | peers.IrohDnsServer, published: list[Published]) -> None:
    for start in range(0, len(published), CONNECTIONS):
        some = published[start : start + CONNECTIONS]
        await asyncio.gather(*(put(server, each.path, each.payload) for each in some))


def bench(folder: Path, *, seconds: int, rounds: int) -> None:
    with (
        running(folder / "aspen", 1, profile="default", own_sessions=False) as ours,
        peers.iroh_dns_server(folder, ORIGIN) as theirs,
    ):
        node = ours.leader()
        sides = (
            load.Side("aspen", node.addr, packets(node), [node.pid]),
            load.Side("iroh", theirs.addr, packets(theirs), [theirs.pid]),
        )
        for connections, name in ((CONNECTIONS, "relay_put"), (1, "relay_put_lone")):
            result, other = load.compare(
                sides, folder, connections=connections, seconds=seconds, rounds=rounds
            )
            if connections > 1:
                load.report(f"{name}_rps", result.rps, other.rps, "iroh-dns-server")
                load.report(f"{name}_cpu_us", result.cpu_us, other.cpu_us, "iroh-dns-server")
            load.report(f"{name}_p50_ms", result.p50_ms, other.p50_ms, "iroh-dns-server")
        if shutil.which("dnsperf") is None:
            return
        published = [sign(TEXT) for _ in range(NAMES)]
        for server in (node, theirs):
            asyncio.run(publish(server, published))
        asked = dns_load.hot_queries(folder / "queries", [each.identity.endpoint_id for each in published])
        for server in (node, theirs):
            pin(server.pid, dns_load.SERVER_CORE)
        both = Server("aspen", node.dns_port, (node.pid,)), Server("iroh", theirs.dns_port, (theirs.pid,))
        figures = dns_load.rounds_of(both, asked, seconds, rounds)
        dns_load.report_both("relay_dns", figures["aspen"], figures["iroh"], "iroh-dns-server")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.relay", description=__doc__)
    parser.add_argument("--seconds", type=int, default=4, help="of each run")
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    if not load.available() or not peers.iroh_available():
        print(
            "# skipped: needs wrk and iroh-dns-server (cargo install iroh-dns-server --locked)",
            file=sys.stderr,
        )
        return 0
    with tempfile.TemporaryDirectory(prefix="aspen-bench-") as folder:
        bench(Path(folder), seconds=options.seconds, rounds=options.rounds)
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
