"""Disk bytes per renewal: a PUT with the stored records, a new timestamp and a new signature.

Random keys of a full store are renewed at a steady rate. Each server has an ext4 file system of its own on a
loop device, whose counter gives the bytes, including the file system's journal and what an idle server
writes. (`write_bytes` in `/proc` overstates them on kernels with large folios.) Mounting needs root.

Aspen defers a part of the work: it merges its renewal journal once in as many renewals as there are packets,
which takes eleven minutes with the defaults. So the figure is the sum of two parts:

- `live`: what running nodes write per renewal during `--seconds`, in which no merge is due;
- `merge`: what one whole merge writes, divided by the renewals that it covers. A store without a node is
  driven through it at full speed, in transactions of the size that a node has at this rate.

`--whole-cycle` checks that sum. It runs the nodes from the start of one merge to the start of the next.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import os
import random
import subprocess
import tempfile
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from functools import cache
from pathlib import Path
from typing import Final

import aiohttp

from aspen import limits
from aspen.base.z32 import encode_key
from aspen.identity import Identity
from aspen.pkarr.core.packet import signable
from aspen.pkarr.core.records import build_message
from aspen.state.commands import Command, encode_command
from aspen.state.level import CLUSTER_SETTING, LEVEL, cluster_level
from aspen.state.machine import Machine
from aspen.state.packets.commands import PacketsPut
from aspen.state.packets.events import PacketEventKind, event_row
from aspen.state.settings import LmdbSettings, SettingPut
from aspen.state.store.environment import Store
from aspen.state.store.renewals.rows import Extent, read_extent
from aspen.state.store.renewals.writer import merge_threshold
from bench import load, peers
from bench.dns_servers import ORIGIN
from bench.nodes import Cluster, NodeProcess, now_us, started, wait_until
from bench.traffic import InstalledNode, add_aspen_option

RECORD: Final = '_iroh TXT "relay=https://euc1-1.relay.n0.iroh.link./"'
SECTOR_BYTES: Final = 512
SECTORS_WRITTEN: Final = 6
"""The field of /sys/dev/block/*/stat."""
FILL_BATCH: Final = 10_000
"""The packets of one transaction while a store is prepared."""
LOADING_CLIENTS: Final = 32
WARM_UP_S: Final = 2
SETTLE_S: Final = 1.5
"""Both servers have written what they acknowledged after this time."""
PACE_S: Final = 0.005
SAMPLE_TRANSACTIONS: Final = 50


class Disk:
    """A mounted file system."""

    def __init__(self, path: Path) -> None:
        self.path = path
        device = path.stat().st_dev
        self._counters = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")

    def written_bytes(self) -> int:
        """The bytes written so far, after a flush of the page cache."""
        subprocess.run(["sync", "--file-system", self.path], check=True)
        return SECTOR_BYTES * int(self._counters.read_text().split()[SECTORS_WRITTEN])


@contextmanager
def own_disk() -> Iterator[Disk]:
    with tempfile.TemporaryDirectory(prefix="aspen-bench-") as folder:
        image = Path(folder, "image")
        path = Path(folder, "disk")
        path.mkdir()
        # Otherwise the kernel would initialize the file system during the measurement.
        eager = "lazy_itable_init=0,lazy_journal_init=0"
        subprocess.run(
            ["mkfs.ext4", "-q", "-b4096", "-E", eager, image, "8G"], check=True, capture_output=True
        )
        subprocess.run(["mount", "-o", "loop", image, path], check=True)
        try:
            yield Disk(path)
        finally:
            subprocess.run(["umount", "--lazy", path], check=True)


class Endpoints:
    """Keys by number, and their packets."""

    def __init__(self, count: int) -> None:
        self.count = count
        self._keys = [identity(number).endpoint_id for number in range(count)]

    def unsigned(self, number: int, timestamp_us: int) -> tuple[bytes, bytes]:
        """The key and a payload for the state machine, which checks no signature."""
        return self._keys[number], bytes(64) + timestamp_us.to_bytes(8, "big") + message(
            encode_key(self._keys[number])
        )

    def signed(self, number: int) -> tuple[str, bytes]:
        """The path and the body of a PUT."""
        owner = identity(number)
        timestamp_us = now_us()
        records = message(owner.z32)
        signature = owner.sign(signable(timestamp_us, records))
        return f"/pkarr/{owner.z32}", signature + timestamp_us.to_bytes(8, "big") + records


def identity(number: int) -> Identity:
    return Identity.from_seed(number.to_bytes(32, "big"))


@cache
def _template() -> tuple[bytes, bytes]:
    first = identity(0)
    return build_message(first.endpoint_id, [RECORD]), first.z32.encode()


def message(z32: str) -> bytes:
    records, name = _template()
    return records.replace(name, z32.encode())


class OfflineStore:
    """Applies packets to a store without a node. Stores with the same `start_ms` get the same state."""

    def __init__(self, store: Store, endpoints: Endpoints, start_ms: int) -> None:
        self._store = store
        self._endpoints = endpoints
        self._machine = Machine(store)
        self._time_ms = start_ms
        self._random = random.Random(0)

    @property
    def extent(self) -> Extent:
        with self._store.read() as txn:
            return read_extent(txn, self._store.tables)

    def fill(self) -> None:
        """Store all packets, and as many events as a node keeps."""
        for start in range(0, self._endpoints.count, FILL_BATCH):
            self._put(range(start, min(start + FILL_BATCH, self._endpoints.count)))
        row = event_row(PacketEventKind.STORED, 0, bytes(32))
        with self._store.write() as txn:
            for number in range(limits.PKARR_EVENTS - 1):
                # These keys sort before every log index.
                txn.put(number.to_bytes(12, "big"), row, db=self._store.tables["packet_events"])

    def renew(self, count: int) -> None:
        """Renew random keys in one transaction."""
        self._put(self._random.choices(range(self._endpoints.count), k=count))

    def renew_until(self, rows: int) -> None:
        while (missing := rows - self.extent.rows) > 0:
            self.renew(min(missing, FILL_BATCH))

    def apply(self, commands: Iterable[Command]) -> None:
        with self._store.write() as txn:
            self._machine.begin(txn)
            for command in commands:
                self._machine.apply(txn, 1, self._time_ms, encode_command(command))
            self._machine.end(txn)

    def _put(self, numbers: Sequence[int]) -> None:
        def commands() -> Iterator[Command]:
            for start in range(0, len(numbers), limits.PKARR_PUT_BATCH):
                self._time_ms += 1
                some = numbers[start : start + limits.PKARR_PUT_BATCH]
                yield PacketsPut(
                    tuple(self._endpoints.unsigned(each, self._time_ms * 1_000) for each in some)
                )

        self.apply(commands())


def an_hour_ago_ms() -> int:
    return now_us() // 1_000 - 3_600_000


def merge_bytes(endpoints: Endpoints, rate: float) -> float:
    """The bytes that a merge writes for each renewal that it covers."""
    batch = max(1, round(rate * limits.PKARR_TOGETHER_MS / 1_000))
    threshold = merge_threshold(endpoints.count)
    with own_disk() as disk, closing(Store.open(disk.path)) as store:
        offline = OfflineStore(store, endpoints, an_hour_ago_ms())
        offline.apply([SettingPut(CLUSTER_SETTING, b"%d" % LEVEL)])
        offline.fill()
        offline.renew_until(threshold - (SAMPLE_TRANSACTIONS + 1) * batch)
        store.sync()
        before = disk.written_bytes()
        for _ in range(SAMPLE_TRANSACTIONS):
            offline.renew(batch)
            store.sync()
        merge_began = disk.written_bytes()
        without_merge = (merge_began - before) / SAMPLE_TRANSACTIONS
        transactions = 0
        while offline.extent.first < threshold:
            offline.renew(batch)
            store.sync()
            transactions += 1
        return (disk.written_bytes() - merge_began - transactions * without_merge) / threshold


async def put(session: aiohttp.ClientSession, addr: str, path: str, body: bytes) -> None:
    async with session.put(addr + path, data=body) as answer:
        # Two renewals of one key may overtake each other.
        if answer.status not in (204, 409):
            raise RuntimeError(f"a PUT to {addr} failed: {answer.status} {await answer.text()}")


async def publish_all(addr: str, endpoints: Endpoints) -> None:
    numbers = iter(range(endpoints.count))

    async def client() -> None:
        for number in numbers:
            await put(session, addr, *endpoints.signed(number))

    async with aiohttp.ClientSession() as session:
        await asyncio.gather(*(client() for _ in range(LOADING_CLIENTS)))


async def renew_steadily(addrs: Sequence[str], endpoints: Endpoints, rate: float, count: int) -> None:
    """Renew `count` random keys, through all servers in turn."""
    servers = itertools.cycle(addrs)
    began_s = time.monotonic()
    connector = aiohttp.TCPConnector(limit=0)
    async with aiohttp.ClientSession(connector=connector) as session, asyncio.TaskGroup() as group:
        for sent in range(count):
            while sent > rate * (time.monotonic() - began_s):  # noqa: ASYNC110
                await asyncio.sleep(PACE_S)
            group.create_task(
                put(session, next(servers), *endpoints.signed(random.randrange(endpoints.count)))
            )


def live_bytes(
    addrs: Sequence[str], disks: Sequence[Disk], endpoints: Endpoints, rate: float, count: int
) -> list[float]:
    """The bytes that each disk takes per renewal."""
    asyncio.run(renew_steadily(addrs, endpoints, rate, round(rate * WARM_UP_S)))
    time.sleep(SETTLE_S)
    before = [disk.written_bytes() for disk in disks]
    asyncio.run(renew_steadily(addrs, endpoints, rate, count))
    time.sleep(SETTLE_S)
    return [(disk.written_bytes() - start) / count for disk, start in zip(disks, before, strict=True)]


def level_of(node: NodeProcess) -> int:
    with closing(Store.open(node.data_dir, read_only=True)) as store:
        return cluster_level(LmdbSettings(store))


def has_deferred(node: NodeProcess) -> bool:
    with closing(Store.open(node.data_dir, read_only=True)) as store, store.read() as txn:
        return read_extent(txn, store.tables).end > 0


@contextmanager
def full_cluster(
    size: int, program: Path, endpoints: Endpoints, journal_rows: int
) -> Iterator[tuple[Cluster, list[Disk]]]:
    """Nodes that have all packets, each on a disk of its own. Their logs are elsewhere."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="aspen-bench-")))
        disks = [stack.enter_context(own_disk()) for _ in range(size)]
        for node_id, disk in enumerate(disks, 1):
            (disk.path / "data").mkdir()
            (folder / f"node-{node_id}").symlink_to(disk.path / "data")
        cluster = Cluster(folder, size, profile="default", own_sessions=False)
        for node in cluster:
            node.__class__ = InstalledNode
            assert isinstance(node, InstalledNode)
            node.program = program
        with started(cluster):
            wait_until(lambda: all(level_of(node) > 1 for node in cluster), "the cluster's level rises")
        start_ms = an_hour_ago_ms()
        for node in cluster:
            with closing(Store.open(node.data_dir)) as store:
                offline = OfflineStore(store, endpoints, start_ms)
                offline.fill()
                offline.renew_until(journal_rows)
        with started(cluster):
            yield cluster, disks


def iroh_bytes(endpoints: Endpoints, rates: Sequence[float], seconds: float) -> dict[float, float]:
    with own_disk() as disk, peers.iroh_dns_server(disk.path, ORIGIN) as iroh:
        asyncio.run(publish_all(iroh.addr, endpoints))
        return {
            rate: live_bytes([iroh.addr], [disk], endpoints, rate, round(rate * seconds))[0] for rate in rates
        }


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.renewals", description=__doc__)
    add_aspen_option(parser)
    parser.add_argument("--packets", type=int, default=200_000)
    parser.add_argument("--rates", type=float, nargs="+", default=[300], help="renewals per second")
    parser.add_argument("--nodes", type=int, default=1, help="the figure is that of the busiest disk")
    parser.add_argument("--seconds", type=float, default=20)
    parser.add_argument("--whole-cycle", action="store_true", help="run through a merge, however long")
    parser.add_argument("--no-peer", action="store_true", help="leave iroh-dns-server out")
    options = parser.parse_args()
    threshold = merge_threshold(options.packets)
    if not options.whole_cycle and sum(options.rates) * (options.seconds + WARM_UP_S) >= threshold:
        parser.error("a merge would begin during the run and be counted twice: use --whole-cycle")
    if os.geteuid() != 0:
        print("# skipped: mounting a loop device needs root")
        return 0
    endpoints = Endpoints(options.packets)
    peer: dict[float, float] = {}
    if peers.iroh_available() and not options.no_peer:
        peer = iroh_bytes(endpoints, options.rates, options.seconds)
    journal_rows = threshold - 1 if options.whole_cycle else 0
    with full_cluster(options.nodes, options.aspen, endpoints, journal_rows) as (cluster, disks):
        addrs = [node.addr for node in cluster]
        live = {}
        for rate in options.rates:
            count = threshold if options.whole_cycle else round(rate * options.seconds)
            live[rate] = max(live_bytes(addrs, disks, endpoints, rate, count))
        owes_merge = has_deferred(cluster.nodes[0]) and not options.whole_cycle
    for rate in options.rates:
        name = f"renewal_{rate:g}_per_s"
        merge = merge_bytes(endpoints, rate) if owes_merge else 0.0
        load.report(f"{name}_disk_bytes", live[rate] + merge, peer.get(rate), "iroh-dns-server")
        if owes_merge:
            load.report(f"{name}_live_bytes", round(live[rate]))
            load.report(f"{name}_merge_bytes", round(merge))
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
