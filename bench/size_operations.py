"""The operations that `bench.size` measures, each at a size and at ten times that size."""

from __future__ import annotations

import asyncio
import itertools
import random
import socket
import struct
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from typing import Any, NamedTuple

import dns.asyncquery
import dns.message
import dns.rcode
import dns.update

from aspen.base.limits import KV_BATCH_KEYS
from aspen.client import NodeClient, NodeZones
from bench.dns_servers import cpu_s, wire_name
from bench.nodes import HOST, NodeProcess

ZONE = "size.example"
BIG = 3_900
"""The number of A records that nearly fills an RRset (62,400 of 64,000 bytes)."""
CHANGES = 20
"""The number of changes that each watcher receives."""
CHUNK_BYTES = 65_536
CONCURRENCY = 16
UDP_QUERIES = 100_000
DNS_S = 30.0
VALUE = b"v" * 100
COMMENT = b"; a line of comment, as long as lines usually are\n"


class Target:
    """The node under test, and the state that operations share with their setup functions."""

    def __init__(self, node: NodeProcess, client: NodeClient) -> None:
        self.node = node
        self.client = client
        self.zones = NodeZones(client)
        self.tasks: list[asyncio.Task[None]] = []
        """Background tasks, which are cancelled after the operation."""
        self.zone_count = 0
        self.lease = 0
        self.expire_at = 0.0
        self.counter = itertools.count()


Action = Callable[[Target, int], Awaitable[float | None]]
"""Runs an operation. It returns a rate per second, or None if the duration is the relevant result."""


class Operation(NamedTuple):
    name: str
    counts: tuple[int, int]
    run: Action
    setup: Callable[[Target, int], Awaitable[None]] | None = None
    """Prepares the operation. Its duration isn't measured."""
    rounds: int = 1
    """The number of repetitions, for operations that are too short to time once."""
    memory_process: str = "node"
    """The process whose memory is measured: `node` or `worker`."""


class Stage(NamedTuple):
    """Operations that share a cluster. They all run at the small size, and then at the large size."""

    name: str
    nodes: int
    operations: tuple[Operation, ...]


# --- records of one name ------------------------------------------------------------------------


def address(number: int) -> str:
    return f"10.{number >> 16 & 255}.{number >> 8 & 255}.{number & 255}"


async def make_zone(target: Target, _count: int = 0) -> None:
    if not target.zone_count:
        local = [f"{HOST}/32"]
        settings = {"update_acl": local, "transfer_acl": local}
        await target.zones.create({"name": ZONE, "nameservers": ["ns1"], "settings": settings})
        target.zone_count = 1


async def zone_file_chunks(lines: Iterable[bytes]) -> AsyncIterator[bytes]:
    chunk = bytearray(b"@ 3600 IN SOA ns1 hostmaster 1 7200 900 1209600 300\n@ 3600 IN NS ns1\n")
    for line in lines:
        chunk += line
        if len(chunk) >= CHUNK_BYTES:
            yield bytes(chunk)
            chunk.clear()
    yield bytes(chunk)


def records(name: str, count: int) -> Iterator[bytes]:
    return (f"{name} 300 IN A {address(number)}\n".encode() for number in range(count))


