"""Measures the bytes written to disk per renewal, a PUT in which only the timestamp and signature change.

The benchmark renews random keys of a full store at a steady rate. Each server has a separate ext4 file system
on a loop device, so mounting requires root. The device's counter includes the file system's journal and any
background writes. (`write_bytes` in `/proc` is too high on kernels with large folios.)

Aspen defers some of the work. It merges its renewal journal when there have been as many renewals as there
are packets, which takes eleven minutes with the default options. The result is therefore a sum:

- `live`: The bytes that running nodes write per renewal during `--seconds`, when no merge is due.
- `merge`: The bytes that a complete merge writes, divided by the number of renewals that it covers. This is
  measured on an offline store at full speed, with transactions of the size that a node uses at this rate.

`--whole-cycle` verifies that sum by running the nodes from the start of one merge to the start of the next.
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

from aspen.base import limits
from aspen.base.z32 import encode_key
from aspen.identity import Identity
from aspen.pkarr.core.packet import signable
from aspen.pkarr.core.records import build_message
from aspen.pkarr.relay.renewal_delay import PKARR_RENEWAL_BATCH_MS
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
"""The index of the "sectors written" field in /sys/dev/block/*/stat."""
FILL_BATCH: Final = 10_000
"""The number of packets per transaction while filling a store."""
LOADING_CLIENTS: Final = 32
WARM_UP_S: Final = 2
SETTLE_S: Final = 1.5
"""Within this time, both servers have written all acknowledged packets to disk."""
PACE_S: Final = 0.005
SAMPLE_TRANSACTIONS: Final = 50


class Disk:
    """A mounted file system."""

    def __init__(self, path: Path) -> None:
        self.path = path
        device = path.stat().st_dev
        self._counters = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")

    def written_bytes(self) -> int:
        """Flush the page cache, and return the total number of bytes written."""
        subprocess.run(["sync", "--file-system", self.path], check=True)
        return SECTOR_BYTES * int(self._counters.read_text().split()[SECTORS_WRITTEN])


@contextmanager
def temporary_disk() -> Iterator[Disk]:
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
    """Generates keys and packets for numbered endpoints."""

    def __init__(self, count: int) -> None:
        self.count = count
        self._keys = [identity(number).endpoint_id for number in range(count)]

    def unsigned(self, number: int, timestamp_us: int) -> tuple[bytes, bytes]:
        """Return a key and an unsigned payload. The state machine doesn't verify signatures."""
        key = self._keys[number]
        return key, bytes(64) + timestamp_us.to_bytes(8, "big") + message(encode_key(key))

    def signed(self, number: int) -> tuple[str, bytes]:
        """Return the path and body of a PUT request."""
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
        """Store all packets, and fill the event table to the size that a node retains."""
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
        while (missing := rows - self.extent.row_count) > 0:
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
                batch = numbers[start : start + limits.PKARR_PUT_BATCH]
                yield PacketsPut(
                    tuple(self._endpoints.unsigned(number, self._time_ms * 1_000) for number in batch)
                )

        self.apply(commands())


def an_hour_ago_ms() -> int:
    return now_us() // 1_000 - 3_600_000


def merge_bytes(endpoints: Endpoints, rate: float) -> float:
    """Return the number of bytes that a merge writes per renewal."""
    batch = max(1, round(rate * PKARR_RENEWAL_BATCH_MS / 1_000))
    threshold = merge_threshold(endpoints.count)
    with temporary_disk() as disk, closing(Store.open(disk.path)) as store:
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
    async with session.put(addr + path, data=body) as response:
        # Two renewals of the same key may arrive out of order, which results in 409.
        if response.status not in (204, 409):
            raise RuntimeError(f"a PUT to {addr} failed: {response.status} {await response.text()}")


async def publish_all(addr: str, endpoints: Endpoints) -> None:
    numbers = iter(range(endpoints.count))

    async def client() -> None:
        for number in numbers:
            await put(session, addr, *endpoints.signed(number))

    async with aiohttp.ClientSession() as session:
        await asyncio.gather(*(client() for _ in range(LOADING_CLIENTS)))


async def renew_steadily(addrs: Sequence[str], endpoints: Endpoints, rate: float, count: int) -> None:
    """Renew `count` random keys, sending the requests to the servers round-robin."""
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
    """Return the number of bytes written to each disk per renewal."""
    asyncio.run(renew_steadily(addrs, endpoints, rate, round(rate * WARM_UP_S)))
    time.sleep(SETTLE_S)
    before = [disk.written_bytes() for disk in disks]
    asyncio.run(renew_steadily(addrs, endpoints, rate, count))
    time.sleep(SETTLE_S)
    return [(disk.written_bytes() - start) / count for disk, start in zip(disks, before, strict=True)]


def read_feature_level(node: NodeProcess) -> int:
    with closing(Store.open(node.data_dir, read_only=True)) as store:
        return cluster_level(LmdbSettings(store))


def has_journal_rows(node: NodeProcess) -> bool:
    with closing(Store.open(node.data_dir, read_only=True)) as store, store.read() as txn:
        return read_extent(txn, store.tables).end > 0


@contextmanager
def full_cluster(
    size: int, program: Path, endpoints: Endpoints, journal_rows: int
) -> Iterator[tuple[Cluster, list[Disk]]]:
    """Run nodes that contain all packets. Each has a separate disk, which doesn't hold its log output."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="aspen-bench-")))
        disks = [stack.enter_context(temporary_disk()) for _ in range(size)]
        for node_id, disk in enumerate(disks, 1):
            (disk.path / "data").mkdir()
            (folder / f"node-{node_id}").symlink_to(disk.path / "data")
        cluster = Cluster(folder, size, own_sessions=False)
        for node in cluster:
            node.__class__ = InstalledNode
            assert isinstance(node, InstalledNode)
            node.program = program
        with started(cluster):
            wait_until(
                lambda: all(read_feature_level(node) > 1 for node in cluster), "the cluster's level rises"
            )
        start_ms = an_hour_ago_ms()
        for node in cluster:
            with closing(Store.open(node.data_dir)) as store:
                offline = OfflineStore(store, endpoints, start_ms)
                offline.fill()
                offline.renew_until(journal_rows)
        with started(cluster):
            yield cluster, disks


def iroh_bytes(endpoints: Endpoints, rates: Sequence[float], seconds: float) -> dict[float, float]:
    with temporary_disk() as disk, peers.iroh_dns_server(disk.path, ORIGIN) as iroh:
        asyncio.run(publish_all(iroh.addr, endpoints))
        return {
            rate: live_bytes([iroh.addr], [disk], endpoints, rate, round(rate * seconds))[0] for rate in rates
        }


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.renewals", description=__doc__)
    add_aspen_option(parser)
    parser.add_argument("--packets", type=int, default=200_000)
    parser.add_argument("--rates", type=float, nargs="+", default=[300], help="renewals per second")
    parser.add_argument("--nodes", type=int, default=1, help="cluster size; the busiest disk is reported")
    parser.add_argument("--seconds", type=float, default=20)
    parser.add_argument("--whole-cycle", action="store_true", help="run for a complete merge cycle")
    parser.add_argument("--no-peer", action="store_true", help="don't measure iroh-dns-server")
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
        merge_pending = has_journal_rows(cluster.nodes[0]) and not options.whole_cycle
    for rate in options.rates:
        name = f"renewal_{rate:g}_per_s"
        merge = merge_bytes(endpoints, rate) if merge_pending else 0.0
        load.report(f"{name}_disk_bytes", live[rate] + merge, peer.get(rate), "iroh-dns-server")
        if merge_pending:
            load.report(f"{name}_live_bytes", round(live[rate]))
            load.report(f"{name}_merge_bytes", round(merge))
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
