"""Measures what the query statistics and a watch cost a node, in query rate, CPU time and memory.

    python -m bench.queries [--seconds 2] [--rounds 5]

Each mode has a whole node with one UDP worker. Both processes share one core, and both count. `on` is the
default configuration, `watch` adds a watch of all queries, and `filter` a watch of one name. Each is compared
with `query_statistics = false`, for the `hot` and `flood` queries of `bench.dns`.
"""

from __future__ import annotations

import argparse
import asyncio
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import msgspec

from aspen.base.telemetry.logs import configure
from aspen.base.z32 import encode_key
from aspen.config import LogFormat, LogLevel
from aspen.nameserver.queries.core.summary import Selection, WatchFilter
from aspen.node import Node
from bench import dns_load as load
from bench.dns import HOT, MILLION, pin_to_server_core
from bench.dns_servers import ORIGIN, Server, fill_packets, make_keys, own_memory_mib
from tests.support.real_node import real_node

# The name is as long as those of `hot`, so the filter has to compare each of them.
FILTERS = {
    "watch": WatchFilter(),
    "filter": WatchFilter(name=f"_iroh.{encode_key(make_keys(1)[0])}.{ORIGIN}"),
}
MODES = ("off", "on", *FILTERS)
PEER = "without statistics"


async def follow(node: Node, wanted: WatchFilter) -> None:
    with node.dns.queries.watch(wanted, Selection()) as watch:
        while True:
            msgspec.json.encode(await watch.next_batch())


async def serve(folder: Path, mode: str) -> None:
    """Run a node, print its port, and stop when the standard input is closed."""
    settings = {"workers": 1, "query_statistics": mode != "off"}
    async with real_node(folder, dns=settings) as node, asyncio.TaskGroup() as tasks:
        fill_packets(node.store, make_keys(HOT))
        node.status_page.note_changes(None)
        watcher = tasks.create_task(follow(node, FILTERS[mode])) if mode in FILTERS else None
        print(node.dns_address[1], flush=True)
        await asyncio.to_thread(sys.stdin.read)
        if watcher is not None:
            watcher.cancel()


@contextmanager
def running(mode: str) -> Iterator[Server]:
    command = [sys.executable, "-m", "bench.queries", "--serve", mode]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        yield Server(mode, int(process.stdout.readline()), (process.pid,))


def compare(folder: Path, seconds: int, rounds: int) -> None:
    workloads = {
        "hot": load.hot_queries(folder / "hot", make_keys(HOT)),
        "flood": load.missing_queries(folder / "flood", MILLION),
    }
    with ExitStack() as stack:
        off, *others = servers = tuple(stack.enter_context(running(mode)) for mode in MODES)
        pin_to_server_core(servers)
        for name, workload in workloads.items():
            figures = load.rounds_of(servers, workload, seconds, rounds)
            for server in others:
                load.report_both(
                    f"queries_{server.name}_{name}", figures[server.name], figures[off.name], PEER
                )
        for server in others:
            memory_mib = own_memory_mib(server.pids)
            load.report(f"queries_{server.name}_memory_mib", memory_mib, own_memory_mib(off.pids), PEER, 1)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seconds", type=int, default=2)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--serve", choices=MODES, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    configure(LogFormat.AUTO, LogLevel.ERROR)
    with tempfile.TemporaryDirectory(prefix="aspen-bench-") as folder:
        if arguments.serve:
            asyncio.run(serve(Path(folder), arguments.serve))
        elif shutil.which("dnsperf") is None:
            print("# skipped: dnsperf is not installed")
        else:
            compare(Path(folder), arguments.seconds, arguments.rounds)


if __name__ == "__main__":
    main()