async def import_names(target: Target, count: int) -> None:
    full = (records(f"full{number}", BIG) for number in range(count))
    await target.zones.import_zone(ZONE, zone_file_chunks(itertools.chain(records("some", BIG // 10), *full)))


async def update(target: Target, message: dns.update.UpdateMessage) -> None:
    answer = await dns.asyncquery.tcp(message, HOST, timeout=DNS_S, port=target.node.dns_port)
    if answer.rcode() != dns.rcode.NOERROR:
        raise RuntimeError(dns.rcode.to_text(answer.rcode()))


async def update_add(target: Target, count: int) -> None:
    message = dns.update.UpdateMessage(ZONE)
    for number in range(count):
        message.add(f"new{count}", 300, "A", address(number))
    await update(target, message)


async def update_delete(target: Target, count: int) -> None:
    message = dns.update.UpdateMessage(ZONE)
    for number in range(count):
        message.delete("full0", "A", address(number * 7))
    await update(target, message)


def addition(target: Target, name: str) -> dict[str, Any]:
    return {"op": "add", "name": name, "type": "A", "ttl": 300, "data": [f"192.0.2.{next(target.counter)}"]}


async def record_add(target: Target, count: int) -> None:
    await target.zones.change(ZONE, [addition(target, "full1" if count == BIG else "some")])


async def names_touch(target: Target, count: int) -> None:
    await target.zones.change(ZONE, [addition(target, f"full{number}") for number in range(count)])


# --- a large zone -------------------------------------------------------------------------------


async def zone_import(target: Target, count: int) -> None:
    await target.zones.import_zone(
        ZONE, zone_file_chunks(b"".join(records(f"h{i}", 1)) for i in range(count))
    )


async def zone_export(target: Target, count: int) -> None:
    total = 0
    async for part in target.client.parts(f"/v1/zones/{ZONE}/export"):
        total += part.count(b"\n")
    if total < count:
        raise RuntimeError(f"{total} lines")


async def zone_axfr(target: Target, count: int) -> None:
    """Transfer the zone. The transfer ends with the same SOA record that it starts with (RFC 5936 §2.2)."""
    reader, writer = await asyncio.open_connection(HOST, target.node.dns_port)
    try:
        query = dns.message.make_query(ZONE, "AXFR", use_edns=False).to_wire()
        writer.write(struct.pack("!H", len(query)) + query)
        total = 0
        soa_fields = b""
        while True:
            message = await reader.readexactly(int.from_bytes(await reader.readexactly(2), "big"))
            if not soa_fields:
                soa = dns.message.from_wire(message, xfr=True, one_rr_per_rrset=True).answer[0][0]
                soa_fields = struct.pack("!5I", soa.serial, soa.refresh, soa.retry, soa.expire, soa.minimum)
            total += int.from_bytes(message[6:8], "big")
            if message.endswith(soa_fields) and total > 1:
                break
    finally:
        writer.close()
    if total < count:
        raise RuntimeError(f"{total} records")


async def comments_import(target: Target, count: int) -> None:
    lines_per_chunk = CHUNK_BYTES // len(COMMENT)
    whole, rest = divmod(count, lines_per_chunk)
    lines = itertools.chain(itertools.repeat(COMMENT * lines_per_chunk, whole), [COMMENT * rest])
    await target.zones.import_zone(ZONE, zone_file_chunks(lines))


# --- keys ---------------------------------------------------------------------------------------


def key_prefix(count: int) -> bytes:
    return b"size%d/" % count


async def kv_import(target: Target, count: int) -> None:
    """Import keys in the same way as `aspen kv import`."""
    for first in range(0, count, KV_BATCH_KEYS):
        numbers = range(first, min(first + KV_BATCH_KEYS, count))
        await target.client.kv_batch([(key_prefix(count) + b"%07d" % number, VALUE) for number in numbers])


async def kv_count(target: Target, count: int) -> None:
    total = (await target.client.kv_scan(key_prefix(count), count_only=True, limit=None)).count
    if total != count:
        raise RuntimeError(f"{total} keys")


async def kv_export(target: Target, count: int) -> None:
    """Export keys in the same way as `aspen kv export`."""
    page = await target.client.kv_scan(key_prefix(count))
    total = len(page.entries)
    while page.cursor is not None:
        page = await target.client.kv_scan(cursor=page.cursor)
        total += len(page.entries)
    if total != count:
        raise RuntimeError(f"{total} keys")


async def backup(target: Target, _count: int) -> None:
    async for _ in target.client.backup():
        pass


async def kv_delete(target: Target, count: int) -> None:
    changed = (await target.client.kv_delete_prefix(key_prefix(count))).changed
    if changed != count:
        raise RuntimeError(f"{changed} keys")


async def start_watchers(target: Target, count: int) -> None:
    """Start `count` watchers on separate connections, and wait until each has received its first event."""
    ready = asyncio.Semaphore(0)

    async def watch() -> None:
        received = 0
        async with NodeClient(target.node.addr) as client:
            async for changes in client.kv_watch(b"watched/"):
                received += len(changes.changes)
                if received == 0:
                    ready.release()
                if received == CHANGES:
                    return

    # Limit the number of concurrent connection attempts, or some would wait too long to be accepted.
    for started in range(count):
        target.tasks.append(asyncio.create_task(watch()))
        if started >= CONCURRENCY:
            await ready.acquire()
    for _ in range(min(count, CONCURRENCY)):
        await ready.acquire()


async def notify_watchers(target: Target, _count: int) -> None:
    for number in range(CHANGES):
        await target.client.kv_put(b"watched/%d" % number, VALUE)
    await asyncio.gather(*target.tasks)


async def create_leased_keys(target: Target, count: int) -> None:
    target.lease = (await target.client.lease_grant(600_000)).lease
    for first in range(0, count, KV_BATCH_KEYS):
        keys = range(first, min(first + KV_BATCH_KEYS, count))
        await target.client.kv_batch([(b"leased/%d" % key, VALUE) for key in keys], lease=target.lease)


async def lease_revoke(target: Target, _count: int) -> None:
    await target.client.lease_revoke(target.lease)
    await wait_deleted(target, b"leased/")  # The revocation itself deletes only the first batch of keys.


async def wait_deleted(target: Target, prefix: bytes) -> None:
    while (await target.client.kv_scan(prefix, limit=1, keys_only=True)).entries:  # noqa: ASYNC110
        await asyncio.sleep(0.02)


async def leases_grant(target: Target, count: int) -> None:
    """Write keys with separate leases, timed to expire together if the minimum TTL allows it."""
    target.expire_at = time.monotonic() + 1 + count * 0.002

    async def put(number: int) -> None:
        left_ms = int((target.expire_at - time.monotonic()) * 1_000)
        await target.client.kv_put(b"expiring/%d" % number, VALUE, ttl_ms=max(left_ms, 1_000))

    await run_concurrently(put(number) for number in range(count))


async def leases_wait(target: Target, _count: int) -> None:
    await asyncio.sleep(target.expire_at - time.monotonic())


async def leases_end(target: Target, _count: int) -> None:
    await wait_deleted(target, b"expiring/")


async def run_concurrently(waiting: Iterable[Awaitable[None]]) -> None:
    """Await all the items, `CONCURRENCY` at a time."""
    source = iter(waiting)

    async def work() -> None:
        for each in source:
            await each

    async with asyncio.TaskGroup() as tasks:
        for _ in range(CONCURRENCY):
            tasks.create_task(work())


# --- many zones ---------------------------------------------------------------------------------


async def make_zones(target: Target, count: int) -> None:
    async def make(number: int) -> None:
        www = {"name": "www", "type": "A", "ttl": 300, "data": [address(number)]}
        await target.zones.create({"name": f"z{number}.example", "nameservers": ["ns1"], "records": [www]})

    await run_concurrently(make(number) for number in range(target.zone_count, count))
    target.zone_count = count


async def zones_set(target: Target, count: int) -> None:
    record = {"op": "set", "name": "www", "type": "A", "ttl": 300, "data": [address(next(target.counter))]}
    await target.zones.change(f"z{random.randrange(count)}.example", [record])


async def zones_list(target: Target, count: int) -> None:
    total = len(await target.zones.list_all())
    if total != count:
        raise RuntimeError(f"{total} zones")


async def query_all_zones(target: Target, count: int) -> None:
    await asyncio.to_thread(query_zones, target.node.dns_port, range(count))


async def zones_udp(target: Target, count: int) -> float:
    """Return the number of queries per second of worker CPU time.

    Wall-clock time isn't used, because a single client's latency depends on the machine's other load.
    """
    numbers = random.Random(9).choices(range(count), k=UDP_QUERIES)
    workers = target.node.workers_alive()
    before = cpu_s(workers)
    await asyncio.to_thread(query_zones, target.node.dns_port, numbers)
    return UDP_QUERIES / (cpu_s(workers) - before)


def query_zones(port: int, numbers: Iterable[int]) -> None:
    """Query one name in each of the numbered zones, sequentially."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.connect((HOST, port))
        sock.settimeout(2)
        for number in numbers:
            query = (
                struct.pack("!6H", number, 0, 1, 0, 0, 0) + wire_name(f"www.z{number}.example") + b"\0\1\0\1"
            )
            sock.send(query)
            reply = sock.recv(4_096)
            if reply[:2] != query[:2] or reply[7] != 1:
                raise RuntimeError("a query had no answer")


def stages(zone_records: int) -> tuple[Stage, ...]:
    """Return all stages. `zone_records` is the number of records in the largest zone."""
    updates = Operation("update_add", (BIG // 10, BIG), update_add)
    zone = (zone_records // 10, zone_records)
    keys = (10_000, 100_000)
    zones = (1_000, 10_000)
    return (
        Stage(
            "names",
            1,
            (
                Operation("names_import", (2, 20), import_names, make_zone),
                updates,
                Operation("update_delete", (39, 390), update_delete),
                Operation("record_add", (BIG // 10, BIG), record_add, rounds=10),
                Operation("names_touch", (2, 20), names_touch, rounds=3),
            ),
        ),
        Stage(
            "zone",
            1,
            (
                Operation("zone_import", zone, zone_import, make_zone),
                Operation("zone_export", zone, zone_export),
                Operation("zone_axfr", zone, zone_axfr),
                Operation("comments_import", (100_000, 1_000_000), comments_import),
            ),
        ),
        Stage(
            "keys",
            1,
            (
                Operation("watches", (100, 1_000), notify_watchers, start_watchers),
                Operation("kv_import", keys, kv_import),
                Operation("kv_count", keys, kv_count),
                Operation("kv_export", keys, kv_export),
                Operation("backup", keys, backup),
                Operation("kv_delete", keys, kv_delete),
                Operation("lease_revoke", (1_000, 10_000), lease_revoke, create_leased_keys),
                Operation("leases_grant", (500, 5_000), leases_grant),
                Operation("leases_end", (500, 5_000), leases_end, leases_wait),
            ),
        ),
        Stage(
            "zones",
            1,
            (
                Operation("zones_set", zones, zones_set, make_zones, rounds=20),
                Operation("zones_list", zones, zones_list),
                Operation("zones_udp", zones, zones_udp, query_all_zones, memory_process="worker"),
            ),
        ),
        Stage("members", 3, (updates._replace(name="update_add_3nodes", setup=make_zone),)),
    )
